//! Cache reports and ownership checks, which an orchestrator uses to place VMs.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How much of a volume this node can read without the store. All figures are estimates from a sample.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[non_exhaustive]
pub struct CachedDocument {
    pub name: String,
    /// Bytes that hold data, including those shared with ancestors. Holes do not count.
    pub data_bytes: u64,
    pub cached_bytes: u64,
    /// The boot working set, and the cached part of it.
    pub boot_bytes: u64,
    pub boot_cached_bytes: u64,
    /// The pages that clients read repeatedly, and the cached part of them.
    #[serde(default)]
    pub hot_bytes: u64,
    #[serde(default)]
    pub hot_cached_bytes: u64,
    /// `cached_bytes`, with the boot working set counted four times. Hot pages count up to 256 times more, and all of
    /// them at most as much as four times `data_bytes`.
    pub weighted_bytes: u64,
    /// Whether the volume is set to be cached whole.
    #[serde(default)]
    pub whole: bool,
    /// The progress of prefetching an open export's hot pages, or all of it if it is cached whole.
    #[serde(default)]
    pub prefetch: Option<super::WarmDocument>,
}

/// How a volume is cached by whichever node serves it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CacheSetting {
    /// Load all of the volume's data, and keep it ahead of other volumes'.
    pub whole: bool,
}

/// The most ancestors that a fork may refer to. In a response, those that it still refers to.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FlattenDocument {
    pub ancestors: usize,
}

/// The placement generation at which the caller believes that this node owns a volume.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmDocument {
    pub generation: u64,
}

/// A volume that is attached to a running VM has a newer generation than the one that the VM's UID derives from.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GuestDocument {
    /// The volume's generation. Under any other, this has no effect.
    pub generation: u64,
    pub guest_generation: u64,
}

/// Ownership claims to check in one request. The limit on a request's body leaves room for 500.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Claims {
    pub exports: Vec<Claim>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Claim {
    pub name: String,
    pub generation: u64,
}

/// The outcome of a claim, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Ownership {
    Confirmed,
    Unknown,
    Fenced,
}
