//! Keeps the console output of this node's VMs, with timestamps.
//!
//! ```text
//! console file ──► journal, one file for each VM ──► mirror, one volume for each node
//!              └─► OTLP receiver
//! ```
//!
//! A reader merges the journals of all nodes, and reads the mirror of a node that is lost.

#![expect(clippy::disallowed_types, reason = "only blocking tasks take the lock")]

mod journal;
pub mod mirror;
pub mod otlp;
mod records;

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use blixard_api::logs::Log;
use orchestrator_cluster::raft::Cluster;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{Kind, State};
use orchestrator_vmm::drivers::Drivers;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::time::timeout;

use journal::{Console, Journals};
pub use records::{Selection, Subject};

/// How long the log of a replica outlives it, and the mirror of a removed node that node.
pub const RETENTION_MS: u64 = 24 * 3_600_000;
/// Also the resolution of the timestamps.
const COLLECT_INTERVAL: Duration = Duration::from_millis(500);
/// A watch does not follow a directory that is replaced, so it is renewed after this long without an event.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const EVENT_BYTES_MAX: usize = 256 << 10;
const EXPIRE_INTERVAL: Duration = Duration::from_secs(3);

/// All clones share the journals.
#[derive(Clone, Debug)]
pub struct Logs(Arc<Mutex<Journals>>);

impl Logs {
    pub fn new(data: &Path) -> Self {
        Self(Arc::new(Mutex::new(Journals::new(data.join("vm-logs")))))
    }

    /// Never returns.
    pub async fn run(&self, cluster: &Cluster, drivers: &Drivers) {
        let collect = async {
            let mut trigger = Trigger::new(cluster, "logs", COLLECT_INTERVAL);
            let (mut changes, mut writes) = (cluster.known().changes(), watch(&drivers.logs));
            let mut events = vec![0; EVENT_BYTES_MAX];
            loop {
                let has_copied = self.collect(cluster, drivers).await;
                trigger.next().await;
                // A pass that copied something may have left more.
                if let Some(inotify) = writes.as_mut().filter(|_| !has_copied) {
                    let event = async {
                        tokio::select! {
                            _ = changes.changed() => {}
                            _ = inotify.read(&mut events) => {}
                        }
                    };
                    if trigger.wait(timeout(SILENCE_MAX, event)).await.is_err() {
                        writes = watch(&drivers.logs);
                    }
                }
            }
        };
        let expire = async {
            loop {
                tokio::time::sleep(EXPIRE_INTERVAL).await;
                self.expire(cluster).await;
            }
        };
        tokio::join!(collect, expire);
    }

    /// Includes what the consoles have printed just now.
    pub async fn read(&self, cluster: &Cluster, drivers: &Drivers, selection: Selection) -> Log {
        self.collect(cluster, drivers).await;
        self.with(move |it| it.read(&selection, now_ms())).await
    }

    /// Returns whether there was any output.
    async fn collect(&self, cluster: &Cluster, drivers: &Drivers) -> bool {
        let (cluster, drivers) = (cluster.clone(), drivers.clone());
        self.with(move |it| {
            // Read under the lock, so that an older list never follows a newer one.
            let consoles = cluster.known().look(|state| consoles(state, &cluster));
            it.collect(
                consoles,
                |vm, generation| drivers.console_start(vm, generation),
                now_ms(),
            )
        })
        .await
    }

    /// Only a current state can tell that a VM is gone.
    async fn expire(&self, cluster: &Cluster) {
        let mut gone = self.with(|it| it.unended()).await;
        let exists = |state: &State, id: &records::Id| {
            state
                .vms
                .get(&id.0)
                .is_some_and(|it| it.guest.created_ms == id.1)
        };
        cluster
            .known()
            .look(|state| gone.retain(|id| !exists(state, id)));
        if !gone.is_empty() {
            let Ok(current) = cluster.current().await else {
                return;
            };
            current.look(|state| gone.retain(|id| !exists(state, id)));
        }
        self.with(move |it| it.expire(&gone, now_ms())).await;
    }

    async fn with<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&mut Journals) -> T + Send + 'static,
    ) -> T {
        let shared = Arc::clone(&self.0);
        let done = tokio::task::spawn_blocking(move || {
            let mut journals = shared.lock().unwrap_or_else(PoisonError::into_inner);
            journals.load();
            work(&mut journals)
        });
        done.await.unwrap_or_default()
    }
}

/// Becomes readable when a file in the directory is written. `None` if the user has no inotify instance left.
fn watch(directory: &Path) -> Option<pipe::Receiver> {
    let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).ok()?;
    inotify::add_watch(&events, directory, WatchFlags::MODIFY).ok()?;
    pipe::Receiver::from_owned_fd_unchecked(events).ok()
}

/// Sandboxes and templates have no journal. Their commands return their own output.
fn consoles(state: &State, cluster: &Cluster) -> Vec<Console> {
    let vms = state.on(cluster.me).filter(|it| it.guest.role.is_none());
    vms.filter_map(|vm| {
        Some(Console {
            generation: vm.placement.filter(|it| it.node == cluster.me)?.generation,
            id: (vm.spec.name.clone(), vm.guest.created_ms),
            namespace: state.home(Kind::Vm, &vm.spec.name),
            deployment: vm.guest.deployment.clone(),
        })
    })
    .collect()
}
