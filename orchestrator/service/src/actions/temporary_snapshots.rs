//! Forks a VM from a snapshot that exists only for that. The snapshot is a recorded operation, so no crash leaves it behind.

use blixard_api::model::Name;
use blixard_api::requests::{Fork, Forks, Options, TakeSnapshot};
use futures_util::{StreamExt as _, stream};
use orchestrator_node::operations::Recorder;
use orchestrator_state::{Done, OperationKind, Phase, Vm};

use crate::{ApiError, Caller, Node, Result, random_token};

const FORKS_MAX: usize = 1000;
const CONCURRENT_FORKS_MAX: usize = 4;

impl Node {
    /// Returns the first failure. The other forks stay.
    pub async fn fork_now(&self, caller: &Caller, source: &Name, request: Forks) -> Result<Done> {
        if !(1..=FORKS_MAX).contains(&request.names.len()) {
            return Err(ApiError::invalid("name 1 to 1000 forks"));
        }
        let mut keys = Vec::new();
        for name in &request.names {
            keys.push(self.admit_fork(caller, source, name).await?);
        }
        let (vm, with_memory) = (Box::new(self.find_vm(source).await?), request.with_memory);
        let (snapshot, recorder) = self.take_temporary_snapshot(&vm, with_memory).await?;
        let requests = Vec::from_iter(keys.into_iter().map(|name| Fork {
            name,
            snapshot: Some(snapshot.clone()),
            with_memory,
            request_id: None,
        }));
        let options = Options::default();
        let forks = stream::iter(requests).map(|it| Box::pin(self.fork(source, it, &options)));
        // All of them end before their snapshot is deleted.
        let outcomes: Vec<Result<Done>> = forks.buffered(CONCURRENT_FORKS_MAX).collect().await;
        self.delete_temporary_snapshot(&vm, &snapshot, recorder)
            .await;
        outcomes
            .into_iter()
            .try_fold(Done { revision: 0 }, |_, outcome| outcome)
    }

    /// The snapshot is deleted when the recorder is dropped. It does not count toward the quota, because its forks do.
    pub(crate) async fn take_temporary_snapshot(
        &self,
        vm: &Vm,
        has_memory: bool,
    ) -> Result<(String, Recorder)> {
        let (key, options) = (&vm.spec.name, &Options::default());
        let request = TakeSnapshot {
            name: format!("fork-{}", &random_token()?[..16]),
        };
        self.wait_for_vm(key, |it| {
            !matches!(it.phase, Phase::Starting | Phase::Stopping) && it.moving.is_none()
        })
        .await?;
        let mut recorder = self.operations.recorder(&self.cluster);
        let volumes = vm
            .spec
            .disks
            .iter()
            .map(|it| it.name.clone())
            .chain(has_memory.then(|| key.of_memory()));
        recorder
            .begin(OperationKind::TemporarySnapshot {
                vm: key.clone(),
                name: request.name.clone(),
                volumes: volumes.map(Into::into).collect(),
            })
            .await?;
        let taken = match has_memory {
            true => {
                self.checkpoint_vm(&uncounted(), key, request, options)
                    .await?
            }
            false => {
                self.snapshot_vm(&uncounted(), key, request, options)
                    .await?
            }
        };
        Ok((taken.name, recorder))
    }

    /// After a failure, the agent retries.
    pub(crate) async fn delete_temporary_snapshot(
        &self,
        vm: &Vm,
        snapshot: &str,
        mut recorder: Recorder,
    ) {
        if self
            .delete_vm_snapshot(&uncounted(), &vm.spec.name, snapshot, &Options::default())
            .await
            .is_ok()
        {
            recorder.finish(None, Vec::new()).await.ok();
        }
    }
}

fn uncounted() -> Caller {
    Caller {
        is_peer: true,
        ..Caller::local()
    }
}
