//! Runs a GlideFS server when no external one is configured. It keeps its files in the data directory and, like the
//! VMs, outlives the daemon.

mod cache;
mod credentials;

use std::fs::Permissions;
use std::io::Write as _;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use blixard_api::client::{Address, Client, ClientError};
use blixard_api::config::{CacheConfig, GlideFsConfig, JournalConfig};
use glidefs_client::types::HealthDocument;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use serde::Deserialize;

use super::GlideFs;
pub use credentials::{store_failure, with_stale_credentials};
use orchestrator_vmm::log;
use orchestrator_vmm::qemu::GROUP;

const CONFIG: &str = "glidefs.toml";
const LOG: &str = "glidefs.log";
/// Exists in the data directory of a node that has left its cluster, and so needs no server any more.
pub const LEFT_MARKER: &str = "left";
/// Shorter than the CLI's wait for the daemon.
const STOP_WAIT_MAX: Duration = Duration::from_secs(20);
/// The range searched for a free API port.
const PORTS_FROM: u16 = 20_000;
const PORTS_COUNT: u16 = 12_000;
/// Startup includes reading the cache's log.
const START_WAIT_MAX: Duration = Duration::from_secs(300);
const LOOK_EVERY: Duration = Duration::from_millis(50);
const WATCH_EVERY: Duration = Duration::from_secs(1);
/// A busy server may respond slowly.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(10);
/// Holds the NBD socket, because VMs run as other users and cannot enter the data directory.
const RUN: &str = "/run/blixard";
/// Holds the NBD socket of an unprivileged node whose data directory is too long for a socket address.
const TMP: &str = "/tmp";

/// Why the managed GlideFS could not start.
#[derive(Debug, thiserror::Error)]
pub enum ManagedError {
    #[error("{file}: {why}")]
    File { file: String, why: String },
    #[error(
        "cannot start `{program}`: {why}; install GlideFS, set `glidefs.program` to its path, or set `glidefs.api` and `glidefs.socket` to use a running server"
    )]
    Program { program: String, why: String },
    /// Continuing would use a different store from the other nodes, or the wrong password.
    #[error(
        "`glidefs.{key}` is {named}, but {file}, generated at this node's first start, has {there}; make them match, or use an empty `data_dir` (existing VMs and disks remain in the old store)"
    )]
    Other {
        key: &'static str,
        named: String,
        there: String,
        file: String,
    },
    #[error("GlideFS exited during startup ({status}); see {log}")]
    Ended { status: String, log: String },
    #[error("GlideFS is not responding; see {log}")]
    Silent { log: String },
}

/// The fields that are read back from the generated configuration.
#[derive(Deserialize)]
struct Written {
    servers: Servers,
    storage: Storage,
}

#[derive(Deserialize)]
struct Storage {
    url: String,
    encryption_password_file: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Servers {
    api: Api,
    nbd: Nbd,
}

#[derive(Deserialize)]
struct Nbd {
    unix_socket: PathBuf,
}

#[derive(Deserialize)]
struct Api {
    address: String,
    token: String,
}

/// A supervised GlideFS server, restarted whenever it exits.
#[derive(Debug)]
pub struct ManagedGlideFs {
    pub glidefs: GlideFs,
    program: String,
    folder: PathBuf,
    cache: CacheConfig,
    journal: Option<JournalConfig>,
    credentials_file: Option<PathBuf>,
    /// Set if this process started the server.
    child: Option<Child>,
}

impl ManagedGlideFs {
    /// Adopts the running server, or starts one.
    pub async fn start(folder: &Path, named: &GlideFsConfig) -> Result<Self, ManagedError> {
        Self::start_with_cache(folder, named, CacheConfig::default()).await
    }

    pub async fn start_with_cache(
        folder: &Path,
        named: &GlideFsConfig,
        cache: CacheConfig,
    ) -> Result<Self, ManagedError> {
        Self::start_with_journal(folder, named, cache, None).await
    }

    pub async fn start_with_journal(
        folder: &Path,
        named: &GlideFsConfig,
        cache: CacheConfig,
        journal: Option<JournalConfig>,
    ) -> Result<Self, ManagedError> {
        let config = folder.join(CONFIG);
        let file_error = |why: &dyn std::fmt::Display| ManagedError::File {
            file: config.display().to_string(),
            why: why.to_string(),
        };
        let is_new = !config.exists();
        if is_new {
            write(folder, &config, named).map_err(|error| file_error(&error))?;
        }
        let text = std::fs::read_to_string(&config).map_err(|error| file_error(&error))?;
        let written: Written = toml::from_str(&text).map_err(|error| file_error(&error))?;
        written.storage.check(named, &config)?;
        let mut own = Self {
            glidefs: GlideFs {
                api: Client {
                    address: Address::Tcp(written.servers.api.address),
                    token: written.servers.api.token.lines().next().map(str::to_owned),
                },
                socket: written.servers.nbd.unix_socket,
            },
            program: named.program.clone(),
            folder: folder.to_owned(),
            cache,
            journal,
            credentials_file: credentials::write(&named.program, folder)
                .await
                .map_err(|error| file_error(&error))?,
            child: None,
        };
        if is_new && let Some(pid) = own.listener().await {
            drop(std::fs::remove_file(&config));
            return Err(ManagedError::File {
                file: folder.display().to_string(),
                why: format!(
                    "the GlideFS of an earlier node in this directory is still running; stop it with `kill {}`",
                    pid.as_raw_nonzero()
                ),
            });
        }
        if is_there(&own.glidefs).await {
            tracing::info!("GlideFS is already running");
        } else if let Err(error) = own.run().await {
            // Otherwise a corrected `glidefs.store` would be refused as a change of store.
            if is_new && !matches!(error, ManagedError::Silent { .. }) {
                drop(std::fs::remove_file(&config));
            }
            return Err(error);
        }
        Ok(own)
    }

    /// Asks GlideFS to drain and exit, if this daemon started it.
    pub fn stop_if_ours(&mut self) {
        if let Some(child) = &mut self.child
            && matches!(child.try_wait(), Ok(None))
        {
            kill_process(Pid::from_child(child), Signal::TERM).ok();
        }
    }

    /// Asks GlideFS to drain and exit, whichever daemon started it, and waits a while for that.
    pub async fn stop(&self) -> std::io::Result<()> {
        let Some(pid) = self.listener().await else {
            return Ok(());
        };
        let process = pidfd_open(pid, PidfdFlags::empty())?;
        kill_process(pid, Signal::TERM)?;
        let exit = async {
            while poll(
                &mut [PollFd::new(&process, PollFlags::IN)],
                Some(&Timespec::default()),
            )? == 0
            {
                tokio::time::sleep(LOOK_EVERY).await;
            }
            Ok(())
        };
        tokio::time::timeout(STOP_WAIT_MAX, exit).await?
    }

    /// The process that listens on the NBD socket.
    async fn listener(&self) -> Option<Pid> {
        let stream = blixard_api::paths::connect(&self.glidefs.socket)
            .await
            .ok()?;
        Pid::from_raw(stream.peer_cred().ok()?.pid()?)
    }

    /// Kills the server of a temporary node, whose data is about to be deleted, and removes its socket directory.
    pub fn discard(&mut self) {
        if let Some(mut child) = self.child.take()
            && child.kill().and_then(|()| child.wait()).is_ok()
        {
            std::fs::remove_file(&self.glidefs.socket).ok();
            self.glidefs.socket.parent().map(std::fs::remove_dir);
        }
    }

    /// Spawns the server and waits until it is healthy.
    async fn run(&mut self) -> Result<(), ManagedError> {
        if let Some(socket) = self.glidefs.socket.parent() {
            // The socket directory does not survive a reboot.
            make_way(socket).map_err(|error| ManagedError::File {
                file: socket.display().to_string(),
                why: error.to_string(),
            })?;
        }
        cache::apply(&self.folder, &self.cache, self.journal.as_ref()).map_err(|error| {
            ManagedError::File {
                file: self.folder.join(CONFIG).display().to_string(),
                why: error.to_string(),
            }
        })?;
        let log = self.folder.join(LOG);
        let earlier_bytes = log.metadata().map_or(0, |it| it.len());
        let child = spawn(
            &self.program,
            &self.folder.join(CONFIG),
            &log,
            self.credentials_file.as_deref(),
        );
        let child = child.map_err(|error| ManagedError::Program {
            program: self.program.clone(),
            why: error.to_string(),
        })?;
        let child = self.child.insert(child);
        let log = log.display().to_string();
        let began = tokio::time::Instant::now();
        while !answers(&self.glidefs).await {
            if let Ok(Some(status)) = child.try_wait() {
                let status = match last_line(Path::new(&log), earlier_bytes) {
                    Some(cause) => format!("{status}; {cause}"),
                    None => status.to_string(),
                };
                return Err(ManagedError::Ended { status, log });
            }
            if began.elapsed() > START_WAIT_MAX {
                return Err(ManagedError::Silent { log });
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    /// Restarts the server whenever it exits. VM disk I/O blocks meanwhile. Never returns.
    pub async fn keep(mut self) {
        self.supervise().await;
    }

    pub async fn supervise(&mut self) {
        loop {
            tokio::time::sleep(WATCH_EVERY).await;
            let log = self.folder.join(LOG);
            if log::is_full(&log)
                && let Ok(Err(error)) = tokio::task::spawn_blocking(move || log::cut(&log)).await
            {
                tracing::warn!(%error, "cannot keep the older part of GlideFS's log; check the disk of the data directory");
            }
            if let Some(child) = &mut self.child {
                // Reap the child if it exited.
                child.try_wait().ok();
            }
            if is_there(&self.glidefs).await {
                continue;
            }
            // A replacement server may be starting.
            tokio::time::sleep(WATCH_EVERY).await;
            if is_there(&self.glidefs).await {
                continue;
            }
            tracing::error!("GlideFS is not responding; restarting it");
            // If the old server is still running, the new one finds the cache in use and exits.
            if let Err(error) = self.run().await {
                tracing::error!(%error, "cannot restart GlideFS, so disks are unavailable; check its log");
            }
        }
    }
}

impl Storage {
    /// Checks the generated settings against the node's current configuration, ignoring unset keys.
    fn check(&self, told: &GlideFsConfig, file: &Path) -> Result<(), ManagedError> {
        let password = |path: &PathBuf| path.display().to_string();
        let there = self.encryption_password_file.as_ref().map(password);
        let told_password = told.encryption_password_file.as_ref().map(password);
        let url = |url: &str| url.trim_end_matches('/').to_owned();
        let both = [
            (
                "store",
                told.store.as_deref().map(url),
                Some(url(&self.url)),
            ),
            ("encryption_password_file", told_password, there),
        ];
        for (key, told, there) in both {
            if let Some(named) = told.filter(|told| there.as_ref() != Some(told)) {
                return Err(ManagedError::Other {
                    key,
                    named,
                    there: there.unwrap_or_else(|| "none".to_owned()),
                    file: file.display().to_string(),
                });
            }
        }
        Ok(())
    }
}

async fn answers(glidefs: &GlideFs) -> bool {
    matches!(ask(glidefs).await, Some(Ok(_)))
}

/// Whether the server responds, even as unhealthy.
async fn is_there(glidefs: &GlideFs) -> bool {
    matches!(
        ask(glidefs).await,
        Some(Ok(_) | Err(ClientError::Refused { .. }))
    )
}

async fn ask(glidefs: &GlideFs) -> Option<Result<HealthDocument, ClientError>> {
    let health = super::send(&glidefs.api, glidefs_client::server::health());
    tokio::time::timeout(ANSWER_WAIT_MAX, health).await.ok()
}

/// Spawns the server in its own process group, so that signals to the daemon's group do not reach it.
#[expect(clippy::disallowed_methods, reason = "the server of our disks")]
fn spawn(
    program: &str,
    config: &Path,
    log: &Path,
    credentials_file: Option<&Path>,
) -> std::io::Result<Child> {
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(log)?;
    let mut command = std::process::Command::new(program);
    command.arg("run").arg("-c").arg(config);
    command.envs(credentials_file.map(|it| (credentials::VARIABLE, it)));
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    command.process_group(0).spawn()
}

/// The last line after byte `from` of a log.
fn last_line(log: &Path, from: u64) -> Option<String> {
    use std::io::{BufRead as _, BufReader, Seek as _, SeekFrom};
    let mut file = std::fs::File::open(log).ok()?;
    file.seek(SeekFrom::Start(from)).ok()?;
    let lines = BufReader::new(file).lines().map_while(Result::ok);
    lines.filter(|it| !it.trim().is_empty()).last()
}

/// Creates the socket directory. Under [`RUN`], other users can traverse but not list it, regardless of the umask.
fn make_way(folder: &Path) -> std::io::Result<()> {
    if !folder.starts_with(RUN) {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)?;
        // In the shared temporary directory another user could have created it.
        let owner = std::fs::symlink_metadata(folder)?.uid();
        return match owner == rustix::process::geteuid().as_raw() || !folder.starts_with(TMP) {
            true => Ok(()),
            false => Err(std::io::Error::other(
                "the directory belongs to another user; remove it",
            )),
        };
    }
    for folder in [Path::new(RUN), folder] {
        std::fs::create_dir_all(folder)?;
        std::fs::set_permissions(folder, Permissions::from_mode(0o711))?;
    }
    Ok(())
}

/// Picks a free port below the ephemeral range (32768 and up), where an outgoing connection could hold it at the next
/// start.
fn free_address() -> std::io::Result<SocketAddr> {
    let mut chance = [0; 2];
    rustix::rand::getrandom(&mut chance, rustix::rand::GetRandomFlags::empty())?;
    let first = u16::from_le_bytes(chance) % PORTS_COUNT;
    let ports = (0..PORTS_COUNT).map(|next| PORTS_FROM + (first + next) % PORTS_COUNT);
    let mut free = ports.filter_map(|port| TcpListener::bind(("127.0.0.1", port)).ok());
    let free = free.next().ok_or(std::io::ErrorKind::AddrInUse)?;
    free.local_addr()
}

/// A path that unprivileged hypervisors can reach and that fits in a socket address.
fn socket_path(folder: &Path, token: &str) -> PathBuf {
    let hash = |bytes: &[u8]| blake3::hash(bytes).to_hex()[..16].to_owned();
    let dir = if rustix::process::geteuid().is_root() {
        Path::new(RUN).join(hash(folder.as_os_str().as_encoded_bytes()))
    } else if folder.join("nbd.sock").as_os_str().len() > blixard_api::paths::SOCKET_PATH_BYTES_MAX
    {
        Path::new(TMP).join(format!("blixard-{}", hash(token.as_bytes())))
    } else {
        folder.to_owned()
    };
    dir.join("nbd.sock")
}

fn write(folder: &Path, config: &Path, named: &GlideFsConfig) -> std::io::Result<()> {
    let address = free_address()?;
    let cache_gib = cache::default_gib(folder)?;
    let mut token = [0; 16];
    rustix::rand::getrandom(&mut token, rustix::rand::GetRandomFlags::empty())?;
    let token: String = token.iter().map(|byte| format!("{byte:02x}")).collect();
    let socket = socket_path(folder, &token);
    let quoted = |text: String| toml::Value::String(text).to_string();
    // GlideFS expands `${NAME}`. The user's own settings may rely on that, but the data directory is literal.
    let literal = |path: &Path| path.display().to_string().replace('$', "$$");
    let (cache, socket, guests) = (
        quoted(literal(&folder.join("cache"))),
        quoted(literal(&socket)),
        GROUP + 1,
    );
    let store = quoted(
        named
            .store
            .clone()
            .unwrap_or_else(|| format!("file://{}/store", literal(folder))),
    );
    let password = match &named.encryption_password_file {
        Some(file) => format!(
            "encryption_password_file = {}\n",
            quoted(file.display().to_string())
        ),
        None => String::new(),
    };
    if named.store.is_some() && password.is_empty() {
        tracing::warn!(
            store,
            "disks and the memory of suspended VMs are stored unencrypted; set `glidefs.encryption_password_file` before the first start, because it cannot be changed later"
        );
    }
    let text = format!(
        "# Generated by blixardd for its GlideFS server. You can edit everything except the sockets. The values of `glidefs.store` and
# `glidefs.encryption_password_file` in the blixardd configuration must match this file.
[cache]
dir = {cache}
disk_size_gb = {cache_gib}.0

[storage]
# Must be the same on all nodes. For S3 credentials, set the standard AWS_* environment variables or see docs/reference/configuration.md.
url = {store}
{password}
[servers.nbd]
unix_socket = {socket}
# Each VM runs as a separate user and can access only its own disks.
guest_users_from = {guests}

[servers.api]
address = \"{address}\"
token = \"{token}\"
"
    );
    let mut file = std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(config)?;
    file.write_all(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_node_is_told_later_is_compared_with_what_it_began_with() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join(CONFIG);
        let mut told = GlideFsConfig {
            store: Some("s3://bucket/vms".to_owned()),
            encryption_password_file: Some("/etc/blixard/password".into()),
            ..GlideFsConfig::default()
        };
        write(folder.path(), &file, &told).expect("written");
        let text = std::fs::read_to_string(&file).expect("there");
        let written: Written = toml::from_str(&text).expect("as we write it");
        written.storage.check(&told, &file).expect("the same");
        let port: SocketAddr = written.servers.api.address.parse().expect("an address");
        assert!((PORTS_FROM..PORTS_FROM + PORTS_COUNT).contains(&port.port()));
        let nothing = GlideFsConfig::default();
        written.storage.check(&nothing, &file).expect("as it is");
        told.store = Some("s3://bucket/vms/".to_owned());
        written.storage.check(&told, &file).expect("the same");
        told.store = Some("s3://bucket/other".to_owned());
        let refused = written.storage.check(&told, &file).expect_err("another");
        let refused = refused.to_string();
        assert!(
            refused.contains("s3://bucket/other") && refused.contains("s3://bucket/vms"),
            "{refused}"
        );
    }
}
