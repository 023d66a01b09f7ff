//! The guard as a process. `blixardd` sends it each lease as a datagram, and writes the roster to a file before that.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

use blixard_api::client::{Address, Client};
use blixard_api::model::Generation;
use blixard_api::paths::SocketPath;
use blixard_api::volume::ExportName;
use futures_util::future::join_all;
use rustix::fs::FlockOperation;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::lease::{Grant, Lease, Roster};
use super::{Host, Instance, LEASE, Ownership, guard};
use crate::storage;
use orchestrator_vmm::drivers::NodeFencing;

const SOCKET: &str = "guard.sock";
const LOCK: &str = "guard.lock";
const LOG: &str = "guard.log";
const ORDERS: &str = "guard.json";
/// The content of the lock file. The daemon replaces a guard of another version.
const VERSION: &str = "4";
const NICE: i32 = -15;
const MESSAGE_BYTES_MAX: usize = 64;
const FOREVER: &str = "for ever";
const MAINTENANCE: &str = "maintenance ";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The content of the roster file.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Orders<R = Roster> {
    roster: R,
    /// The API of this node's GlideFS.
    address: String,
    token: Option<String>,
}

impl<R> Orders<R> {
    fn with<T>(&self, roster: T) -> Orders<T> {
        let (address, token) = (self.address.clone(), self.token.clone());
        Orders {
            roster,
            address,
            token,
        }
    }
}

/// The daemon's handle on the guard of its data directory.
#[derive(Debug)]
pub struct Guard {
    directory: PathBuf,
    socket: UnixDatagram,
    /// Set if this daemon started the guard.
    child: Option<Child>,
    written: Option<Orders<Arc<Roster>>>,
    /// The last write failed, and that was logged.
    is_failing: bool,
}

impl Guard {
    pub fn new(directory: &Path) -> io::Result<Self> {
        if std::fs::read_to_string(directory.join(LOCK)).is_ok_and(|it| it != VERSION) {
            dismiss(directory);
        }
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        Ok(Self {
            directory: directory.to_owned(),
            socket,
            child: None,
            written: None,
            is_failing: false,
        })
    }

    /// Passes on a grant. Returns whether the guard received it.
    pub fn grant(&mut self, grant: Grant, glidefs: &Client) -> bool {
        let orders = Orders {
            roster: grant.roster,
            address: glidefs.address.to_string(),
            token: crate::credentials::glidefs(glidefs).token,
        };
        if self.written.as_ref() != Some(&orders)
            && let Err(error) = write_orders(&self.directory, &orders.with(&orders.roster))
        {
            if !std::mem::replace(&mut self.is_failing, true) {
                tracing::error!(%error, "cannot write {ORDERS}, so the VMs' lease is not renewed; check the disk of the data directory");
            }
            return false;
        }
        // Also if it is equal, because the next comparison is then one of two pointers.
        (self.written, self.is_failing) = (Some(orders), false);
        self.send(&match grant.lease.by_clock(clock()) {
            Lease::Forever => FOREVER.to_owned(),
            Lease::Until(end) => end.as_millis().to_string(),
            Lease::Maintenance(end) => format!("{MAINTENANCE}{}", end.as_millis()),
        })
    }

    /// Starts the guard unless it is running.
    pub fn ensure_running(&mut self) {
        self.send("");
    }

    /// Stops the guard if this daemon started it.
    pub fn stop_if_ours(&mut self) {
        if let Some(mut child) = self.child.take() {
            drop(child.kill().and_then(|()| child.wait()));
        }
    }

    fn send(&mut self, text: &str) -> bool {
        let path = SocketPath::new(&self.directory.join(SOCKET));
        let Err(error) = path.and_then(|path| self.socket.send_to(text.as_bytes(), &path)) else {
            return true;
        };
        let is_absent = matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::ConnectionRefused
        );
        let is_starting = self
            .child
            .as_mut()
            .is_some_and(|it| matches!(it.try_wait(), Ok(None)));
        if !is_absent {
            tracing::warn!(%error, "the guard process is not responding; if this node is partitioned, its VMs may run twice");
        } else if !is_starting {
            match spawn(&self.directory) {
                Ok(child) => self.child = Some(child),
                Err(error) => {
                    tracing::error!(%error, "cannot start the guard process; if this node is partitioned, its VMs may run twice");
                }
            }
        }
        false
    }
}

/// A guard exits when its lock file is gone.
fn dismiss(directory: &Path) {
    for file in [LOCK, SOCKET] {
        drop(std::fs::remove_file(directory.join(file)));
    }
}

fn write_orders(directory: &Path, orders: &Orders<&Roster>) -> io::Result<()> {
    let partial = directory.join(ORDERS).with_extension("partial");
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&partial)?;
    file.write_all(&serde_json::to_vec(orders)?)?;
    std::fs::rename(partial, directory.join(ORDERS))
}

/// Runs this binary, even if the file has been replaced. Its own process group shields it from signals to the daemon.
#[expect(clippy::disallowed_methods, reason = "the guard outlives the daemon")]
fn spawn(directory: &Path) -> io::Result<Child> {
    let log = File::options()
        .create(true)
        .append(true)
        .open(directory.join(LOG))?;
    let mut command = std::process::Command::new("/proc/self/exe");
    command
        .arg0("blixardd")
        .env_clear()
        .envs(orchestrator_runtime::program::harmless_environment());
    command.arg("--guard").arg(directory).stdin(Stdio::null());
    command.stdout(log.try_clone()?).stderr(log);
    command.process_group(0).spawn()
}

/// The guard's main function. Returns when there is nothing to guard, or when another guard runs.
pub async fn run(directory: &Path) -> io::Result<()> {
    let mut lock = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(directory.join(LOCK))?;
    if rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
        return Ok(());
    }
    lock.write_all(VERSION.as_bytes())?;
    raise_priority();
    let host = LocalHost::bind(directory)?;
    tokio::select! {
        () = guard(&host) => Ok(()),
        () = dismissed(&lock, directory) => Ok(()),
    }
}

/// Gives this thread the CPU before guests and the rest of the daemon. Without root, this does nothing.
pub fn raise_priority() {
    rustix::process::setpriority_process(None, NICE).ok();
}

async fn dismissed(lock: &File, directory: &Path) {
    let ours = lock.metadata().map(|it| it.ino());
    while let (Ok(ours), Ok(found)) = (&ours, std::fs::metadata(directory.join(LOCK)))
        && *ours == found.ino()
    {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

struct LocalHost {
    fencing: NodeFencing,
    directory: PathBuf,
    socket: UnixDatagram,
    lease: Cell<Lease<Duration>>,
    orders: RefCell<Orders<Arc<Roster>>>,
    /// The file as it was last read.
    text: RefCell<Vec<u8>>,
}

impl LocalHost {
    fn bind(directory: &Path) -> io::Result<Self> {
        let path = directory.join(SOCKET);
        if path.exists() {
            std::fs::remove_file(&path)?;
        }
        let socket = UnixDatagram::bind(&SocketPath::new(&path)?)?;
        socket.set_nonblocking(true)?;
        // The daemon that started the guard sends the real lease within this time.
        let lease = Cell::new(Lease::Until(clock() + LEASE));
        Ok(Self {
            directory: directory.to_owned(),
            socket,
            lease,
            orders: RefCell::default(),
            text: RefCell::default(),
            fencing: NodeFencing::new(directory),
        })
    }
}

impl Host for LocalHost {
    fn now(&self) -> Duration {
        clock()
    }

    fn lease(&self) -> (Lease<Duration>, Arc<Roster>) {
        let mut message = [0; MESSAGE_BYTES_MAX];
        while let Ok(len) = self.socket.recv(&mut message) {
            self.lease
                .update(|lease| parse_lease(&message[..len]).unwrap_or(lease));
        }
        if let Ok(text) = std::fs::read(self.directory.join(ORDERS))
            && *self.text.borrow() != text
            && let Ok(orders) = serde_json::from_slice::<Orders>(&text)
        {
            self.orders
                .replace(orders.with(Arc::new(orders.roster.clone())));
            self.text.replace(text);
        }
        (self.lease.get(), Arc::clone(&self.orders.borrow().roster))
    }

    fn instances(&self) -> Vec<Instance> {
        self.fencing.instances()
    }

    async fn confirm(&self, disks: &[(ExportName, Generation)]) -> Vec<Ownership> {
        let address = Address::Tcp(self.orders.borrow().address.clone());
        let glidefs = Client {
            address,
            token: self.orders.borrow().token.clone(),
        };
        join_all(
            disks
                .chunks(CLAIMS_MAX)
                .map(|batch| confirm_batch(&glidefs, batch)),
        )
        .await
        .concat()
    }

    async fn pause(&self, instance: &Instance) {
        if let Ok(true) = self.fencing.pause(instance).await {
            tracing::warn!(vm = %instance.name, "paused: neither the cluster nor the store confirms that this node owns the VM");
        }
    }

    async fn resume(&self, instance: &Instance) {
        if let Ok(true) = self.fencing.resume(instance).await {
            tracing::info!(vm = %instance.name, "resumed: the store confirms that this node owns the VM");
        }
    }
}

fn parse_lease(message: &[u8]) -> Option<Lease<Duration>> {
    let time = |text: &str| text.parse().ok().map(Duration::from_millis);
    let text = std::str::from_utf8(message).ok()?;
    match text.strip_prefix(MAINTENANCE) {
        Some(end) => time(end).map(Lease::Maintenance),
        None if text == FOREVER => Some(Lease::Forever),
        None => time(text).map(Lease::Until),
    }
}

/// All processes share this clock, and it keeps running while the host is suspended.
fn clock() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

/// The claims that fit into one request to GlideFS.
const CLAIMS_MAX: usize = 500;

async fn confirm_batch(glidefs: &Client, disks: &[(ExportName, Generation)]) -> Vec<Ownership> {
    let claims = disks
        .iter()
        .map(|(disk, generation)| (disk.as_str(), generation.0));
    match storage::send(glidefs, glidefs_client::server::confirm(claims)).await {
        Ok(outcomes) if outcomes.len() == disks.len() => outcomes,
        // GlideFS 0.3.0 and earlier confirm one export per request.
        Err(error) if error.is_absent() => {
            join_all(disks.iter().map(async |(disk, generation)| {
                match storage::send(glidefs, storage::api(disk).confirm(generation.0)).await {
                    Ok(_) => Ownership::Confirmed,
                    Err(error) if error.is_conflict() => Ownership::Fenced,
                    Err(_) => Ownership::Unknown,
                }
            }))
            .await
        }
        _ => vec![Ownership::Unknown; disks.len()],
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn the_guard_receives_each_lease_with_its_roster_in_a_long_directory() {
        let root = tempfile::tempdir().expect("a directory");
        let directory = root.path().join("long".repeat(40));
        std::fs::create_dir(&directory).expect("a directory");
        let host = LocalHost::bind(&directory).expect("a socket");
        let mut guard = Guard::new(&directory).expect("a socket");
        let glidefs = Client {
            address: Address::Tcp("127.0.0.1:1".to_owned()),
            token: None,
        };
        let roster = serde_json::json!({"trusts_store": true, "newest": 7, "placed": [7], "disks": {"7": ["web"]}});
        let roster: Arc<Roster> = serde_json::from_value(roster).expect("a roster");
        let hour = Duration::from_secs(3600);
        let end = Instant::now() + hour;
        for lease in [Lease::Until(end), Lease::Forever, Lease::Maintenance(end)] {
            assert!(guard.grant(
                Grant {
                    lease,
                    roster: Arc::clone(&roster)
                },
                &glidefs
            ));
            guard.ensure_running();
            let (received, covers) = host.lease();
            assert_eq!(covers, roster);
            assert_eq!(
                std::mem::discriminant(&received),
                std::mem::discriminant(&lease.by_clock(clock()))
            );
            assert!(received.holds_at(clock() + hour / 2));
            assert_eq!(received.holds_at(clock() + hour), lease == Lease::Forever);
        }
        assert!(guard.child.is_none(), "a second guard was started");
    }

    #[test]
    fn a_guard_of_the_released_version_is_dismissed() {
        let directory = tempfile::tempdir().expect("a directory");
        let lock = directory.path().join(LOCK);
        for (content, stays) in [("", false), (VERSION, true)] {
            std::fs::write(&lock, content).expect("written");
            Guard::new(directory.path()).expect("a socket");
            assert_eq!(lock.exists(), stays);
        }
    }
}
