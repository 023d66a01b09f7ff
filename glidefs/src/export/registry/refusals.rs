//! Why a name or a client is refused.

use std::rc::Rc;

use glidefs_nbd::device::ConnectError;
use glidefs_volume::VolumeName;
use world::{Peer, World};

use crate::export::Export;

pub(super) fn anothers(name: &str, peer: &Peer) -> ConnectError {
    ConnectError::Refused(format!(
        "export `{name}` belongs to a different VM than {peer}"
    ))
}

pub(in crate::export) fn left_running(name: &str, peer: &Peer) -> ConnectError {
    ConnectError::Refused(format!(
        "export `{name}` was written by another client after {peer} disconnected; a guest still running in that process would corrupt the data. Stop the process and start it again"
    ))
}

pub(super) fn still_used<W: World>(export: &Rc<Export<W>>, what: &str) -> ConnectError {
    let (name, fellows) = (export.name(), export.together());
    let used = fellows.iter().filter(|it| it.clients.count() > 0);
    let used: Vec<String> = used
        .map(|it| match it.name() == name {
            true => format!("{} connections still use it", it.clients.count()),
            false => format!("{} still use `{}`", it.clients.count(), it.name()),
        })
        .collect();
    let used = used.join(", and ");
    ConnectError::Refused(format!(
        "export `{name}` {what}, and {used}; close them first"
    ))
}

pub(super) fn regrouped(name: &str) -> ConnectError {
    ConnectError::Unavailable(format!(
        "the group membership of `{name}` keeps changing; try again"
    ))
}

/// Validates a volume name (rule 16). `@` is reserved for snapshots.
pub(crate) fn check_name(name: &str) -> Result<(), ConnectError> {
    if name.contains('@') {
        let text = format!(
            "`{name}`: a snapshot name is only valid for connecting; use the volume name before the `@`"
        );
        return Err(ConnectError::Invalid(text));
    }
    if name.is_empty() {
        let text = "an export name is required: there is no default export";
        return Err(ConnectError::Invalid(text.to_owned()));
    }
    match VolumeName::parse(name) {
        Ok(_name) => Ok(()),
        Err(error) => Err(ConnectError::Invalid(error.to_string())),
    }
}
