//! The host's side of the guest agent. A guest is untrusted, so every queue and text from it is bounded.

pub(crate) mod cloud_init;
mod freeze;
mod health;
mod identity;
mod link;
mod mounts;
mod output;
mod session;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::model::{Generation, Name};
use blixard_guest::calls::Call;
use tokio::sync::watch;

pub use link::{Link, as_root, random};
use orchestrator_cluster::raft::Cluster;
use orchestrator_network::Overlay;
use orchestrator_runtime::tasks;
use orchestrator_runtime::tasks::Task;
use orchestrator_state::Phase;
use orchestrator_state::Vm;
use orchestrator_vmm::Hypervisor as _;
use orchestrator_vmm::drivers::Drivers;
use orchestrator_vmm::memory::Paging;
use orchestrator_vmm::memory::image::{HINTS_MAX, WINDOW_BYTES};
pub use session::Session;

const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

/// For an agent that is reconnecting, just after a resume or migration.
const AGENT_WAIT_MAX: Duration = Duration::from_secs(1);
pub const NO_AGENT: &str = "the guest agent is not running";
const ESTIMATE_WAIT_MAX: Duration = Duration::from_secs(10);
const SYNC_WAIT_MAX: Duration = Duration::from_secs(30);

/// The links to the agents of this node's VMs. All clones share them.
#[derive(Clone, Debug, Default)]
pub struct Guests(watch::Sender<BTreeMap<(Name, Generation), Link>>);

impl Guests {
    /// Connects to each local VM's agent, runs its health check and watches its workload. Never returns.
    pub async fn run(&self, cluster: &Cluster, hypervisor: &Drivers, overlay: &Overlay) {
        let (mut changes, mut tasks) = (cluster.known().changes(), BTreeMap::new());
        loop {
            let wanted: BTreeSet<(Name, Generation)> = cluster.known().look(|state| {
                let started = state
                    .on(cluster.me)
                    .filter(|it| it.phase != Phase::Starting && it.guest.hardware.is_some());
                started
                    .filter_map(|vm| {
                        Some((
                            vm.spec.name.clone(),
                            vm.placement.filter(|it| it.node == cluster.me)?.generation,
                        ))
                    })
                    .collect()
            });
            self.0
                .send_modify(|links| links.retain(|key, _| wanted.contains(key)));
            let start = |key: &(Name, Generation)| {
                let (link, hypervisor, (name, generation)) =
                    (Link::default(), hypervisor.clone(), key.clone());
                self.0
                    .send_modify(|links| drop(links.insert(key.clone(), link.clone())));
                let watcher = workload::Watcher {
                    cluster: cluster.clone(),
                    overlay: overlay.clone(),
                    link: link.clone(),
                    name: name.clone(),
                    generation,
                };
                Task::spawn(async move {
                    let health = Box::pin(watcher.check_health());
                    let health = identity::set(&watcher.cluster, &link, &name, generation, health);
                    let serve = async {
                        loop {
                            if let Ok(stream) = hypervisor.connect_agent(&name, generation).await {
                                link.serve(stream).await;
                            }
                            tokio::time::sleep(RECONNECT_INTERVAL).await;
                        }
                    };
                    let mounts = Box::pin(watcher.check_mounts());
                    let output = Box::pin(watcher.store_output(&hypervisor));
                    let workload = Box::pin(watcher.run(&hypervisor));
                    tokio::join!(serve, Box::pin(health), workload, mounts, output);
                })
            };
            tasks::reconcile(&mut tasks, wanted, start).await;
            changes.changed().await.ok();
        }
    }

    /// Waits until the VM's agent responds. Returns `None` after `wait_max`.
    pub async fn link(
        &self,
        name: &Name,
        generation: Generation,
        wait_max: Duration,
    ) -> Option<Link> {
        let (mut links, key) = (self.0.subscribe(), (name.clone(), generation));
        let connected = async {
            let link = links.wait_for(|it| it.contains_key(&key)).await.ok()?[&key].clone();
            link.connected().await;
            Some(link)
        };
        tokio::time::timeout(wait_max, connected).await.ok()?
    }

    /// Makes the guest write its cached files to its disks. Records an event if it cannot.
    pub async fn sync(&self, cluster: &Cluster, vm: &Vm) {
        let Some(placement) = vm.placement.filter(|_| !vm.spec.disks.is_empty()) else {
            return;
        };
        let may_have_agent = vm
            .guest
            .hardware
            .as_ref()
            .is_some_and(|it| it.has_cloud_init_drive)
            || vm.guest.settings.runner.is_some();
        let sync = Box::pin(async {
            let link = self
                .link(
                    &vm.spec.name,
                    placement.generation,
                    AGENT_WAIT_MAX * u32::from(may_have_agent),
                )
                .await;
            // Every version of the agent can freeze, and needs no program in the guest for it.
            link.ok_or_else(|| std::io::Error::other(NO_AGENT))?
                .open_probe(blixard_guest::protocol::Request::Freeze)
                .await?
                .exit_code()
                .await
        });
        match tokio::time::timeout(SYNC_WAIT_MAX, sync).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => warn_unsynced(cluster, vm, &error.to_string()).await,
            Err(_late) => warn_unsynced(cluster, vm, "it did not finish within 30 s").await,
        }
    }

    /// Asks a guest that has no memory image yet which windows of its RAM it expects to need. Empty if it does not say.
    pub(crate) async fn hot_memory(&self, vm: &Vm, paging: &Paging) -> Vec<u32> {
        let (ram_bytes, range_bytes) = (vm.spec.memory_mb << 20, u64::from(WINDOW_BYTES));
        let ask = async {
            let is_needed =
                *paging == Paging::Anonymous && ram_bytes / range_bytes > HINTS_MAX as u64;
            let link = self
                .link(
                    &vm.spec.name,
                    vm.placement.filter(|_| is_needed)?.generation,
                    Duration::ZERO,
                )
                .await?;
            link.call(&Call::HotMemory {
                ram_bytes,
                range_bytes,
                count: HINTS_MAX,
            })
            .await
            .ok()
        };
        let reply = tokio::time::timeout(ESTIMATE_WAIT_MAX, ask)
            .await
            .ok()
            .flatten()
            .unwrap_or_default()
            .1;
        String::from_utf8_lossy(&reply)
            .lines()
            .flat_map(str::parse)
            .collect()
    }

    /// Returns true once for each placement, so that the backups of guests without an agent do not displace all other events.
    pub fn report_missing(&self, name: &Name, generation: Generation) -> bool {
        self.0
            .borrow()
            .get(&(name.clone(), generation))
            .is_none_or(Link::report_missing)
    }

    /// The VM is not idle until the result is dropped.
    pub fn keep_awake(&self, name: &Name, generation: Generation) -> Option<std::sync::Arc<()>> {
        self.0
            .borrow()
            .get(&(name.clone(), generation))
            .map(Link::keep_awake)
    }

    /// The VMs that have a user's session open.
    pub fn in_use(&self) -> BTreeSet<Name> {
        self.0
            .borrow()
            .iter()
            .filter(|(_, link)| link.is_in_use())
            .map(|((name, _), _)| name.clone())
            .collect()
    }
}

async fn warn_unsynced(cluster: &Cluster, vm: &Vm, why: &str) {
    let what = format!(
        "cannot sync the guest's filesystems, so recent writes may be only in its memory: {why}"
    );
    cluster.warn(&vm.spec.name, what).await;
}
