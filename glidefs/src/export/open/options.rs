//! Options for opening a volume, and their validation against its current state.

use crate::export::group::Scope;

use blockcache::{Epoch, Id, Seq};
use glidefs_nbd::device::ConnectError;
use glidefs_volume::RootView;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OpenOptions {
    pub(crate) create_bytes: Option<u64>,
    /// Allow reusing the name of a deleted volume.
    pub(crate) over_deleted: bool,
    /// Take the volume from another owner, if the root still has this epoch.
    pub(crate) force: Option<Epoch>,
    /// The orchestrator's placement generation (rule 19).
    pub(crate) generation: Option<u64>,
    /// The members that get the generation.
    pub(crate) scope: Scope,
    pub(crate) floor: Floor,
    pub(crate) purpose: Purpose,
    /// Advertise the export as writable even if another node owns the volume, because it is prepared.
    pub(crate) prepared: bool,
    pub(crate) if_journal_lost: IfJournalLost,
    /// The group that the volume was in when it was prepared.
    pub(crate) group: Option<Id>,
}

/// What to do with a volume whose journal cannot be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum IfJournalLost {
    #[default]
    Refuse,
    /// The operator accepts the loss of the writes that only the journal had.
    Continue,
}

/// Why the volume is being opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// For clients or internal work. A prepared export stays prepared.
    #[default]
    Serve,
    /// For a later promote, while the current owner keeps writing.
    Prepare,
    /// To take ownership, replacing any prepared export.
    Promote,
}

/// The oldest volume state that may be opened (rule 24). Both numbers only increase, so either can be set alone. Zero
/// means no minimum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Floor {
    pub(crate) epoch: Epoch,
    pub(crate) seq: Seq,
}

impl Floor {
    /// Rejects a root or log that is older than the minimum.
    pub(crate) fn check(self, name: &str, epoch: Epoch, cut: Seq) -> Result<(), ConnectError> {
        if epoch >= self.epoch && cut >= self.seq {
            return Ok(());
        }
        let minimum = match epoch < self.epoch {
            true => format!("epoch {}", self.epoch),
            false => format!("cut {}", self.seq),
        };
        Err(ConnectError::Refused(format!(
            "`{name}` is at epoch {epoch} and cut {cut}, older than the requested {minimum}: its owner has not drained, or its root `nbd/{name}/root` was rolled back or belongs to another volume; drain the owner, restore the newer root, or request a lower minimum"
        )))
    }
}

impl OpenOptions {
    /// Lets the newer placement win regardless of arrival order (rule 19). A newer generation forces a takeover. An
    /// older one is rejected, even if the volume has no owner.
    pub(crate) fn placed_on(self, root: &RootView) -> Result<Self, ConnectError> {
        match self.generation {
            Some(ours) if ours > root.generation => Ok(Self {
                force: Some(root.epoch),
                ..self
            }),
            Some(ours) if ours < root.generation => Err(outdated(&root.name, ours, root)),
            Some(_) | None => Ok(self),
        }
    }
}

/// The error for a request from a superseded generation.
pub(crate) fn outdated(name: &str, ours: u64, root: &RootView) -> ConnectError {
    ConnectError::Refused(format!(
        "`{name}` was placed by generation {}, so the request from generation {ours} is out of date; nothing was changed",
        root.generation
    ))
}
