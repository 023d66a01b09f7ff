//! Runs a function's handler. The runtime outlives sessions, because it is part of the snapshot that instances clone.

mod extensions;
mod http;
mod lambda;
mod nix;

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::process::{Child, Command};
use std::sync::Mutex;
use std::time::Duration;

use blixard_guest::protocol::{Invocation, Message, Outcome, Process};

use rustix::process::{Pid, Signal, kill_process};

use crate::about;
use crate::session::{Input, Session, lock};

enum Runtime {
    Lambda(lambda::Runtime),
    Nix(nix::Evaluator),
}

/// Every process of a function inherits this score.
const OOM_SCORE: &str = "1000";
const KILL_ATTEMPTS_MAX: u32 = 1000;
const KILL_INTERVAL: Duration = Duration::from_millis(10);

static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);

pub(crate) fn start(process: Process, is_nix: bool, session: &Session) -> io::Result<()> {
    session.send(Message::Opened)?;
    *lock(&RUNTIME) = match is_nix {
        true => nix::Evaluator::start(process, session)?.map(Runtime::Nix),
        false => lambda::Runtime::start(&process, session)?.map(Runtime::Lambda),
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
    let mut runtime = lock(&RUNTIME);
    // A node that does not know how the snapshot was taken has not started the runtime.
    if runtime.is_none() {
        *runtime = lambda::Runtime::start(&Process::default(), session)?.map(Runtime::Lambda);
    }
    match &mut *runtime {
        Some(Runtime::Lambda(runtime)) => runtime.invoke(invocation, &event, session),
        Some(Runtime::Nix(evaluator)) => evaluator.invoke(invocation, &event, session),
        None => Ok(()),
    }
}

/// Kills the runtime with everything that it has started.
pub(crate) fn stop() -> io::Result<()> {
    for _ in 0..KILL_ATTEMPTS_MAX {
        // Kernel threads and zombies have no `exe`.
        let is_left = |it: &fs::DirEntry| {
            it.path().join("exe").read_link().is_ok()
                && fs::read_to_string(it.path().join("oom_score_adj"))
                    .is_ok_and(|it| it.trim() == OOM_SCORE)
        };
        let left = fs::read_dir("/proc")?.flatten().filter(is_left);
        let left = Vec::from_iter(
            left.filter_map(|it| Pid::from_raw(it.file_name().to_str()?.parse().ok()?)),
        );
        if left.is_empty() {
            *lock(&RUNTIME) = None;
            return Ok(());
        }
        for pid in left {
            kill_process(pid, Signal::KILL).ok();
        }
        std::thread::sleep(KILL_INTERVAL);
    }
    Err(io::Error::other("the function's processes did not end"))
}

/// When memory runs out, the kernel must kill the runtime and not the agent.
fn spawn(mut command: Command) -> io::Result<Child> {
    fs::write("/proc/self/oom_score_adj", OOM_SCORE)?;
    let child = command.spawn().map_err(about(&format!(
        "cannot run {} or its interpreter",
        command.get_program().display()
    )));
    fs::write("/proc/self/oom_score_adj", "-1000")?;
    child
}

fn report_exit(child: &mut Child, session: &Session) -> io::Result<()> {
    let status = child.wait()?.to_string();
    let was_killed = crate::kernel::oom_kills() > 0;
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
