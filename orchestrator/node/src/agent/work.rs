//! The agent's loop. It gives each VM at most one step, task or recovery at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::model::Name;
use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_state::{OperationKind, Vm};
use orchestrator_vmm::{Hypervisor, VmInstance};
use tokio::time::{Instant, sleep};

use super::plan::{self, Step};
use super::{Agent, Memory, StepError, tasks};
use crate::storage::Storage;

/// Timeouts, a hung hypervisor and the exit of a runner cause no event.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// A pass looks at every VM. With many VMs, passes are further apart, so that their share of a CPU stays the same.
const POLL_INTERVAL_PER_VM: Duration = Duration::from_millis(5);
/// The same for the pause between passes while the state keeps changing.
const VMS_PER_MS_OF_PAUSE: usize = 4;

pub(super) enum Ended {
    Step(Name, Step, Result<(), StepError>),
    Task(Name),
    /// With the operation's ID.
    Recovery(Name, String, Result<(), StepError>),
}

#[derive(Default)]
pub(super) struct Work<'a> {
    running: FuturesUnordered<LocalBoxFuture<'a, Ended>>,
    /// Results that are not processed yet.
    ended: Vec<Ended>,
    pub(super) busy: BTreeSet<Name>,
    /// The number of tasks and recoveries in progress.
    pub(super) tasks: usize,
    pub(super) failures: tasks::Failures,
}

/// What the loop remembers between passes.
#[derive(Default)]
struct Observations {
    vms: BTreeMap<Name, Memory>,
    /// Instances that the cluster does not know, and that were logged.
    strangers: BTreeSet<Name>,
    incoming: BTreeMap<Name, Vm>,
}

impl<'a> Work<'a> {
    pub(super) fn start(&mut self, vm: Name, work: impl Future<Output = Ended> + 'a) {
        self.busy.insert(vm);
        self.running.push(Box::pin(work));
    }

    /// Awaits `work` while polling the steps. A VM's control socket serves one client at a time, so if `work` waited for
    /// an unpolled step to release it, both would block until a timeout, and a migrating VM would stay paused that long.
    async fn beside<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(ended) = self.running.next() => self.ended.push(ended),
            }
        }
    }
}

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Runs the reconciliation loop. Never returns.
    pub async fn run(&self) {
        self.work(true).await;
    }

    /// Runs only tasks and recoveries, for a program that serves the API and runs no VMs. Never returns.
    pub async fn run_tasks(&self) {
        self.work(false).await;
    }

    async fn work(&self, runs_vms: bool) {
        let (mut changes, mut inbox) = (
            self.cluster.known().changes(),
            self.operations.0.subscribe(),
        );
        let (mut work, mut seen) = (Work::default(), Observations::default());
        let mut trigger = Trigger::new(&self.cluster, "agent", POLL_INTERVAL_MIN);
        loop {
            // A step must not see a half-done disk change. Otherwise steps come first, such as the one that resumes a guest
            // after an interrupted snapshot.
            self.start_recoveries(&mut work, |it| {
                matches!(it, OperationKind::ChangeDisk { .. })
            });
            self.start_tasks(&mut work, |vm| !seen.vms.contains_key(vm));
            if runs_vms {
                match work.beside(self.hypervisor.list()).await {
                    Ok(instances) => self.start_steps(&mut work, &mut seen, &instances).await,
                    Err(error) => {
                        tracing::error!(%error, "cannot list the running VMs; check the permissions and disk of the data directory");
                    }
                }
            }
            self.start_recoveries(&mut work, |_| true);
            self.start_tasks(&mut work, |_| true);
            let vms = seen.vms.len();
            if vms >= VMS_PER_MS_OF_PAUSE {
                work.beside(sleep(Duration::from_millis(
                    (vms / VMS_PER_MS_OF_PAUSE) as u64,
                )))
                .await;
            }
            let interval = POLL_INTERVAL_PER_VM * u32::try_from(vms).unwrap_or(u32::MAX);
            let event = async {
                if work.ended.is_empty() {
                    tokio::select! {
                        _ = changes.changed() => {}
                        _ = inbox.changed() => {}
                        () = self.hypervisor.changed(), if runs_vms => {}
                        Some(ended) = work.running.next() => work.ended.push(ended),
                        () = sleep(interval.max(POLL_INTERVAL_MIN)) => {}
                    }
                }
            };
            trigger.wait(event).await;
            // These VMs may take their next step only now: the listing above may predate these results.
            while let Some(ended) = work.ended.pop() {
                self.end(&mut work, &mut seen, ended).await;
            }
        }
    }

    async fn start_steps<'a>(
        &'a self,
        work: &mut Work<'a>,
        seen: &mut Observations,
        instances: &[VmInstance],
    ) {
        // A lost node's VMs are or will be evicted, so no step starts until the leader sees the node again.
        let cut_off_for = self.cluster.cut_off_for();
        let held_for = if self.is_lost() {
            Duration::MAX
        } else {
            cut_off_for
        };
        // Of two instances of a VM, the older comes first: it must be killed.
        let by_name = BTreeMap::from_iter(instances.iter().rev().map(|it| (&it.name, it)));
        let vms = self.cluster.known().look(|state| {
            seen.vms.retain(|name, _| {
                state
                    .vms
                    .get(name)
                    .is_some_and(|it| it.is_on(self.cluster.me))
            });
            Vec::from_iter(
                state
                    .on(self.cluster.me)
                    .filter(|it| !work.busy.contains(&it.spec.name))
                    .cloned(),
            )
        });
        for vm in vms {
            let (name, actual) = (vm.spec.name.clone(), by_name.get(&vm.spec.name).copied());
            let actual = actual.filter(|it| !self.spares.awaits_start(&vm, it));
            let memory = seen.vms.entry(name.clone()).or_default();
            memory.observe(&vm, actual);
            if let Some(step) = self.next_step(&vm, actual, memory, held_for) {
                if step == Step::Receive {
                    seen.incoming.insert(name.clone(), vm.clone());
                }
                work.start(name, self.perform(vm, actual.cloned(), step));
            }
        }
        for vm in self.aborted(&mut seen.incoming, |name| {
            work.busy.contains(name) || by_name.contains_key(name)
        }) {
            work.start(vm.spec.name.clone(), self.cancel_receive(vm));
        }
        if cut_off_for < plan::LEASE {
            let idle = Vec::from_iter(instances.iter().filter(|it| !work.busy.contains(&it.name)));
            work.beside(self.hold_strangers(idle.into_iter(), &mut seen.strangers))
                .await;
        }
    }

    async fn end(&self, work: &mut Work<'_>, seen: &mut Observations, ended: Ended) {
        match ended {
            Ended::Step(name, step, outcome) => {
                work.busy.remove(&name);
                let memory = seen.vms.entry(name.clone()).or_default();
                work.beside(self.remember(&name, memory, step, outcome))
                    .await;
            }
            Ended::Task(name) => {
                work.busy.remove(&name);
                work.tasks -= 1;
            }
            Ended::Recovery(name, id, outcome) => {
                work.busy.remove(&name);
                work.tasks -= 1;
                if let Err(error) = outcome {
                    let refusals = work.failures.get(&id).map_or(0, |it| it.0)
                        + u32::from(!error.is_transient());
                    work.failures.insert(id, (refusals, Instant::now()));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_step_goes_on_while_something_waits_for_it() {
        let (talk, listens) = tokio::sync::oneshot::channel();
        let mut steps = Work::default();
        let step = async move {
            tokio::task::yield_now().await;
            talk.send(()).expect("somebody listens");
            Ended::Step("web".parse().expect("a name"), Step::End, Ok(()))
        };
        steps.running.push(Box::pin(step));
        let heard = tokio::time::timeout(Duration::from_secs(60), steps.beside(listens));
        assert!(heard.await.is_ok(), "both wait for each other");
    }
}
