//! Suspends idle VMs or puts them to sleep (protocol rule 37). Idle means no port connections and almost no CPU use or disk
//! writes for the spec's timeout. A guest stays awake while one of its processes has `/dev/virtio-ports/blixard.awake` open.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::model::{Generation, Name};
use tokio::time::Instant;

use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_cluster::trigger::Trigger;
use orchestrator_state::State;
use orchestrator_state::{Phase, Vm, VmChange, Wanted};
use orchestrator_vmm::{Activity, Hypervisor, Status, VmInstance};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The sampling window. It averages out the bursts of a guest kernel's background work.
const SPAN: Duration = Duration::from_secs(4);
/// In percent of one CPU. An idle guest uses 1 to 4 under emulation.
const BUSY_PERCENT_MAX: u32 = 8;
const WRITTEN_BYTES_PER_S_MAX: u64 = 64 << 10;

/// Tracks how long a VM has been idle.
#[derive(Clone, Copy, Debug)]
struct Watch {
    generation: Generation,
    seen_at: Instant,
    seen: Activity,
    idle_since: Instant,
}

impl Watch {
    fn new(generation: Generation, now: Instant, seen: Activity) -> Self {
        Self {
            generation,
            seen_at: now,
            seen,
            idle_since: now,
        }
    }

    /// Records a sample, and returns how long the VM has been idle.
    fn look(&mut self, now: Instant, seen: Activity) -> Duration {
        let span = now.saturating_duration_since(self.seen_at);
        if seen.connections > 0 || seen.is_kept_awake {
            *self = Self::new(self.generation, now, seen);
        } else if span >= SPAN {
            let busy = seen.busy.saturating_sub(self.seen.busy);
            let written = seen.written_bytes.saturating_sub(self.seen.written_bytes);
            let may_write = WRITTEN_BYTES_PER_S_MAX.saturating_mul(span.as_secs());
            if busy * 100 > span * BUSY_PERCENT_MAX || written > may_write {
                self.idle_since = now;
            }
            (self.seen_at, self.seen) = (now, seen);
        }
        now.saturating_duration_since(self.idle_since)
    }
}

/// Applies the idle timeouts of this node's VMs. Never returns.
pub async fn watch(cluster: &Cluster, hypervisor: &impl Hypervisor) {
    watch_except(cluster, hypervisor, BTreeSet::new).await;
}

/// `in_use` returns the VMs that are busy in ways that neither the hypervisor nor the network sees.
pub async fn watch_except(
    cluster: &Cluster,
    hypervisor: &impl Hypervisor,
    in_use: impl Fn() -> BTreeSet<Name>,
) {
    let mut watched: BTreeMap<Name, Watch> = BTreeMap::new();
    let mut trigger = Trigger::new(cluster, "idle timeouts", LOOK_EVERY);
    loop {
        let candidates = cluster.known().look(|state| {
            let all = state.on(cluster.me);
            let all = all.filter_map(|vm| candidate(cluster, vm));
            all.collect::<Vec<_>>()
        });
        let active = &orchestrator_network::active_vms(cluster).await | &in_use();
        watched.retain(|name, _| {
            !active.contains(name) && candidates.iter().any(|(it, _)| it.name == *name)
        });
        trigger.idle_if(candidates.is_empty());
        let mut idlest = None::<(Duration, VmInstance)>;
        for (machine, after) in candidates {
            // A VM whose activity cannot be read does not count as idle.
            let Ok(seen) = hypervisor.activity(&machine).await else {
                watched.remove(&machine.name);
                continue;
            };
            let (now, generation) = (Instant::now(), machine.generation);
            let known = watched.entry(machine.name.clone());
            let known = known.or_insert_with(|| Watch::new(generation, now, seen));
            if known.generation != generation {
                *known = Watch::new(generation, now, seen);
            }
            let idle = known.look(now, seen);
            if idle >= after {
                watched.remove(&machine.name);
                rest(cluster, hypervisor, machine).await;
            } else if idle > idlest.as_ref().map_or(SPAN, |it| it.0) {
                idlest = Some((idle, machine));
            }
        }
        // One at a time: a VM frees its memory only once it has stopped.
        let may_relieve = |state: &State| {
            state.health.settings.memory_overcommit_percent > 0
                && state.on(cluster.me).all(|it| it.phase != Phase::Stopping)
        };
        if let Some((_, instance)) = idlest
            && cluster.known().look(may_relieve)
            && is_short_of_memory(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default())
        {
            cluster
                .warn(
                    &instance.name,
                    "its node is short of memory, so its idle timeout ends early".to_owned(),
                )
                .await;
            rest(cluster, hypervisor, instance).await;
        }
        trigger.next().await;
    }
}

/// Less than a tenth is available.
fn is_short_of_memory(meminfo: &str) -> bool {
    let field = |name| {
        meminfo.lines().find_map(|it| {
            it.strip_prefix(name)?
                .split_whitespace()
                .next()?
                .parse::<u64>()
                .ok()
        })
    };
    field("MemAvailable:")
        .zip(field("MemTotal:"))
        .is_some_and(|(available, total)| available < total / 10)
}

/// The instance and idle timeout of a VM that has such a timeout, runs here and is not migrating.
fn candidate(cluster: &Cluster, vm: &Vm) -> Option<(VmInstance, Duration)> {
    let idle = vm.spec.idle?;
    let here = vm.placement.filter(|it| it.node == cluster.me)?;
    let runs = vm.phase == Phase::Running && vm.wanted == Wanted::Running;
    (runs && vm.moving.is_none()).then(|| {
        let machine = VmInstance {
            name: vm.spec.name.clone(),
            generation: here.generation,
            status: Status::Runs,
        };
        (machine, Duration::from_secs(u64::from(idle.after_s)))
    })
}

async fn rest(cluster: &Cluster, hypervisor: &impl Hypervisor, machine: VmInstance) {
    let (vm, generation) = (machine.name.clone(), machine.generation);
    let rest = VmChange::Rest {
        vm: vm.clone(),
        generation,
    };
    let rested = cluster.commit(None, rest).await;
    // A client that connected after the last sample found the VM running, so nothing else would wake the VM for it.
    // This node accepts such clients until it has applied the command, so catch up and then check again.
    let seen = match &rested {
        Ok(_) => {
            drop(cluster.current().await);
            hypervisor.activity(&machine).await.ok()
        }
        Err(_) => None,
    };
    let woken = match seen {
        Some(seen) if seen.connections > 0 => {
            let wake = VmChange::Wake { vm: vm.clone() };
            cluster.commit(None, wake).await.map(drop)
        }
        _ => rested.map(drop),
    };
    match woken {
        Ok(()) | Err(AskError::Refused(_)) => {}
        Err(error) => {
            tracing::warn!(machine = %vm, %error, "cannot request an idle suspend, sleep or wake for the VM");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_short_of_memory_below_a_tenth() {
        let is_short = |kb| {
            is_short_of_memory(&format!(
                "MemTotal:  1000 kB\nMemFree: 1 kB\nMemAvailable:  {kb} kB\n"
            ))
        };
        assert_eq!([99, 100].map(is_short), [true, false]);
        assert!(!is_short_of_memory(""));
    }

    #[test]
    fn a_machine_is_idle_from_its_last_connection_work_or_write_on() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let idle = |seconds| Duration::from_secs(seconds);
        let quiet = Activity::default();
        let watch = Watch::new(Generation(1), began, quiet);
        let after = |seen: Activity| {
            let mut watch = watch;
            watch.look(at(10), seen);
            watch.look(at(12), seen)
        };
        assert_eq!(after(quiet), idle(12));
        let busy = |ms| Activity {
            busy: Duration::from_millis(ms),
            ..quiet
        };
        assert_eq!(after(busy(700)), idle(12));
        assert_eq!(after(busy(900)), idle(2));
        let wrote = Activity {
            written_bytes: 1 << 20,
            ..quiet
        };
        assert_eq!(after(wrote), idle(2));
        let open = Activity {
            connections: 1,
            ..quiet
        };
        assert_eq!(after(open), Duration::ZERO);
        let awake = Activity {
            is_kept_awake: true,
            ..quiet
        };
        assert_eq!(after(awake), Duration::ZERO);
    }
}
