//! Creates sandboxes and templates from the snapshot of another VM.

use blixard_api::definition::VmDefinition;
use blixard_api::model::Name;
use blixard_api::requests::{Options, TakeSnapshot};
use futures_util::future::join_all;
use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{sandbox_id, templates};
use crate::{ApiError, Caller, Node, Result, random_token};
use orchestrator_node::storage::Storage as _;
use orchestrator_state::{
    Phase, Role, Sandbox, SandboxChange, TEMPLATE_SNAPSHOT, Template, Vm, Wanted,
};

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
        let snapshot = &self.take_temporary_snapshot(source, true).await?;
        let forks = (0..count).map(|_| async move {
            let id = sandbox_id(None);
            self.start_fork(caller, &id, (source, snapshot), Box::new(sandbox.clone()))
                .await
                .map(|()| id)
        });
        let forks = join_all(forks).await;
        self.delete_temporary_snapshot(source, snapshot).await;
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

        let snapshot = &self.take_temporary_snapshot(source, has_memory).await?;
        let offshoot = Offshoot::new(
            source,
            snapshot,
            &self.key_in(caller, &id),
            Role::Template(Box::new(template)),
        )?;
        let forked = self.fork_into(offshoot, &Options::default()).await;
        self.delete_temporary_snapshot(source, snapshot).await;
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
                state.may_create(&offshoot.vm).map(|()| {
                    (
                        source.and_then(Vm::disks_are_on),
                        state
                            .checkpoint(&offshoot.source, &offshoot.snapshot)
                            .is_some(),
                    )
                })
            })
            .await??;
        if let Some(other) = self.forward_to(owner, options)? {
            other
                .ask_with_code::<()>(
                    Method::POST,
                    "/cluster/fork?passed_on=true",
                    Some(&serde_json::json!(offshoot)),
                )
                .await?;
            return self.read(|_| ()).await;
        }
        let (
            Offshoot {
                source,
                snapshot,
                vm,
                role,
                boots,
            },
            id,
        ) = (&offshoot, &random_token()?);
        let from = (has_memory && !boots).then_some((source, snapshot.as_str()));
        let create = |mut memory: Option<(Box<orchestrator_state::Checkpoint>, _)>| async move {
            if matches!(role, Role::Template(_)) {
                let disks = vm.spec.disks.iter().map(|it| it.name.clone());
                let volumes =
                    Vec::from_iter(disks.chain(memory.as_ref().map(|_| vm.spec.name.of_memory())));
                for volume in volumes {
                    self.disks.take_snapshot(&volume, TEMPLATE_SNAPSHOT).await?;
                    self.disks.release(&volume).await?;
                }
                if let Some((checkpoint, _)) = &mut memory {
                    checkpoint.vm = (**vm).clone();
                    checkpoint.taken_at = self.snapshot_times(&vm.spec, TEMPLATE_SNAPSHOT).await?;
                }
            }
            Ok(self
                .cluster
                .submit(
                    Some(id.clone()),
                    SandboxChange::Create {
                        vm: vm.clone(),
                        memory,
                        role: role.clone(),
                    },
                )
                .await?)
        };
        self.fork_volumes(&vm.spec, from, id, create).await?;
        self.read(|_| ()).await
    }

    /// The forks count toward the quota instead.
    async fn take_temporary_snapshot(&self, vm: &Vm, has_memory: bool) -> Result<String> {
        let (key, options) = (&vm.spec.name, &Options::default());
        let request = TakeSnapshot {
            name: format!("fork-{}", &random_token()?[..16]),
        };
        self.wait_for_vm(key, |it| {
            !matches!(it.phase, Phase::Starting | Phase::Stopping) && it.moving.is_none()
        })
        .await?;
        let taken = match has_memory && matches!(vm.wanted, Wanted::Running | Wanted::Suspended) {
            true => {
                self.checkpoint_vm(&uncounted(), key, request, options)
                    .await?
            }
            false => {
                self.snapshot_vm(&uncounted(), key, request, options)
                    .await?
            }
        };
        Ok(taken.name)
    }

    async fn delete_temporary_snapshot(&self, vm: &Vm, snapshot: &str) {
        if let Err(error) = self
            .delete_vm_snapshot(&uncounted(), &vm.spec.name, snapshot, &Options::default())
            .await
        {
            tracing::warn!(vm = %vm.spec.name, snapshot, %error, "cannot delete a temporary snapshot; it is deleted with the sandbox");
        }
    }
}

fn uncounted() -> Caller {
    Caller {
        is_peer: true,
        ..Caller::local()
    }
}
