//! The operations of the API, independent of any transport: validate a request, then propose it to Raft or carry it
//! out.
//!
//! This crate is internal to `blixardd`, and is not an API. The `orchestrator` crate has the released paths.

#![expect(
    missing_debug_implementations,
    reason = "its types are public only to the daemon"
)]
#![recursion_limit = "256"]

mod access;
mod actions;
mod admission;
mod apply;
pub mod controllers;
mod error;
mod listing;
pub mod name_locks;
mod peer;
mod recovery;
mod reports;
pub mod resources;
pub mod response;
pub mod sandboxes;
mod sessions;
mod views;

use std::net::IpAddr;
use std::time::Duration;

use blixard_api::model::Name;
use blixard_api::requests::Options;
use hyper::StatusCode;
use tokio::sync::watch;

pub use access::authorization::Caller;
pub use actions::functions::FunctionService;
pub use error::ApiError;
pub use listing::{ListOptions, Page};
use orchestrator_cluster::identity::Identity;
use orchestrator_cluster::raft::Cluster;
use orchestrator_node::operations::{Operations, Outcome, Task};
use orchestrator_node::snapshots::Snapshots;
use orchestrator_node::volumes::Volumes;
use orchestrator_state::{Change, Done, Refused, State, Vm};
use orchestrator_vmm::drivers::Drivers;
pub use resources::ingress::certified_key;
pub use sessions::balancer::{Balancer, Endpoint};
pub use sessions::calls::{GuestCall, JobOutput, Output};
pub use sessions::console_lock::Consoles;
pub use sessions::datagrams::DATAGRAM_BYTES_MAX;
pub use sessions::traffic::{InFlight, Traffic};

const READY_WAIT_MAX: Duration = Duration::from_secs(3);

type Result<T, E = ApiError> = std::result::Result<T, E>;

/// The service of one node, over a hypervisor driver `H` and a storage driver `S`.
#[derive(Clone, Debug)]
pub struct Node<H = Drivers, S = Volumes> {
    pub cluster: Cluster,
    pub hypervisor: H,
    pub disks: S,
    /// `None` on a single node that does not listen for others.
    pub identity: Option<Identity>,
    /// The address that other nodes connect to.
    pub address: Option<String>,
    /// The address on which the node listens for the VMs' ports.
    pub ports_on: IpAddr,
    pub consoles: Consoles,
    /// The configuration, with an absolute `data_dir`.
    pub config: std::sync::Arc<blixard_api::config::Config>,
    pub nix: orchestrator_node::storage::nix::NixCache,
    pub functions: FunctionService,
    pub overlay: orchestrator_network::Overlay,
    pub pci: orchestrator_vmm::vfio::PciDevices,
    /// Hands tasks to this node's agent.
    pub operations: Operations,
    pub spares: orchestrator_node::spares::Spares,
    pub name_locks: name_locks::NameLocks,
    pub guests: orchestrator_node::guest::Guests,
    pub logs: orchestrator_node::logs::Logs,
    pub traffic: Traffic,
    /// The tables of the configuration that `config` lacks.
    pub host: std::sync::Arc<blixard_api::config::HostConfig>,
    /// Uploads are spooled on this directory's filesystem.
    pub images_dir: std::path::PathBuf,
    /// False until the node has joined its cluster after a start.
    pub is_ready: watch::Sender<bool>,
}

impl<H, S> Node<H, S> {
    pub async fn wait_until_ready(&self) -> Result<()> {
        let mut ready = self.is_ready.subscribe();
        let waited = tokio::time::timeout(READY_WAIT_MAX, ready.wait_for(|it| *it)).await;
        let text = "this node is starting and has not reached a quorum of its cluster yet";
        waited
            .map(drop)
            .map_err(|_late| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text.to_owned()))
    }

    /// This node, for a request that was computed from the state at this revision. See [`Cluster::unless_changed_since`].
    #[must_use]
    pub fn unless_changed_since(&self, revision: Option<u64>) -> Box<Self>
    where
        Self: Clone,
    {
        let mut node = Box::new(self.clone());
        node.cluster = self.cluster.unless_changed_since(revision);
        node
    }

    /// A linearizable read.
    pub async fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T> {
        Ok(self.cluster.current().await?.look(read))
    }

    pub async fn propose(&self, command: impl Into<Change>, options: &Options) -> Result<Done> {
        Ok(self
            .cluster
            .commit(options.request_id.clone(), command)
            .await?)
    }

    /// Has this node's agent run a task, and waits for it.
    async fn run_task(&self, vm: &Name, task: Task, options: &Options) -> Result<Outcome> {
        Ok(self
            .operations
            .run(&self.cluster, vm, task, options.request_id.clone())
            .await?)
    }

    fn snapshots(&self) -> Snapshots<'_, S> {
        Snapshots {
            cluster: &self.cluster,
            disks: &self.disks,
        }
    }

    /// Runs an admission check. A repeated request skips it, because its first attempt may have changed the state.
    async fn admit(
        &self,
        options: &Options,
        check: impl FnOnce(&State) -> Result<()>,
    ) -> Result<()> {
        match self.read(check).await? {
            Err(why)
                if self
                    .earlier_result(options.request_id.as_deref())
                    .await?
                    .is_none() =>
            {
                Err(why)
            }
            _ => Ok(()),
        }
    }

    async fn earlier_result(&self, request_id: Option<&str>) -> Result<Option<Done>> {
        match request_id {
            Some(id) => Ok(self.read(|state| state.answered(id)).await?.transpose()?),
            None => Ok(None),
        }
    }

    async fn find_vm(&self, name: &Name) -> Result<Vm> {
        let vm = self.read(|state| state.vms.get(name).cloned()).await?;
        Ok(vm.ok_or_else(|| Refused::NoVm(name.clone()))?)
    }
}

fn random_token() -> Result<String> {
    let mut bytes = [0; 32];
    let flags = rustix::rand::GetRandomFlags::empty();
    rustix::rand::getrandom(&mut bytes, flags).map_err(ApiError::internal)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}
