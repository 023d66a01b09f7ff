//! Builds a node's services from its cluster, hypervisor and storage.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use blixard_api::config::Config;
use tokio::net::UnixListener;
use tokio::sync::watch;

use super::{NodeError, folder_error, functions};
use crate::cluster::identity::Identity;
use crate::cluster::raft::Cluster;
use crate::hypervisor::drivers::Drivers;
use crate::hypervisor::qemu::Qemu;
use crate::service::Node;
use crate::storage::GlideFs;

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
    pub(super) async fn assemble(self, config: &Config, data: &Path) -> Result<Node, NodeError> {
        let Self {
            cluster,
            hypervisor,
            disks,
            identity,
            address,
        } = self;
        let hypervisor = Box::pin(Drivers::new(hypervisor))
            .await
            .map_err(|error| folder_error(data, &error))?;
        let overlay = crate::network::Overlay::default();
        Ok(Node {
            nix: crate::storage::nix::NixCache::new(config, data),
            functions: functions::assemble(
                &config.functions,
                data,
                &cluster,
                (&hypervisor, &hypervisor.platform),
                (&disks, &overlay),
            )
            .await?,
            hypervisor,
            disks: crate::ceph::Volumes::new(disks, cluster.clone(), data),
            cluster,
            config: Arc::new(Config {
                data_dir: data.to_owned(),
                ..config.clone()
            }),
            ports_on: config
                .ports_on
                .or(config.listen.map(|it| it.ip()))
                .unwrap_or(Ipv4Addr::LOCALHOST.into()),
            consoles: crate::service::Consoles::default(),
            holds: crate::agent::holds::Holds::default(),
            overlay,
            guests: crate::guest::Guests::default(),
            is_ready: watch::Sender::new(false),
            identity,
            address,
            images_dir: data.join("images"),
        })
    }
}

/// Serves the API with the default configuration, for a program that runs the rest of the node itself. The data directory
/// is the parent of the hypervisor's log directory.
pub async fn serve(listener: UnixListener, parts: NodeParts) {
    let data = parts.hypervisor.logs.with_file_name("");
    match Box::pin(parts.assemble(&Config::default(), &data)).await {
        Ok(node) => {
            node.is_ready.send_replace(true);
            Box::pin(crate::server::serve(listener, node)).await;
        }
        Err(error) => tracing::error!(%error, "cannot start the API server"),
    }
}
