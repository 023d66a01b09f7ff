//! Picks a VM of a service for each connection or request, and wakes one if none is running.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::num::NonZeroU16;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::model::{Generation, Name, NodeId};
use hyper::StatusCode;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::{ApiError, Node, Result};
use orchestrator_network::Source;
use orchestrator_state::{Change, DeploymentChange, Endpoints, State, Vm, VmChange};
use orchestrator_vmm::Hypervisor;

/// Clients that wait for one service on one port of a node. Further ones are refused, so that other services on that port
/// still get connections.
const QUEUE_MAX: usize = 2048;
/// The concurrent requests that a node sends to each VM in its own zone before it also uses other zones. A deployment's
/// `autoscale.requests` replaces it.
const ZONE_REQUESTS_MAX: u32 = 16;
const WAIT_MAX: Duration = Duration::from_secs(120);
/// For a VM that is not booting, and refuses connections.
const REFUSED_WAIT_MAX: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A TCP port of a running VM.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    pub at: (NodeId, Generation),
    pub port: NonZeroU16,
    pub vm: Name,
    pub address: Option<Ipv4Addr>,
}

/// Round-robin over the ready VMs of one service, or over those in this node's zone while they have room.
#[derive(Debug)]
pub struct Balancer {
    service: Name,
    next: AtomicUsize,
    /// The newest generation that has accepted a connection. Only a later one may still be booting.
    accepted: AtomicU64,
    /// Counts connections. While it grows, a failure only means that a burst has filled a listen queue.
    successes: AtomicU64,
    queue: Semaphore,
    /// One client proposes the wake for all that wait.
    waking: Semaphore,
}

enum Choice {
    /// The chosen endpoint, and the number of ready VMs.
    Connect(Endpoint, usize),
    /// Wakes a VM, or starts the first replica of a deployment.
    Wake(Box<Change>),
    Wait,
}

impl Balancer {
    pub fn new(service: Name) -> Self {
        Self {
            service,
            next: AtomicUsize::new(0),
            accepted: AtomicU64::new(0),
            successes: AtomicU64::new(0),
            queue: Semaphore::new(QUEUE_MAX),
            waking: Semaphore::new(1),
        }
    }

    pub fn service(&self) -> &Name {
        &self.service
    }

    /// Calls `connect` with one VM after another until it succeeds.
    pub async fn connect<T, F: Future<Output = Result<T, String>>>(
        &self,
        node: &Node,
        connect: impl Fn(Endpoint) -> F,
    ) -> Result<T> {
        let (service, started, cluster) = (&self.service, Instant::now(), &node.cluster);
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let (mut attempts, mut place, mut cause) = (0, None, None);
        let mut progress = (self.successes.load(Ordering::Relaxed), started);
        while started.elapsed() < WAIT_MAX {
            // After a failure, every VM gets a try.
            let near = (attempts == 0).then(|| (cluster.me, node.traffic.in_flight(service)));
            let choice = cluster
                .known()
                .look(|state| self.choose(state, first.wrapping_add(attempts), near));
            attempts += 1;
            match choice.ok_or_else(|| {
                ApiError::unavailable(format!("service `{service}` has no healthy VM"))
            })? {
                Choice::Connect(endpoint, count) => {
                    match (endpoint.at.1.0, connect(endpoint).await) {
                        (generation, Ok(connected)) => {
                            self.accepted.fetch_max(generation, Ordering::Relaxed);
                            self.successes.fetch_add(1, Ordering::Relaxed);
                            return Ok(connected);
                        }
                        _ if attempts <= count && count > 1 => continue,
                        (generation, Err(why))
                            if generation <= self.accepted.load(Ordering::Relaxed)
                                && self.stalled_for(&mut progress) > REFUSED_WAIT_MAX =>
                        {
                            let why = format!("cannot connect to service `{service}`: {why}");
                            return Err(ApiError::new(StatusCode::BAD_GATEWAY, why));
                        }
                        (_, Err(why)) => cause = Some(why),
                    }
                }
                Choice::Wake(change) => {
                    if let Ok(_waking) = self.waking.try_acquire() {
                        cause = cluster
                            .commit(None, *change)
                            .await
                            .err()
                            .map(|it| it.to_string());
                    }
                }
                Choice::Wait => {}
            }
            if place.is_none() {
                place = Some(self.queue.try_acquire().map_err(|_full| {
                    ApiError::unavailable(format!(
                        "{QUEUE_MAX} requests are already waiting for service `{service}`"
                    ))
                })?);
            }
            timeout(RETRY_INTERVAL, cluster.known().changes().changed())
                .await
                .ok();
        }
        Err(ApiError::new(
            StatusCode::GATEWAY_TIMEOUT,
            format!(
                "timed out waiting for service `{service}`: {}",
                cause.as_deref().unwrap_or("no VM became ready")
            ),
        ))
    }

    /// `progress` is the count of successes that the caller last saw, and since when.
    fn stalled_for(&self, progress: &mut (u64, Instant)) -> Duration {
        let successes = self.successes.load(Ordering::Relaxed);
        if successes != progress.0 {
            *progress = (successes, Instant::now());
        }
        progress.1.elapsed()
    }

    /// `near` is this node, and the requests that it has in flight to the service.
    fn choose(&self, state: &State, index: usize, near: Option<(NodeId, u32)>) -> Option<Choice> {
        let service = state.services.get(&self.service)?;
        Some(match Endpoints::of(state.members(service)) {
            Endpoints::Ready(vms) => {
                let local = near.and_then(|(node, load)| in_zone(state, &vms, node, load));
                let candidates = local.as_ref().unwrap_or(&vms);
                let vm = candidates[index % candidates.len()];
                Choice::Connect(
                    Endpoint {
                        vm: vm.spec.name.clone(),
                        port: service.port,
                        at: vm.runs_at()?,
                        address: vm.guest.address,
                    },
                    vms.len(),
                )
            }
            unready => match (unready, state.on_demand_deployment(service)) {
                (_, Some(it)) if it.replicas == 0 => Choice::Wake(Box::new(Change::Deployment(
                    DeploymentChange::Scale(it.name.clone(), 1),
                ))),
                (Endpoints::Asleep(vm), _) => Choice::Wake(Box::new(
                    VmChange::Wake {
                        vm: vm.spec.name.clone(),
                    }
                    .into(),
                )),
                (Endpoints::None, None) => return None,
                _ => Choice::Wait,
            },
        })
    }
}

/// The VMs in the node's zone, if they have room for `load` requests.
fn in_zone<'a>(state: &State, vms: &[&'a Vm], node: NodeId, load: u32) -> Option<Vec<&'a Vm>> {
    let zone = state.zone(node)?;
    let is_local = |vm: &&Vm| vm.placement.and_then(|it| state.zone(it.node)) == Some(zone);
    let local = Vec::from_iter(vms.iter().copied().filter(is_local));
    let target = |vm: &Vm| {
        state
            .deployments
            .get(vm.guest.deployment.as_ref()?)?
            .spec
            .autoscale()?
            .requests
    };
    let room = local
        .iter()
        .map(|it| u64::from(target(it).map_or(ZONE_REQUESTS_MAX, u32::from)));
    (u64::from(load.max(1)) <= room.sum::<u64>()).then_some(local)
}

impl<H: Hypervisor, S> Node<H, S> {
    /// Connects over the VM's named network if this node is on it, and otherwise through the VM's node.
    pub async fn connect_endpoint(&self, endpoint: &Endpoint) -> Result<Stream, String> {
        let Endpoint {
            vm,
            port,
            at: (node, generation),
            address,
        } = endpoint;
        if let Some(address) = address
            && let Some(connected) = self
                .overlay
                .connect(SocketAddrV4::new(*address, port.get()), Source::Node)
                .await
        {
            return Ok(Box::new(connected.map_err(|error| error.to_string())?));
        }
        if *node == self.cluster.me {
            return self.connect_port(vm, *generation, *port).await;
        }
        let (other, path) = (
            self.cluster
                .client(*node)
                .map_err(|error| error.to_string())?,
            format!("/cluster/ports/{vm}/{generation}/{port}"),
        );
        let known = self.cluster.known();
        tokio::select! {
            opened = Box::pin(other.open(&path)) => Ok(Box::new(opened.map_err(|error| error.to_string())?)),
            // A lost node never responds, and its VM fails over long before the request times out.
            () = known.until(|it| it.vms.get(vm).and_then(|it| it.runs_at()) != Some(endpoint.at)) => Err("the VM left the node".to_owned()),
        }
    }
}
