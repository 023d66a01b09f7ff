//! Lets one request at a time work on a name, such as the ID of a sandbox that a client creates twice.

use std::collections::BTreeSet;

use blixard_api::model::Name;
use tokio::sync::watch;

/// All clones share the same set.
#[derive(Clone, Debug, Default)]
pub struct NameLocks(watch::Sender<BTreeSet<Name>>);

/// Dropping it releases the name.
#[derive(Debug)]
pub(crate) struct NameLock(NameLocks, Name);

impl NameLocks {
    pub(crate) async fn acquire(&self, name: &Name) -> NameLock {
        let mut changes = self.0.subscribe();
        while !self.0.send_if_modified(|all| all.insert(name.clone())) {
            changes.changed().await.ok();
        }
        NameLock(self.clone(), name.clone())
    }
}

impl Drop for NameLock {
    fn drop(&mut self) {
        self.0.0.send_modify(|all| _ = all.remove(&self.1));
    }
}
