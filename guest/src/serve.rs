//! Serves each [`Call`].

mod backlog;
mod files;
mod hot_memory;
mod identity;
mod job_log;
mod jobs;
mod usage;
mod watches;

use std::io::{self, BufWriter, ErrorKind, Write};

use blixard_guest::calls::{self, Call};
use blixard_guest::protocol::{AGENT, DATA_BYTES_MAX, Message, Process};
use serde::Serialize;

use crate::session::{Input, Session};
use files::Files;

pub(crate) fn is_call(process: &Process) -> bool {
    matches!(&process.command[..], [program, name, _, ..] if program == AGENT && name == calls::SUBCOMMAND)
}

pub(crate) fn run(mut process: Process, input: Input, session: &Session) -> io::Result<u8> {
    session.send(Message::Opened)?;
    let Ok(call) = serde_json::from_str(&process.command[2]) else {
        return Ok(calls::EXIT_UNKNOWN);
    };
    process.command.drain(..3);
    if let Call::Attach { id, offset } = call {
        return jobs::attach(id, offset, input, session);
    }
    let mut output = BufWriter::with_capacity(DATA_BYTES_MAX, session.writer(Message::Data));
    let Err(error) = dispatch(call, process, input, &mut output).and_then(|()| output.flush())
    else {
        return Ok(0);
    };
    session
        .writer(Message::Stderr)
        .write_all(error.to_string().as_bytes())?;
    Ok(match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => calls::EXIT_NOT_FOUND,
        ErrorKind::AlreadyExists => calls::EXIT_EXISTS,
        ErrorKind::InvalidInput | ErrorKind::IsADirectory | ErrorKind::InvalidFilename => {
            calls::EXIT_INVALID
        }
        ErrorKind::StorageFull => calls::EXIT_DISK_FULL,
        ErrorKind::QuotaExceeded => calls::EXIT_LIMIT,
        _ => 1,
    })
}

/// Runs a template's start command, if it has one, in a sandbox that has booted instead of resuming.
pub(crate) fn run_start_command() -> io::Result<()> {
    let command = crate::process::configured(Process::default()).command;
    if command.is_empty() {
        return Ok(());
    }
    let mut process = Process {
        command,
        directory: Some(String::new()),
        ..Process::default()
    };
    Files::new(&process)?.complete(&mut process);
    crate::process::replace_with(process)
}

fn dispatch(call: Call, process: Process, input: Input, output: &mut impl Write) -> io::Result<()> {
    let files = || Files::new(&process);
    match call {
        Call::Start {
            tag,
            has_stdin,
            terminal,
        } => reply(output, [jobs::start(process, tag, has_stdin, terminal)?]),
        Call::Jobs => reply(output, jobs::list()),
        Call::Find(job) => reply(output, [jobs::find(&job)?.reserve()]),
        Call::Input(job) => jobs::running(&job)?.feed(input),
        Call::CloseStdin(job) => jobs::running(&job)?.close_stdin(),
        Call::Signal(job, number) => jobs::running(&job)?.signal(number),
        Call::Resize(job, size) => jobs::running(&job)?.resize(size),
        Call::Read(path) => files()?.read(&path, output),
        Call::Write { path, attributes } => {
            reply(output, [files()?.write(&path, &attributes, input)?])
        }
        Call::Stat(path) => reply(output, [files()?.stat(&path)?]),
        Call::List { path, depth } => files()?.list(&path, depth, |it| reply(output, [it])),
        Call::MakeDirectory(path) => reply(output, [files()?.make_directory(&path)?]),
        Call::Move { source, target } => reply(output, [files()?.rename(&source, &target)?]),
        Call::Remove(path) => files()?.remove(&path),
        Call::Watch {
            path,
            is_recursive,
            has_entries,
            follow,
        } => {
            let root = files()?.directory(&path)?;
            let watch =
                watches::Watch::new(root, is_recursive, has_entries.then(files).transpose()?)?;
            match follow {
                true => watch.follow(&input, output),
                false => reply(output, [watch.keep()]),
            }
        }
        Call::Events(id) => reply(output, watches::events(id)?),
        Call::Unwatch(id) => watches::remove(id),
        Call::Usage => reply(output, usage::history()?),
        Call::SetIdentity {
            hostname,
            interface,
        } => identity::set(&hostname, interface),
        Call::HotMemory {
            ram_bytes,
            range_bytes,
            count,
        } => reply(output, hot_memory::find(ram_bytes, range_bytes, count)?),
        Call::Log => reply(output, job_log::entries()),
        _ => Err(ErrorKind::Unsupported.into()),
    }
}

fn reply(
    output: &mut impl Write,
    lines: impl IntoIterator<Item = impl Serialize>,
) -> io::Result<()> {
    lines.into_iter().try_for_each(|it| {
        serde_json::to_writer(&mut *output, &it)?;
        output.write_all(b"\n")
    })
}

fn invalid(why: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, why.to_string())
}
