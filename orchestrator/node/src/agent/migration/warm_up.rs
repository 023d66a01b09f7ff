//! Has the target of a migration cache the VM's hot data before the memory is sent.

use std::time::Duration;

use blixard_api::model::{Generation, Name};
use futures_util::future::join_all;
use hyper::Method;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::agent::{Agent, StepError};
use crate::storage::{Storage, WarmProgress};
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_state::{LiveChange, Move, Refused, Vm};
use orchestrator_vmm::{Hypervisor, HypervisorError, VmInstance};

/// After this time the migration continues, and the target prefetches the rest while the VM runs there.
const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLLS_PER_REPORT: u32 = 5;

/// What the source asks of the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WarmStep {
    /// The source has stored the hot sets.
    Start,
    Poll,
}

/// On the target: reports the progress for all disks of an incoming VM.
pub async fn warm(
    cluster: &Cluster,
    disks: &impl Storage,
    name: &Name,
    generation: Generation,
    step: WarmStep,
) -> Result<WarmProgress, StepError> {
    let incoming = cluster.known().look(|state| {
        let vm = state.vms.get(name)?;
        let to = vm.moving?.to;
        (to.node == cluster.me && to.generation == generation).then(|| vm.spec.disks.clone())
    });
    let incoming = incoming.ok_or_else(|| AskError::Refused(Refused::Stale(name.clone())))?;
    let mut total = WarmProgress::default();
    if step == WarmStep::Start {
        let started = join_all(incoming.iter().map(|it| disks.warm_up(&it.name))).await;
        let mut errors = started.iter().filter_map(|it| it.as_ref().err());
        if let Some(error) = errors.find(|it| it.is_final) {
            tracing::warn!(machine = %name, %error, "cannot receive the VM's disks");
            total.is_refused = true;
            return Ok(total);
        }
        started.into_iter().collect::<Result<(), _>>()?;
    }
    for disk in &incoming {
        let progress = disks.warm_progress(&disk.name).await?;
        total.bytes += progress.bytes;
        total.is_running |= progress.is_running;
    }
    Ok(total)
}

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// A target that fails to warm up, or is too old for that, does not fail the migration. One that refuses the disks does.
    pub(super) async fn warm_target(
        &self,
        vm: &Vm,
        instance: &VmInstance,
        migration: Move,
    ) -> Result<(), StepError> {
        let stored = vm
            .spec
            .disks
            .iter()
            .map(|it| self.disks.store_hints(&it.name));
        join_all(stored)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        let target = self.cluster.client(migration.to.node)?;
        let path = format!(
            "/cluster/warm/{}/{}",
            instance.name, migration.to.generation
        );
        let wait = async {
            let (mut step, mut polls) = (WarmStep::Start, 0);
            loop {
                let body = serde_json::json!(step);
                match target
                    .ask::<WarmProgress>(Method::POST, &path, Some(&body))
                    .await
                {
                    Ok(WarmProgress {
                        bytes,
                        is_running: true,
                        ..
                    }) if polls % POLLS_PER_REPORT == 1 => {
                        let (vm, generation) = (instance.name.clone(), instance.generation);
                        // A cluster with older nodes refuses it.
                        self.cluster
                            .submit(
                                None,
                                LiveChange::Warmed {
                                    vm,
                                    generation,
                                    bytes,
                                },
                            )
                            .await
                            .ok();
                    }
                    Ok(progress) if progress.is_running => {}
                    Ok(progress) => return Ok(progress.is_refused),
                    Err(error) => return Err(error.to_string()),
                }
                sleep(POLL_INTERVAL).await;
                (step, polls) = (WarmStep::Poll, polls + 1);
            }
        };
        let waited = timeout(WAIT_MAX, wait).await;
        match waited.unwrap_or_else(|late| Err(late.to_string())) {
            Ok(false) => {}
            Ok(true) => {
                let why = "the target node refused the VM's disks, as it does if they changed during the migration; try again, or see that node's log";
                return Err(HypervisorError(why.to_owned()).into());
            }
            Err(why) => {
                tracing::info!(machine = %instance.name, why, "migrating to a node that has not cached all hot data");
            }
        }
        Ok(())
    }
}
