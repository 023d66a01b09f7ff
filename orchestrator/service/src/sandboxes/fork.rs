//! Creates sandboxes and templates from the snapshot of another VM.

use blixard_api::definition::VmDefinition;
use blixard_api::model::Name;
use blixard_api::requests::Options;
use futures_util::future::join_all;
use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{sandbox_id, templates};
use crate::{ApiError, Caller, Node, Result, random_token};
use orchestrator_node::operations::{Fork, Recorder, Task};
use orchestrator_state::{Phase, Role, Sandbox, Template, Vm, Wanted};

const FORKS_MAX: u32 = 100;

/// A VM to fork from a snapshot.
#[derive(Serialize, Deserialize)]
pub struct Offshoot {
    source: Name,
    snapshot: String,
    pub(super) vm: Box<VmDefinition>,
    role: Role,
    /// It boots, even if the snapshot has memory.
    pub(super) boots: bool,
}

impl Offshoot {
    pub(super) fn new(source: &Vm, snapshot: &str, key: &Name, role: Role) -> Result<Self> {
        let vm = Box::new(
            source
                .definition()
                .fork(key, Some(snapshot))
                .map_err(ApiError::invalid)?,
        );
        Ok(Self {
            source: source.spec.name.clone(),
            snapshot: snapshot.to_owned(),
            vm,
            role,
            boots: false,
        })
    }
}

impl Node {
    /// Returns the ID of each fork. All come from one checkpoint.
    pub async fn fork_sandbox(
        &self,
        caller: &Caller,
        source: &Vm,
        sandbox: &Sandbox,
        count: u32,
    ) -> Result<Vec<Result<Name>>> {
        if !(1..=FORKS_MAX).contains(&count) {
            return Err(ApiError::invalid("`count` must be from 1 to 100"));
        }
        let (snapshot, recorder) = self.snapshot_for_forks(source, true).await?;
        let snapshot = &snapshot;
        let forks = (0..count).map(|_| async move {
            let (id, secret) = (sandbox_id(None), random_token()?);
            let fork = Box::new(Sandbox {
                secret,
                ..sandbox.clone()
            });
            let vm = self
                .fork_sandbox_from(caller, &id, (source, snapshot), fork)
                .await?;
            self.complete_start(&vm, sandbox.timeout_s, &[])
                .await
                .map(|()| id)
        });
        let forks = join_all(forks).await;
        self.delete_temporary_snapshot(source, snapshot, recorder)
            .await;
        Ok(forks)
    }

    /// Saves a sandbox as a template that outlives it, and returns the template's name and tag.
    pub async fn snapshot_sandbox(
        &self,
        caller: &Caller,
        source: &Vm,
        name: Option<&str>,
        has_memory: bool,
    ) -> Result<String> {
        let id = templates::new_id();
        let (name, tag) = templates::split(caller, name.unwrap_or(id.as_str()))?;
        let tag = tag.unwrap_or_else(|| templates::DEFAULT_TAG.to_owned());
        let reference = format!("{name}:{tag}");
        let template = Template {
            name,
            tags: [tag].into(),
            source: Some(source.spec.name.to_local()),
            env: source
                .sandbox()
                .map(|it| it.env.clone())
                .unwrap_or_default(),
            ..Template::default()
        };

        let (snapshot, recorder) = self.snapshot_for_forks(source, has_memory).await?;
        let snapshot = &snapshot;
        let offshoot = Offshoot::new(
            source,
            snapshot,
            &self.key_in(caller, &id),
            Role::Template(Box::new(template)),
        )?;
        let forked = self.fork_into(offshoot, &Options::default()).await;
        self.delete_temporary_snapshot(source, snapshot, recorder)
            .await;
        forked.map(|()| reference)
    }

    /// Runs on the node that took the snapshot, because a former owner may have a stale list. A template's never changes.
    pub async fn fork_into(&self, offshoot: Offshoot, options: &Options) -> Result<()> {
        let (owner, has_memory) = self
            .read(|state| {
                let source = state
                    .vms
                    .get(&offshoot.source)
                    .filter(|it| it.phase != Phase::Asleep);
                (
                    source.and_then(Vm::disks_are_on),
                    state
                        .checkpoint(&offshoot.source, &offshoot.snapshot)
                        .is_some(),
                )
            })
            .await?;
        if let Some(other) = self.forward_to(owner, options)? {
            other
                .send::<()>(Method::POST, "/cluster/fork", &offshoot)
                .await?;
            return self.read(|_| ()).await;
        }
        let Offshoot {
            source,
            snapshot,
            vm,
            role,
            boots,
        } = offshoot;
        let key = vm.spec.name.clone();
        let fork = Fork {
            source,
            snapshot: Some(snapshot),
            with_memory: has_memory && !boots,
            role: Some((vm, role)),
        };
        self.run_task(&key, Task::Fork(Box::new(fork)), &Options::default())
            .await
            .map(drop)
    }

    async fn snapshot_for_forks(&self, vm: &Vm, has_memory: bool) -> Result<(String, Recorder)> {
        // Its copy would look like the volume, but be deleted with the new sandbox.
        if let Some(volume) = vm
            .guest
            .settings
            .mounts
            .values()
            .find(|it| !vm.created.contains(*it))
        {
            return Err(ApiError::invalid(format!(
                "the sandbox has the volume `{0}`, which only one sandbox can mount, so it cannot be forked or saved as a snapshot; first run `blixard volume detach {0}`",
                volume.local()
            )));
        }
        self.take_temporary_snapshot(
            vm,
            has_memory && matches!(vm.wanted, Wanted::Running | Wanted::Suspended),
        )
        .await
    }
}
