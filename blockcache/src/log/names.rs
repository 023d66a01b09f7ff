//! Finds volumes by name without visiting the others.

use super::{Log, Volume};
use crate::Id;

impl Log {
    pub(crate) fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Volume> {
        let hash = hash(name);
        let candidates = self
            .names
            .range((hash, Id([0; 16]))..=(hash, Id([u8::MAX; 16])));
        candidates
            .filter_map(|(_, id)| self.volumes.get(id))
            .filter(move |it| it.state.name == name)
    }

    /// Indexes a volume that may be new or renamed.
    pub(super) fn index_name(&mut self, id: Id) {
        self.names
            .extend(self.volumes.get(&id).map(|it| (hash(&it.state.name), id)));
        if self.names.len() > 2 * self.volumes.len() {
            self.index_all_names();
        }
    }

    pub(crate) fn index_all_names(&mut self) {
        self.names = self
            .volumes
            .iter()
            .map(|(id, it)| (hash(&it.state.name), *id))
            .collect();
    }
}

fn hash(name: &str) -> u32 {
    crc32c::crc32c(name.as_bytes())
}
