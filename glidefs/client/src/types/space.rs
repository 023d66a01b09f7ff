//! The report on what keeps a volume's stored data.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A volume's own objects in the store.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[non_exhaustive]
pub struct SpaceDocument {
    pub name: String,
    pub stored_bytes: u64,
    /// The current contents and their metadata.
    pub current_bytes: u64,
    /// Older data that several snapshots or forks need, or a reader.
    pub shared_bytes: u64,
    /// Older data that nothing needs.
    pub garbage_bytes: u64,
    pub snapshots: Vec<HolderDocument>,
    pub forks: Vec<HolderDocument>,
    /// The purged volumes whose data this one needs, each with its size as `own_bytes`. They are not part of `stored_bytes`.
    #[serde(default)]
    pub purged_ancestors: Vec<HolderDocument>,
}

/// A snapshot or a fork.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[non_exhaustive]
pub struct HolderDocument {
    pub name: String,
    /// Older data of the volume that only this snapshot or fork needs.
    pub held_bytes: u64,
    /// The objects that a fork has written itself.
    pub own_bytes: u64,
}

impl HolderDocument {
    pub fn new(name: String, held_bytes: u64, own_bytes: u64) -> Self {
        Self {
            name,
            held_bytes,
            own_bytes,
        }
    }
}
