//! Query parameters and request bodies of the HTTP API.

use serde::{Deserialize, Serialize};

use crate::model::{Name, VmSpec};
use crate::resources::Wanted;

/// The query parameters. Each route ignores those that do not apply to it.
#[derive(Debug, Default, Deserialize)]
pub struct Options {
    /// A change that is repeated with the same ID takes effect once.
    pub request_id: Option<String>,
    /// Respond once the VM has changed after this revision.
    pub after: Option<u64>,
    /// Another node forwarded the request, so it must not be forwarded again.
    #[serde(default)]
    pub passed_on: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SetState {
    pub wanted: Wanted,
    /// Power the VM off instead of shutting its guest down.
    #[serde(default)]
    pub at_once: bool,
    /// With `deleted`: leave all disks in the store.
    #[serde(default)]
    pub keep_disks: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Restart {
    pub at_once: bool,
    /// The spec to boot with. By default it stays the same.
    pub next: Option<Box<VmSpec>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Migrate {
    /// By default the scheduler chooses.
    pub to: Option<Name>,
    /// The target for the guest's pause.
    pub downtime_max_ms: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Fork {
    pub name: Name,
    /// By default the fork starts from the current content.
    pub snapshot: Option<String>,
    /// Carries the client's request ID when a node forwards the request.
    pub request_id: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TakeSnapshot {
    pub name: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Invite {
    pub minutes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Drain {
    pub is_draining: bool,
}
