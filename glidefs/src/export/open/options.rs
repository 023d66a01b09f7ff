//! What is asked of an open beyond what there is: values that callers fill in, and what speaks against them.

use blockcache::{Epoch, Seq};
use glidefs_nbd::device::ConnectError;
use glidefs_volume::RootView;

/// What the opener wants beyond what is there.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OpenOptions {
    pub(crate) create_bytes: Option<u64>,
    /// Create it also where a volume of the name was deleted.
    pub(crate) over_deleted: bool,
    /// Take the volume from another owner, if the root still has this epoch.
    pub(crate) force: Option<Epoch>,
    /// Of the placement that an orchestrator carries out (rule 19).
    pub(crate) generation: Option<u64>,
    pub(crate) floor: Floor,
    pub(crate) purpose: Purpose,
    /// What another node owns is announced writable all the same: it is prepared.
    pub(crate) prepared: bool,
}

/// What it is opened for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Clients, or work of ours: one that was prepared stays so.
    #[default]
    Serve,
    /// To be promoted later, while its owner goes on.
    Prepare,
    /// To be its owner, also in the place of one that was prepared.
    Promote,
}

/// An older state of the volume is not opened (rule 24). Both numbers grow with every owner and every
/// publish, so either may be asked for alone; zero asks for nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Floor {
    pub(crate) epoch: Epoch,
    pub(crate) seq: Seq,
}

impl Floor {
    /// What is there, root or log, must be as new as what somebody saw.
    pub(crate) fn check(self, name: &str, epoch: Epoch, cut: Seq) -> Result<(), ConnectError> {
        if epoch >= self.epoch && cut >= self.seq {
            return Ok(());
        }
        let Self { epoch: min, seq } = self;
        Err(ConnectError::Refused(format!(
            "`{name}` is at epoch {epoch} and cut {cut}, older than the requested epoch {min} and cut {seq}: its root `nbd/{name}/root` was rolled back or belongs to another volume; restore the newer root, or request a lower minimum"
        )))
    }
}

impl OpenOptions {
    /// Of two placements the newer one holds, in whatever order they come: it takes the volume from another owner, as the
    /// force of an operator would, and the older one is refused, also where the volume is free by now (rule 19).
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

/// The refusal of an order behind which there was another one.
pub(crate) fn outdated(name: &str, ours: u64, root: &RootView) -> ConnectError {
    ConnectError::Refused(format!(
        "`{name}` was placed by generation {}, so the request from generation {ours} is out of date; nothing was changed",
        root.generation
    ))
}
