//! Makes an explicit `--timeout` the limit of the whole command. Without the flag, its default applies to each wait.

use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;

use crate::{output, verbs};

/// The ID of every `--timeout` that limits a wait for the cluster. Those of `exec`, `fn` and `cluster upgrade` mean something else.
pub(crate) const TIMEOUT: &str = "wait-timeout";
/// A wait that times out by itself has the better message.
const GRACE: Duration = Duration::from_secs(2);

/// Ends the process with exit code 1 after the timeout. It is a thread, because builds and imports block the runtime.
pub(crate) fn enforce(matches: &ArgMatches) {
    let Some(seconds) = given(matches) else {
        return;
    };
    #[expect(clippy::disallowed_methods, reason = "must not depend on the runtime")]
    std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(seconds).saturating_add(GRACE));
        output::notice(&format!(
            "blixard: timed out after {seconds} s. The cluster continues with what it has received; run the command again for the rest, or raise --timeout"
        ));
        #[expect(clippy::exit, reason = "the main thread may be blocked")]
        std::process::exit(1);
    });
}

fn given(matches: &ArgMatches) -> Option<u64> {
    if let Some((_, inner)) = matches.subcommand() {
        return given(inner);
    }
    [TIMEOUT, verbs::TIMEOUT].into_iter().find_map(|id| {
        let seconds = matches.try_get_one::<u64>(id).ok()??;
        (matches.value_source(id) == Some(ValueSource::CommandLine)).then_some(*seconds)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_an_explicit_timeout_of_a_wait_limits_the_command() {
        for (line, limit) in [
            ("apply -f a.toml --timeout 2m", Some(120)),
            ("vm start a --timeout 5", Some(5)),
            ("volume delete a --timeout 5", Some(5)),
            ("deployment status a --timeout 5", Some(5)),
            ("backup run a --timeout 5", Some(5)),
            ("apply -f a.toml", None),
            ("exec --timeout 5 a", None),
            ("cluster upgrade --exec true --timeout 5", None),
        ] {
            let words = ["blixard"].into_iter().chain(line.split(' '));
            let matches = crate::verbs::parse(words.map(Into::into).collect()).unwrap();
            assert_eq!(super::given(&matches), limit, "{line}");
        }
    }
}
