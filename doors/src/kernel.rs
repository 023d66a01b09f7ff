//! Attaches an export as a kernel NBD device (`/dev/nbd0`), for kernels without ublk.
//!
//! ```text
//! this process (handshake) ── socket ──► kernel ◄── NBD ──► server
//!   ▲                                      │
//!   └──────────── link dead ◄──────────────┘
//! ```
//!
//! This process replaces each dead socket. The kernel holds requests meanwhile, and resends those in flight at its next
//! timeout check, up to 30 s after the server returns. Debian's `nbd-client` (3.24) neither enables this nor
//! reconnects.
//!
//! I/O does not pass through this process, so it continues if the process dies. Only a reconnect needs a new process, which
//! finds the device through its record.

mod control;
mod multicast;
mod netlink;

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::dial::{Dialer, SharedRecord};
use crate::link::{self, lock};
use crate::record::{self, Driver, Record};
use crate::{ServeError, Source, growth};
use control::Kernel;
use netlink::{Address, Device, Timeouts};

/// How long requests wait for a reconnect before they fail. The kernel's counter has 32 bits.
const DEAD_SECONDS: u64 = 30 * 24 * 60 * 60;

/// A resize waits for the device's requests, and blocks every reconnect on the host meanwhile. If the server dies just then,
/// these timeouts end the deadlock by failing the requests of this one device.
const WHILE_RESIZING: Timeouts = Timeouts {
    dead_seconds: 30,
    request_seconds: 120,
};

/// A device that takes longer to complete its requests is not resized, which keeps that moment short.
const DRAIN_MAX: Duration = Duration::from_secs(1);

/// A connected NBD device.
#[derive(Debug)]
pub struct KernelDevice {
    monitor: Monitor,
    dialer: Dialer,
    events: OwnedFd,
    record: Option<SharedRecord>,
    is_adopted: bool,
    is_managed: bool,
    is_stopping: Arc<AtomicBool>,
}

/// How to attach a device that outlives this process.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The directory of the device records.
    pub records: PathBuf,
    /// `None` lets the kernel choose.
    pub device: Option<PathBuf>,
    /// See [`KernelDevice::attach`].
    pub request_seconds: u64,
    /// Makes the device read-only although its export is writable.
    pub is_read_only: bool,
    /// A volume driver controls the device. It then grows only on request, and waits while another node holds the unchanged
    /// volume. If the volume is lost, the device fails its I/O but keeps its number, to which containers may still have access.
    pub is_managed: bool,
}

impl Options {
    pub fn new(records: PathBuf) -> Self {
        Self {
            records,
            device: None,
            request_seconds: 0,
            is_read_only: false,
            is_managed: false,
        }
    }

    fn failure(&self, why: impl std::fmt::Display) -> ServeError {
        let name = self.device.as_deref().unwrap_or(Path::new("NBD device"));
        ServeError::Start(format!("{}: {why}", name.display()))
    }

    fn timeouts(&self) -> Timeouts {
        Timeouts {
            dead_seconds: DEAD_SECONDS,
            request_seconds: self.request_seconds,
        }
    }
}

/// A handle that detaches the device from any thread.
#[derive(Clone, Debug)]
pub struct Detacher(Arc<AtomicBool>);

impl Detacher {
    pub fn detach(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition {
    Connected,
    /// I/O waits for the server.
    Reconnecting,
    /// I/O fails, for this reason.
    Lost(&'static str),
}

/// A handle that inspects and grows the device from any thread.
#[derive(Clone, Debug)]
pub struct Monitor {
    source: Source,
    kernel: Kernel,
    index: u32,
    session: Option<u32>,
    timeouts: Timeouts,
    condition: Arc<Mutex<Condition>>,
}

impl KernelDevice {
    /// Connects `/dev/nbd…` to an export. A request that times out after `request_seconds` is resent on a new
    /// connection. With 0, it is resent only if its connection dies; only tests need another value.
    ///
    /// No other process can adopt this device.
    pub fn attach(source: Source, path: &Path, request_seconds: u64) -> Result<Self, ServeError> {
        let options = Options {
            device: Some(path.to_owned()),
            request_seconds,
            ..Options::new(PathBuf::new())
        };
        Self::create(source, &options, None)
    }

    /// Like [`Self::attach`] without a request timeout. Returns `None` if the device is connected already.
    pub fn attach_if_free(source: Source, path: &Path) -> Result<Option<Self>, ServeError> {
        let options = Options {
            device: Some(path.to_owned()),
            request_seconds: 0,
            ..Options::new(PathBuf::new())
        };
        Self::create_if_free(source, &options, None)
    }

    /// Adopts the export's device if its process has died, and otherwise creates one.
    pub fn attach_or_adopt(source: Source, options: &Options) -> Result<Self, ServeError> {
        let mut record = match Record::lock(&options.records, &source) {
            Ok(Some(record)) => record,
            // A read-only export can have several devices.
            Ok(None) if options.device.is_some() => return Self::create(source, options, None),
            Ok(None) => return Err(record::busy(&source)),
            Err(error) if options.is_managed => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "no other process will be able to adopt this device");
                return Self::create(source, options, None);
            }
        };
        if let Some(index) = existing(&record)? {
            return Self::adopted(source, options, record, index);
        }
        record.begin(Driver::Nbd).map_err(start_failed)?;
        let record = Arc::new(Mutex::new(record));
        Self::create(source, options, Some(Arc::clone(&record)))
            .inspect_err(|_| lock(&record).delete())
    }

    /// Adopts the export's device, without needing the server. Returns `None` if the device is gone.
    pub fn adopt(source: Source, options: &Options) -> Result<Option<Self>, ServeError> {
        let record =
            Record::lock(&options.records, &source)?.ok_or_else(|| record::busy(&source))?;
        let Some(index) = existing(&record)? else {
            record.delete();
            return Ok(None);
        };
        Self::adopted(source, options, record, index).map(Some)
    }

    fn create(
        source: Source,
        options: &Options,
        record: Option<SharedRecord>,
    ) -> Result<Self, ServeError> {
        let why = "already connected: use another device, or disconnect it with `nbd-client -d`";
        Self::create_if_free(source, options, record)?.ok_or_else(|| options.failure(why))
    }

    fn create_if_free(
        source: Source,
        options: &Options,
        record: Option<SharedRecord>,
    ) -> Result<Option<Self>, ServeError> {
        let failed = |error: io::Error| options.failure(error);
        let index = options
            .device
            .as_deref()
            .map(index_of)
            .transpose()
            .map_err(failed)?;
        let kernel = Kernel::find().map_err(failed)?;
        // Subscribe before the device exists, so that no dead link is missed.
        let events = kernel.subscribe().map_err(failed)?;
        let session = record.as_ref().map(|it| lock(it).contents.session);
        let mut dialer = Dialer::new(source, record.clone());
        let stream = dialer.connect()?;
        let mut found = dialer.found;
        if options.is_managed && found.is_read_only {
            return Err(failed(io::Error::other("another node has the volume open")));
        }
        found.is_read_only |= options.is_read_only;
        let device = Device {
            address: Address { index, session },
            found,
            timeouts: options.timeouts(),
        };
        let index = match kernel.connect(device, &stream) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return Ok(None),
            connected => connected.map_err(failed)?,
        };
        Ok(Some(Self::new(
            (kernel, events),
            dialer,
            options,
            record,
            index,
        )))
    }

    fn adopted(
        source: Source,
        options: &Options,
        record: Record,
        index: u32,
    ) -> Result<Self, ServeError> {
        if options
            .device
            .as_deref()
            .is_some_and(|it| index_of(it).ok() != Some(index))
        {
            return Err(ServeError::Start(format!(
                "`{}` is still attached as /dev/nbd{index}; name that device or none, to adopt it",
                source.export
            )));
        }
        let kernel = Kernel::find().map_err(start_failed)?;
        let events = kernel.subscribe().map_err(start_failed)?;
        let record = Some(Arc::new(Mutex::new(record)));
        let device = Self::new(
            (kernel, events),
            Dialer::new(source, record.clone()),
            options,
            record,
            index,
        );
        Ok(Self {
            is_adopted: true,
            ..device
        })
    }

    fn new(
        (kernel, events): (Kernel, OwnedFd),
        mut dialer: Dialer,
        options: &Options,
        record: Option<SharedRecord>,
        index: u32,
    ) -> Self {
        if let Some(Err(error)) = record.as_ref().map(|it| lock(it).created(index)) {
            // The next process then searches all devices for the session.
            tracing::warn!(%error, "cannot write the device record");
        }
        dialer.waits_for_owner = options.is_managed;
        let monitor = Monitor {
            source: dialer.source.clone(),
            kernel,
            index,
            session: record.as_ref().map(|it| lock(it).contents.session),
            timeouts: options.timeouts(),
            condition: Arc::new(Mutex::new(Condition::Connected)),
        };
        Self {
            monitor,
            dialer,
            events,
            record,
            is_adopted: false,
            is_managed: options.is_managed,
            is_stopping: Arc::default(),
        }
    }

    pub fn is_adopted(&self) -> bool {
        self.is_adopted
    }

    pub fn detacher(&self) -> Detacher {
        Detacher(Arc::clone(&self.is_stopping))
    }

    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    /// Keeps the device connected, and as large as its export, until any process detaches it.
    pub fn wait(mut self) -> Result<(), ServeError> {
        let failed = |error: io::Error| ServeError::Start(format!("cannot read netlink: {error}"));
        let (monitor, waiting) = (self.monitor(), Arc::new(()));
        if !self.is_managed {
            let (ended, monitor) = (Arc::downgrade(&waiting), self.monitor());
            growth::watch(
                self.dialer.source.clone(),
                self.dialer.found,
                move || ended.strong_count() == 0,
                move |bytes| monitor.resize(bytes),
            );
        }
        // The kernel has no query for a dead connection, so an adopted device is offered a new one in any case.
        let mut may_be_dead = self.is_adopted;
        let mut outcome = Ok(());
        while outcome.is_ok() && !self.is_stopping.load(Ordering::Relaxed) && monitor.exists() {
            if may_be_dead && !matches!(monitor.condition(), Condition::Lost(_)) {
                outcome = self.connect_again();
            }
            may_be_dead = monitor
                .kernel
                .hears_of(&self.events, monitor.index)
                .map_err(failed)?;
        }
        if monitor.exists() {
            monitor.kernel.disconnect(monitor.index).map_err(failed)?;
        }
        self.record.iter().for_each(|it| lock(it).delete());
        outcome
    }

    fn connect_again(&mut self) -> Result<(), ServeError> {
        let (monitor, is_stopping) = (&self.monitor, &self.is_stopping);
        let export = &monitor.source.export;
        tracing::info!(export, "reconnecting; requests are queued meanwhile");
        *lock(&monitor.condition) = Condition::Reconnecting;
        match self
            .dialer
            .reconnect(|| is_stopping.load(Ordering::Relaxed) || !monitor.exists())
        {
            Ok(None) => {}
            Ok(Some(stream)) => {
                control::discard_notifications(&self.events);
                // On failure, the device was disconnected, which the next check detects, or the new socket died too.
                match monitor
                    .kernel
                    .reconnect(monitor.address(), monitor.timeouts, &stream)
                {
                    Ok(()) => tracing::info!(export, "server reconnected"),
                    Err(error) => tracing::warn!(export, %error, "cannot reconnect the device"),
                }
                *lock(&monitor.condition) = Condition::Connected;
            }
            Err(why) if self.is_managed => {
                tracing::error!(
                    export,
                    why,
                    "the device now fails all I/O; stop the workload that uses it"
                );
                *lock(&monitor.condition) = Condition::Lost(why);
                if let Err(error) = monitor.fail_requests() {
                    tracing::warn!(export, %error, "cannot fail the device's waiting requests");
                }
            }
            Err(why) => {
                return Err(ServeError::Ended {
                    export: export.clone(),
                    why: why.to_owned(),
                });
            }
        }
        Ok(())
    }
}

impl Monitor {
    pub fn path(&self) -> PathBuf {
        format!("/dev/nbd{}", self.index).into()
    }

    pub fn condition(&self) -> Condition {
        *lock(&self.condition)
    }

    /// Whether the device is still configured, and still for this export.
    pub fn exists(&self) -> bool {
        // `pid` exists only while the device is configured. Linux before 5.14 has no `backend`.
        let is_ours = |it: String| self.address().backend().is_none_or(|ours| ours == it);
        attribute(self.index, "pid").is_some()
            && attribute(self.index, "backend").is_none_or(is_ours)
    }

    pub fn size_bytes(&self) -> u64 {
        attribute(self.index, "size")
            .and_then(|it| it.parse::<u64>().ok())
            .unwrap_or(0)
            * 512
    }

    /// Makes the device as large as its export.
    pub fn grow(&self) -> io::Result<()> {
        let found = growth::describe(&self.source)
            .ok_or_else(|| io::Error::other("the server does not respond"))?;
        self.resize(found.size_bytes)
    }

    fn resize(&self, size_bytes: u64) -> io::Result<()> {
        if size_bytes <= self.size_bytes() {
            return Ok(());
        }
        // Wait for the connection and the store here, where that blocks no other device.
        if let Ok(device) = std::fs::File::open(self.path()) {
            device.sync_data()?;
        }
        if self.drain() > DRAIN_MAX {
            let why = "its requests take over a second, so a resize could stall the node; try again when it is less busy";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
        }
        self.kernel
            .reconfigure(self.address(), None, WHILE_RESIZING)?;
        self.kernel
            .reconfigure(self.address(), Some(size_bytes), self.timeouts)
    }

    /// Waits for the requests in flight, and returns how long that took. Like a resize, a write to this attribute freezes the
    /// queue, but the device can reconnect meanwhile.
    #[expect(clippy::disallowed_methods, reason = "it times the kernel")]
    fn drain(&self) -> Duration {
        let (path, began) = (
            format!("/sys/block/nbd{}/queue/nomerges", self.index),
            Instant::now(),
        );
        // Without access to sysfs, the resize goes ahead.
        drop(std::fs::read(&path).and_then(|value| std::fs::write(&path, value)));
        began.elapsed()
    }

    /// Only a new connection wakes the requests that wait for one. They fail once it dies, because they may no longer wait.
    /// Those that were sent on it need a request timeout: without one, the kernel resends them only after another reconnect.
    fn fail_requests(&self) -> io::Result<()> {
        let (stream, _peer) = UnixStream::pair()?;
        self.kernel.reconnect(
            self.address(),
            Timeouts {
                dead_seconds: 0,
                request_seconds: 1,
            },
            &stream,
        )?;
        (0..20).for_each(|_| link::pause());
        Ok(())
    }

    fn address(&self) -> Address {
        Address {
            index: Some(self.index),
            session: self.session,
        }
    }
}

/// The index of the device that belongs to the record, if it still exists.
fn existing(record: &Record) -> Result<Option<u32>, ServeError> {
    let contents = &record.contents;
    if contents.driver == Driver::Ublk {
        return crate::ublk::check_gone(contents).map(|()| None);
    }
    Ok(find(contents))
}

pub(crate) fn find(contents: &record::Contents) -> Option<u32> {
    let backend = Address {
        index: None,
        session: Some(contents.session),
    }
    .backend();
    let candidates = contents
        .index
        .map_or_else(|| record::numbers("/sys/block", "nbd"), |it| vec![it]);
    candidates
        .into_iter()
        .find(|it| attribute(*it, "backend") == backend)
}

fn attribute(index: u32, name: &str) -> Option<String> {
    Some(
        std::fs::read_to_string(format!("/sys/block/nbd{index}/{name}"))
            .ok()?
            .trim()
            .to_owned(),
    )
}

fn index_of(path: &Path) -> io::Result<u32> {
    let number = path.to_str().and_then(|it| it.strip_prefix("/dev/nbd"));
    number
        .and_then(|it| it.parse().ok())
        .ok_or_else(|| io::Error::other("expected a /dev/nbdN path"))
}

fn start_failed(error: io::Error) -> ServeError {
    ServeError::Start(format!("NBD device: {error}"))
}

/// Whether this process can configure NBD devices. Older kernels allow that only in the initial network namespace.
pub fn is_available() -> bool {
    Kernel::find().is_ok()
}

/// Disconnects `/dev/nbdINDEX`.
pub fn disconnect(index: u32) -> io::Result<()> {
    Kernel::find()?.disconnect(index)
}
