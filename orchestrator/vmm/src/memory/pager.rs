//! Starts and finds pagers. A pager is a process that serves one image, such as a guest's RAM, as a file.
//!
//! A failed read of a mapped file kills the hypervisor, so pagers outlive the daemon and retry for ever. Each has a
//! directory:
//!
//! ```text
//! image.json      what it serves; locked while the pager runs
//! users/EXPORT    a link to a marker file of the VM or function that owns the volume; without any, the pager exits
//!                 `EXPORT@SNAPSHOT` is a lasting user, to which the pager keeps its connections open
//! ram             a link to the file, whose mount is detached and so vanishes with the pager
//! working-set     the pages that were read first
//! waited          the total time of page faults, and then that of longer reads, in microseconds, as little-endian `u64`s
//! ```

mod fuse;
pub mod process;
mod readahead;
mod sources;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::volume::ExportName;
use glidefs_doors::Source;
use glidefs_doors::stream::Reader;
use serde::{Deserialize, Serialize};

use super::image::{self, Header};

const CONFIG: &str = "image.json";
const USERS: &str = "users";
const FILE: &str = "ram";
const WORKING_SET: &str = "working-set";
const WAITED: &str = "waited";
const START_WAIT_MAX: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const PIECE_BYTES: u32 = 4 << 20;

/// A range of a snapshot, and one volume that has the snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Image {
    /// Images with the same name have the same content, and share a pager.
    pub name: String,
    pub export: ExportName,
    pub snapshot: String,
    pub server: PathBuf,
    pub at: u64,
    pub bytes: u64,
    /// The offset of a header that [`image::writes`] wrote, and the size of the working set after it.
    pub header_at: u64,
    pub working_set_pages: u32,
    /// The background fill starts at once, instead of after the working set is recorded.
    pub fills_at_once: bool,
    /// The volume outlasts the guests that map the image, as that of a template or a function does.
    pub is_lasting: bool,
}

impl Image {
    /// The RAM on a VM's memory volume.
    pub fn of_vm(header: Header, export: ExportName, server: PathBuf) -> Self {
        Self {
            name: header.snapshot(),
            export,
            snapshot: header.snapshot(),
            server,
            at: image::RAM_AT,
            bytes: header.ram_bytes,
            header_at: 0,
            working_set_pages: header.working_set_pages,
            fills_at_once: false,
            is_lasting: false,
        }
    }

    /// Creates `file` with the image's content, which stays readable while `marker` exists. It is a link to a pager's
    /// file, or a downloaded copy on a node that cannot run one. `pagers` has the directories of all pagers.
    pub async fn provide(&self, pagers: &Path, marker: &Path, file: &Path) -> io::Result<()> {
        if can_serve() {
            fs::create_dir_all(pagers)?;
            match self.attach(pagers, marker).await {
                Ok(served) => return symlink(served, file),
                Err(error) => {
                    tracing::warn!(%error, export = self.export.as_str(), "downloading the whole image first");
                }
            }
        }
        let (image, file) = (self.clone(), file.to_owned());
        tokio::task::spawn_blocking(move || image.download(&file)).await?
    }

    /// Keeps the image's pager running while `marker` exists, and returns its file.
    pub async fn attach(&self, pagers: &Path, marker: &Path) -> io::Result<PathBuf> {
        let directory = pagers.join(&self.name);
        let (image, file, marker) = (self.clone(), directory.join(FILE), marker.to_owned());
        let config = directory.join(CONFIG);
        tokio::task::spawn_blocking(move || image.add_user(&directory, &marker)).await??;
        let deadline = tokio::time::Instant::now() + START_WAIT_MAX;
        while !file.is_symlink() {
            if tokio::time::Instant::now() > deadline || !config.exists() {
                return Err(io::Error::other(format!(
                    "the pager did not start; see {}.log",
                    pagers.display()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(file)
    }

    fn add_user(&self, directory: &Path, marker: &Path) -> io::Result<()> {
        let _lock = lock_all(directory)?;
        let pagers = directory.parent().unwrap_or(directory);
        remove_killed_locked(pagers)?;
        let user = if self.is_lasting {
            self.source()
        } else {
            self.export.as_str().to_owned()
        };
        let (user, config) = (directory.join(USERS).join(user), directory.join(CONFIG));
        fs::create_dir_all(directory.join(USERS))?;
        fs::remove_file(&user).ok();
        symlink(marker, user)?;
        if !config.exists() {
            fs::write(&config, serde_json::to_vec(self)?)?;
            let (config, log) = (
                File::open(config)?,
                File::options()
                    .create(true)
                    .append(true)
                    .open(pagers.with_extension("log"))?,
            );
            config.lock()?;
            tokio::process::Command::new("/proc/self/exe")
                .arg0("blixardd")
                .env_clear()
                .envs(orchestrator_runtime::program::harmless_environment())
                .arg("--pager")
                .arg(directory)
                .stdin(config)
                .stdout(log.try_clone()?)
                .stderr(log)
                .process_group(0)
                .spawn()?;
        }
        Ok(())
    }

    /// Copies the image to a sparse file. It blocks.
    fn download(&self, target: &Path) -> io::Result<()> {
        let (mut reader, file) = (self.open(self.source())?, File::create(target)?);
        for (at, len) in pieces(self.bytes) {
            for (at, _, data) in image::sparse(at, reader.read(self.at + at, len)?) {
                file.write_all_at(&data.unwrap_or_default(), at)?;
            }
        }
        file.set_len(self.bytes)
    }

    fn source(&self) -> String {
        format!("{}@{}", self.export.as_str(), self.snapshot)
    }

    fn open(&self, export: String) -> io::Result<Reader> {
        Reader::open(&Source {
            export,
            server: self.server.clone(),
        })
        .map_err(io::Error::other)
    }
}

/// A marker that vanishes with this file, or with this process.
pub fn while_this_process_runs(file: &Path) -> io::Result<PathBuf> {
    Ok(fs::canonicalize("/proc/self")?
        .join(format!("root{}", std::path::absolute(file)?.display())))
}

/// Whether this node can save a guest by pages. Without the capability, it could not read them from the hypervisor.
pub(crate) fn is_available() -> bool {
    let may_trace = rustix::thread::capabilities(None).is_ok_and(|it| {
        it.effective
            .contains(rustix::thread::CapabilitySet::SYS_PTRACE)
    });
    may_trace && can_serve()
}

fn can_serve() -> bool {
    rustix::process::geteuid().is_root()
        && File::options()
            .read(true)
            .write(true)
            .open("/dev/fuse")
            .is_ok()
}

/// Whether a file from [`Image::provide`] still has its content.
pub fn is_intact(file: &Path) -> bool {
    match fs::read_link(file) {
        Ok(served) => served.is_symlink() && !was_killed(served.parent().unwrap_or(&served)),
        Err(_) => file.exists(),
    }
}

/// Deletes the directories of the pagers that were killed. Does nothing while a pager starts or exits.
pub fn remove_killed(pagers: &Path) -> io::Result<()> {
    let lock = File::open(pagers)?;
    lock.try_lock()?;
    remove_killed_locked(pagers)
}

fn remove_killed_locked(pagers: &Path) -> io::Result<()> {
    let all = fs::read_dir(pagers)?.flatten().map(|it| it.path());
    all.filter(|it| was_killed(it))
        .try_for_each(fs::remove_dir_all)
}

/// Whether the pager of this directory was killed, or the host has rebooted.
fn was_killed(directory: &Path) -> bool {
    File::open(directory.join(CONFIG)).is_ok_and(|it| it.try_lock_shared().is_ok())
}

/// It is only a hint, so an error leaves it empty.
pub fn working_set(pagers: &Path, name: &str) -> Vec<u32> {
    page_numbers(&fs::read(pagers.join(name).join(WORKING_SET)).unwrap_or_default())
}

/// How long the guests that map an image have waited for its pages so far.
pub fn waited(pagers: &Path, name: &str) -> Duration {
    let bytes = fs::read(pagers.join(name).join(WAITED)).unwrap_or_default();
    Duration::from_micros(bytes.first_chunk().copied().map_or(0, u64::from_le_bytes))
}

/// Like [`waited`], for a disk, which a guest also reads in longer pieces.
pub fn waited_for_reads(pagers: &Path, name: &str) -> Duration {
    let bytes = fs::read(pagers.join(name).join(WAITED)).unwrap_or_default();
    let totals = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    totals.map(Duration::from_micros).sum()
}

fn page_numbers(bytes: &[u8]) -> Vec<u32> {
    bytes
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u32::from_le_bytes)
        .collect()
}

fn pieces(bytes: u64) -> impl Iterator<Item = (u64, u32)> {
    (0..bytes).step_by(PIECE_BYTES as usize).map(move |at| {
        (
            at,
            u32::try_from(bytes - at)
                .unwrap_or(u32::MAX)
                .min(PIECE_BYTES),
        )
    })
}

/// Keeps a pager from exiting while it gains a user.
fn lock_all(directory: &Path) -> io::Result<File> {
    let pagers = File::open(directory.parent().unwrap_or(directory))?;
    pagers.lock().map(|()| pagers)
}
