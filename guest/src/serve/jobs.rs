//! Commands that outlive their session, and so a suspend, a migration and a restart of the node's daemon.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind, Write as _};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use blixard_guest::calls::{self, Selector};
use blixard_guest::protocol::{Message, Process, TerminalSize};
use rustix::process::{Pid, Signal, kill_process_group};

use super::backlog::{AWAITED, Backlog};
use super::files::Files;
use super::{invalid, job_log};
use crate::session::{Input, Session, lock, small_thread};
use crate::{about, exec, kernel, process};

/// Including finished ones, of which the oldest then makes room.
const JOBS_MAX: usize = 200;
/// Finished jobs that a client has read to the end. Its connection may have lost that end.
const COLLECTED_MAX: usize = 8;
const READER_WAIT_MAX: Duration = Duration::from_secs(30);
const RECONNECT_WAIT_MAX: Duration = Duration::from_secs(10);

const OUT_OF_MEMORY: &str = "the VM ran out of memory while this command ran, and its OOM killer ended a process; use less memory, or a template or VM with more";

/// Oldest first.
static JOBS: Mutex<Vec<Arc<Job>>> = Mutex::new(Vec::new());

pub(super) struct Job {
    info: calls::Job,
    group: Pid,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    backlog: Backlog,
    stdin: Option<Arc<File>>,
    last_reader: u64,
    exit_code: Option<u8>,
    is_collected: bool,
}

pub(super) fn start(
    mut process: Process,
    tag: Option<String>,
    has_stdin: bool,
    terminal: Option<TerminalSize>,
) -> io::Result<calls::Job> {
    let mut info = calls::Job::default();
    (info.tag, info.process, info.has_terminal) = (tag, process.clone(), terminal.is_some());
    Files::new(&process)?.complete(&mut process);
    let (mut command, namespace) = process::beside_workload(process).map_err(invalid)?;
    let (stdin, mut outputs) = exec::open_streams(&mut command, terminal)?;
    let mut jobs = lock(&JOBS);
    make_room(&mut jobs)?;
    let oom_kills = kernel::oom_kills();
    let mut child = kernel::spawn(&mut command, &namespace)
        .map_err(|error| invalid(about(&command.get_program().to_string_lossy())(error)))?;
    drop(command);
    (info.pid, info.id) = (child.id(), RandomState::new().hash_one(child.id()));
    job_log::started(info.pid, &info.process.command);
    // The OOM killer then spares the agent, which has the pipes of all jobs.
    fs::write(format!("/proc/{}/oom_score_adj", info.pid), "100").ok();
    let stdin = (has_stdin || info.has_terminal).then(|| Arc::new(stdin));
    let job = Arc::new(Job {
        info,
        group: Pid::from_child(&child),
        state: Mutex::new(State {
            stdin,
            ..State::default()
        }),
        changed: Condvar::new(),
    });
    let (info, ours) = (job.reserve(), Arc::clone(&job));
    let collect = move || {
        let append = |is_stderr, data: &[u8]| {
            ours.append(is_stderr, data);
            Ok(())
        };
        exec::relay(&mut outputs, Some(&mut child), append).ok();
        let code = child.wait().map_or(u8::MAX, exec::exit_code);
        let note = (code != 0 && kernel::oom_kills() > oom_kills).then_some(OUT_OF_MEMORY);
        if let Some(note) = note {
            let end = if ours.info.has_terminal { "\r\n" } else { "\n" };
            ours.append(
                !ours.info.has_terminal,
                format!("blixard: {note}{end}").as_bytes(),
            );
        }
        job_log::exited(ours.info.pid, code, note);
        ours.finish(code);
        drop(ours);
        // A server that the command left in the background would otherwise die of SIGPIPE.
        exec::relay(&mut outputs, None, |_, _| Ok(()))
    };
    small_thread()
        .spawn(collect)
        .inspect_err(|_| drop(job.signal(9)))?;
    jobs.push(job);
    Ok(info)
}

/// The process and its descendants, parents first.
fn process_tree(root: Pid) -> Vec<Pid> {
    let with_parent = |entry: fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        Some((
            pid,
            Pid::from_raw(stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?)?,
        ))
    };
    let mut others = Vec::from_iter(
        fs::read_dir("/proc")
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(with_parent),
    );
    let (mut tree, mut at) = (vec![root], 0);
    while let Some(&parent) = tree.get(at) {
        tree.extend(others.extract_if(.., |it| it.1 == parent).map(|it| it.0));
        at += 1;
    }
    tree
}

fn make_room(jobs: &mut Vec<Arc<Job>>) -> io::Result<()> {
    let is_collected = |job: &Job| lock(&job.state).is_collected;
    let excess = jobs
        .iter()
        .filter(|it| is_collected(it))
        .count()
        .saturating_sub(COLLECTED_MAX);
    jobs.extract_if(.., |it| is_collected(it))
        .take(excess)
        .for_each(drop);
    if jobs.len() >= JOBS_MAX {
        let full = || {
            io::Error::new(
                ErrorKind::QuotaExceeded,
                format!("{JOBS_MAX} commands are running; kill one first"),
            )
        };
        jobs.remove(
            jobs.iter()
                .position(|it| !it.is_running())
                .ok_or_else(full)?,
        );
    }
    Ok(())
}

pub(super) fn list() -> Vec<calls::Job> {
    lock(&JOBS)
        .iter()
        .filter(|it| it.is_running())
        .map(|it| it.info.clone())
        .collect()
}

pub(super) fn find(selector: &Selector) -> io::Result<Arc<Job>> {
    let matches = |job: &&Arc<Job>| match selector {
        Selector::Tag(tag) => job.info.tag.as_ref() == Some(tag),
        Selector::Id(id) => job.info.id == *id,
        other => *other == Selector::Pid(job.info.pid),
    };
    let found = lock(&JOBS).iter().rfind(matches).cloned();
    found.ok_or_else(|| {
        let which = match selector {
            Selector::Pid(pid) => format!("command with PID {pid}"),
            _ => "such command".to_owned(),
        };
        io::Error::new(
            ErrorKind::NotFound,
            format!("no {which}; it may have exited, or the VM rebooted"),
        )
    })
}

pub(super) fn running(selector: &Selector) -> io::Result<Arc<Job>> {
    Some(find(selector)?)
        .filter(|it| it.is_running())
        .ok_or_else(|| io::Error::new(ErrorKind::NotFound, "the command has exited"))
}

/// Returns the job's exit code.
pub(super) fn attach(id: u64, mut offset: u64, input: Input, session: &Session) -> io::Result<u8> {
    let job = find(&Selector::Id(id))?;
    if let Ok(stdin) = job.stdin() {
        if job.info.has_terminal {
            session.set_terminal(stdin.try_clone()?);
        }
        let job = Arc::clone(&job);
        small_thread().spawn(move || job.feed(input))?;
    }
    session.set_process_group(job.is_running().then_some(job.group));
    let (reader, closing) = (job.add_reader(offset), Arc::clone(&job));
    session.on_close(move || closing.remove_reader(reader));
    loop {
        let is_waiting = |it: &mut State| {
            it.backlog.end() == offset
                && it.exit_code.is_none()
                && it.backlog.readers.contains_key(&reader)
        };
        let mut state = lock(&job.state);
        state
            .backlog
            .readers
            .entry(reader)
            .and_modify(|it| *it = (offset, Instant::now() + READER_WAIT_MAX));
        job.changed.notify_all();
        state = job
            .changed
            .wait_while(state, is_waiting)
            .unwrap_or_else(PoisonError::into_inner);
        state
            .backlog
            .readers
            .get(&reader)
            .ok_or(ErrorKind::BrokenPipe)?;
        if let Some(code) = state.exit_code.filter(|_| state.backlog.end() == offset) {
            state.is_collected = true;
            return Ok(code);
        }
        let (is_stderr, data) = state.backlog.read(offset).ok_or_else(|| io::Error::other("output was dropped, because the client fell over 1 MiB behind; connect to the command again"))?;
        drop(state);
        session
            .writer(if is_stderr {
                Message::Stderr
            } else {
                Message::Data
            })
            .write_all(&data)?;
        offset += data.len() as u64;
    }
}

impl Job {
    /// Keeps the unread output for a reader that is about to attach.
    pub(super) fn reserve(&self) -> calls::Job {
        let (mut info, backlog) = (self.info.clone(), &mut lock(&self.state).backlog);
        info.offset = backlog.first_unread();
        backlog
            .readers
            .insert(AWAITED, (info.offset, Instant::now() + RECONNECT_WAIT_MAX));
        info
    }

    /// Holds the pipe only while it writes, so that closing stdin takes effect.
    pub(super) fn feed(&self, mut input: Input) -> io::Result<()> {
        let mut buffer = vec![0; blixard_guest::protocol::DATA_BYTES_MAX];
        while let len @ 1.. = io::Read::read(&mut input, &mut buffer)? {
            self.stdin()?.write_all(&buffer[..len])?;
        }
        Ok(())
    }

    pub(super) fn close_stdin(&self) -> io::Result<()> {
        if self.info.has_terminal {
            return Err(invalid("a terminal cannot be closed; send Ctrl-D instead"));
        }
        lock(&self.state).stdin = None;
        Ok(())
    }

    pub(super) fn signal(&self, number: u8) -> io::Result<()> {
        let signal =
            Signal::from_named_raw(number.into()).ok_or_else(|| invalid("unknown signal"))?;
        // A shell with job control gives each child a group of its own.
        let tree = if signal == Signal::KILL {
            process_tree(self.group)
        } else {
            Vec::new()
        };
        for pid in tree {
            rustix::process::kill_process(pid, signal).ok();
        }
        match kill_process_group(self.group, signal) {
            Err(rustix::io::Errno::SRCH) => Ok(()),
            sent => Ok(sent?),
        }
    }

    pub(super) fn resize(&self, size: TerminalSize) -> io::Result<()> {
        kernel::resize(&*self.stdin()?, size)
            .map_err(|_pipe| invalid("the command has no terminal"))
    }

    fn stdin(&self) -> io::Result<Arc<File>> {
        lock(&self.state).stdin.clone().ok_or_else(|| {
            invalid("the command's stdin is closed, or was not enabled at its start")
        })
    }

    fn is_running(&self) -> bool {
        lock(&self.state).exit_code.is_none()
    }

    fn add_reader(&self, offset: u64) -> u64 {
        let state = &mut *lock(&self.state);
        state.last_reader += 1;
        state.backlog.readers.remove(&AWAITED);
        state.backlog.readers.insert(
            state.last_reader,
            (offset, Instant::now() + READER_WAIT_MAX),
        );
        state.last_reader
    }

    fn remove_reader(&self, reader: u64) {
        let readers = &mut lock(&self.state).backlog.readers;
        if let Some((offset, _)) = readers.remove(&reader) {
            readers.insert(AWAITED, (offset, Instant::now() + RECONNECT_WAIT_MAX));
        }
        self.changed.notify_all();
    }

    fn append(&self, is_stderr: bool, data: &[u8]) {
        let mut state = lock(&self.state);
        while let Some(left) = state
            .backlog
            .blocked_until()
            .and_then(|it| it.checked_duration_since(Instant::now()))
        {
            state = self
                .changed
                .wait_timeout(state, left)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
        // A reader that was waiting for output has not stalled.
        let end = state.backlog.end();
        for (_, reader) in state
            .backlog
            .readers
            .range_mut(AWAITED + 1..)
            .filter(|it| it.1.0 == end)
        {
            reader.1 = Instant::now() + READER_WAIT_MAX;
        }
        state.backlog.push(is_stderr, data);
        self.changed.notify_all();
    }

    fn finish(&self, exit_code: u8) {
        let mut state = lock(&self.state);
        (state.exit_code, state.stdin) = (Some(exit_code), None);
        self.changed.notify_all();
    }
}
