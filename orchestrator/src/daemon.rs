//! The node daemon: starts Raft, the agent and the API listeners.
//!
//! VMs and disks outlive the daemon. Killing, stopping or upgrading it only interrupts the requests that it serves.

#[cfg(test)]
mod api_tests;
pub(crate) mod assembly;
mod controllers;
pub(crate) mod functions;

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_api::client::{Client, Dial};
use blixard_api::config::{Config, HostConfig};
use blixard_api::model::{Name, Resources, is_plain_label};
#[doc(hidden)]
pub use blixard_api::paths::SOCKET;
use blixard_api::paths::SocketPath;
use blixard_api::resources::Invitation;
use tokio::net::{TcpListener, UnixListener};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};

use orchestrator_cluster::identity::{Identity, IdentityError, TlsConfigs};
use orchestrator_cluster::invitation::JoinError;
use orchestrator_cluster::keyring::NodeKey;
use orchestrator_cluster::keys::KeyAgent;
use orchestrator_cluster::peer_listener;
use orchestrator_cluster::raft::{AskError, Cluster, OpenError, Peers, Place, Stored};
use orchestrator_cluster::tls::Tls;
use orchestrator_node::agent::guard;
use orchestrator_node::agent::guard::lease;
use orchestrator_node::agent::guard::process::Guard;
use orchestrator_node::storage::{
    GlideFs, LEFT_MARKER, ManagedError, ManagedGlideFs, Storage as _,
};
use orchestrator_runtime::tasks::on_thread;
use orchestrator_server as server;
use orchestrator_service::Node;
use orchestrator_state::{NodeChange, SCHEMA};
use orchestrator_vmm::drivers;
use orchestrator_vmm::drivers::NodeFencing;
use orchestrator_vmm::qemu;
use orchestrator_vmm::qemu::{Accelerator, Qemu};
use orchestrator_vmm::vfio::PciDevices;
use orchestrator_vmm::{Hypervisor as _, Status, VmInstance};

/// Lower bound of the default memory reserve for everything other than VMs.
const RESERVE_MB_MIN: u64 = 512;

/// Why the daemon failed.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("{path}: {why}")]
    Folder { path: PathBuf, why: String },
    #[error("cannot listen on {listen}: {why}")]
    Port { listen: SocketAddr, why: String },
    #[error(
        "a cluster member needs `listen` in its configuration so that other nodes can reach it, for example \"192.0.2.2:7443\""
    )]
    Unreachable,
    #[error(
        "{} already belongs to a cluster, and the invitation is for a different one; use an empty `data_dir`. The old cluster's VMs and disks remain in its store", .0.display()
    )]
    ElsewhereAlready(PathBuf),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("cannot use the invitation: {0}")]
    Invitation(#[from] JoinError),
    #[error(transparent)]
    Cluster(#[from] OpenError),
    #[error(transparent)]
    Join(#[from] AskError),
    #[error(transparent)]
    Disks(#[from] ManagedError),
}

/// Runs until a signal. `ready` receives the path of the API socket. With an invitation, a new node joins the issuing cluster.
pub async fn run(
    config: Config,
    invitation: Option<Invitation>,
    ready: impl FnOnce(&Path),
) -> Result<(), NodeError> {
    run_on_host(config, HostConfig::default(), invitation, ready).await
}

pub(crate) async fn run_on_host(
    mut config: Config,
    host: HostConfig,
    invitation: Option<Invitation>,
    ready: impl FnOnce(&Path),
) -> Result<(), NodeError> {
    let folders = Folders::make(&config.data_dir)?;
    // First, because it locks the directory against a second daemon.
    let stored = Stored::open(&folders.data)?;
    let guard = Guard::new(&folders.data);
    let mut guard = guard.map_err(|error| folder_error(&folders.data, &error))?;
    // Before anything slow: another node may have taken the VMs by now.
    guard.ensure_running();
    let is_walled = Qemu::wall_off().await;

    let mut own = None;
    let opened = async {
        refuse_if_left(&folders.data)?;
        listen_on_tailnet(&mut config).await?;
        let glidefs;
        (glidefs, own) = disks(&config, &host, &folders).await?;
        come_in(&config, &folders, stored, invitation, glidefs, host).await
    };
    let node = opened
        .await
        .inspect_err(|_| clean_up(&folders, &mut guard, own.as_mut()))?;
    let cluster = node.cluster.clone();
    let (stop_renewing, stopped) = oneshot::channel();
    let (granted, has_lease) = watch::channel(false);
    // A thread of its own, so that no other work of the daemon delays the lease.
    let ours = node.clone();
    let renewing = tokio::spawn(on_thread("lease", || renew(ours, guard, granted, stopped)));
    let ran = tokio::select! {
        ran = Box::pin(settle_in(&config, &folders.data, &node, has_lease, ready)) => ran,
        () = Box::pin(supervise(own.as_mut(), &node.disks, is_walled)) => Ok(()),
    };
    let window = maintenance_window(&config, &node).await;
    node.functions.runner.shut_down().await;
    end_dependent_instances(&config, &node).await;
    retire_glidefs(&config, &folders, own.as_mut()).await;
    drop(stop_renewing);
    match (
        renewing.await.map_err(std::io::Error::from).flatten(),
        window,
    ) {
        (Ok(mut guard), Some(grant)) => drop(guard.grant(grant, &node.disks.api)),
        (Ok(mut guard), None) if ran.is_err() || config.is_temporary => {
            clean_up(&folders, &mut guard, own.as_mut());
        }
        _ => {}
    }
    ran?;
    let ended = cluster.ended();
    cluster.close().await;
    match ended {
        Some(why) => Err(NodeError::Cluster(OpenError::Raft(why))),
        None => Ok(()),
    }
}

/// Kills the instances that must not outlive the daemon: spares, and every VM of a temporary node.
async fn end_dependent_instances(config: &Config, node: &Node) {
    let spares = node
        .cluster
        .known()
        .look(|state| Vec::from_iter(state.spares_on(node.cluster.me).map(|it| it.1)));
    if config.is_temporary || !spares.is_empty() {
        let all = node.hypervisor.list().await.unwrap_or_default();
        let is_spare =
            |it: &VmInstance| it.status == Status::Incoming && spares.contains(&it.generation);
        for instance in all.iter().filter(|it| config.is_temporary || is_spare(it)) {
            node.hypervisor.end(instance).await.ok();
        }
    }
}

fn refuse_if_left(data: &Path) -> Result<(), NodeError> {
    if !data.join(LEFT_MARKER).exists() {
        return Ok(());
    }
    Err(NodeError::Folder { path: data.to_owned(), why: "this node has left its cluster; to rejoin, use an empty data directory and a new invitation".to_owned() })
}

/// Stops the GlideFS of a node that will not start again.
async fn retire_glidefs(config: &Config, folders: &Folders, own: Option<&mut ManagedGlideFs>) {
    let Some(own) = own else { return };
    if config.is_temporary {
        own.discard();
    } else if folders.data.join(LEFT_MARKER).exists()
        && let Err(error) = own.stop().await
    {
        tracing::warn!(%error, "GlideFS has not exited yet; keep the data directory until it has");
    }
}

/// Moves cluster and overlay traffic to the tailnet. `listen` then supplies only the port.
async fn listen_on_tailnet(config: &mut Config) -> Result<(), NodeError> {
    if let Some(tailscale) = &config.tailscale {
        let listen = config
            .listen
            .unwrap_or((Ipv4Addr::UNSPECIFIED, 7443).into());
        let tailnet = tailscale
            .tailnet()
            .await
            .map_err(|why| NodeError::Port { listen, why })?;
        config.listen = Some((tailnet.own, listen.port()).into());
    }
    Ok(())
}

/// After a failed start or for a temporary node, stops the processes that this daemon started, unless VMs need them.
fn clean_up(folders: &Folders, guard: &mut Guard, own: Option<&mut ManagedGlideFs>) {
    let fencing = NodeFencing::new(&folders.data);
    if fencing.instances().is_empty() {
        guard.stop_if_ours();
        own.into_iter().for_each(ManagedGlideFs::stop_if_ours);
    }
}

/// Passes leases to the guard until `stop` is dropped, and returns the guard.
async fn renew(
    node: Node,
    mut guard: Guard,
    granted: watch::Sender<bool>,
    stop: oneshot::Receiver<()>,
) -> Guard {
    guard::process::raise_priority();
    let renewing = lease::renew(&node.cluster, |grant| match grant {
        Some(grant) => drop(granted.send_replace(guard.grant(grant, &node.disks.api))),
        None => guard.ensure_running(),
    });
    tokio::select! {
        () = renewing => {}
        _ = stop => {}
    }
    guard
}

/// Keeps GlideFS running, its socket accessible and the firewall rules in place. Never returns.
async fn supervise(own: Option<&mut ManagedGlideFs>, disks: &GlideFs, has_firewall: bool) {
    let glidefs = futures_util::future::OptionFuture::from(own.map(ManagedGlideFs::supervise));
    let firewall = futures_util::future::OptionFuture::from(has_firewall.then(Qemu::keep_wall));
    tokio::join!(glidefs, disks.let_machines_in(), firewall);
}

/// Announces a clean stop, so that the cluster leaves this node's VMs alone for a while.
async fn maintenance_window(config: &Config, node: &Node) -> Option<lease::Grant> {
    let (cluster, window_s) = (&node.cluster, config.maintenance_window_s);
    let is_member = *node.is_ready.borrow()
        && cluster
            .known()
            .look(|state| state.nodes.contains_key(&cluster.me));
    if window_s == 0 || !is_member || cluster.is_alone() || cluster.ended().is_some() {
        return None;
    }
    if host_is_shutting_down() {
        tracing::info!("the host is shutting down, so other nodes will take over its VMs");
        return None;
    }
    let granted = lease::begin_maintenance(cluster, window_s).await;
    match &granted {
        Ok(_) => tracing::info!(
            window_s,
            "maintenance window started; start blixardd again before it ends"
        ),
        Err(error) => {
            tracing::warn!(%error, "no maintenance window: other nodes may take over this node's VMs");
        }
    }
    granted.ok()
}

/// Runs the guard process, which pauses a data directory's VMs while the node is partitioned (`agent/guard.rs`).
pub async fn guard(data: &Path) -> Result<(), NodeError> {
    let guarded = guard::process::run(data).await;
    guarded.map_err(|error| folder_error(data, &error))
}

/// Runs the supervisor process of one VM.
#[doc(hidden)]
pub async fn supervise_vm(pid_file: &Path) -> std::io::Result<()> {
    orchestrator_vmm::runner::supervisor::run(pid_file).await
}

/// Serves the API, joins the cluster, and runs the node's background tasks until a signal.
async fn settle_in(
    config: &Config,
    data: &Path,
    node: &Node,
    has_lease: watch::Receiver<bool>,
    ready: impl FnOnce(&Path),
) -> Result<(), NodeError> {
    let socket = data.join(SOCKET);
    // Before there is a quorum, so that the operator can see which nodes are missing.
    let listener = listen(&socket).map_err(|error| folder_error(&socket, &error))?;
    let _listeners = listen_for_clients(node).await?;
    let work = async {
        join(config, node, has_lease).await?;
        let lambda = functions::start(&config.functions, data, node).await?;
        node.advertise().await;
        node.is_ready.send_replace(true);
        ready(&socket);
        Box::pin(controllers::run(node, lambda)).await;
        Ok(())
    };
    tokio::select! {
        ended = work => return ended,
        () = server::serve(listener, node.clone()) => {}
        () = told_to_stop() => tracing::info!("stopping; VMs and GlideFS keep running"),
    }
    Ok(())
}

async fn listen_for_clients(
    node: &Node,
) -> Result<Vec<orchestrator_runtime::tasks::Task>, NodeError> {
    let failed = |listen| {
        move |error: std::io::Error| NodeError::Port {
            listen,
            why: error.to_string(),
        }
    };
    let mut listeners = Vec::new();
    if let Some(listen) = node.config.api.listen {
        listeners.push(
            server::remote::start(node, listen)
                .await
                .map_err(failed(listen))?,
        );
    }
    if let Some(config) = &node.config.api.sandboxes {
        listeners.push(
            server::ingress::serve_sandboxes(node, config)
                .await
                .map_err(failed(config.listen))?,
        );
    }
    Ok(listeners)
}

/// Waits for a leader. The others cannot lead a node whose address has changed, so this also tells them the address.
pub(crate) async fn find_leader(cluster: &Cluster, place: Option<&Place>) -> Result<(), NodeError> {
    let mut has_waited = false;
    loop {
        let has_moved = |it: &&Place| cluster.addresses().get(&it.node) != Some(&it.address);
        let failures = match place.filter(|it| has_waited || has_moved(it)) {
            Some(place) => cluster.announce(place).await?,
            None => Vec::new(),
        };
        if has_waited && !failures.is_empty() {
            tracing::warn!(
                peers = failures.join("; "),
                "no other node accepts this one. If they have new addresses too, give a majority of them their old ones until this node has rejoined. If they refuse its certificate, its data directory is older than a CA rotation: run `blixard cluster remove` for it on another node, and join again with an empty directory"
            );
        }
        match (cluster.wait_for_a_leader().await, cluster.ended()) {
            (Ok(()), _) => return Ok(()),
            (_, Some(why)) => return Err(OpenError::Raft(why).into()),
            (Err(OpenError::NoLeader), _) if lacks_leader_address(cluster) => {
                tracing::info!("receiving the cluster's state");
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }
            (Err(error @ OpenError::NoLeader), _) => {
                tracing::warn!(%error, "still waiting for a leader");
            }
            (Err(error), _) => return Err(error.into()),
        }
        has_waited = true;
    }
}

/// A new node hears from the leader at once, but learns its address only from the state.
fn lacks_leader_address(cluster: &Cluster) -> bool {
    let (_, leader) = cluster.voters();
    leader.is_some_and(|it| !cluster.addresses().contains_key(&it))
}

/// Waits for a quorum, and registers this node with its current resources and labels.
async fn join(
    config: &Config,
    node: &Node,
    mut has_lease: watch::Receiver<bool>,
) -> Result<(), NodeError> {
    let cluster = &node.cluster;
    let place = place_of(node);
    find_leader(cluster, place.as_ref()).await?;
    if let Some(place) = &place {
        // The node's address may have changed.
        cluster.admit(place).await?;
    }
    // Joining ends the maintenance window, so the guard must have given up its long lease first.
    if cluster
        .known()
        .look(|state| state.nodes.get(&cluster.me)?.maintenance_s)
        .is_some()
    {
        drop(has_lease.wait_for(|it| *it).await);
    }
    let join = |labels| NodeChange::Join {
        node: cluster.me,
        name: config.name.clone().unwrap_or_else(host_name),
        resources: resources(config.reserve_mb),
        labels,
        taints: config.taints.clone(),
        schema: SCHEMA,
    };
    match cluster.commit(None, join(config.labels.clone())).await {
        // This node's own join may be what raises the schema far enough for its labels.
        Err(AskError::TooNew) => {
            let mut plain = config.labels.clone();
            plain.retain(|key, value| is_plain_label(key, value));
            cluster.commit(None, join(plain)).await?;
            cluster.commit(None, join(config.labels.clone())).await?
        }
        joined => joined?,
    };
    if let Err(error) = cluster.seat(cluster.me).await {
        tracing::debug!(%error, "this node is not a voter yet");
    }
    Ok(())
}

/// Assembles the node, and rejoins its cluster, joins the invitation's cluster, or creates a new one.
async fn come_in(
    config: &Config,
    folders: &Folders,
    stored: Stored,
    invitation: Option<Invitation>,
    disks: GlideFs,
    host: HostConfig,
) -> Result<Node, NodeError> {
    let pci = PciDevices::new(host.devices.clone());
    for problem in pci.problems() {
        tracing::warn!("guests cannot get the PCI device {problem}");
    }
    let data = &folders.data;
    let identity = identity(config, data, &stored, invitation.as_ref()).await?;
    let shown = identity.as_ref().map(Identity::show).transpose()?;
    let tls = shown.as_ref().map(|it| Tls(it.client.subscribe()));
    let dialer = tls.map(|tls| Arc::new(tls) as Arc<dyn Dial>);
    let cluster = Cluster::open(stored, Peers::new(dialer), config.raft).await?;
    let hypervisor = Qemu {
        program: config.qemu.program.clone(),
        version: qemu::version(&config.qemu.program),
        accelerator: config.qemu.accelerator.unwrap_or_else(accelerator),
        machines: folders.machines.clone(),
        logs: folders.logs.clone(),
        disks: disks.socket().to_owned(),
    };
    let parts = assembly::NodeParts {
        cluster: cluster.clone(),
        hypervisor,
        disks,
        identity,
        address: None,
    };
    let mut node = parts.assemble(config, data, pci).await?;
    node.host = Arc::new(host);
    if let Some(shown) = &shown {
        open_the_door(config, &mut node, shown).await?;
    }
    become_member(&node, invitation).await?;
    let node_key = NodeKey::load_or_create(data).map_err(|error| folder_error(data, &error))?;
    tokio::spawn(
        KeyAgent {
            cluster,
            node_key,
            data: data.clone(),
            tls: node.identity.clone().zip(shown),
        }
        .run(),
    );
    Ok(node)
}

/// Joins the invitation's cluster or founds one, unless this node is already a member.
async fn become_member(node: &Node, invitation: Option<Invitation>) -> Result<(), NodeError> {
    let (cluster, data) = (&node.cluster, &node.config.data_dir);
    let place = place_of(node);
    if !cluster.is_member().await {
        match (&invitation, &place) {
            (Some(invitation), Some(place)) => {
                let inviter = cluster.at(invitation.node, &invitation.address)?;
                request_admission(cluster, &inviter, place).await?;
            }
            _ => {
                let address = node.address.as_deref().unwrap_or_default();
                cluster.found(address).await?;
            }
        }
    }
    if let Some(identity) = &node.identity {
        identity.write(data)?;
    }
    Ok(())
}

fn place_of(node: &Node) -> Option<Place> {
    let (address, node) = (node.address.clone()?, node.cluster.me);
    Some(Place { node, address })
}

/// Asks `inviter` to add this node to Raft as a learner.
pub(crate) async fn request_admission(
    cluster: &Cluster,
    inviter: &Client,
    place: &Place,
) -> Result<(), JoinError> {
    let place = serde_json::to_value(place).expect("a document");
    let request = || inviter.ask::<()>(hyper::Method::POST, "/cluster/members", Some(&place));
    match request().await {
        // The response waits for the state transfer, which can outlast the request. A repeated request does not wait.
        Err(_) if cluster.is_member().await => Ok(request().await?),
        response => Ok(response?),
    }
}

/// The certificate that this node has, gets with its invitation, or creates for a new cluster.
async fn identity(
    config: &Config,
    data: &Path,
    stored: &Stored,
    invitation: Option<&Invitation>,
) -> Result<Option<Identity>, NodeError> {
    let known = Identity::read(data)?;
    if let Some(invitation) = invitation {
        // Two clusters that share a store would take each other's disks.
        let is_of_it = known.as_ref().map(|it| it.belongs_to(&invitation.cluster));
        if !is_of_it.unwrap_or_else(|| !stored.has_led()) {
            return Err(NodeError::ElsewhereAlready(data.to_owned()));
        }
    }
    Ok(match (known, config.listen, invitation) {
        // The certificate may have expired while the node was offline.
        (Some(identity), ..) => Some(identity.renewed(stored.node(), data)?),
        (None, None, Some(_)) => return Err(NodeError::Unreachable),
        (None, Some(_), Some(invitation)) => {
            Some(orchestrator_cluster::invitation::accept(invitation, stored.node()).await?)
        }
        (None, Some(_), None) => Some(Identity::found(stored.node())?),
        (None, None, None) => None,
    })
}

/// Starts the peer listener. This must precede joining, because the leader has to reach this node.
async fn open_the_door(
    config: &Config,
    node: &mut Node,
    shown: &TlsConfigs,
) -> Result<(), NodeError> {
    if let Some(listen) = config.listen {
        let port_error = |error: std::io::Error| NodeError::Port {
            listen,
            why: error.to_string(),
        };
        let listener = TcpListener::bind(listen).await.map_err(port_error)?;
        let bound = listener.local_addr().map_err(port_error)?;
        let address = config.address.clone();
        node.address = Some(address.unwrap_or_else(|| bound.to_string()));
        let behind = (server::peers::routes(node), node.cluster.clone());
        tokio::spawn(peer_listener::serve(
            listener,
            shown.server.subscribe(),
            behind,
        ));
    }

    Ok(())
}

struct Folders {
    data: PathBuf,
    machines: PathBuf,
    logs: PathBuf,
}

impl Folders {
    fn make(data: &Path) -> Result<Self, NodeError> {
        let mut maker = std::fs::DirBuilder::new();
        // The directory's contents give access to every VM and disk.
        maker.recursive(true).mode(0o700);
        let made = maker.create(data).and_then(|()| data.canonicalize());
        let data = made.map_err(|error| folder_error(data, &error))?;
        let (machines, logs) = (data.join("vms"), data.join("logs"));
        for folder in [&machines, &logs, &data.join("images")] {
            let made = maker.create(folder);
            made.map_err(|error| folder_error(folder, &error))?;
        }
        Ok(Self {
            data,
            machines,
            logs,
        })
    }
}

async fn disks(
    config: &Config,
    host: &HostConfig,
    folders: &Folders,
) -> Result<(GlideFs, Option<ManagedGlideFs>), NodeError> {
    let named = config
        .glidefs
        .api
        .as_ref()
        .zip(config.glidefs.socket.as_ref());
    let Some((api, socket)) = named else {
        let (cache, journal) = (host.cache.clone(), host.journal.clone());
        let own =
            ManagedGlideFs::start_with_journal(&folders.data, &config.glidefs, cache, journal)
                .await?;
        return Ok((own.glidefs.clone(), Some(own)));
    };
    if host.journal.is_some() {
        tracing::warn!(
            "[journal] has no effect on the server at `glidefs.api`; set it in that server's configuration"
        );
    }
    let named = GlideFs {
        api: Client {
            address: orchestrator_node::credentials::glidefs_address(api),
            token: config.glidefs.token.clone(),
        },
        socket: socket.clone(),
    };
    Ok((named, None))
}

/// Binds the API socket, replacing a stale one. The lock on the Raft database rules out a second daemon in this directory.
fn listen(socket: &Path) -> std::io::Result<UnixListener> {
    if socket.exists() {
        std::fs::remove_file(socket)?;
    }
    let listener = UnixListener::bind(&SocketPath::new(socket)?)?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

#[expect(clippy::disallowed_methods, reason = "only systemd knows")]
fn host_is_shutting_down() -> bool {
    let query = || {
        std::process::Command::new("systemctl")
            .arg("is-system-running")
            .output()
    };
    Path::new("/run/systemd/system").exists()
        && query().is_ok_and(|it| it.stdout.trim_ascii() == b"stopping")
}

async fn told_to_stop() {
    let terminate = signal(SignalKind::terminate());
    let interrupt = signal(SignalKind::interrupt());
    let (Ok(mut terminate), Ok(mut interrupt)) = (terminate, interrupt) else {
        tracing::warn!(
            "cannot install signal handlers; stop blixardd with kill -9, which loses no data"
        );
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

/// KVM, if the CPU supports it and this process may use it. The existence of `/dev/kvm` proves neither.
fn accelerator() -> Accelerator {
    match drivers::has_kvm() {
        true => Accelerator::Kvm,
        false => {
            tracing::warn!(
                "KVM is unavailable; VMs use software emulation, which is many times slower"
            );
            Accelerator::Tcg
        }
    }
}

fn resources(reserve_mb: Option<u64>) -> Resources {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let memory = rustix::system::sysinfo();
    let bytes = memory.totalram.saturating_mul(u64::from(memory.mem_unit));
    let memory_mb = bytes >> 20;
    let reserve_mb = reserve_mb.unwrap_or_else(|| (memory_mb / 10).max(RESERVE_MB_MIN));
    Resources {
        cpus: u32::try_from(cpus).unwrap_or(u32::MAX),
        memory_mb: memory_mb.saturating_sub(reserve_mb),
    }
}

fn host_name() -> Name {
    let host = rustix::system::uname();
    let host = host.nodename().to_string_lossy().to_ascii_lowercase();
    let first = host.split('.').next().unwrap_or_default();
    let node = "node".parse().expect("a name");
    first.parse().unwrap_or(node)
}

fn folder_error(path: &Path, error: &std::io::Error) -> NodeError {
    NodeError::Folder {
        path: path.to_owned(),
        why: error.to_string(),
    }
}
