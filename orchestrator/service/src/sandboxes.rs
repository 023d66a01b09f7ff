//! The lifecycle of sandboxes. [`orchestrator_state`] has their model, and the leader expires them.

mod build;
mod built_in;
mod fork;
mod mounts;
mod recipe;
mod save;
mod spares;
mod stages;
pub mod templates;
mod volumes;

use std::time::Duration;

use blixard_api::access::default_namespace;
use blixard_api::egress::{Destination, Egress};
use blixard_api::model::Name;
use blixard_api::requests::{Options, SetState};

use super::{ApiError, Caller, Node, Result};
pub use build::{Build, name_and_tags};
pub use fork::Offshoot;
pub use orchestrator_node::spares::sandbox_id;
use orchestrator_state::{
    Change, Define, Kind, Phase, Role, Sandbox, SandboxChange, TEMPLATE_SNAPSHOT, Vm, VmChange,
    Wanted,
};
pub use recipe::wait_for_port;
pub use spares::Claim;
pub use volumes::Mount;

/// Attempts to update a sandbox that others keep changing.
const UPDATES_MAX: u32 = 20;
const PAUSE_WAIT_MAX: Duration = Duration::from_secs(600);
/// Of metadata and variables, which every node keeps in memory.
const SETTINGS_BYTES_MAX: usize = 64 << 10;

impl Caller {
    pub fn home(&self) -> Name {
        self.namespace.clone().unwrap_or_else(default_namespace)
    }
}

impl Node {
    /// Another namespace's sandbox looks like one that does not exist.
    pub fn find_sandbox(&self, caller: &Caller, id: &str) -> Result<(Box<Vm>, Box<Sandbox>)> {
        let found = self.cluster.known().look(|state| {
            let (vm, sandbox) = state
                .sandbox(id)
                .filter(|it| caller.sees(state, Kind::Vm, &it.0.spec.name))?;
            Some((Box::new(vm.clone()), Box::new(sandbox.clone())))
        });
        found.ok_or_else(|| {
            ApiError::not_found(format!(
                "sandbox `{id}` was not found; it may have been killed or reached its timeout"
            ))
        })
    }

    /// Returns its ID once the sandbox runs commands. A request that is repeated with the same `id` returns the same sandbox.
    pub async fn create_sandbox(
        &self,
        caller: &Caller,
        id: Option<Name>,
        template: &Vm,
        (mut sandbox, egress, mounts): (Box<Sandbox>, Egress, Vec<Mount>),
    ) -> Result<Name> {
        let (may_use_spare, id) = (id.is_none(), id.unwrap_or_else(|| sandbox_id(None)));
        let _lock = self.name_locks.acquire(&id).await;
        let mounts = self.locate_mounts(caller, &id, mounts).await?;
        if let Ok((vm, _)) = self.find_sandbox(caller, id.as_str()) {
            self.resume_sandbox(&vm, sandbox.timeout_s, true).await?;
            return self
                .mount_volumes(&vm.spec.name, &mounts)
                .await
                .map(|()| id);
        }
        if let Some(template) = template.template() {
            sandbox.env = template
                .env
                .clone()
                .into_iter()
                .chain(sandbox.env)
                .collect();
            sandbox.template.clone_from(&template.name);
        }
        if serde_json::json!(sandbox).to_string().len() > SETTINGS_BYTES_MAX {
            return Err(ApiError::invalid(
                "the metadata and variables exceed 64 KiB; write larger data to a file",
            ));
        }
        sandbox.secret = super::random_token()?;
        let (seconds, egress) = (sandbox.timeout_s, self.isolated(egress)?);
        let spare = match may_use_spare {
            true => {
                self.claim_spare((caller, &id), template, &sandbox, &egress)
                    .await
            }
            false => None,
        };
        let vm = match spare {
            Some(vm) => vm,
            None => {
                let mut source = Box::new(template.clone());
                source.guest.settings.egress = Some(egress);
                self.fork_sandbox_from(caller, &id, (&source, TEMPLATE_SNAPSHOT), sandbox)
                    .await?
            }
        };
        self.complete_start(&vm, seconds, &mounts)
            .await
            .map(|()| vm.to_local())
    }

    /// Returns the key of the new sandbox, which may not run yet.
    async fn fork_sandbox_from(
        &self,
        caller: &Caller,
        id: &Name,
        (source, snapshot): (&Vm, &str),
        sandbox: Box<Sandbox>,
    ) -> Result<Name> {
        let offshoot = Offshoot::new(
            source,
            snapshot,
            &self.key_in(caller, id),
            Role::Sandbox(sandbox),
        )?;
        let vm = offshoot.vm.spec.name.clone();
        self.check_room(&offshoot.vm)?;
        self.fork_into(offshoot, &Options::default())
            .await
            .map(|()| vm)
    }

    /// The timeout counts from when the sandbox is usable. One that does not get there is deleted.
    async fn complete_start(
        &self,
        vm: &Name,
        seconds: u32,
        mounts: &[(String, Name)],
    ) -> Result<()> {
        let started = async {
            self.wait_for_agent(vm).await?;
            self.mount_volumes(vm, mounts).await
        };
        if let Err(error) = started.await {
            self.purge_vm(vm.clone(), &Options::default()).await.ok();
            return Err(error);
        }
        self.commit(SandboxChange::Timeout {
            vm: vm.clone(),
            seconds,
            may_shorten: false,
        })
        .await
    }

    /// Resumes a paused sandbox, and never shortens the timeout of a running one. Without its memory, it boots.
    pub async fn resume_sandbox(&self, vm: &Vm, seconds: u32, keeps_memory: bool) -> Result<()> {
        let (key, was_paused) = (&vm.spec.name, vm.wanted != Wanted::Running);
        if was_paused && vm.placement.is_none() {
            self.check_room(&vm.definition())?;
        }
        if vm.wanted == Wanted::Suspended && !keeps_memory {
            self.commit(VmChange::Restart {
                vm: key.clone(),
                at_once: true,
                next: None,
            })
            .await?;
        } else if was_paused {
            if vm.wanted == Wanted::Asleep {
                // The guest may already be shutting down.
                self.wait_for_vm(key, |it| it.placement.is_none() || !it.is_paused())
                    .await?;
            }
            self.commit(VmChange::Want {
                vm: key.clone(),
                wanted: Wanted::Running,
                at_once: false,
            })
            .await?;
        }
        if let Err(error) = self.wait_for_agent(key).await {
            let now = self.cluster.known().look(|state| {
                state
                    .vms
                    .get(key)
                    .filter(|it| it.wanted == Wanted::Running)
                    .map(|it| it.memory.is_some() || it.runs_at().is_some())
            });
            if let Some(has_memory) = now.filter(|_| vm.is_paused()) {
                let wanted = if has_memory {
                    vm.wanted
                } else {
                    Wanted::Asleep
                };
                // If this fails, the sandbox's expiry pauses it.
                self.commit(VmChange::Want {
                    vm: key.clone(),
                    wanted,
                    at_once: false,
                })
                .await
                .ok();
            }
            return Err(error);
        }
        self.commit(SandboxChange::Timeout {
            vm: key.clone(),
            seconds,
            may_shorten: false,
        })
        .await
    }

    fn check_room(&self, definition: &blixard_api::definition::VmDefinition) -> Result<()> {
        let mut vm = Vm::new(definition.spec.clone(), 0);
        vm.guest.settings.clone_from(&definition.settings);
        match self
            .cluster
            .known()
            .look(|state| orchestrator_state::scheduler::shortage(state, &vm))
        {
            Some(why) => Err(ApiError::unavailable(format!(
                "the sandbox cannot start: the cluster is full ({why}); pause or kill another one, or add a node"
            ))),
            None => Ok(()),
        }
    }

    /// Returns once the sandbox is in the store.
    pub async fn pause_sandbox(&self, vm: &Vm, wanted: Wanted) -> Result<()> {
        let key = &vm.spec.name;
        if vm.wanted == Wanted::Running {
            self.wait_for_vm(key, |it| {
                it.wanted != Wanted::Running || it.phase == Phase::Running
            })
            .await?;
            self.set_state(
                key.clone(),
                SetState {
                    wanted,
                    at_once: false,
                    keep_disks: false,
                },
                &Options::default(),
            )
            .await?;
        }
        self.wait_for_vm(key, |it| {
            !it.is_paused() || matches!(it.phase, Phase::Suspended | Phase::Asleep)
        })
        .await?;
        self.cluster
            .known()
            .look(|it| it.vms.get(key).is_some_and(Vm::is_paused))
            .then_some(())
            .ok_or_else(|| {
                ApiError::conflict("the sandbox was resumed or killed before its pause completed")
            })
    }

    pub async fn set_sandbox_egress(&self, vm: &Vm, egress: Egress) -> Result<()> {
        let egress = Some(self.isolated(egress)?);
        for attempt in 1.. {
            let now = Box::new(self.find_vm(&vm.spec.name).await?);
            let mut definition = now.definition();
            definition.settings.egress.clone_from(&egress);
            match self
                .unless_changed_since(Some(now.changed))
                .commit(VmChange::define(definition, Define::Change))
                .await
            {
                Err(error)
                    if error.status == hyper::StatusCode::PRECONDITION_FAILED
                        && attempt < UPDATES_MAX => {}
                done => {
                    done?;
                    break;
                }
            }
        }
        self.enforced_egress(&vm.spec.name, &Options::default())
            .await
            .map(drop)
    }

    /// Returns a VM's policy once its node enforces it.
    pub async fn enforced_egress(&self, key: &Name, options: &Options) -> Result<Egress> {
        let vm = Box::new(self.find_vm(key).await?);
        if let Some(other) = self.forward_to(vm.placement.map(|it| it.node), options)? {
            return other.get(&format!("/v1/vms/{key}/egress")).await;
        }
        let policy = vm.guest.settings.egress;
        match self.overlay.egress().sync().await {
            Err(error) if policy.is_some() && vm.placement.is_some() => Err(ApiError::conflict(
                format!("the policy is not enforced, because the node cannot change {error}"),
            )),
            _ => Ok(*policy.unwrap_or_default()),
        }
    }

    /// Returns once the local replica has the change.
    pub fn commit(
        &self,
        change: impl Into<Change>,
    ) -> futures_util::future::BoxFuture<'_, Result<()>> {
        let change = change.into();
        Box::pin(async move {
            self.cluster.submit(None, change).await?;
            self.read(|_| ()).await
        })
    }

    pub(crate) async fn wait_for_vm(
        &self,
        key: &Name,
        is_done: impl Fn(&Vm) -> bool,
    ) -> Result<()> {
        let known = self.cluster.current().await?;
        let done = known.until(|state| state.vms.get(key).is_none_or(&is_done));
        tokio::time::timeout(PAUSE_WAIT_MAX, done)
            .await
            .map_err(|_late| {
                ApiError::unavailable(format!(
                    "VM `{key}` is still changing after 10 minutes; see `blixard describe {key}`"
                ))
            })
    }

    /// Denies the private ranges, except those that the admin allows and this policy does not deny.
    fn isolated(&self, mut egress: Egress) -> Result<Box<Egress>> {
        let overlap = |a: &Destination, b: &Destination| matches!((a, b), (Destination::Range(a), Destination::Range(b)) if a.contains(b) || b.contains(a));
        for range in self.config.api.sandboxes.iter().flat_map(|it| &it.allow) {
            if !egress.allow.contains(range) && !egress.deny.iter().any(|it| overlap(it, range)) {
                egress.allow.push(range.clone());
            }
        }
        egress.deny.push(Destination::Private);
        egress
            .check()
            .map(|()| Box::new(egress))
            .map_err(ApiError::invalid)
    }

    /// An ID is random, so it needs no claim.
    fn key_in(&self, caller: &Caller, id: &Name) -> Name {
        self.cluster.known().look(|state| {
            state.key_for(
                Some(&caller.home()),
                Kind::Vm,
                id,
                orchestrator_runtime::clock::now_ms(),
            )
        })
    }
}

/// A sandbox's token for this purpose.
pub fn token(sandbox: &Sandbox, purpose: &str) -> String {
    blake3::Hash::from(blake3::derive_key(purpose, sandbox.secret.as_bytes())).to_string()
}
