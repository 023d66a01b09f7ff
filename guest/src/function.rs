//! Runs a function's handler. The runtime outlives sessions, because it is part of the snapshot that instances clone.

mod http;
mod lambda;
mod nix;

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::process::{Child, Command};
use std::sync::Mutex;

use blixard_guest::protocol::{Invocation, Message, Outcome, Process};

use crate::about;
use crate::session::{Input, Session, lock};

enum Runtime {
    Lambda(lambda::Runtime),
    Nix(nix::Evaluator),
}

static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);

pub(crate) fn start(process: Process, is_nix: bool, session: &Session) -> io::Result<()> {
    session.send(Message::Opened)?;
    *lock(&RUNTIME) = match is_nix {
        true => nix::Evaluator::start(process, session)?.map(Runtime::Nix),
        false => Some(Runtime::Lambda(lambda::Runtime::start(process, session)?)),
    };
    Ok(())
}

pub(crate) fn invoke(
    invocation: &Invocation,
    mut input: Input,
    session: &Session,
) -> io::Result<()> {
    let mut event = Vec::new();
    input.read_to_end(&mut event)?;
    rustix::system::sethostname(invocation.hostname.as_bytes())?;
    match &mut *lock(&RUNTIME) {
        Some(Runtime::Lambda(runtime)) => runtime.invoke(invocation, &event, session),
        Some(Runtime::Nix(evaluator)) => evaluator.invoke(invocation, &event, session),
        None => Err(io::Error::other("the function is not running")),
    }
}

/// When memory runs out, the kernel must kill the runtime and not the agent.
fn spawn(mut command: Command) -> io::Result<Child> {
    fs::write("/proc/self/oom_score_adj", "1000")?;
    let child = command.spawn().map_err(about(&format!(
        "cannot run {} or its interpreter",
        command.get_program().display()
    )));
    fs::write("/proc/self/oom_score_adj", "-1000")?;
    child
}

fn report_exit(child: &mut Child, session: &Session) -> io::Result<()> {
    let status = child.wait()?.to_string();
    let was_killed = fs::read_to_string("/proc/vmstat")?.lines().any(|it| {
        it.strip_prefix("oom_kill ")
            .is_some_and(|count| count != "0")
    });
    session.send(Message::Response(if was_killed {
        Outcome::OutOfMemory
    } else {
        Outcome::Exited { status }
    }))
}

fn respond(session: &Session, outcome: Outcome, body: &[u8]) -> io::Result<()> {
    session.send(Message::Response(outcome))?;
    session.writer(Message::Data).write_all(body)
}
