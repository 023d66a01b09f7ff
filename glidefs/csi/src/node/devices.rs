//! Keeps this node's NBD devices connected, each on its own thread. They outlive the process.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use anyhow::{Context as _, ensure};
use glidefs_doors::kernel::{self, Condition, Detacher, KernelDevice, Monitor, Options};
use glidefs_doors::{ServeError, Source};
use rustix::fs::OFlags;
use tonic::Status;

use crate::Result;

#[derive(Debug)]
pub(crate) struct Devices {
    server: PathBuf,
    options: Options,
    by_export: Mutex<BTreeMap<String, Device>>,
}

#[derive(Debug)]
struct Device {
    monitor: Monitor,
    detacher: Detacher,
    thread: JoinHandle<std::result::Result<(), ServeError>>,
}

impl Devices {
    /// Takes over the devices of the previous process.
    pub(crate) fn adopt_all(server: &Path, records: &Path) -> anyhow::Result<Self> {
        let mut options = Options::new(records.to_owned());
        options.is_managed = true;
        let devices = Self {
            server: server.to_owned(),
            options,
            by_export: Mutex::default(),
        };
        let exports = glidefs_doors::recorded_exports(records, server)
            .with_context(|| format!("cannot read {}", records.display()))?;
        for export in exports {
            if let Some(device) = KernelDevice::adopt(devices.source(&export), &devices.options)? {
                tracing::info!(export, device = %device.monitor().path().display(), "adopted");
                devices.keep(export, device)?;
            }
        }
        ensure!(
            kernel::is_available(),
            "the kernel has no NBD driver; run `modprobe nbd` on the host, and add nbd to /etc/modules-load.d"
        );
        Ok(devices)
    }

    pub(super) fn get(&self, export: &str) -> Option<Monitor> {
        self.all()
            .get(export)
            .map(|it| it.monitor.clone())
            .filter(Monitor::exists)
    }

    /// Replaces a device that somebody has disconnected.
    pub(super) fn attach(&self, export: &str, is_read_only: bool) -> Result<Monitor> {
        self.detach(export)?;
        let mut options = self.options.clone();
        options.is_read_only = is_read_only;
        let device = KernelDevice::attach_or_adopt(self.source(export), &options)
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(self.keep(export.to_owned(), device)?)
    }

    /// Writes back the device's page cache and removes it. Fails while any mount namespace has its filesystem.
    pub(super) fn detach(&self, export: &str) -> Result<()> {
        if let Some(device) = self.get(export) {
            super::holders::remove(&device.path())?;
            let opened = File::options()
                .read(true)
                .custom_flags(OFlags::EXCL.bits().cast_signed())
                .open(device.path());
            match opened.and_then(|it| it.sync_all()) {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                    return Err(Status::unavailable(format!(
                        "{} is still mounted in another mount namespace; stop the container that has it",
                        device.path().display()
                    )));
                }
                // The workload has seen these errors, and a retry could not store the writes either.
                Err(error) if !matches!(device.condition(), Condition::Lost(_)) => {
                    tracing::warn!(export, %error, "cannot flush the device");
                }
                _ => {}
            }
        }
        let Some(device) = self.all().remove(export) else {
            return Ok(());
        };
        device.detacher.detach();
        let ended = device
            .thread
            .join()
            .map_err(|_panic| Status::internal("the device's thread panicked"))?;
        ended.map_err(|error| Status::internal(error.to_string()))
    }

    fn keep(&self, export: String, device: KernelDevice) -> io::Result<Monitor> {
        let (monitor, detacher) = (device.monitor(), device.detacher());
        let thread = std::thread::Builder::new()
            .name("device".to_owned())
            .spawn(move || device.wait())?;
        self.all().insert(
            export,
            Device {
                monitor: monitor.clone(),
                detacher,
                thread,
            },
        );
        Ok(monitor)
    }

    fn source(&self, export: &str) -> Source {
        Source {
            export: export.to_owned(),
            server: self.server.clone(),
        }
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<String, Device>> {
        self.by_export
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
