//! The driver that runs instances as microVMs, from snapshots in GlideFS.

mod boot;
mod build;
mod environment;
mod mode;
mod snapshots;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_api::function::Version;
use blixard_api::model::{NodeId, Resources};
use blixard_guest::protocol::{Invocation, Message, Process, Request};
use futures_util::future::BoxFuture;
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::{Driver, Event, Fault, Instance, Origin, Output, Setup};
use crate::guest::{Link, Session, random};
use crate::storage::GlideFs;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_network::{Membership, Overlay, egress};
use orchestrator_runtime::clock::now_ms;
use orchestrator_runtime::start_trace::{Phase, Trace};
use orchestrator_runtime::tasks::Task;

pub use build::{Built, Recipe};
use orchestrator_vmm::clones::{Cloner, MicroVm};
use orchestrator_vmm::vfio::PciDevices;

/// The files of a snapshot. Each has a volume.
const PARTS: [&str; 3] = ["disk", "memory", "state"];
/// An instance may have to wait for its pages.
const START_WAIT_MAX: Duration = Duration::from_secs(60);
/// Concurrent deploys per node. Further ones wait.
const BUILDS_MAX: usize = 4;
const SPARE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct MicroVms {
    pub cloner: Cloner,
    disks: GlideFs,
    snapshots: snapshots::Snapshots,
    builds: Semaphore,
    overlay: (NodeId, Overlay),
    pci: PciDevices,
}

/// A microVM whose agent has responded.
#[derive(Debug)]
struct Started {
    vm: MicroVm,
    link: Link,
    _connection: Task,
    _membership: Connectivity,
    /// Starts the runtime, if the guest has none yet.
    init: Option<Request>,
}

#[derive(Debug)]
struct MicroVmInstance {
    guest: Started,
    snapshot: Arc<snapshots::Snapshot>,
    is_clone: bool,
    hostname: String,
    timeout_s: u32,
    is_paused: bool,
}

/// An instance's entries in the node's firewall.
type Connectivity = (Option<egress::Registration>, Option<Membership>);

impl MicroVms {
    pub fn new(
        cloner: Cloner,
        disks: GlideFs,
        overlay: (NodeId, Overlay),
        pci: PciDevices,
        directory: &Path,
        cache_mb: u64,
    ) -> io::Result<Self> {
        Ok(Self {
            cloner,
            snapshots: snapshots::Snapshots::open(directory, cache_mb)?,
            disks,
            builds: Semaphore::new(BUILDS_MAX),
            overlay,
            pci,
        })
    }

    async fn join(
        &self,
        instance: &egress::Instance,
        user: Option<u32>,
    ) -> io::Result<Connectivity> {
        let (me, overlay) = &self.overlay;
        let policy = overlay.egress().register(user, instance).await?;
        match &instance.network {
            Some(network) => Ok((policy, Some(overlay.join(*me, network, user).await?))),
            None => Ok((policy, None)),
        }
    }

    async fn restore(
        &self,
        version: &Version,
        snapshot: &snapshots::Snapshot,
        network: &egress::Instance,
        setup: &Setup,
        mut trace: Trace,
    ) -> io::Result<Started> {
        let restored = self.cloner.restore(
            &version.platform,
            snapshot.directory.path(),
            size(version),
            |user| self.join(network, user),
        );
        let (vm, port, membership) = timeout(START_WAIT_MAX, restored).await??;
        trace.mark(Phase::Hypervisor);
        let before = snapshot.waited();
        let (link, connection) = connect(port, START_WAIT_MAX).await?;
        trace.mark(Phase::Guest);
        trace.finish(
            network.function.as_str(),
            "function",
            snapshot.waited().saturating_sub(before),
        );
        // The guest's own configuration already specifies the runtime's process.
        let init = setup.needs_init.then(|| Request::StartFunction {
            process: Process::default(),
            is_nix: false,
        });
        Ok(Started {
            vm,
            link,
            _connection: connection,
            _membership: membership,
            init,
        })
    }

    /// Never returns.
    pub async fn keep_spares(&self, cluster: &orchestrator_cluster::raft::Cluster) {
        let mut trigger = Trigger::new(cluster, "function spares", SPARE_INTERVAL);
        loop {
            trigger.next().await;
            let newest: Vec<Version> = cluster.known().look(|state| {
                state
                    .functions
                    .all
                    .values()
                    .filter_map(|it| it.versions.last().cloned())
                    .collect()
            });
            self.cloner.refill_spares(&newest).await;
        }
    }
}

impl Driver for MicroVms {
    fn start<'a>(
        &'a self,
        version: &'a Version,
        setup: Setup,
    ) -> BoxFuture<'a, io::Result<Box<dyn Instance>>> {
        Box::pin(async move {
            let mut trace = Trace::take_over(version.id.as_str());
            let snapshot = self.snapshots.get(&self.disks.socket, version).await?;
            trace.mark(Phase::Store);
            let network = setup
                .network
                .as_ref()
                .ok_or_else(|| io::Error::other("the function was deleted"))?;
            let devices = self.pci.select(&setup.devices);
            let guest = match devices.is_empty() {
                true => {
                    self.restore(version, &snapshot, network, &setup, trace)
                        .await?
                }
                false => Box::pin(self.boot(version, &snapshot, &devices, network)).await?,
            };
            let hostname = format!("instance-{:016x}", u64::from_le_bytes(random()));
            Ok(Box::new(MicroVmInstance {
                guest,
                snapshot,
                is_clone: devices.is_empty(),
                hostname,
                timeout_s: version.timeout_s,
                is_paused: false,
            }) as Box<dyn Instance>)
        })
    }
}

impl Instance for MicroVmInstance {
    fn initialize<'a>(&'a mut self, output: &'a mut Output) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            let Some(request) = self.guest.init.take() else {
                return Ok(());
            };
            let session = self.guest.link.open_unconfirmed(request).await;
            collect(
                session.map_err(|error| Fault::NotStarted(error.to_string()))?,
                output,
            )
            .await
        })
    }

    fn invoke<'a>(
        &'a mut self,
        event: &'a Event,
        output: &'a mut Output,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            if std::mem::take(&mut self.is_paused) {
                self.guest.vm.set_running(true);
                self.guest.link.refresh();
            }
            let mut arn = format!("{}{}", blixard_api::lambda::ARN_PREFIX, event.function);
            if let Origin::Client(context) = &event.origin {
                arn.extend(["\r\nLambda-Runtime-Client-Context: ", context]);
            }
            let invocation = Invocation {
                id: event.id.clone(),
                arn,
                deadline_ms: now_ms() + u64::from(self.timeout_s) * 1000,
                hostname: self.hostname.clone(),
            };
            let not_started = |error: io::Error| Fault::NotStarted(error.to_string());
            let session = self
                .guest
                .link
                .open_unconfirmed(Request::Invoke(invocation))
                .await
                .map_err(not_started)?;
            session
                .sender
                .send_all(&event.payload[..])
                .await
                .map_err(not_started)?;
            collect(session, output).await?;
            self.snapshot
                .was_invoked
                .fetch_or(self.is_clone, Ordering::Relaxed);
            Ok(())
        })
    }

    fn paging_clock(&self) -> Option<super::deadline::PagingClock> {
        let snapshot = Arc::clone(&self.snapshot);
        Some(Box::new(move || snapshot.waited()))
    }

    fn pause(&mut self) {
        self.is_paused = true;
        self.guest.vm.set_running(false);
    }
}

/// Returns once the agent has responded. It gets fresh entropy and the time before any request.
async fn connect(port: UnixStream, wait_max: Duration) -> io::Result<(Link, Task)> {
    let link = Link::default();
    let served = link.clone();
    let mut serving = Box::pin(async move { served.serve(Box::new(port)).await });
    tokio::select! {
        connected = timeout(wait_max, link.connected()) => connected?,
        () = &mut serving => return Err(io::Error::other("the microVM stopped")),
    }
    Ok((link, Task::spawn(serving)))
}

/// Reads a session to its end.
async fn collect(mut session: Session, output: &mut Output) -> Result<(), Fault> {
    let mut fault: fn(String) -> Fault = Fault::NotStarted;
    loop {
        match session
            .receiver
            .next()
            .await
            .map_err(|error| fault(error.to_string()))?
        {
            Message::Opened => fault = Fault::Exited,
            Message::Response(outcome) => output.begin(outcome)?,
            Message::Data(data) => output.write(data).await?,
            Message::Stderr(data) => output.log(&data),
            Message::Exit(0) => return Ok(()),
            _ => return Err(fault("a command in the guest failed".to_owned())),
        }
    }
}

fn size(version: &Version) -> Resources {
    Resources {
        cpus: version.cpus,
        memory_mb: version.memory_mb,
    }
}
