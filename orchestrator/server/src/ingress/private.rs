//! Serves the functions of each network to its VMs and instances, as `http://NAME/`.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::function::FunctionRef;
use blixard_api::model::Name;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::{Ingress, Upstreams};
use orchestrator_cluster::trigger::Trigger;
use orchestrator_network::FunctionEndpoint;
use orchestrator_runtime::tasks;
use orchestrator_runtime::tasks::Task;
use orchestrator_service::Node;
use orchestrator_state::State;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Per network. Further clients wait in the listen queue.
const CONNECTIONS_MAX: usize = 1024;

/// Never returns.
pub async fn serve_networks(node: &Node) {
    let mut trigger = Trigger::new(&node.cluster, "function endpoints", POLL_INTERVAL);
    let mut servers = BTreeMap::new();
    loop {
        let start = |it: &FunctionEndpoint| Task::spawn(serve(node.clone(), it.clone()));
        tasks::reconcile(&mut servers, node.overlay.function_endpoints(), start).await;
        let is_unused = node.cluster.known().look(|it| it.functions.all.is_empty());
        trigger.idle_if(is_unused && servers.is_empty());
        trigger.next().await;
    }
}

/// Ends at an error, and is then started again.
async fn serve(node: Node, endpoint: FunctionEndpoint) {
    let Ok(listener) = endpoint.listen().inspect_err(|error| {
        tracing::warn!(%error, network = %endpoint.network(), "cannot serve the network's functions");
    }) else {
        return sleep(20 * POLL_INTERVAL).await;
    };
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let ingress = Arc::new(Ingress {
        crowded: tokio::sync::Notify::new(),
        shares: Arc::default(),
        node,
        port: NonZeroU16::MIN,
        tls: None,
        sandboxes: None,
        upstreams: Upstreams::new(),
        network: Some(endpoint.network().clone()),
    });
    while let (Ok(place), Ok((client, from))) = (
        Arc::clone(&room).acquire_owned().await,
        listener.accept().await,
    ) {
        let ingress = Arc::clone(&ingress);
        client.set_nodelay(true).ok();
        tokio::spawn(async move { (ingress.serve(client, from.ip()).await, place).0 });
    }
}

pub(super) fn route(state: &State, network: &Name, host: &str) -> Option<FunctionRef> {
    let name = host.split('.').next()?.to_ascii_lowercase().parse().ok()?;
    Some(state.function_on(network, &name)?.spec.name.clone().into())
}
