//! Process-wide setup that runs before any secret is loaded or slow work starts.

use std::ffi::OsString;
use std::io;

use rustix::process::{DumpableBehavior, Resource, Rlimit, set_dumpable_behavior, setrlimit};
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::output;

/// The server's SIGHUP listener, installed at process start.
#[derive(Debug)]
pub struct Hangups(Option<Signal>);

impl Hangups {
    /// Installs a SIGHUP handler for `glidefs run`. An early signal is handled once the server is ready. Other commands
    /// still exit with their terminal. Call this first: until then SIGHUP kills the process.
    pub fn of(arguments: &[OsString]) -> Self {
        let is_server = arguments.get(1).is_some_and(|word| word == "run");
        // On failure, the server tries again later and reports the error.
        Self(is_server.then(hear).and_then(Result::ok))
    }

    /// `None` if no handler was installed.
    pub(crate) fn into_signal(self) -> Option<Signal> {
        self.0
    }
}

/// Uses a temporary, threadless runtime to install the handler without unsafe code. The handler outlives it, and the
/// next runtime delivers any pending signal.
fn hear() -> io::Result<Signal> {
    let runtime = Builder::new_current_thread().enable_io().build()?;
    let _inside = runtime.enter();
    signal(SignalKind::hangup())
}

/// Disables core dumps, which would write keys to disk. `RLIMIT_CORE` does not apply to piped dumps. Clearing the
/// dumpable flag does, and also stops this user's other processes from inspecting this one.
pub(crate) fn protect() {
    let none = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    let limited = setrlimit(Resource::Core, none);
    let hidden = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    if let Err(error) = limited.and(hidden) {
        output::notice(format!(
            "Warning: cannot disable core dumps ({error}), which would contain keys. Set \
             LimitCORE=0 for this service."
        ));
    }
}

/// For a process that serves disks. Call this before starting threads, which inherit the I/O flusher state.
pub(crate) fn prepare_to_serve() {
    let maximum = rustix::process::getrlimit(Resource::Nofile).maximum;
    if let Err(error) = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    ) {
        tracing::warn!(%error, "cannot raise the open-file limit; each connection needs one file");
    }
    // Otherwise an allocation under memory pressure can wait for writeback to a local disk that this process serves.
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::debug!(%error, "PR_SET_IO_FLUSHER needs CAP_SYS_RESOURCE");
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Signal as Sent, dumpable_behavior, getpid, getrlimit, kill_process};

    use super::*;

    fn of(words: &[&str]) -> Hangups {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        Hangups::of(&words)
    }

    #[test]
    fn a_server_outlives_sighup_before_it_has_a_runtime_and_hears_of_it_in_one() {
        let hangups = of(&["glidefs", "run", "-c", "a.toml"]).into_signal();
        let mut hangups = hangups.expect("a handler");
        kill_process(getpid(), Sent::HUP).expect("this process runs");
        let runtime = Builder::new_current_thread().enable_io().build();
        let heard = runtime.expect("a runtime").block_on(hangups.recv());
        assert_eq!(heard, Some(()));
    }

    #[test]
    fn other_commands_end_with_their_terminal() {
        for words in [&["glidefs"] as &[_], &["glidefs", "top"], &["run", "top"]] {
            assert!(of(words).into_signal().is_none(), "{words:?}");
        }
    }

    #[test]
    fn a_protected_process_has_no_core_and_cannot_be_looked_into() {
        protect();
        assert_eq!(
            dumpable_behavior().ok(),
            Some(DumpableBehavior::NotDumpable)
        );
        let limit = getrlimit(Resource::Core);
        assert_eq!((limit.current, limit.maximum), (Some(0), Some(0)));
    }
}
