//! The simulated network between nodes. It adds latency, can limit a node's bandwidth, and holds back data during a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Router;
use blixard_api::client::{Dial, Stream};
use blixard_api::model::NodeId;
use futures_util::future::BoxFuture;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio::time::Instant;

const LATENCY: Duration = Duration::from_millis(1);
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Timeout for connecting across a partition.
const DIAL_WAIT_MAX: Duration = Duration::from_secs(3);
/// The transfer time on a throttled link: 1 MB/s.
const THROTTLED_BYTE_TIME: Duration = Duration::from_micros(1);
const PIPE_BYTES: usize = 64 << 10;

/// The simulated network. Clones share its state.
#[derive(Clone, Debug, Default)]
pub(super) struct Net(Arc<Mutex<Links>>);

#[derive(Debug, Default)]
struct Links {
    /// Each running node's router, and a channel that closes when the node stops.
    up: BTreeMap<NodeId, (Router, watch::Sender<()>)>,
    /// One side of the partition. Nodes reach only those on their own side.
    cut: BTreeSet<NodeId>,
    known: BTreeSet<NodeId>,
    /// When each throttled node's link is next idle. All connections of the node share that link.
    throttled: BTreeMap<NodeId, Instant>,
}

impl Net {
    /// Starts accepting connections to `node`.
    pub(super) fn connect(&self, node: NodeId, answers: Router) {
        let alive = watch::Sender::new(());
        self.lock().known.insert(node);
        self.lock().up.insert(node, (answers, alive));
    }

    /// Closes the node's connections, as if its process were killed.
    pub(super) fn disconnect(&self, node: NodeId) {
        self.lock().up.remove(&node);
    }

    pub(super) fn cut(&self, nodes: &[NodeId]) {
        self.lock().cut = nodes.iter().copied().collect();
    }

    pub(super) fn throttle(&self, node: NodeId) {
        self.lock().throttled.insert(node, Instant::now());
    }

    /// Queues bytes on the link of a throttled end, and returns when they will have passed it.
    fn enqueue(&self, (one, other): (NodeId, NodeId), bytes: usize) -> Option<Instant> {
        let mut links = self.lock();
        let mut throttled = links.throttled.iter_mut();
        let (_, idle) = throttled.find(|(node, _)| [one, other].contains(node))?;
        let time = THROTTLED_BYTE_TIME * u32::try_from(bytes).expect("at most one pipe");
        *idle = Instant::now().max(*idle) + time;
        Some(*idle)
    }

    pub(super) fn is_cut_off(&self, node: NodeId) -> bool {
        self.lock().cut.contains(&node)
    }

    /// The nodes that have ever run, and are now down or cut off.
    pub(super) fn absent(&self) -> Vec<NodeId> {
        let links = self.lock();
        let is_absent = |it: &NodeId| !links.up.contains_key(it) || links.cut.contains(it);
        links.known.iter().copied().filter(is_absent).collect()
    }

    fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        self.is_cut_off(one) != self.is_cut_off(other)
    }

    fn lock(&self) -> MutexGuard<'_, Links> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How one node reaches the others.
#[derive(Debug)]
pub(super) struct Wires {
    pub(super) net: Net,
    pub(super) from: NodeId,
}

impl Dial for Wires {
    fn dial<'a>(&'a self, node: NodeId, _address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let passed = tokio::time::timeout(DIAL_WAIT_MAX, self.pass(node)).await;
            passed.map_err(io::Error::other)?;
            let (answers, alive) = {
                let links = self.net.lock();
                let (here, there) = (links.up.get(&self.from), links.up.get(&node));
                let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
                let (answers, there) = there.ok_or_else(refused)?;
                let here = here.map(|(_, alive)| alive.subscribe());
                (answers.clone(), (here, there.subscribe()))
            };
            let (ours, near) = tokio::io::duplex(PIPE_BYTES);
            let (far, theirs) = tokio::io::duplex(PIPE_BYTES);
            let wire = Wire {
                net: self.net.clone(),
                ends: (self.from, node),
            };
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = over(alive.0) => {}
                    () = over(Some(alive.1)) => {}
                    () = wire.run(near, far) => {}
                }
            });
            tokio::spawn(async move {
                let service = TowerToHyperService::new(answers);
                let builder = Builder::new(TokioExecutor::new());
                let served = builder.serve_connection_with_upgrades(TokioIo::new(theirs), service);
                served.await.ok();
            });
            Ok(Box::new(ours) as Stream)
        })
    }
}

impl Wires {
    async fn pass(&self, node: NodeId) {
        pass(&self.net, (self.from, node)).await;
    }
}

async fn pass(net: &Net, (one, other): (NodeId, NodeId)) {
    tokio::time::sleep(LATENCY).await;
    while net.is_cut(one, other) {
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Returns when the node stops. Never returns for a node that was not up yet.
async fn over(alive: Option<watch::Receiver<()>>) {
    match alive {
        Some(mut alive) => while alive.changed().await.is_ok() {},
        None => std::future::pending().await,
    }
}

struct Wire {
    net: Net,
    ends: (NodeId, NodeId),
}

impl Wire {
    async fn run(&self, near: DuplexStream, far: DuplexStream) {
        let (near_in, near_out) = tokio::io::split(near);
        let (far_in, far_out) = tokio::io::split(far);
        tokio::join!(self.carry(near_in, far_out), self.carry(far_in, near_out));
    }

    async fn carry(&self, mut from: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>) {
        let mut bytes = vec![0; PIPE_BYTES];
        while let Ok(count @ 1..) = from.read(&mut bytes).await {
            if let Some(passed) = self.net.enqueue(self.ends, count) {
                tokio::time::sleep_until(passed).await;
            }
            pass(&self.net, self.ends).await;
            if to.write_all(&bytes[..count]).await.is_err() {
                return;
            }
        }
        to.shutdown().await.ok();
    }
}
