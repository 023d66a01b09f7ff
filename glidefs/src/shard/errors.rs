//! Builds the errors that several control requests share, and gives each its reason.

use std::rc::Rc;

use glidefs_nbd::device::ConnectError;
use glidefs_volume::VolumeError;
use world::World;

use crate::control::{ControlErrorKind, ExportDocument, Reason, RequestError};
use crate::export::document::of_export;
use crate::export::read::frames::is_temporary;
use crate::export::{Export, Role};

pub(super) fn conflict<W: World>(export: &Rc<Export<W>>, what: &str) -> RequestError {
    let text = format!("export `{}` {what}", export.name());
    RequestError {
        members: members(export),
        ..RequestError::new(ControlErrorKind::Conflict, text).with_export(of_export(export))
    }
}

/// A conflict that is due to the export's role.
pub(super) fn not_writable<W: World>(export: &Rc<Export<W>>, what: &str) -> RequestError {
    conflict(export, what).because(reason_of(export.role()))
}

/// Why an export in this role cannot publish.
pub(super) fn reason_of(role: Role) -> Option<Reason> {
    match role {
        Role::ReadOnly | Role::Prepared => Some(Reason::NotOwner),
        Role::Fenced => Some(Reason::Fenced),
        Role::Damaged => Some(Reason::WritesLost),
        Role::Vanished => Some(Reason::DataDamaged),
        Role::ReadWrite | Role::Leaving | Role::Closed => None,
    }
}

/// The error of a request that waited in vain for these exports to publish.
pub(super) fn not_published<'a, W: World>(
    exports: impl IntoIterator<Item = &'a Export<W>>,
    why: String,
) -> RequestError {
    unavailable(why).because(exports.into_iter().find_map(|it| reason_of(it.role())))
}

/// The status of every member of the export's group. Empty for a standalone export.
pub(super) fn members<W: World>(export: &Rc<Export<W>>) -> Vec<ExportDocument> {
    match export.has_fellows() {
        true => export.together().iter().map(|it| of_export(it)).collect(),
        false => Vec::new(),
    }
}

/// Converts the error of a store update that the client can retry with the same request ID.
pub(super) fn volume_failure(error: &VolumeError) -> RequestError {
    let kind = match error {
        VolumeError::Vanished { .. } => ControlErrorKind::NotFound,
        VolumeError::Invalid(_)
        | VolumeError::Changed { .. }
        | VolumeError::Exists { .. }
        | VolumeError::Needed { .. }
        | VolumeError::Owned { .. } => ControlErrorKind::Conflict,
        error if is_temporary(error) => {
            let text = format!("not complete: {error}; try again with the same `request_id`");
            return unavailable(text);
        }
        _ => ControlErrorKind::Failed,
    };
    RequestError::new(kind, error.to_string()).because(match error {
        VolumeError::Exists { .. } | VolumeError::Needed { .. } => Some(Reason::AlreadyExists),
        VolumeError::Owned { .. } => Some(Reason::NotOwner),
        VolumeError::Fenced { .. } => Some(Reason::Fenced),
        VolumeError::Damaged { .. } | VolumeError::Missing { .. } => Some(Reason::DataDamaged),
        _ => None,
    })
}

/// Neither this node nor the store knows the name.
pub(super) fn no_export(name: &str) -> RequestError {
    let text = format!("no export `{name}`; list exports with `glidefs export list --all`");
    RequestError::new(ControlErrorKind::NotFound, text).because(Reason::ExportNotFound)
}

pub(super) fn unavailable(why: String) -> RequestError {
    RequestError::new(ControlErrorKind::Unavailable, why)
}

pub(super) fn refusal(error: ConnectError) -> RequestError {
    let (kind, reason) = match error {
        ConnectError::Unknown(_) => (ControlErrorKind::NotFound, Some(Reason::ExportNotFound)),
        ConnectError::Invalid(_) => (ControlErrorKind::Invalid, None),
        ConnectError::Refused(_) => (ControlErrorKind::Conflict, None),
        ConnectError::Unavailable(_) | ConnectError::Elsewhere(_) => {
            (ControlErrorKind::Unavailable, None)
        }
        ConnectError::ShuttingDown => (ControlErrorKind::Unavailable, Some(Reason::ShuttingDown)),
    };
    RequestError::new(kind, error.to_string()).because(reason)
}
