//! Assembles and runs the parts of a node that serve functions.

use std::io;
use std::path::Path;
use std::sync::Arc;

use blixard_api::config::FunctionsConfig;
use blixard_api::platform::Platform;
use futures_util::future::OptionFuture;
use tokio::net::TcpListener;

use super::{NodeError, folder_error};

use orchestrator_cluster::raft::Cluster;
use orchestrator_network::Overlay;
use orchestrator_node::functions::Functions;
use orchestrator_node::functions::microvm::MicroVms;
use orchestrator_node::functions::triggers::jetstream::JetStream;
use orchestrator_node::functions::triggers::spool::Spool;
use orchestrator_node::storage::GlideFs;
use orchestrator_service::{FunctionService, Node};
use orchestrator_state::FunctionHost;
use orchestrator_vmm::clones::Cloner;

use orchestrator_vmm::qemu::Qemu;
use orchestrator_vmm::vfio::PciDevices;

#[expect(
    clippy::too_many_arguments,
    reason = "each is a part of the daemon that functions use"
)]
pub(super) async fn assemble(
    config: &FunctionsConfig,
    data: &Path,
    cluster: &Cluster,
    qemu: &Qemu,
    platform: &Platform,
    disks: &GlideFs,
    overlay: &Overlay,
    pci: &PciDevices,
) -> Result<FunctionService, NodeError> {
    let directory = data.join("functions");
    let assembled = async {
        let cloner = Cloner::new(config, qemu, platform, directory.join("instances")).await?;
        let host = FunctionHost {
            platform: cloner.platform.clone(),
            other_platform: cloner.other_platform(),
            devices: config.devices.clone(),
        };
        let microvms = Arc::new(MicroVms::new(
            cloner,
            disks.clone(),
            (cluster.me, overlay.clone()),
            pci.clone(),
            &directory.join("snapshots"),
            config.cache_mb,
        )?);
        let runner = Functions::new(cluster.clone(), microvms.clone(), host);
        let jetstream = OptionFuture::from(
            config
                .nats_url
                .as_ref()
                .map(|it| JetStream::new(Arc::clone(&runner), &it.0)),
        )
        .await;
        let jetstream = jetstream.transpose().map_err(|error| {
            io::Error::other(format!("cannot use `functions.nats_url`: {error}"))
        })?;
        Ok(FunctionService {
            spool: Spool::new(Arc::clone(&runner), directory.join("queue"))?,
            runner,
            microvms,
            jetstream,
        })
    };
    assembled
        .await
        .map_err(|error| folder_error(&directory, &error))
}

/// Does what can fail, and returns the Lambda API's listener. Call it after the node has joined.
pub(super) async fn start(
    config: &FunctionsConfig,
    data: &Path,
    node: &Node,
) -> Result<Option<TcpListener>, NodeError> {
    let mut lambda = None;
    if let Some(listen) = config.lambda_listen {
        if config.lambda_access_key.is_none() && !Qemu::wall_off().await {
            return Err(NodeError::Port { listen, why: "without root and nftables, guests could reach it; set `functions.lambda_access_key`".to_owned() });
        }
        let listener = TcpListener::bind(listen)
            .await
            .map_err(|error| NodeError::Port {
                listen,
                why: error.to_string(),
            })?;
        lambda = Some(listener);
    }
    let recovered = node.functions.spool.recover();
    recovered.map_err(|error| folder_error(&data.join("functions/queue"), &error))?;
    Ok(lambda)
}

/// For tests of the rest of the service.
#[cfg(test)]
pub(crate) async fn unused(data: &Path, cluster: &Cluster) -> FunctionService {
    use blixard_api::client::{Address, Client};
    let qemu = Qemu {
        program: String::new(),
        version: (7, 2),
        accelerator: blixard_api::config::Accelerator::Tcg,
        machines: data.into(),
        logs: data.into(),
        disks: data.into(),
    };
    let disks = GlideFs {
        api: Client {
            address: Address::Unix(data.into()),
            token: None,
        },
        socket: data.into(),
    };
    assemble(
        &FunctionsConfig::default(),
        data,
        cluster,
        &qemu,
        &Platform::default(),
        &disks,
        &Overlay::default(),
        &PciDevices::default(),
    )
    .await
    .unwrap()
}
