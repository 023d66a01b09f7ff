//! Lets the service keep a VM paused. The agent would otherwise resume it at once.

use std::collections::BTreeSet;

use blixard_api::model::Name;
use tokio::sync::watch;

/// All clones share the same set.
#[derive(Clone, Debug, Default)]
pub struct Holds(watch::Sender<BTreeSet<Name>>);

/// The agent takes no step for the VM until this is dropped.
#[derive(Debug)]
pub struct Hold(Holds, Name);

impl Holds {
    /// Waits until no one else holds the VM.
    pub async fn acquire(&self, vm: &Name) -> Hold {
        let mut changes = self.changes();
        while !self.0.send_if_modified(|all| all.insert(vm.clone())) {
            changes.changed().await.ok();
        }
        Hold(self.clone(), vm.clone())
    }

    pub(super) fn contains(&self, vm: &Name) -> bool {
        self.0.borrow().contains(vm)
    }

    pub(super) fn changes(&self) -> watch::Receiver<BTreeSet<Name>> {
        self.0.subscribe()
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.0.send_modify(|all| _ = all.remove(&self.1));
    }
}
