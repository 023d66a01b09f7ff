//! Reads, creates and changes VMs.

use std::time::Duration;

use blixard_api::definition::{VmDefinition, is_public_key};
use blixard_api::failover::VmStatus;
use blixard_api::model::Name;
use blixard_api::requests::{Options, Restart, SetState};
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::{ApiError, Caller, Node, Result, admission, views};
use orchestrator_state::{ArchiveChange, Change, Define, Done, Refused, VmChange, Wanted};
use orchestrator_vmm::Hypervisor;

/// A long poll returns the unchanged VM after this time.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(20);
/// This node may still hold the port of a VM that was deleted a moment ago.
const PORT_RELEASE_WAIT_MAX: Duration = Duration::from_millis(500);
const RESUME_WAIT_MAX: Duration = Duration::from_secs(600);
const PORT_RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl<H: Hypervisor, S: orchestrator_node::storage::Storage> Node<H, S> {
    /// The number of VMs in each phase.
    pub async fn count_vms(
        &self,
        caller: &Caller,
    ) -> Result<std::collections::BTreeMap<&'static str, u64>> {
        self.read(|state| views::count_phases(state, caller.namespace.as_ref()).into())
            .await
    }

    /// With `after`, waits for a change after that revision.
    pub async fn get_vm(&self, name: &Name, after: Option<u64>) -> Result<VmStatus> {
        let replica = self.cluster.current().await?;
        let is_new = |vm: &orchestrator_state::Vm| after.is_none_or(|after| vm.changed > after);
        let changed = replica.until(|state| state.vms.get(name).is_none_or(is_new));
        tokio::time::timeout(CHANGE_WAIT_MAX, changed).await.ok();
        let vm = replica.look(|state| Some(views::vm_status(state, state.vms.get(name)?)));
        Ok(vm.ok_or_else(|| Refused::NoVm(name.clone()))?)
    }

    pub async fn create_vm(&self, vm: VmDefinition, options: &Options) -> Result<Done> {
        self.check_spec(&vm).await?;
        self.cluster
            .known()
            .look(|state| admission::check_image(state, &vm))
            .map_err(ApiError::conflict)?;
        self.propose(VmChange::define(vm, Define::Create), options)
            .await
    }

    pub async fn update_vm(
        &self,
        name: &Name,
        mut vm: VmDefinition,
        options: &Options,
    ) -> Result<Done> {
        self.check_update(name, &mut vm, options).await?;
        self.admit(options, |state| admission::check_fits_memory(state, &vm))
            .await?;
        self.propose(VmChange::define(vm, Define::Change), options)
            .await
    }

    pub async fn set_state(&self, vm: Name, request: SetState, options: &Options) -> Result<Done> {
        // The other states need no check, which saves them a round trip to the quorum.
        if !matches!(request.wanted, Wanted::Running | Wanted::Deleted) {
            self.admit(options, |state| {
                admission::check_state(state, &vm, &request)
            })
            .await?;
        }
        let command = match request.wanted {
            Wanted::Deleted if request.keep_disks => VmChange::DeleteKeepingDisks { vm },
            wanted => VmChange::Want {
                vm,
                wanted,
                at_once: request.at_once,
            },
        };
        self.propose(command, options).await
    }

    /// Deletes a VM, and skips the trash.
    pub async fn purge_vm(&self, vm: Name, options: &Options) -> Result<Done> {
        let change: Change = match self.read(|state| state.schema).await? {
            10.. => ArchiveChange::PurgeVm(vm).into(),
            _ => VmChange::Want {
                vm,
                wanted: Wanted::Deleted,
                at_once: false,
            }
            .into(),
        };
        Ok(self
            .cluster
            .submit(options.request_id.clone(), change)
            .await?)
    }

    pub async fn restart(&self, vm: Name, request: Restart, options: &Options) -> Result<Done> {
        let Restart { at_once, next } = request;
        let command = match next {
            Some(mut next) => {
                self.check_update(&vm, &mut next, options).await?;
                VmChange::define(*next, Define::Restart { at_once })
            }
            None => VmChange::Restart {
                vm,
                at_once,
                next: None,
            },
        };
        self.propose(command, options).await
    }

    /// A suspended guest has to run, so that it can save its data while it shuts down.
    pub(crate) async fn resume_for_reboot(&self, name: &Name) -> Result<()> {
        if self.find_vm(name).await?.wanted != Wanted::Suspended {
            return Ok(());
        }
        let start = VmChange::Want {
            vm: name.clone(),
            wanted: Wanted::Running,
            at_once: false,
        };
        let mut after = self.cluster.commit(None, start).await?.revision;
        let deadline = Instant::now() + RESUME_WAIT_MAX;
        while Instant::now() < deadline {
            match self.get_vm(name, Some(after)).await? {
                vm if vm.phase == orchestrator_state::Phase::Running => return Ok(()),
                vm => after = vm.changed,
            }
        }
        Err(ApiError::conflict(format!(
            "VM `{name}` did not resume within 10 minutes, so it was not changed; see `blixard describe {name}`"
        )))
    }

    async fn check_update(
        &self,
        name: &Name,
        vm: &mut VmDefinition,
        options: &Options,
    ) -> Result<()> {
        if vm.settings.is_default() && !options.replace_settings {
            vm.settings = self
                .read(|state| Some(state.vms.get(name)?.definition().settings))
                .await?
                .unwrap_or_default();
        }
        let spec = &vm.spec;
        if spec.name != *name {
            return Err(ApiError::invalid(format!(
                "the VM is named `{name}` in the path but `{}` in the body",
                spec.name
            )));
        }
        self.check_spec(vm).await?;
        self.record_older_snapshots(spec).await?;
        self.admit(options, |state| {
            admission::check_change(state, spec)?;
            admission::check_image(state, vm).map_err(ApiError::conflict)
        })
        .await
    }

    /// Refuses a spec that could not work on these nodes or with its image.
    pub(crate) async fn check_spec(&self, vm: &VmDefinition) -> Result<()> {
        self.check_runnable(vm).await?;
        self.cluster
            .known()
            .look(|state| admission::check_init(state, &vm.spec, &vm.settings))
            .map_err(ApiError::conflict)
    }

    /// Leaves out the image's own demands, because an apply plans a VM before it uploads its image.
    pub(crate) async fn check_runnable(
        &self,
        VmDefinition { spec, settings }: &VmDefinition,
    ) -> Result<()> {
        if !settings.ssh_keys.iter().all(|it| is_public_key(it)) {
            return Err(ApiError::invalid(
                "each of `ssh_keys` must be one OpenSSH public key, such as the line in id_ed25519.pub",
            ));
        }
        self.cluster
            .known()
            .look(|state| admission::check_platform(state, spec, settings))
            .map_err(ApiError::conflict)?;
        if let Some(why) = self.hypervisor.capabilities().refuse(spec) {
            return Err(ApiError::invalid(why));
        }
        if let Some(path) = spec
            .kernel
            .iter()
            .chain(&spec.initrd)
            .find(|it| it.is_relative())
        {
            return Err(ApiError::invalid(format!(
                "{} is a relative path; give the kernel and initrd as absolute paths on the nodes",
                path.display()
            )));
        }
        for port in settings.udp_ports.iter().map(|it| it.listen) {
            let is_new = self
                .cluster
                .known()
                .look(|state| !state.udp_ports().contains_key(&port));
            let bind = || std::net::UdpSocket::bind((self.ports_on, port.get())).map(drop);
            if is_new && bind().is_err() {
                tokio::time::sleep(PORT_RELEASE_WAIT_MAX).await;
                bind().map_err(|error| ApiError::conflict(format!("cannot listen on UDP port {port} for VM `{}`: {error}; free the port or choose another", spec.name)))?;
            }
        }
        let user = format!("VM `{}`", spec.name);
        for port in spec.ports.iter().map(|it| it.listen) {
            let address = settings
                .listen_on
                .get(&port.to_string())
                .unwrap_or(&self.ports_on);
            self.check_ports_free_on(*address, vec![port], &user)
                .await?;
        }
        Ok(())
    }

    /// Fails if another program on this node holds one of the ports.
    pub(crate) async fn check_ports_free(
        &self,
        ports: Vec<std::num::NonZeroU16>,
        user: &str,
    ) -> Result<()> {
        self.check_ports_free_on(self.ports_on, ports, user).await
    }

    async fn check_ports_free_on(
        &self,
        address: std::net::IpAddr,
        ports: Vec<std::num::NonZeroU16>,
        user: &str,
    ) -> Result<()> {
        let deadline = Instant::now() + PORT_RELEASE_WAIT_MAX;
        for port in ports {
            while self
                .cluster
                .known()
                .look(|state| state.port_owners(port).next().is_none())
            {
                let Err(error) = TcpListener::bind((address, port.get())).await else {
                    break;
                };
                if Instant::now() >= deadline {
                    return Err(ApiError::conflict(format!(
                        "cannot listen on {address}:{port} for {user}: {error}; free the port or choose another"
                    )));
                }
                tokio::time::sleep(PORT_RETRY_INTERVAL).await;
            }
        }
        Ok(())
    }
}
