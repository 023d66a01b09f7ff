//! What the store says about a volume, and how two states of it differ.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A volume's root, as the store has it now.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[non_exhaustive]
pub struct RootDocument {
    pub name: String,
    /// The volume's ID.
    pub volume: String,
    pub size_bytes: u64,
    pub epoch: u64,
    pub generation: u64,
    /// The volume was purged, and only its tombstone is left.
    pub is_deleted: bool,
    /// The advertised host of the server that has the volume open. Null if the volume is detached.
    pub owner_host: Option<String>,
    /// The responding server has the volume open.
    pub is_owned_here: bool,
    /// The export that it was forked from.
    pub parent: Option<String>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FenceDocument {
    /// At any other epoch the request is refused, so that a delayed one cannot fence a later owner.
    pub expected_epoch: u64,
}

impl FenceDocument {
    pub fn new(expected_epoch: u64) -> Self {
        Self { expected_epoch }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DiffQuery {
    /// The older `EXPORT@SNAPSHOT` or export. Defaults to an empty volume.
    pub base: Option<String>,
    /// The byte offset at which the page starts.
    pub from: u64,
}

/// A page of the ranges in which a snapshot may differ from its base.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[non_exhaustive]
pub struct DiffDocument {
    pub size_bytes: u64,
    pub ranges: Vec<ChangedRange>,
    /// The `from` of the next page. Null on the last page.
    pub next: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[non_exhaustive]
pub struct ChangedRange {
    pub offset: u64,
    pub length: u64,
    /// The range now reads as zeros.
    pub zero: bool,
}

impl DiffDocument {
    /// Appends a range, and joins it to the last one if it continues it.
    pub fn push(&mut self, offset: u64, length: u64, zero: bool) {
        match self.ranges.last_mut() {
            Some(last) if last.offset + last.length == offset && last.zero == zero => {
                last.length += length;
            }
            _ => self.ranges.push(ChangedRange {
                offset,
                length,
                zero,
            }),
        }
    }
}
