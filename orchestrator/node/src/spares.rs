//! Sandboxes that a node prepares in advance, so that a create waits neither for the store nor for a new process (rule 53).
//!
//! ```text
//! prepare: Begin ─► fork and open the volumes ─► start a hypervisor that waits for its memory
//! claim:   Finish, with the new VM and its placement ─► the agent's start step loads the memory
//! ```
//!
//! Until it is claimed, a spare is only an operation's record. It is no VM, so it counts toward no quota, and dropping it has
//! the agent remove its volumes and its process.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::definition::VmDefinition;
use blixard_api::egress::Egress;
use blixard_api::model::{Generation, Name, NodeId};
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_runtime::metrics::METRICS;
use orchestrator_runtime::start_trace::Trace;
use orchestrator_state::{
    Checkpoint, Memory, Role, Sandbox, SandboxChange, State, TEMPLATE_SNAPSHOT, Vm, Wanted,
};
use orchestrator_vmm::VmInstance;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::agent::SavedImage;
use crate::operations::Recorder;

/// A node keeps spares for this many sources. The one that was used least recently then loses them.
const SOURCES_MAX: usize = 8;
const UNUSED_MAX: Duration = Duration::from_secs(600);
/// While some spares are left, preparing more waits this long, so that it does not slow the sandbox that has just started.
pub(crate) const REFILL_DELAY: Duration = Duration::from_secs(1);
/// The agent starts a claimed spare long before this.
const CLAIMED_MAX: Duration = Duration::from_secs(300);

/// A handle to this node's spares. All clones share them.
#[derive(Clone, Debug, Default)]
pub struct Spares(pub(crate) watch::Sender<Pool>);

/// A sandbox's key has its namespace, so each namespace that uses a template has its own spares.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Source {
    /// The template's VM.
    pub template: Name,
    pub namespace: Name,
}

#[derive(Debug, Default)]
pub(crate) struct Pool {
    /// Each with the time of its last create.
    sources: BTreeMap<Source, Instant>,
    /// Oldest first.
    ready: Vec<Spare>,
    claimed: BTreeMap<(Name, Generation), (SavedImage, Instant)>,
}

#[derive(Debug)]
pub(crate) struct Spare {
    pub(crate) source: Source,
    pub(crate) recorder: Recorder,
    pub(crate) vm: Box<VmDefinition>,
    pub(crate) generation: Generation,
    pub(crate) memory: (Box<Checkpoint>, Memory),
    pub(crate) image: SavedImage,
}

impl Spares {
    /// Turns a spare into a sandbox, and returns its key. `None` if no spare is ready, or the cluster refuses the sandbox.
    /// In both cases, the node prepares spares for the next request.
    pub async fn claim(
        &self,
        cluster: &Cluster,
        source: &Source,
        sandbox: Box<Sandbox>,
        egress: Option<Box<Egress>>,
    ) -> Result<Option<Name>, AskError> {
        let mut taken = None;
        self.0.send_modify(|pool| taken = pool.take(source));
        METRICS
            .sandbox_spare_requests
            .get_or_create(&[("result", if taken.is_some() { "hit" } else { "miss" })])
            .inc();
        let Some(mut spare) = taken else {
            return Ok(None);
        };
        let (mut vm, key, generation) = (
            spare.vm.clone(),
            spare.vm.spec.name.clone(),
            spare.generation,
        );
        vm.settings.egress = egress;
        let results = vec![
            SandboxChange::Create {
                vm,
                memory: Some(spare.memory.clone()),
                role: Role::Sandbox(sandbox),
            }
            .into(),
            SandboxChange::PlaceSpare {
                vm: key.clone(),
                node: cluster.me,
                generation,
            }
            .into(),
        ];
        Trace::begin().hand_over(key.as_str());
        match spare.recorder.finish(None, results).await {
            Ok(_) => Ok(Some(key)),
            Err(AskError::Refused(_)) => {
                // It may suit a later request, as after a quota was raised.
                self.0.send_modify(|pool| {
                    pool.claimed.remove(&(key, generation));
                    pool.ready.push(spare);
                });
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Whether the instance is a spare's, and its VM should start in it.
    pub(crate) fn awaits_start(&self, vm: &Vm, instance: &VmInstance) -> bool {
        vm.wanted == Wanted::Running
            && vm.memory.is_some()
            && vm
                .placement
                .is_some_and(|it| it.generation == instance.generation)
            && self
                .0
                .borrow()
                .claimed
                .contains_key(&(instance.name.clone(), instance.generation))
    }

    /// What the waiting hypervisor of a claimed spare has yet to load.
    pub(crate) fn take_claimed(&self, vm: &Name, generation: Generation) -> Option<SavedImage> {
        let mut image = None;
        self.0.send_if_modified(|pool| {
            image = pool.claimed.remove(&(vm.clone(), generation));
            false
        });
        Some(image?.0)
    }
}

impl Pool {
    fn take(&mut self, source: &Source) -> Option<Spare> {
        self.sources.insert(source.clone(), Instant::now());
        let spare = self
            .ready
            .remove(self.ready.iter().position(|it| it.source == *source)?);
        self.claimed.insert(
            (spare.vm.spec.name.clone(), spare.generation),
            (spare.image.clone(), Instant::now()),
        );
        Some(spare)
    }

    pub(crate) fn add(&mut self, spare: Spare) {
        self.ready.push(spare);
    }

    /// The next create from this source tries again.
    pub(crate) fn forget(&mut self, source: &Source) {
        self.sources.remove(source);
    }

    pub(crate) fn uses(&self, template: &Name) -> bool {
        self.sources.keys().any(|it| it.template == *template)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.sources.is_empty() && self.ready.is_empty() && self.claimed.is_empty()
    }

    /// Drops the spares that are no longer wanted. Returns a source for each one to prepare.
    pub(crate) fn refresh(&mut self, state: &State, me: NodeId, count: usize) -> Vec<Source> {
        self.sources.retain(|source, used_at| {
            used_at.elapsed() < UNUSED_MAX && may_prepare(state, me, source)
        });
        while self.sources.len() > SOURCES_MAX {
            let oldest = self
                .sources
                .iter()
                .min_by_key(|it| it.1)
                .map(|it| it.0.clone());
            self.sources.retain(|it, _| Some(it) != oldest.as_ref());
        }
        let is_recorded = |spare: &Spare| {
            state
                .operations
                .get(spare.recorder.id())
                .is_some_and(|it| !it.is_aborted)
        };
        self.ready
            .retain(|it| self.sources.contains_key(&it.source) && is_recorded(it));
        self.claimed.retain(|_, it| it.1.elapsed() < CLAIMED_MAX);
        let missing = self.sources.iter().flat_map(|(source, used_at)| {
            let ready = self.ready.iter().filter(|it| it.source == *source).count();
            std::iter::repeat_n(
                source.clone(),
                refill_count(ready, count, used_at.elapsed()),
            )
        });
        missing.collect()
    }
}

/// Spares are replaced in batches, once half of them are gone.
fn refill_count(ready: usize, wanted: usize, unused_for: Duration) -> usize {
    match ready == 0 || 2 * ready <= wanted && unused_for >= REFILL_DELAY {
        true => wanted - ready,
        false => 0,
    }
}

/// Only for a template whose sandboxes need nothing else from the node or the cluster state.
fn may_prepare(state: &State, me: NodeId, source: &Source) -> bool {
    let is_plain = |vm: &Vm| {
        let settings = &vm.guest.settings;
        matches!(&vm.spec.disks[..], [disk] if state.backing(&disk.name) == blixard_api::storage::Backing::default())
            && settings.network.is_none()
            && settings.secrets.is_empty()
            && settings.shares.is_empty()
            && !settings.uses_runner_driver()
    };
    state.schema >= 12
        && state
            .nodes
            .get(&me)
            .is_some_and(|it| !it.is_lost && !it.is_draining)
        && state
            .vms
            .get(&source.template)
            .is_some_and(|it| it.template().is_some() && is_plain(it))
        && state
            .checkpoint(&source.template, TEMPLATE_SNAPSHOT)
            .is_some()
}

/// The ID is a part of the sandbox's public URLs, so the seed must be secret.
pub fn sandbox_id(seed: Option<&[u8]>) -> Name {
    let hash = blake3::hash(seed.unwrap_or(&crate::guest::random::<32>())).to_hex();
    format!("s{}", &hash[..24]).parse().expect("a valid name")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refill_waits_for_a_quiet_moment_unless_no_spare_is_left() {
        let refills = |unused_for| [0, 1, 2, 3, 4].map(|ready| refill_count(ready, 4, unused_for));
        assert_eq!(refills(Duration::ZERO), [4, 0, 0, 0, 0]);
        assert_eq!(refills(REFILL_DELAY), [4, 3, 2, 0, 0]);
        assert_eq!(refill_count(0, 0, REFILL_DELAY), 0);
    }
}
