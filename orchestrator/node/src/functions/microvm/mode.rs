//! Decides whether instances may be clones of an initialized runtime. Pure.
//!
//! Clones share the state of every random generator in their processes, and lose every connection.

use blixard_api::function::SnapshotMode::{AfterInit, BeforeInit};
use blixard_api::function::{FunctionSpec, Runtime, SnapshotInfo};
use blixard_api::guest::printable;

/// Prints the runtime's notes, and the guest's TCP sockets.
pub(super) const PROBE: &str =
    "cat /run/blixard/snapshot-notes /proc/net/tcp /proc/net/tcp6 2>/dev/null || :";

/// Whether the runtime should prepare for a snapshot as it initializes.
pub(super) fn may_clone(spec: &FunctionSpec) -> bool {
    match (spec.snapshot, spec.runtime) {
        (_, Some(Runtime::Nix)) => true,
        (Some(mode), _) => mode == AfterInit,
        (None, runtime) => runtime == Some(Runtime::Python) && spec.runtime_name.is_none(),
    }
}

pub(super) fn decide(spec: &FunctionSpec, probed: &str) -> SnapshotInfo {
    let has_note = |note| probed.lines().any(|it| it == note);
    let generator = probed.lines().find_map(|it| it.strip_prefix("generator "));
    let loses_connections = probed.lines().any(is_open_connection) && !has_note("hooks");
    let (mode, reason) = match (spec.snapshot, generator) {
        _ if spec.runtime == Some(Runtime::Nix) => {
            (AfterInit, "Nix has no random state".to_owned())
        }
        (Some(AfterInit), _) if loses_connections => (
            AfterInit,
            "as requested; its open connections need an after-restore hook".to_owned(),
        ),
        (Some(mode), _) => (mode, "as requested".to_owned()),
        _ if !has_note("reseeds") => (
            BeforeInit,
            "clones of this runtime could repeat random numbers".to_owned(),
        ),
        (_, Some(library)) => (
            BeforeInit,
            format!(
                "clones could repeat the random numbers of {}",
                printable(&library.chars().take(80).collect::<String>())
            ),
        ),
        _ if loses_connections => (
            BeforeInit,
            "it opened a connection, and has no after-restore hook to open it again".to_owned(),
        ),
        _ => (
            AfterInit,
            "the runtime reseeds its random generators".to_owned(),
        ),
    };
    SnapshotInfo::new(mode, reason)
}

/// Parses a line of /proc/net/tcp, whose addresses are little-endian words in hexadecimal.
fn is_open_connection(line: &str) -> bool {
    const ESTABLISHED: &str = "01";
    const SYN_SENT: &str = "02";
    let mut fields = line.split_whitespace().skip(2);
    let peer = fields
        .next()
        .and_then(|it| it.split_once(':'))
        .map(|it| it.0);
    let is_loopback = |it: &str| it == "00000000000000000000000001000000" || it.ends_with("7F");
    peer.is_some_and(|it| !is_loopback(it)) && matches!(fields.next(), Some(ESTABLISHED | SYN_SENT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_runtime_that_is_safe_to_clone_is_cloned_by_default() {
        let (local, remote) = (
            "0: 0100007F:9C40 0100007F:2329 01",
            "1: 0F02000A:9C42 FE0200C0:1B58 01",
        );
        for (wanted, probed, mode) in [
            (None, vec![local], BeforeInit),
            (None, vec!["reseeds", local], AfterInit),
            (None, vec!["reseeds", remote], BeforeInit),
            (None, vec!["reseeds", "hooks", remote], AfterInit),
            (
                None,
                vec!["reseeds", "hooks", "generator _rust.so"],
                BeforeInit,
            ),
            (Some(BeforeInit), vec!["reseeds"], BeforeInit),
            (Some(AfterInit), vec![remote], AfterInit),
        ] {
            let mut spec = FunctionSpec::default();
            spec.snapshot = wanted;
            assert_eq!(
                decide(&spec, &probed.join("\n")).mode,
                mode,
                "{wanted:?} {probed:?}"
            );
        }
    }
}
