//! Named networks: one bridge per network on every node, joined by VXLAN, with a tap device per VM.
//!
//! ```text
//! guest ── tap ──┬── bridge ── VXLAN ── other nodes
//! monitor port ──┘     └── this node: gateway, NAT, DHCP, DNS, proxies
//! ```
//!
//! The kernel forwards all traffic and learns where each VM is, so traffic continues while the daemon is down. This
//! module only makes the kernel's configuration follow the cluster state.
//!
//! This crate is internal to `blixardd`, and is not an API. The `orchestrator` crate has the released paths.

mod activity;
mod dhcp;
mod dns;
pub mod egress;
mod firewall;
pub mod host;
mod links;
mod members;
mod plan;
mod wake;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use blixard_api::config::NetworkConfig;
use blixard_api::model::{Generation, Name, NodeId};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use links::{Links, Status};
use members::Members;
pub use members::Membership;
use orchestrator_cluster::raft::Cluster;
use orchestrator_cluster::tls::set_keepalive;
use orchestrator_runtime::tasks;
use orchestrator_runtime::tasks::Task;
use orchestrator_vmm::Interface;
use plan::{Bridge, Plan};
pub use plan::{mac, mac_text};

/// How soon deleted links and flushed firewall rules are restored.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const BRIDGE_WAIT_MAX: Duration = Duration::from_secs(30);
/// In a burst, a start waits for the tap devices of the others, and on a busy host each can take a second.
const TAP_WAIT_MAX: Duration = Duration::from_secs(90);
/// Allows one retransmitted SYN. The caller then tries another VM, or this one again.
const CONNECT_WAIT_MAX: Duration = Duration::from_millis(1500);
/// Below the shortest idle timeout, so that an open connection keeps its VM awake.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
const KEEPALIVE_PROBES: u32 = 20;

/// A handle to this node's side of all networks.
#[derive(Clone, Debug, Default)]
pub struct Overlay(watch::Sender<Status>, Arc<Members>, egress::Enforcer);

/// Where the VMs of a network call its functions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FunctionEndpoint(Bridge);

impl FunctionEndpoint {
    pub fn network(&self) -> &Name {
        &self.0.network
    }

    pub fn listen(&self) -> io::Result<TcpListener> {
        let socket = host::bind(
            &self.0.name(),
            Type::STREAM,
            (self.0.gateway, firewall::FUNCTION_PORT).into(),
        )?;
        socket.listen(4096)?;
        TcpListener::from_std(socket.into())
    }
}

/// The source address of a connection to a guest.
#[derive(Clone, Copy, Debug)]
pub enum Source {
    /// This node's own address. The connection survives a migration of the VM.
    Node,
    /// Reaches only local VMs, and does not count as activity.
    Gateway,
}

impl Overlay {
    /// Never returns. Start it only once the replica is current, or it would disconnect VMs that it does not know yet.
    pub async fn run(&self, cluster: &Cluster, config: &NetworkConfig) {
        tokio::join!(
            Box::pin(self.keep_links(cluster, config)),
            Box::pin(self.2.run(cluster, config))
        );
    }

    pub fn egress(&self) -> &egress::Enforcer {
        &self.2
    }

    async fn keep_links(&self, cluster: &Cluster, config: &NetworkConfig) {
        let (mut links, mut servers) = (
            Links::new(cluster.me, config.clone(), Arc::clone(&self.1)),
            BTreeMap::new(),
        );
        let plan = || {
            cluster
                .known()
                .look(|state| Plan::new(state, cluster.me, orchestrator_runtime::clock::now_ms()))
        };
        let mut changes = cluster.known().changes();
        loop {
            let wanted = plan();
            let status = match links.apply(&wanted, cluster.addresses()).await {
                Ok(status) => status,
                Err(error) => {
                    tracing::warn!(%error, "cannot set up the networks; retrying");
                    continue;
                }
            };
            for (name, outcome) in &status.bridges {
                if let Err(why) = outcome
                    && self.0.borrow().bridges.get(name) != Some(outcome)
                {
                    tracing::warn!(network = %name, "cannot set up the network: {why}");
                }
            }
            let bridges = status.bridges.values().flatten().cloned().collect();
            tasks::reconcile(&mut servers, bridges, |it| {
                Task::spawn(serve(cluster.clone(), it.clone(), config.clone()))
            })
            .await;
            self.0.send_replace(status);
            timeout(CHECK_INTERVAL, changes.wait_for(|_| plan() != wanted))
                .await
                .ok();
        }
    }

    /// Waits until the tap device of a VM on this node is connected and filtered.
    pub async fn interface(&self, generation: Generation) -> io::Result<Interface> {
        let mut status = self.0.subscribe();
        match timeout(
            TAP_WAIT_MAX,
            status.wait_for(|it| it.taps.contains_key(&generation)),
        )
        .await
        {
            Ok(Ok(status)) => status.taps[&generation].clone().map_err(io::Error::other),
            _ => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "its tap device was not created in time",
            )),
        }
    }

    /// Puts the function instance whose hypervisor has this UID on a network.
    pub async fn join(
        &self,
        me: NodeId,
        network: &Name,
        user: Option<u32>,
    ) -> io::Result<Membership> {
        let fail = |why: &str| {
            io::Error::other(format!("cannot join network `{}`: {why}", network.local()))
        };
        let user = user.ok_or_else(|| fail("blixardd must run as root"))?;
        let mut status = self.0.subscribe();
        let bridge = match timeout(
            BRIDGE_WAIT_MAX,
            status.wait_for(|it| it.bridges.contains_key(network)),
        )
        .await
        {
            Ok(Ok(status)) => status.bridges[network]
                .as_ref()
                .map_err(|why| fail(why))?
                .name(),
            _ => return Err(fail("it was deleted, or has no address for this node")),
        };
        self.1.add(firewall::table(me), user, bridge).await
    }

    pub fn function_endpoints(&self) -> BTreeSet<FunctionEndpoint> {
        let status = self.0.borrow();
        status
            .bridges
            .values()
            .flatten()
            .filter(|it| it.has_functions)
            .cloned()
            .map(FunctionEndpoint)
            .collect()
    }

    /// Returns `None` if this node is not connected to the address's network.
    pub async fn connect(
        &self,
        target: SocketAddrV4,
        source: Source,
    ) -> Option<io::Result<TcpStream>> {
        let bridge = self.bridge_of(*target.ip())?;
        let source = match source {
            Source::Node => bridge.address,
            Source::Gateway => bridge.gateway,
        };
        let connect = async {
            let socket = TcpSocket::new_v4()?;
            socket.bind_device(Some(bridge.name().as_bytes()))?;
            // Otherwise each connection would reserve its source port for all targets.
            nix::sys::socket::setsockopt(
                &socket,
                nix::sys::socket::sockopt::IpBindAddressNoPort,
                &true,
            )?;
            socket.bind((source, 0).into())?;
            let stream = timeout(CONNECT_WAIT_MAX, socket.connect(target.into())).await??;
            set_keepalive(&stream, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES)?;
            Ok(stream)
        };
        Some(connect.await)
    }

    /// Like [`Self::connect`], from this node's own address.
    pub fn connect_udp(&self, target: SocketAddrV4) -> Option<io::Result<UdpSocket>> {
        let bridge = self.bridge_of(*target.ip())?;
        let connect = || {
            let socket = Socket::new(Domain::IPV4, Type::DGRAM.nonblocking(), None)?;
            socket.bind_device(Some(bridge.name().as_bytes()))?;
            socket.bind(&SocketAddrV4::new(bridge.address, 0).into())?;
            socket.connect(&target.into())?;
            UdpSocket::from_std(socket.into())
        };
        Some(connect())
    }

    fn bridge_of(&self, address: Ipv4Addr) -> Option<Bridge> {
        self.0
            .borrow()
            .bridges
            .values()
            .flatten()
            .find(|it| it.subnet.contains(&address))
            .cloned()
    }
}

/// The bytes that each local instance has received from its named network, and sent to it.
pub fn traffic() -> BTreeMap<Generation, (u64, u64)> {
    let table = std::fs::read_to_string("/proc/self/net/dev").unwrap_or_default();
    let parse = |line: &str| {
        let (name, counters) = line
            .trim_start()
            .strip_prefix(plan::TAP_PREFIX)?
            .split_once(':')?;
        let counter = |index| counters.split_whitespace().nth(index)?.parse().ok();
        // The guest receives what its tap device transmits.
        Some((
            Generation(u64::from_str_radix(name, 16).ok()?),
            (counter(8)?, counter(0)?),
        ))
    };
    table.lines().filter_map(parse).collect()
}

/// The local VMs with an idle timeout that have just received traffic from their network, or owe it a response.
pub async fn active_vms(cluster: &Cluster) -> BTreeSet<Name> {
    let mut vms: BTreeMap<Ipv4Addr, Name> = cluster.known().look(|state| {
        let watched = state.on(cluster.me).filter(|it| it.spec.idle.is_some());
        watched
            .filter_map(|it| Some((it.guest.address?, it.spec.name.clone())))
            .collect()
    });
    // After an error, all of them count as active.
    if !vms.is_empty()
        && let Ok(active) = host::active_addresses(&activity::table(cluster.me)).await
    {
        vms.retain(|address, _| active.contains(address));
    }
    vms.into_values().collect()
}

async fn serve(cluster: Cluster, bridge: Bridge, config: NetworkConfig) {
    tokio::join!(
        keep_serving(&cluster, &bridge, "DHCP", || dhcp::serve(&cluster, &bridge)),
        keep_serving(&cluster, &bridge, "DNS", || dns::serve(
            &cluster, &bridge, &config
        )),
        keep_serving(&cluster, &bridge, "wake requests", || wake::serve(
            &cluster, &bridge
        )),
    );
}

async fn keep_serving<F: Future<Output = io::Result<()>>>(
    cluster: &Cluster,
    bridge: &Bridge,
    what: &str,
    server: impl Fn() -> F,
) {
    let mut reported = None;
    while let Err(error) = server().await {
        // Deleting a network breaks its servers just before it ends this task.
        sleep(CHECK_INTERVAL).await;
        if reported.replace(error.kind()) != Some(error.kind()) {
            let text = format!(
                "{} cannot serve {what} on this network, and keeps trying: {error}",
                cluster.node_name()
            );
            cluster.warn(&bridge.network, text).await;
        }
    }
}
