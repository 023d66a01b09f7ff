//! Groups of exports that are published together.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ExportDocument, SnapshotDocument};

/// Exports that are cut, published, acquired and released together, which preserves write order across them.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, ToSchema)]
pub struct GroupDocument {
    pub id: String,
    pub name: String,
    /// `forming`, `formed`, `dissolved` (not yet cleaned up) or `given-up` (aborted while forming).
    pub state: String,
    /// In the group's order.
    pub members: Vec<ExportDocument>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FormGroupDocument {
    pub name: String,
    /// The names of the exports.
    pub members: Vec<String>,
    /// Idempotency key. A retry refers to the same group.
    #[serde(default)]
    pub request_id: Option<String>,
}

/// Query parameters for dissolving a group.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EndGroupQuery {
    /// Idempotency key. A retry returns the same operation until the server restarts.
    pub request_id: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ForkGroupDocument {
    /// The new group's name.
    pub name: String,
    /// Maps each member's name to the name of its fork.
    pub members: BTreeMap<String, String>,
    /// The snapshot to fork. Defaults to the group's current state.
    #[serde(default)]
    pub snapshot: Option<String>,
    /// Idempotency key. A retry returns the same group instead of an error.
    #[serde(default)]
    pub request_id: Option<String>,
}

/// A snapshot of all members of a group at one instant.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct GroupSnapshotDocument {
    /// The group's name.
    pub group: String,
    pub name: String,
    pub id: String,
    pub taken_at: String,
    /// Each member's snapshot, in the group's order.
    pub members: Vec<SnapshotDocument>,
}

/// The group that an export should be in. Its former members that are not listed become standalone.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RegroupDocument {
    /// The other members. With none, the export becomes standalone.
    pub with: Vec<String>,
    /// The name of a new group. By default, that of the export's current group, or else the export's own.
    #[serde(default)]
    pub name: Option<String>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[non_exhaustive]
pub struct RegroupedDocument {
    /// False if the group already had these members. After a change, exports that no client uses are detached.
    pub changed: bool,
}

impl RegroupedDocument {
    pub const CHANGED: Self = Self { changed: true };
    pub const UNCHANGED: Self = Self { changed: false };
}
