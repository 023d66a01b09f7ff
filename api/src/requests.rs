//! Query parameters and request bodies of the HTTP API.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::definition::VmDefinition;
use crate::model::Name;
use crate::network::{IngressSpec, NetworkSpec, ServiceSpec};
use crate::resources::Wanted;
use crate::storage::{BucketSpec, VolumeSpec};

/// The query parameters. Each route ignores those that do not apply to it.
#[derive(Debug, Default, Deserialize, ToSchema)]
pub struct Options {
    /// A change that is repeated with the same ID takes effect once.
    pub request_id: Option<String>,
    /// Respond once the VM has changed after this revision.
    pub after: Option<u64>,
    /// Another node forwarded the request, so it must not be forwarded again.
    #[serde(default)]
    pub passed_on: bool,
    /// An update without network and guest settings removes them. By default it keeps them, as older clients expect.
    #[serde(default)]
    pub replace_settings: bool,
}

/// The query parameter of a request that replaces a definition.
#[derive(Clone, Copy, Debug, Default, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Precondition {
    /// Fail with 412 if the resource was changed or deleted after this revision. Get it from `/v1/revision` before you read the resource.
    pub if_revision: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SetState {
    pub wanted: Wanted,
    /// Power the VM off instead of shutting its guest down.
    #[serde(default)]
    pub at_once: bool,
    /// With `deleted`: leave all disks in the store.
    #[serde(default)]
    pub keep_disks: bool,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Restart {
    pub at_once: bool,
    /// The spec to boot with. By default it stays the same.
    pub next: Option<Box<VmDefinition>>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Migrate {
    /// By default the scheduler chooses.
    pub to: Option<Name>,
    /// The target for the guest's pause.
    pub downtime_max_ms: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Fork {
    pub name: Name,
    /// By default the fork starts from the current content.
    pub snapshot: Option<String>,
    /// The fork resumes from the memory of its source, which must be suspended.
    #[serde(default)]
    pub with_memory: bool,
    /// Carries the client's request ID when a node forwards the request.
    pub request_id: Option<String>,
}

/// Forks of a VM as it is now. All come from one temporary snapshot.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Forks {
    /// From 1 to 1,000.
    pub names: Vec<Name>,
    #[serde(default)]
    pub with_memory: bool,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TakeSnapshot {
    pub name: String,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Invite {
    pub minutes: u64,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Drain {
    pub is_draining: bool,
}

/// A resource of any kind, for `POST /v1/dry-run`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Resource {
    /// An image that the client would import.
    Image(Name),
    Network(NetworkSpec),
    Volume(VolumeSpec),
    Bucket(BucketSpec),
    Service(ServiceSpec),
    Ingress(IngressSpec),
    Function(Box<crate::function::FunctionSpec>),
    Vm(Box<VmDefinition>),
    Deployment(crate::deployment::DeploymentSpec),
}

/// A position in a VM's console log.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct LogCursor {
    pub generation: u64,
    /// `None` starts with the last 1 MiB.
    pub offset: Option<u64>,
}

impl LogCursor {
    /// The request for the output after this position.
    pub fn path(self, vm: &Name) -> String {
        let offset = self
            .offset
            .map_or_else(String::new, |it| format!("&offset={it}"));
        format!(
            "/v1/vms/{vm}/log-tail?generation={}{offset}",
            self.generation
        )
    }
}
