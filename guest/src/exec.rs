//! Runs a command for the host, on pipes or on a pseudo-terminal.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, ExitStatus};
use std::thread;

use blixard_guest::protocol::{DATA_BYTES_MAX, Message, Process, TerminalSize};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};

use crate::session::{Input, Session};
use crate::{kernel, process};

const EXIT_CHECK_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 200_000_000,
};
/// Reads after the command has exited. They empty its pipes, which a background process may keep filling.
const FINAL_READS_MAX: usize = 64;
const CTRL_D: u8 = 4;

/// Kills the command's process group if the host disconnects first.
pub(crate) fn run(
    process: Process,
    terminal: Option<TerminalSize>,
    mut input: Input,
    session: &Session,
) -> io::Result<u8> {
    let (mut command, namespace) = process::beside_workload(process)?;
    let (mut stdin, mut outputs) = open_streams(&mut command, terminal)?;
    if terminal.is_some() {
        session.set_terminal(stdin.try_clone()?);
    }
    session.send(Message::Opened)?;
    let mut child = match kernel::spawn(&mut command, &namespace) {
        Ok(child) => child,
        Err(error) => {
            writeln!(
                session.writer(Message::Stderr),
                "{}: {error}",
                command.get_program().display()
            )?;
            return Ok(launch_code(&error));
        }
    };
    // Closes this process's copies of the child's descriptors.
    drop(command);
    let pid = Pid::from_child(&child);
    session.on_close(move || kill_process_group(pid, Signal::KILL).unwrap_or_default());
    session.set_process_group(Some(pid));
    thread::Builder::new().spawn(move || {
        io::copy(&mut input, &mut stdin)?;
        stdin.write_all(terminal.map(|_| CTRL_D).as_slice())
    })?;
    let relayed = relay(&mut outputs, Some(&mut child), |is_stderr, data| {
        session
            .writer(if is_stderr {
                Message::Stderr
            } else {
                Message::Data
            })
            .write_all(data)
    });
    drop(outputs);
    let status = child.wait()?;
    session.on_close(|| ());
    session.set_process_group(None);
    relayed.map(|()| exit_code(status))
}

/// Returns the command's input, and its outputs with whether each is stderr. The command gets a new session.
pub(crate) fn open_streams(
    command: &mut Command,
    terminal: Option<TerminalSize>,
) -> io::Result<(File, Vec<(File, bool)>)> {
    kernel::start_in_new_session(command);
    let Some(size) = terminal else {
        let (stdin, stdout, stderr) = (io::pipe()?, io::pipe()?, io::pipe()?);
        command.stdin(stdin.0).stdout(stdout.1).stderr(stderr.1);
        let outputs =
            [(stdout.0, false), (stderr.0, true)].map(|it| (OwnedFd::from(it.0).into(), it.1));
        return Ok((OwnedFd::from(stdin.1).into(), outputs.into()));
    };
    let (ours, theirs) = open_terminal()?;
    kernel::resize(&ours, size)?;
    command
        .stdin(theirs.try_clone()?)
        .stdout(theirs.try_clone()?)
        .stderr(theirs);
    Ok((ours.try_clone()?, vec![(ours, false)]))
}

/// Returns our side of a pseudoterminal, and the command's.
pub(crate) fn open_terminal() -> io::Result<(File, File)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let ours = File::from(openpt(flags)?);
    unlockpt(&ours)?;
    let theirs = ioctl_tiocgptpeer(&ours, flags)?;
    Ok((ours, theirs.into()))
}

/// Copies output until it ends or the child has exited. Leaves the pipes that a background process keeps open.
pub(crate) fn relay(
    outputs: &mut Vec<(File, bool)>,
    mut child: Option<&mut Child>,
    mut write: impl FnMut(bool, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let (mut buffer, mut final_reads) = (vec![0; DATA_BYTES_MAX], 0);
    let interval = child.as_ref().map(|_| EXIT_CHECK_INTERVAL);
    while !outputs.is_empty() && final_reads < FINAL_READS_MAX {
        if let Some(child) = &mut child {
            final_reads += usize::from(child.try_wait()?.is_some());
        }
        let mut polled: Vec<PollFd<'_>> = outputs
            .iter()
            .map(|it| PollFd::new(&it.0, PollFlags::IN))
            .collect();
        if rustix::io::retry_on_intr(|| poll(&mut polled, interval.as_ref()))? == 0
            && final_reads > 0
        {
            break;
        }
        let ready: Vec<bool> = polled.iter().map(|it| !it.revents().is_empty()).collect();
        for index in (0..ready.len()).rev().filter(|it| ready[*it]) {
            // A terminal reports its end as an error.
            match outputs[index].0.read(&mut buffer).unwrap_or(0) {
                0 => drop(outputs.remove(index)),
                len => write(outputs[index].1, &buffer[..len])?,
            }
        }
    }
    Ok(())
}

/// The exit code of a shell that cannot start a program.
pub(crate) fn launch_code(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::NotFound {
        127
    } else {
        126
    }
}

pub(crate) fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|it| u8::try_from(it).ok()).unwrap_or(u8::MAX)
}
