//! Decides which Nix closures the binary cache has to keep. Pure.

use std::collections::BTreeSet;

use super::{Archive, Saved};
use crate::State;

/// The newest closures stay even if nothing uses them: a VM is defined after its runner is published.
const RECENT_MAX: usize = 16;

impl Archive {
    pub(crate) fn record_closure(&mut self, path: &str) {
        self.closures.retain(|it| it != path);
        self.closures.insert(0, path.to_owned());
        self.closures.truncate(RECENT_MAX);
    }
}

impl State {
    /// The runners in use, and the recently published ones.
    pub fn nix_roots(&self) -> BTreeSet<String> {
        let mut roots = self.runners();
        roots.extend(self.archive.closures.iter().cloned());
        roots
    }

    /// The runners of all VMs, deployment revisions and recovery points.
    pub fn runners(&self) -> BTreeSet<String> {
        let saved = self.archive.all_saved();
        let saved = saved.filter_map(|it: &Saved| Some(&*it.vm.as_ref()?.definition.settings));
        let vms = self.vms.values().flat_map(|it| {
            std::iter::once(&it.guest.settings).chain(it.guest.next_settings.as_deref())
        });
        let runners = saved.chain(vms).filter_map(|it| it.runner.clone());
        let revisions = self
            .deployments
            .values()
            .flat_map(crate::resources::deployments::Deployment::runners);
        runners.chain(revisions).collect()
    }
}
