//! Builds a node's services from its cluster, hypervisor and storage.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use blixard_api::config::Config;
use tokio::net::UnixListener;
use tokio::sync::watch;

use super::{NodeError, folder_error, functions};
use orchestrator_cluster::identity::Identity;
use orchestrator_cluster::raft::Cluster;
use orchestrator_node::agent::Agent;
use orchestrator_node::operations::Operations;
use orchestrator_node::storage::GlideFs;
use orchestrator_node::volumes::Volumes;
use orchestrator_service::Node;
use orchestrator_service::name_locks::NameLocks;
use orchestrator_vmm::drivers::Drivers;
use orchestrator_vmm::qemu::Qemu;
use orchestrator_vmm::vfio::PciDevices;

/// Released as `api::Node`. Programs construct it, so it cannot gain fields.
#[derive(Clone, Debug)]
pub struct NodeParts {
    pub cluster: Cluster,
    pub hypervisor: Qemu,
    pub disks: GlideFs,
    /// `None` on a single node that does not listen for others.
    pub identity: Option<Identity>,
    /// The address that other nodes connect to.
    pub address: Option<String>,
}

impl NodeParts {
    pub(super) async fn assemble(
        self,
        config: &Config,
        data: &Path,
        pci: PciDevices,
    ) -> Result<Node, NodeError> {
        let Self {
            cluster,
            hypervisor,
            disks,
            identity,
            address,
        } = self;
        let hypervisor = Drivers::new(hypervisor)
            .await
            .map_err(|error| folder_error(data, &error))?;
        let overlay = orchestrator_network::Overlay::default();
        Ok(Node {
            nix: orchestrator_node::storage::nix::NixCache::new(config, data),
            functions: functions::assemble(
                &config.functions,
                data,
                &cluster,
                &hypervisor,
                &hypervisor.platform,
                &disks,
                &overlay,
                &pci,
            )
            .await?,
            hypervisor,
            disks: Volumes::new(disks, cluster.clone(), data),
            cluster,
            config: Arc::new(Config {
                data_dir: data.to_owned(),
                ..config.clone()
            }),
            ports_on: config
                .ports_on
                .or(config.listen.map(|it| it.ip()))
                .unwrap_or(Ipv4Addr::LOCALHOST.into()),
            consoles: orchestrator_service::Consoles::default(),
            operations: Operations::default(),
            spares: orchestrator_node::spares::Spares::default(),
            name_locks: NameLocks::default(),
            overlay,
            pci,
            guests: orchestrator_node::guest::Guests::default(),
            logs: orchestrator_node::logs::Logs::new(data),
            traffic: orchestrator_service::Traffic::default(),
            host: Arc::default(),
            is_ready: watch::Sender::new(false),
            identity,
            address,
            images_dir: data.join("images"),
        })
    }
}

/// The agent that runs this node's VMs and the tasks of its service.
pub(super) fn agent(node: &Node) -> Agent<Drivers, Volumes> {
    let mut agent = Agent::new(
        node.cluster.clone(),
        node.hypervisor.clone(),
        node.disks.clone(),
        &node.config.data_dir,
    );
    agent.operations = node.operations.clone();
    agent.spares = node.spares.clone();
    agent.guests = node.guests.clone();
    agent.overlay = node.overlay.clone();
    agent.uefi_firmware.clone_from(&node.config.uefi_firmware);
    agent.nix = node.nix.clone();
    agent.pci = node.pci.clone();
    agent
}

/// Runs the agent's tasks on a thread of their own, because the agent's loop cannot move between threads.
pub(super) fn run_tasks(node: &Node) -> impl Future<Output = std::io::Result<()>> + use<> {
    let agent = agent(node);
    orchestrator_runtime::tasks::on_thread("tasks", move || async move { agent.run_tasks().await })
}

/// Serves the API with the default configuration, for a program that runs the rest of the node itself. The data directory
/// is the parent of the hypervisor's log directory.
pub async fn serve(listener: UnixListener, parts: NodeParts) {
    let data = parts.hypervisor.logs.with_file_name("");
    match parts
        .assemble(&Config::default(), &data, PciDevices::default())
        .await
    {
        Ok(node) => {
            node.is_ready.send_replace(true);
            let tasks = run_tasks(&node);
            tokio::select! {
                () = orchestrator_server::serve(listener, node) => {}
                Err(error) = tasks => tracing::error!(%error, "cannot start the thread for snapshots and forks; check the process limits"),
            }
        }
        Err(error) => tracing::error!(%error, "cannot start the API server"),
    }
}
