//! Requests about one export, apart from the rest of its group.

use super::{
    ExportDocument, PromoteDocument, RegroupDocument, RegroupedDocument, Reply, SnapshotDocument,
    TakeSnapshotDocument,
};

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
