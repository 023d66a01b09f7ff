//! Requests about one export, apart from the rest of its group.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ExportDocument, PromoteDocument, Reply, SnapshotDocument, TakeSnapshotDocument};

#[derive(Debug)]
#[non_exhaustive]
pub enum MemberRequest {
    /// Changes which exports are published with this one. Their clients stay connected.
    Regroup(RegroupDocument, Reply<RegroupedDocument>),
    /// Takes the whole group, and records the generation only in this export.
    Promote(PromoteDocument, Reply<ExportDocument>),
    PromoteWithoutJournal(PromoteDocument, Reply<ExportDocument>),
    TakeSnapshot(TakeSnapshotDocument, Reply<SnapshotDocument>),
    DeleteSnapshot(String, Reply<SnapshotDocument>),
}

impl MemberRequest {
    pub fn about(self, export: String) -> super::Request {
        super::Request::Placement(super::PlacementRequest::Member(export, self))
    }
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
