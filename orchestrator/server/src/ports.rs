//! This node listens on the ports of all VMs, services and ingresses, and proxies their connections. A connection wakes
//! a sleeping or suspended VM.
//!
//! ```text
//! client ─► any node ─► (wakes it, waits until it runs) ─► the node that has it ─► QEMU ─► guest
//! ```
//!
//! A stopped VM stays stopped, and connections to it are rejected.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blixard_api::model::{Generation, Name};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::ingress::Ingress;
use orchestrator_cluster::raft::{AskError, Replica};
use orchestrator_cluster::tls::set_keepalive;
use orchestrator_runtime::clock::now_ms;
use orchestrator_service::{Balancer, Endpoint, Node};
use orchestrator_state::{State, VmChange, Wanted};

/// How long a connection waits for its VM to run. The VM keeps waking after the timeout.
pub(super) const WAKE_WAIT_MAX: Duration = Duration::from_secs(120);
/// A client that has closed its side may still expect a response, so it wakes a VM for this long. After that, it would undo a suspend.
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(5);
/// Connections per port. Further ones wait in the listen backlog.
const CONNECTIONS_MAX: usize = 4096;
/// If the connection that an ingress has told to close is still busy after this time, it tells the next one.
const CLOSE_WAIT_MAX: Duration = Duration::from_millis(20);
/// If none has closed after this time, the ingress ends a busy one.
const EVICT_AFTER: Duration = Duration::from_millis(200);
/// TCP keepalive interval and probe count for clients.
const CLIENT_ASKED_EVERY: Duration = Duration::from_secs(60);
const CLIENT_QUESTIONS: u32 = 5;
/// Longest interval between attempts to bind a port that another program holds.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Retry delay after a failed accept (such as `EMFILE`) and after the first failed bind.
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, PartialEq, Eq)]
enum PortTarget {
    /// With the address to listen on, if the VM has its own.
    Vm(Name, NonZeroU16, Option<IpAddr>),
    Service(Name),
    Ingress {
        port: NonZeroU16,
        has_tls: bool,
    },
}

/// The state that the connections of one port share.
enum Handler {
    Vm(Name, NonZeroU16, ConnectGate),
    Service(Balancer),
    Ingress(Arc<Ingress>),
}

/// Lets one connection at a time probe whether the guest listens. After a success, all proceed concurrently.
#[derive(Debug)]
struct ConnectGate {
    one: Semaphore,
    /// The generation in which a connection last succeeded, or 0.
    entered: AtomicU64,
}

impl ConnectGate {
    fn new() -> Self {
        Self {
            one: Semaphore::new(1),
            entered: AtomicU64::new(0),
        }
    }

    /// Returns no permit once the guest is known to listen, so that connects are not serialized.
    async fn wait(&self, generation: Generation) -> Option<SemaphorePermit<'_>> {
        let is_known = || self.entered.load(Ordering::Relaxed) == generation.0;
        if is_known() {
            return None;
        }
        let turn = self.one.acquire().await.ok();
        turn.filter(|_| !is_known())
    }
}

/// Forwards ports until the process exits.
pub async fn serve(node: &Node, on: IpAddr) {
    let listens = |listener, way| tokio::spawn(listen(node.clone(), listener, way));
    let fails = |way: &PortTarget, why: String| {
        let cluster = node.cluster.clone();
        let vm = match way {
            PortTarget::Vm(name, ..) | PortTarget::Service(name) => name.clone(),
            PortTarget::Ingress { .. } => "ingress".parse().expect("a valid name"),
        };
        let what = format!(
            "{} {why}; clients cannot use that port of this node until it is free",
            cluster.node_name()
        );
        tokio::spawn(async move { cluster.warn(&vm, what).await });
    };
    keep_open(node.cluster.known(), on, fails, listens).await;
}

/// Binds each port as soon as this node learns of it: the VM may be running, and clients connecting, milliseconds
/// later.
async fn keep_open(
    known: &Replica,
    on: IpAddr,
    fails: impl Fn(&PortTarget, String),
    listens: impl Fn(TcpListener, PortTarget) -> JoinHandle<()>,
) {
    let mut reported: BTreeMap<NonZeroU16, PortTarget> = BTreeMap::new();
    let mut open: BTreeMap<NonZeroU16, (PortTarget, JoinHandle<()>)> = BTreeMap::new();
    let mut changes = known.changes();
    let mut retry = PAUSE;
    loop {
        let (wanted, digest) = known.look(|state| (ways(state), fingerprint(state)));
        let ended = open.extract_if(.., |port, (way, listens)| {
            wanted.get(port) != Some(way) || listens.is_finished()
        });
        for (_, (_, listens)) in ended.collect::<Vec<_>>() {
            // Open connections continue. The port may have a new target, and can be rebound only after the task exits.
            listens.abort();
            listens.await.ok();
        }
        reported.retain(|port, way| wanted.get(port) == Some(way) && !open.contains_key(port));
        let count = wanted.len();
        for (port, way) in wanted {
            if open.contains_key(&port) {
                continue;
            }
            let on = match way {
                PortTarget::Vm(_, _, Some(own)) => own,
                _ => on,
            };
            match TcpListener::bind((on, port.get())).await {
                Ok(listener) => {
                    open.insert(port, (way.clone(), listens(listener, way)));
                }
                Err(error) => {
                    if reported.insert(port, way.clone()).is_none() {
                        fails(&way, format!("cannot listen on {on}:{port}: {error}"));
                    }
                }
            }
        }
        let pause;
        (pause, retry) = match open.len() == count {
            true => (LOOK_EVERY, PAUSE),
            false => (retry, LOOK_EVERY.min(2 * retry)),
        };
        // The cluster state changes far more often than its ports do.
        let others = changes.wait_for(|_| known.look(fingerprint) != digest);
        tokio::time::timeout(pause, others).await.ok();
    }
}

fn ways(state: &State) -> BTreeMap<NonZeroU16, PortTarget> {
    let ports = state.tcp_ports().map(|(it, vm)| {
        let own = state
            .vms
            .get(vm)
            .and_then(|vm| vm.guest.settings.listen_on.get(&it.listen.to_string()));
        (it.listen, PortTarget::Vm(vm.clone(), it.to, own.copied()))
    });
    ports.chain(shared_ports(state)).collect()
}

fn shared_ports(state: &State) -> BTreeMap<NonZeroU16, PortTarget> {
    let services = state
        .services
        .values()
        .filter_map(|it| Some((it.listen?, PortTarget::Service(it.name.clone()))));
    let ingresses = state.ingresses.values().map(|it| {
        (
            it.port(),
            PortTarget::Ingress {
                port: it.port(),
                has_tls: it.has_tls(),
            },
        )
    });
    services.chain(ingresses).collect()
}

/// Changes with any port, and needs no scan of the VMs.
fn fingerprint(state: &State) -> (u64, BTreeMap<NonZeroU16, PortTarget>) {
    (state.ports_digest(), shared_ports(state))
}

async fn listen(node: Node, listener: TcpListener, target: PortTarget) {
    // Tokio's default backlog is too short for a burst of clients.
    rustix::net::listen(&listener, 4096).ok();
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let handler = match target.clone() {
        PortTarget::Vm(name, port, _) => Handler::Vm(name, port, ConnectGate::new()),
        PortTarget::Service(name) => Handler::Service(Balancer::new(name)),
        PortTarget::Ingress { port, has_tls } => {
            Handler::Ingress(Ingress::new(node.clone(), port, has_tls))
        }
    };
    let shared = Arc::new((node, handler, target));
    loop {
        let (client, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(to = ?shared.2, %error, "cannot accept a connection on a forwarded port");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let place = admit(&room, &shared.1).await;
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            let (node, handler, to) = &*shared;
            if let Err(why) = forward(node, handler, client, from.ip()).await {
                tracing::info!(?to, %from, why, "connection rejected");
            }
            drop(place);
        });
    }
}

/// Waits until the port has room for a connection. An ingress makes room.
async fn admit(room: &Arc<Semaphore>, handler: &Handler) -> tokio::sync::OwnedSemaphorePermit {
    let mut evict_at = Instant::now() + EVICT_AFTER;
    loop {
        if let Handler::Ingress(ingress) = handler
            && room.available_permits() == 0
        {
            ingress.close_oldest();
            if Instant::now() >= evict_at {
                ingress.evict();
                evict_at = Instant::now() + EVICT_AFTER;
            }
        }
        if let Ok(place) =
            tokio::time::timeout(CLOSE_WAIT_MAX, Arc::clone(room).acquire_owned()).await
        {
            return place.expect("it is never closed");
        }
    }
}

async fn forward(
    node: &Node,
    handler: &Handler,
    mut client: TcpStream,
    from: IpAddr,
) -> Result<(), String> {
    // A client that lost its network never closes the connection, and would keep the VM awake forever.
    set_keepalive(&client, CLIENT_ASKED_EVERY, CLIENT_QUESTIONS).ok();
    let _in_flight;
    let connected = match handler {
        Handler::Vm(name, port, gate) => connect(node, name, *port, gate, &client).await,
        Handler::Service(balancer) => {
            let mut in_flight = node.traffic.begin(balancer.service());
            let connected = balancer
                .connect(node, |it| async move {
                    Ok((node.connect_endpoint(&it).await?, it.vm))
                })
                .await;
            if let Ok((_, vm)) = &connected {
                in_flight.set_connection_to(vm);
            }
            _in_flight = in_flight;
            connected
                .map(|(stream, _)| stream)
                .map_err(|error| error.message)
        }
        Handler::Ingress(ingress) => {
            ingress.serve(client, from).await;
            return Ok(());
        }
    };
    // A reset, because a client that has not sent anything yet would take an orderly close for an empty response.
    let mut guest = connected.inspect_err(|_| {
        rustix::net::sockopt::set_socket_linger(&client, Some(Duration::ZERO)).ok();
    })?;
    // Either side may disconnect at any time.
    tokio::io::copy_bidirectional(&mut client, &mut guest)
        .await
        .ok();
    Ok(())
}

async fn connect(
    node: &Node,
    name: &Name,
    port: NonZeroU16,
    gate: &ConnectGate,
    client: &TcpStream,
) -> Result<blixard_api::client::Stream, String> {
    let began = Instant::now();
    let has_left = || began.elapsed() > HALF_CLOSE_GRACE && has_closed(client);
    loop {
        let left = WAKE_WAIT_MAX.saturating_sub(began.elapsed());
        let woken = tokio::time::timeout(left, wake_unless(node, name, port, &has_left)).await;
        let endpoint = woken.map_err(|_late| "the VM is not running yet".to_owned())??;
        let permit = gate.wait(endpoint.at.1).await;
        let connected = node.connect_endpoint(&endpoint).await;
        drop(permit);
        match connected {
            Ok(stream) => {
                gate.entered.store(endpoint.at.1.0, Ordering::Relaxed);
                return Ok(stream);
            }
            Err(why) if left.is_zero() => return Err(why),
            // The VM may have migrated or may still be booting.
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Wakes the VM if needed, and returns once it runs. A woken VM must also pass its health check.
pub(super) async fn wake(node: &Node, name: &Name, port: NonZeroU16) -> Result<Endpoint, String> {
    wake_unless(node, name, port, || false).await
}

fn has_closed(client: &TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    poll(
        &mut [PollFd::new(client, PollFlags::RDHUP)],
        Some(&Timespec::default()),
    )
    .is_ok_and(|ready| ready > 0)
}

async fn wake_unless(
    node: &Node,
    name: &Name,
    port: NonZeroU16,
    has_left: impl Fn() -> bool,
) -> Result<Endpoint, String> {
    let mut changes = node.cluster.known().changes();
    loop {
        let found = node.cluster.known().look(|state| {
            state.vms.get(name).map(|vm| {
                (
                    vm.wanted,
                    vm.runs_at().filter(|_| !vm.holds_connections(now_ms())),
                    vm.guest.address,
                )
            })
        });
        let wanted = match found {
            None | Some((Wanted::Deleted, ..)) => return Err("VM not found".to_owned()),
            Some((Wanted::Stopped, ..)) => return Err("the VM was stopped".to_owned()),
            Some((Wanted::Running, Some(at), address)) => {
                return Ok(Endpoint {
                    vm: name.clone(),
                    port,
                    at,
                    address,
                });
            }
            Some((wanted, ..)) => wanted,
        };
        if wanted != Wanted::Running {
            if has_left() {
                return Err("the client has left".to_owned());
            }
            // Rejected if the VM was stopped meanwhile, which the next iteration detects.
            let wake = VmChange::Wake { vm: name.clone() };
            match node.cluster.commit(None, wake).await {
                Ok(_) | Err(AskError::Refused(_)) => {}
                // An election may be in progress. The client's timeout is longer than one proposal's.
                Err(error) => {
                    tracing::debug!(machine = %name, %error, "cannot wake the VM yet");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            }
        }
        // Poll as well, because the wait for a health check can expire without a state change.
        tokio::time::timeout(LOOK_EVERY, changes.changed())
            .await
            .ok();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use orchestrator_state::Command;

    use super::*;
    use orchestrator_state::Request;

    /// The clock is paused, so any sleep between checks would never end.
    #[tokio::test(start_paused = true)]
    async fn ports_follow_their_machines_without_a_pause() {
        let here = IpAddr::from([127, 0, 2, 1]);
        let free = [(); 2].map(|()| std::net::TcpListener::bind((here, 0)).expect("a free port"));
        let [first, second] = free.map(|it| it.local_addr().expect("bound").port());
        let known = Replica::of(State::default());
        let (opened, mut ways) = tokio::sync::mpsc::channel(4);
        let mut keeper = std::pin::pin!(keep_open(
            &known,
            here,
            |_, _| {},
            |listener, way| {
                let port = listener.local_addr().expect("bound").port();
                let PortTarget::Vm(_, to, _) = way else {
                    panic!("{way:?}")
                };
                opened.try_send((port, to.get())).expect("room");
                tokio::spawn(async move {
                    let _open = listener;
                    std::future::pending::<()>().await;
                })
            }
        ));
        let spec = |name: &str, listen: u16, to: u16| {
            let ports = [serde_json::json!({"listen": listen, "to": to})];
            let spec = serde_json::json!({"name": name, "kernel": "/k", "ports": ports});
            serde_json::from_value(spec).expect("a machine")
        };
        let began = Instant::now();
        for (name, listen, to) in [("a", first, 80), ("b", second, 80), ("a", first, 81)] {
            let spec = spec(name, listen, to);
            let command = match to {
                80 => Command::Create { spec },
                _ => Command::Change { spec },
            };
            let (id, at_ms) = (None, 7);
            let done = known.change(|state| state.apply(&Request { id, at_ms, command }));
            done.expect("accepted");
            tokio::select! {
                () = &mut keeper => unreachable!("it never ends"),
                way = ways.recv() => assert_eq!(way, Some((listen, to))),
            }
            assert_eq!(began.elapsed(), Duration::ZERO, "{name} to {to}");
        }
    }

    #[test]
    fn only_the_first_of_a_generation_holds_up_the_others() {
        let turn = ConnectGate::new();
        let asked = |generation| turn.wait(Generation(generation)).now_or_never();
        let first = asked(3).expect("nobody else is there");
        assert!(first.is_some());
        assert!(asked(3).is_none(), "whether it listens is not known");
        turn.entered.store(3, Ordering::Relaxed);
        assert!(matches!(asked(3), Some(None)));
        drop(first);
        assert!(matches!(asked(4), Some(Some(_))), "it has begun anew");
    }
}
