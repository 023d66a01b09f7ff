//! The stable reasons of errors. A message may change in any release, and a reason keeps its meaning.

use serde::de::IntoDeserializer as _;
use serde::de::value::Error;
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

/// Why a request failed. An error without a specific reason repeats its `kind`, and a later release may give it a
/// specific one. Treat an unknown reason like the error's `kind`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    Invalid,
    Unauthorized,
    Forbidden,
    NotFound,
    MethodNotAllowed,
    Conflict,
    TooLarge,
    Failed,
    Unavailable,
    Busy,
    /// The server has no such path, perhaps because it is older than the client.
    NoRoute,
    ExportNotFound,
    SnapshotNotFound,
    GroupNotFound,
    /// An export, snapshot or group has the name.
    AlreadyExists,
    /// The export, or another member of its group, has clients.
    InUse,
    /// The request is not possible for a member of a group.
    InGroup,
    /// Another node owns the volume.
    NotOwner,
    /// This node owned the volume until another node took it.
    Fenced,
    /// The volume no longer has the epoch or ID that the request expects.
    PreconditionFailed,
    /// The volume, or the root of its group, has no room for another snapshot.
    SnapshotLimit,
    /// The request would discard writes that exist only on this node.
    UnpublishedWrites,
    /// Acknowledged writes are missing from this node's cache.
    WritesLost,
    /// An object in the store is missing or damaged.
    DataDamaged,
    /// This node's cache has no room to hold the volume whole.
    CacheTooSmall,
    ShuttingDown,
}

impl Reason {
    /// Returns `None` for a reason of a later release.
    pub(crate) fn named(name: &str) -> Option<Self> {
        let reason: Result<Self, Error> = Self::deserialize(name.into_deserializer());
        reason.ok()
    }

    /// Reads a reason of a later release as [`Self::Failed`].
    pub(crate) fn or_failed<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Self>, D::Error> {
        let name = Option::<String>::deserialize(from)?;
        Ok(name.map(|name| Self::named(&name).unwrap_or(Self::Failed)))
    }
}
