//! The data path threads. Each runs one shard, with its own `io_uring`, cache and exports.
//!
//! The first shard owns the listeners. If a client requests another shard's export, its connection moves there during
//! the handshake ([`glidefs_nbd::Visitor`]), so that requests never cross threads.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::Poll;
use std::thread::Builder;
use std::time::Duration;

use blockcache::CacheError;
use futures_util::future::{Either, select};
use glidefs_nbd::Visitor;
use tokio::runtime::Handle;
use world::linux::{Door, LinuxConfig, LinuxListener, LinuxWorld};
use world::sync::{Receiver, Sender, channel, oneshot, watch};
use world::{Address, Listener, World};

use super::cache_watch::{CacheFiles, CacheWatch};
use super::handover::Baton;
use super::host::Host;
use super::settings::{self, StoreSettings};
use crate::config::FullConfig;
use crate::control::{Control, Envelope, ExportDocument};
use crate::export::context::shard_map::ShardMap;

use crate::export::registry::Registry;
use crate::program::Failure;
use crate::shard::{Drain, Shard, ShardConfig, ShardError};
use crate::switchboard::Switchboard;

/// How long an upgrade waits for requests in flight. Clients with slower requests are disconnected and resend them.
const HAND_OVER_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long the new process keeps exports open for handed-over clients, regardless of the grace time.
const CLIENTS_COME_WAIT: Duration = Duration::from_secs(10);
/// Connections queued for transfer to one shard. Senders wait when the queue is full.
const VISITORS_MAX: usize = 64;
/// Retries for binding the listeners before the log is read. One more attempt follows afterwards.
const EARLY_ATTEMPTS_MAX: u32 = 20;
const EARLY_PAUSE: Duration = Duration::from_millis(10);
/// Idle buffers are returned to the kernel after one to two such intervals.
const TRIM_EVERY: Duration = Duration::from_secs(5);
/// How soon an evicted copy of a map is written again.
const MAP_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Shards, each on a thread of its own.
#[derive(Debug)]
pub(super) struct ShardThreads {
    ready: Option<oneshot::Receiver<Vec<Address>>>,
    opened: watch::Receiver<Vec<CacheFiles>>,
    running: Vec<oneshot::Receiver<Ended>>,
    left: Left,
}

/// How the shard threads ended.
#[derive(Debug)]
pub(super) enum Ended {
    /// They stopped on request.
    Stopped(Left),
    /// A shard failed to start or to keep running.
    Failed(Failure),
}

/// The shards' final state.
#[derive(Debug, Default)]
pub(super) struct Left {
    /// The exports that were open.
    pub(super) exports: Vec<ExportDocument>,
    /// Unpublished bytes in the log, including those of closed volumes.
    pub(super) dirty_bytes: u64,
    /// Volumes that lost writes. Only the log records the loss.
    pub(super) damaged: Vec<String>,
    /// Part of the log is lost, and the affected volumes have not yet been identified from the store.
    pub(super) has_forgotten: bool,
    /// Volumes that were not released. Another node needs a forced promote to open them.
    pub(super) owned: Vec<String>,
    /// State for the next process in an upgrade.
    pub(super) baton: Baton,
}

/// Signals and inputs for the shard threads.
#[derive(Debug)]
pub(super) struct Orders {
    /// When true, the shards drain and stop.
    pub(super) stopping: watch::Receiver<bool>,
    /// When true, the shards stop without draining and hand their clients to the next process.
    pub(super) handing: watch::Receiver<bool>,
    /// State from the previous process in an upgrade.
    pub(super) baton: Baton,
    /// Clients that have completed STARTTLS.
    pub(super) tls_clients: Option<Receiver<Visitor<LinuxWorld>>>,
}

/// Everything that is moved to a shard's thread.
#[derive(Debug)]
struct Plan {
    /// The shard's number.
    own: usize,
    doors: Vec<(&'static str, Address)>,
    store: StoreSettings,
    shard: ShardConfig,
    prepare_on_connect: bool,
    publishing: settings::Publishing,
    requests: Receiver<Envelope>,
    orders: Orders,
    ready: Option<oneshot::Sender<Vec<Address>>>,
    edge: Handle,
    /// Channels for moving connections between shards. `None` if there is only one shard.
    beside: Option<Beside>,
    /// The files of the shards that have opened their logs. An export's shard is unknown until all have.
    opened: Arc<watch::Sender<Vec<CacheFiles>>>,
    /// The number of shards.
    count: usize,
}

#[derive(Debug)]
struct Beside {
    own: usize,
    doors: Vec<Sender<Visitor<LinuxWorld>>>,
    visitors: Receiver<Visitor<LinuxWorld>>,
}

impl ShardThreads {
    pub(super) fn start(
        config: &FullConfig,
        requests: Receiver<Envelope>,
        mut orders: Orders,
        edge: &Handle,
    ) -> Result<Self, Failure> {
        if let Some(folder) = config.nbd.unix_socket.as_deref().and_then(Path::parent) {
            // Ignore errors: binding the socket reports them more clearly.
            let _made = std::fs::create_dir_all(folder);
        }
        let folders = settings::cache_folders(config, Host::detect());
        let count = folders.len();
        if config.has_shard_count && count > config.cache.shards {
            tracing::warn!(
                shards = count,
                wanted = config.cache.shards,
                "the cache was created with more shards than configured, so all of them run. To lower `cache.shards`, stop the server, wait until all data is in the store, then delete the `shard-N` directories in the cache directory"
            );
        }
        let siblings = ShardMap::new(count);
        let controls = controls(requests, &siblings, edge);
        let mut besides = besides(count);
        let (ready, is_ready) = oneshot::channel();
        let mut ready = Some(ready);
        let opened = Arc::new(watch::Sender::new(Vec::new()));
        let linux = linux(edge.clone()).spinning(config.nbd.spin);
        let clients_come_for = match orders.baton.clients.is_empty() {
            true => Duration::ZERO,
            false => CLIENTS_COME_WAIT,
        };
        let mut departed = std::mem::take(&mut orders.baton.departed);
        let mut running = Vec::new();
        let publishing = settings::Publishing::new(config, edge);
        for (own, requests) in controls.into_iter().enumerate() {
            let mut shard = settings::shard(config, &folders[own], count);
            if let Some(host) = &config.advertised_host {
                shard.host.clone_from(host);
            }
            shard.siblings = siblings[own].clone();
            shard.clients_come_for = clients_come_for;
            shard.departed = departed.remove(&own).unwrap_or_default();
            let plan = Plan {
                own,
                doors: match own {
                    0 => settings::doors(config),
                    _ => Vec::new(),
                },
                store: StoreSettings::new(config),
                prepare_on_connect: config.prepare_on_connect,
                publishing: publishing.clone(),
                shard,
                requests,
                orders: Orders {
                    stopping: orders.stopping.clone(),
                    handing: orders.handing.clone(),
                    // The first shard gets all handed-over clients and routes them like new ones.
                    baton: std::mem::take(&mut orders.baton),
                    tls_clients: orders.tls_clients.take(),
                },
                ready: ready.take(),
                edge: edge.clone(),
                beside: besides.pop_front(),
                opened: Arc::clone(&opened),
                count,
            };
            running.push(start(linux.clone(), plan)?);
        }
        Ok(Self {
            ready: Some(is_ready),
            opened: opened.subscribe(),
            running,
            left: Left::default(),
        })
    }

    /// Waits until the shards are serving, and returns the listen addresses.
    pub(super) async fn ready(&mut self) -> Result<Vec<Address>, Failure> {
        let ready = self.ready.take().expect("asked once");
        // Also watch for failures, because the first shard would wait forever for a shard that failed to start.
        tokio::select! {
            biased;
            Ok(addresses) = ready => Ok(addresses),
            ended = self.ended() => match ended {
                Ended::Failed(failure) => Err(failure),
                Ended::Stopped(_) => Err(Failure::refused("stopped while starting")),
            },
        }
    }

    /// Call this once the shards are serving.
    pub(super) fn cache_watch(&self) -> CacheWatch {
        CacheWatch(self.opened.borrow().clone())
    }

    /// Waits until all shards have stopped or one has failed. Must not be called again after it completes.
    pub(super) async fn ended(&mut self) -> Ended {
        while !self.running.is_empty() {
            let (ended, at) = first_ended(&mut self.running).await;
            drop(self.running.swap_remove(at));
            match ended {
                Ok(Ended::Stopped(left)) => self.left.add(left),
                Ok(failed @ Ended::Failed(_)) => return failed,
                Err(_gone) => {
                    return Ended::Failed(Failure::refused(
                        "the data path crashed; no acknowledged writes are lost. Restart the server",
                    ));
                }
            }
        }
        Ended::Stopped(std::mem::take(&mut self.left))
    }
}

impl Left {
    fn of(shard: &Shard<LinuxWorld>, owned: Vec<String>) -> Self {
        let server = shard.server();
        Self {
            exports: shard.documents(),
            dirty_bytes: server.dirty_bytes,
            damaged: shard.damaged(),
            has_forgotten: server.forgotten,
            owned,
            baton: Baton::default(),
        }
    }

    /// The state at an upgrade. Nothing is drained, because the next process recovers from the log.
    fn to_the_next(baton: Baton) -> Self {
        Self {
            baton,
            ..Self::default()
        }
    }

    fn add(&mut self, other: Self) {
        self.exports.extend(other.exports);
        self.dirty_bytes += other.dirty_bytes;
        self.damaged.extend(other.damaged);
        self.has_forgotten |= other.has_forgotten;
        self.owned.extend(other.owned);
        self.baton.doors.extend(other.baton.doors);
        self.baton.clients.extend(other.baton.clients);
        self.baton.departed.extend(other.baton.departed);
    }
}

async fn first_ended(
    running: &mut [oneshot::Receiver<Ended>],
) -> (Result<Ended, oneshot::error::RecvError>, usize) {
    poll_fn(|cx| {
        for (at, ended) in running.iter_mut().enumerate() {
            if let Poll::Ready(ended) = Pin::new(ended).poll(cx) {
                return Poll::Ready((ended, at));
            }
        }
        Poll::Pending
    })
    .await
}

/// Each shard's request queue. With several shards, a switchboard routes the requests to them.
fn controls(
    requests: Receiver<Envelope>,
    siblings: &[ShardMap],
    edge: &Handle,
) -> Vec<Receiver<Envelope>> {
    if siblings.len() == 1 {
        return vec![requests];
    }
    let (controls, of_each): (Vec<Control>, _) =
        siblings.iter().map(|_| Control::with_reasons()).unzip();
    let switchboard = Switchboard::new(controls, siblings[0].clone());
    edge.spawn(async move { switchboard.serve_queue(requests).await });
    of_each
}

/// Creates the channels that move connections between shards. Empty for a single shard.
fn besides(count: usize) -> VecDeque<Beside> {
    if count == 1 {
        return VecDeque::new();
    }
    let (doors, visitors): (Vec<_>, Vec<_>) = (0..count).map(|_| channel(VISITORS_MAX)).unzip();
    let all = visitors.into_iter().enumerate();
    let all = all.map(|(own, visitors)| Beside {
        own,
        doors: doors.clone(),
        visitors,
    });
    all.collect()
}

fn start(linux: LinuxConfig, plan: Plan) -> Result<oneshot::Receiver<Ended>, Failure> {
    let own = plan.own;
    let (tell_end, ended) = oneshot::channel();
    let body = move || {
        let ended = match world::linux::run(linux, |world| Box::pin(serve(world, plan))) {
            Ok(Ok(left)) => Ended::Stopped(left),
            Ok(Err(why)) => Ended::Failed(why),
            Err(error) => Ended::Failed(Failure::refused(ring_text(&error))),
        };
        // The receiver is gone only if the process is exiting.
        drop(tell_end.send(ended));
    };
    Builder::new()
        .name(format!("shard-{own}"))
        .spawn(body)
        .map_err(|error| Failure::refused(format!("cannot start a thread: {error}")))?;
    Ok(ended)
}

pub(super) fn linux(edge: Handle) -> LinuxConfig {
    LinuxConfig::new(edge, Host::detect().cpus)
}

pub(super) fn ring_text(error: &io::Error) -> String {
    format!(
        "io_uring is unavailable ({error}). Docker's default seccomp profile blocks it: use a profile that allows \
         io_uring_setup, io_uring_enter and io_uring_register, or `--security-opt seccomp=unconfined`. It also needs \
         Linux 6.0 or later, and `sysctl kernel.io_uring_disabled` set to 0"
    )
}

/// Runs a shard from start to stop.
///
/// Shutdown first drains while still serving clients, to shorten their outage. It then disconnects them and drains what
/// they wrote meanwhile. An export is released only after its last client and its last drain, so that no write is
/// acknowledged after the detach.
async fn serve(world: LinuxWorld, plan: Plan) -> Result<Left, Failure> {
    // Listen before reading the log, which takes seconds after a crash, so that new clients wait instead of being
    // refused.
    let Baton { doors, clients, .. } = plan.orders.baton;
    let early = listen_early(&world, &plan.doors, doors).await;
    let (shard, files) =
        open_shard(&world, &plan.store, plan.edge, plan.shard, plan.publishing).await?;
    if plan.prepare_on_connect {
        shard.exports().prepare_on_connect();
    }
    world.spawn(keep_memory_small(world.clone(), Rc::downgrade(&shard)));
    world.spawn(keep_maps_offline(world.clone(), Rc::downgrade(&shard)));
    plan.opened.send_modify(|opened| opened.push(files));
    let mut opened = plan.opened.subscribe();
    // This cannot hang: a shard that fails to open ends the process.
    drop(opened.wait_for(|opened| opened.len() == plan.count).await);
    let listeners = match early {
        Ok(listeners) => listeners,
        // The cache's previous process may have held the addresses until now. Otherwise this reports the error.
        Err(_) => listen(&world, &plan.doors, Vec::new()).await?,
    };
    let addresses = listeners.iter().map(Listener::address).collect();
    let doors: Vec<Door> = listeners.iter().map(LinuxListener::door).collect();
    let (close, closing) = watch::channel(false);
    let (server, visitors) = front(&world, shard.exports(), closing, plan.beside);
    let sources = Vec::from_iter(visitors.into_iter().chain(plan.orders.tls_clients));
    let (open, mut still_open) = watch::channel(listeners.len() + sources.len());
    let open = Rc::new(open);
    for visitors in sources {
        let (server, open) = (server.clone(), Rc::clone(&open));
        world.spawn(async move {
            Box::pin(server.receive(visitors)).await;
            open.send_modify(|count| *count -= 1);
        });
    }
    for listener in listeners {
        let (server, open) = (server.clone(), Rc::clone(&open));
        world.spawn(async move {
            Box::pin(server.serve(listener)).await;
            open.send_modify(|count| *count -= 1);
        });
    }
    let answering = Rc::clone(&shard);
    world.spawn(async move { answering.serve_queue(plan.requests).await });
    clients
        .into_iter()
        .for_each(|client| server.take_up(client));
    if let Some(ready) = plan.ready {
        drop(ready.send(addresses));
    }

    let (mut stopping, mut handing) = (plan.orders.stopping, plan.orders.handing);
    // An error means that the main thread's sender is gone and the process is exiting.
    let stopped = pin!(stopping.wait_for(|stop| *stop));
    let handed = pin!(handing.wait_for(|hand| *hand));
    if let Either::Right(_) = select(stopped, handed).await {
        Box::pin(shard.prepare_handover()).await;
        server.hand_over();
        let doors = doors.iter().filter_map(|door| door.keep().ok()).collect();
        close.send_replace(true);
        let closed = pin!(still_open.wait_for(|count| *count == 0));
        let _in_time = select(closed, pin!(world.sleep(HAND_OVER_WAIT_MAX))).await;
        Box::pin(shard.close()).await;
        return Ok(Left::to_the_next(Baton {
            doors,
            clients: server.handed(),
            departed: [(plan.own, shard.exports().departed())].into(),
        }));
    }
    Box::pin(shard.shutdown(Drain::Everything)).await;
    close.send_replace(true);
    let _closed = still_open.wait_for(|count| *count == 0).await;
    let owned = Box::pin(shard.shutdown(Drain::Everything)).await;
    Box::pin(shard.close()).await;
    Ok(Left::of(&shard, owned))
}

async fn open_shard(
    world: &LinuxWorld,
    store: &StoreSettings,
    edge: Handle,
    config: ShardConfig,
    publishing: settings::Publishing,
) -> Result<(Rc<Shard<LinuxWorld>>, CacheFiles), Failure> {
    let journal_store = publishing
        .journal_bucket
        .as_ref()
        .map(|it| it.open_journal(edge.clone()));
    let journal_store = journal_store.transpose().map_err(Failure::refused)?;
    let store = store.open(edge).map_err(Failure::refused)?;
    let (journal, directory) = (publishing.journal_config(), config.cache.dir.clone());
    let shard = Box::pin(Shard::open_with_journal_bucket(
        world.clone(),
        store,
        config,
        journal,
        journal_store,
    ))
    .await;
    shard
        .inspect(|it| it.set_sync_options(publishing.sync))
        .inspect(|it| super::writers::start(&it.exports(), &directory))
        .map(|it| (Rc::new(it), CacheFiles::identify(&directory)))
        .map_err(|error| Failure::refused(start_text(&error)))
}

async fn keep_memory_small(world: LinuxWorld, shard: Weak<Shard<LinuxWorld>>) {
    while shard.upgrade().map(|it| it.trim_memory()).is_some() {
        world.sleep(TRIM_EVERY).await;
    }
}

async fn keep_maps_offline(world: LinuxWorld, shard: Weak<Shard<LinuxWorld>>) {
    while let Some(shard) = shard.upgrade() {
        shard.keep_maps_offline().await;
        drop(shard);
        world.sleep(MAP_CHECK_INTERVAL).await;
    }
}

type Front = glidefs_nbd::Server<LinuxWorld, Registry<LinuxWorld>>;

/// Creates the NBD server, and returns it with the queue of connections that other shards transfer to it.
fn front(
    world: &LinuxWorld,
    exports: Rc<Registry<LinuxWorld>>,
    closing: watch::Receiver<bool>,
    beside: Option<Beside>,
) -> (Front, Option<Receiver<Visitor<LinuxWorld>>>) {
    let Some(beside) = beside else {
        let limits = glidefs_nbd::Limits::default();
        let server = glidefs_nbd::Server::new(world.clone(), exports, limits, closing);
        return (server, None);
    };
    let doors = (beside.own, beside.doors);
    let server = glidefs_nbd::Server::beside(world.clone(), exports, closing, doors);
    (server, Some(beside.visitors))
}

/// [`listen`] with retries, because the kernel closes a killed process's sockets shortly after it exits.
async fn listen_early(
    world: &LinuxWorld,
    wanted: &[(&'static str, Address)],
    kept: Vec<OwnedFd>,
) -> Result<Vec<LinuxListener>, Failure> {
    let mut listening = listen(world, wanted, kept).await;
    for _ in 0..EARLY_ATTEMPTS_MAX {
        if listening.is_ok() {
            break;
        }
        world.sleep(EARLY_PAUSE).await;
        listening = listen(world, wanted, Vec::new()).await;
    }
    listening
}

/// Reuses the listeners inherited from the previous process, and binds the remaining addresses.
async fn listen(
    world: &LinuxWorld,
    wanted: &[(&'static str, Address)],
    kept: Vec<OwnedFd>,
) -> Result<Vec<LinuxListener>, Failure> {
    let kept = kept.into_iter().filter_map(|door| world.adopt(door).ok());
    let (mut listeners, unwanted): (Vec<LinuxListener>, Vec<_>) =
        kept.partition(|it| wanted.iter().any(|(_, address)| it.address() == *address));
    // Close these first, because they may conflict with the new addresses.
    drop(unwanted);
    for (key, address) in wanted {
        if listeners.iter().any(|it| it.address() == *address) {
            continue;
        }
        let listener = world.listen(address).await;
        let failed = |error| Failure::unusable(door_text(key, address, &error));
        listeners.push(listener.map_err(failed)?);
    }
    Ok(listeners)
}

/// Adds the relevant setting to disk errors, which do not name it.
fn start_text(error: &ShardError) -> String {
    match error {
        ShardError::Cache(CacheError::Disk(_)) => format!(
            "`cache.dir`: {error}; check the directory and its parents (missing, dangling \
             symlink, not a directory), or choose another"
        ),
        _ => error.to_string(),
    }
}

pub(super) fn door_text(key: &str, address: &Address, error: &io::Error) -> String {
    let remedy = match error.kind() {
        ErrorKind::AddrInUse => {
            "another program is listening there: stop it, or configure another address \
             (`glidefs init` creates a configuration file)"
        }
        ErrorKind::PermissionDenied => "grant this user permission, or choose another address",
        ErrorKind::NotFound => "its directory does not exist and cannot be created",
        _ => "choose another address",
    };
    format!("`{key}`: cannot listen on {address}: {error}; {remedy}")
}
