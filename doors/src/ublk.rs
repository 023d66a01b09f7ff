//! Attaches an export as a host block device (`/dev/ublkb0`) through the ublk driver.
//!
//! ```text
//! kernel ── requests ──► queue thread ──────► link ── NBD ──► server
//!                          ▲                   │
//!                          └─ eventfd, results ┘
//! ```
//!
//! Data is copied through the driver's character device (`UBLK_F_USER_COPY`, Linux 6.5), so only the request table is
//! shared with the kernel. Unlike with its NBD client, the kernel has no connection to lose, so it fails no requests
//! when a server dies.
//!
//! If this process is killed, the kernel holds the requests of a recorded device until a new process adopts it.

mod driver;
mod queue;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::JoinHandle;

use crate::dial::{Dialer, SharedRecord};
use crate::link::{self, Link, STOP_SECONDS_MAX, lock};
use crate::record::{self, Contents, Driver, Record};
use crate::{ServeError, Source};
use driver::{Info, Number};
use queue::{Asked, Queue};

/// The kernel maps its CPUs onto these queues.
const QUEUES_MAX: usize = 4;
/// Calls of `link::pause` per second.
const LOOKS_A_SECOND: u32 = 10;

/// A running ublk device.
#[derive(Debug)]
pub struct BlockDevice {
    source: Source,
    stopper: Stopper,
    end: Arc<End>,
    queues: Vec<JoinHandle<io::Result<()>>>,
    record: Option<SharedRecord>,
    is_adopted: bool,
}

/// A handle that stops the device from any thread.
#[derive(Clone, Debug)]
pub struct Stopper {
    number: Number,
    link: Arc<Link<Asked>>,
    /// Weak, because `End` holds a `Stopper`.
    end: Weak<End>,
    is_stopping: Arc<AtomicBool>,
}

impl BlockDevice {
    /// Creates a device that fails its I/O if this process dies.
    pub fn open(source: Source) -> Result<Self, ServeError> {
        Self::serve(source, None, None)
    }

    /// Adopts the export's device if its process has died, and otherwise creates one that can be adopted.
    pub fn open_or_adopt(source: Source, records: &Path) -> Result<Self, ServeError> {
        let record = Record::lock(records, &source).inspect_err(
            |error| tracing::warn!(%error, "no other process will be able to adopt this device"),
        );
        let Ok(Some(mut record)) = record else {
            // A read-only export can have several devices. The server refuses a second writer.
            return Self::open(source);
        };
        if let Some(index) = crate::kernel::find(&record.contents) {
            return Err(ServeError::Start(format!(
                "`{}` is still attached as /dev/nbd{index}; adopt it with `glidefs attach`",
                source.export
            )));
        }
        let mut orphan = find(&record.contents);
        if let Some(unstarted) = orphan.take_if(|it| !it.is_started) {
            driver::delete(unstarted.number).map_err(start_failed)?;
        }
        if orphan.is_none() {
            record.begin(Driver::Ublk).map_err(start_failed)?;
        }
        Self::serve(source, Some(Arc::new(Mutex::new(record))), orphan)
    }

    fn serve(
        source: Source,
        record: Option<SharedRecord>,
        orphan: Option<Info>,
    ) -> Result<Self, ServeError> {
        // Writeback to this device frees memory, so it must not wait for memory reclaim. Set the flag before starting
        // threads, which inherit it.
        if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
            tracing::warn!(%error, "cannot set PR_SET_IO_FLUSHER: writes to the device may deadlock under memory pressure");
        }
        let end = Arc::new(End::default());
        let ours = Arc::clone(&end);
        let mut dialer = Dialer::new(source.clone(), record.clone());
        // An adoption does not need the server, so that a device can be removed without one.
        let stream = orphan.is_none().then(|| dialer.connect()).transpose();
        let stream = stream.inspect_err(|_| record.iter().for_each(|it| lock(it).delete()))?;
        let link = Link::start(dialer, stream, move |why| ours.come(why));
        end.refuses_on(Arc::clone(&link));
        let started = Self::start(source, Arc::clone(&link), end, record, orphan);
        if started.is_err() {
            link.refuse();
        }
        started.map_err(start_failed)
    }

    fn start(
        source: Source,
        link: Arc<Link<Asked>>,
        end: Arc<End>,
        record: Option<SharedRecord>,
        orphan: Option<Info>,
    ) -> io::Result<Self> {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let count = orphan.map_or(
            u16::try_from(processors.min(QUEUES_MAX)).expect("a few"),
            |it| it.queues,
        );
        let number = match orphan {
            Some(orphan) => driver::start_recovery(orphan.number).map(|()| orphan.number)?,
            None => driver::add(count, record.as_ref().map(|it| lock(it).contents.session))?,
        };
        let queues = || {
            let file = Arc::new(open(&number.file())?);
            (0..count)
                .map(|of| Queue::new(of, Arc::clone(&file), Arc::clone(&link)))
                .collect::<io::Result<Vec<_>>>()
        };
        // A failed adoption leaves the device for the next attempt.
        let adopted = orphan.map(|_| queues()).transpose()?;
        // From here on, any failure drops `device`, which deletes it.
        let mut device = Self {
            source,
            stopper: Stopper {
                number,
                link: Arc::clone(&link),
                end: Arc::downgrade(&end),
                is_stopping: Arc::default(),
            },
            end,
            queues: Vec::new(),
            record,
            is_adopted: orphan.is_some(),
        };
        device
            .record
            .iter()
            .try_for_each(|it| lock(it).created(number.0))?;
        let made = match adopted {
            Some(made) => made,
            None => driver::describe(number, link.found).and_then(|()| queues())?,
        };
        let run = |queue: Queue| link::start("ublk", move || queue.run());
        device.queues = made.into_iter().map(run).collect();
        match orphan {
            Some(_) => driver::end_recovery(number)?,
            None => driver::start(number)?,
        }
        let is_stopping = Arc::clone(&device.stopper.is_stopping);
        crate::growth::watch(
            device.source.clone(),
            link.found,
            move || is_stopping.load(Ordering::Relaxed),
            move |bytes| driver::resize(number, bytes),
        );
        device.end.is_told_to(device.stopper.clone());
        tracing::info!(export = device.source.export, device = %device.path().display(), "block device ready");
        Ok(device)
    }

    pub fn path(&self) -> PathBuf {
        self.stopper.number.block_device()
    }

    pub fn is_adopted(&self) -> bool {
        self.is_adopted
    }

    pub fn stopper(&self) -> Stopper {
        self.stopper.clone()
    }

    /// Blocks until the device is stopped.
    pub fn wait(mut self) -> Result<(), ServeError> {
        for queue in self.queues.drain(..) {
            let ended = queue.join().expect("a queue does not panic");
            ended.map_err(|error| ServeError::Start(format!("ublk driver: {error}")))?;
        }
        match self.end.why() {
            Some(why) => Err(ServeError::Ended {
                export: self.source.export.clone(),
                why,
            }),
            None => Ok(()),
        }
    }
}

impl Drop for BlockDevice {
    fn drop(&mut self) {
        self.stopper.stop();
        for queue in self.queues.drain(..) {
            queue.join().ok();
        }
        match driver::delete(self.stopper.number) {
            Ok(()) => self.record.iter().for_each(|it| lock(it).delete()),
            Err(error) => tracing::warn!(%error, "cannot delete the ublk device"),
        }
    }
}

impl Stopper {
    /// Stops the device and waits for its final writeback, which fails if the server is down for [`STOP_SECONDS_MAX`]
    /// seconds.
    pub fn stop(&self) {
        if self.is_stopping.swap(true, Ordering::Relaxed) {
            return;
        }
        let number = self.number;
        let stopping = link::start("ublk-stop", move || driver::stop(number));
        let mut looks_away = 0;
        while !stopping.is_finished() {
            looks_away = match self.link.is_away() {
                true => looks_away + 1,
                false => 0,
            };
            if looks_away > STOP_SECONDS_MAX * LOOKS_A_SECOND {
                // The last writes are lost, so report an error.
                let why = "it was stopped while the server holding its last writes was unavailable";
                if let Some(end) = self.end.upgrade() {
                    end.why.set(why.to_owned()).ok();
                }
                self.link.refuse();
            }
            link::pause();
        }
        if let Ok(Err(error)) = stopping.join() {
            tracing::warn!(%error, "cannot stop the ublk device");
        }
    }
}

/// Shuts down the device when the volume is lost.
#[derive(Debug, Default)]
struct End {
    why: OnceLock<String>,
    link: OnceLock<Arc<Link<Asked>>>,
    device: OnceLock<Stopper>,
}

impl End {
    fn come(&self, why: String) {
        // Keep the first reason.
        self.why.set(why).ok();
        self.tell();
    }

    /// Registers the link before the device starts, so that the partition scan cannot hang.
    fn refuses_on(&self, link: Arc<Link<Asked>>) {
        self.link.set(link).ok();
        self.tell();
    }

    fn is_told_to(&self, device: Stopper) {
        self.device.set(device).ok();
        // The volume may already be lost.
        self.tell();
    }

    fn tell(&self) {
        if self.why.get().is_none() {
            return;
        }
        // The kernel cannot stop a device with requests in flight.
        if let Some(link) = self.link.get() {
            link.refuse();
        }
        if let Some(device) = self.device.get() {
            device.stop();
        }
    }

    fn why(&self) -> Option<String> {
        self.why.get().cloned()
    }
}

/// The device that belongs to a record, if it still exists.
fn find(contents: &Contents) -> Option<Info> {
    let candidates = contents.index.map_or_else(
        || record::numbers("/sys/class/ublk-char", "ublkc"),
        |it| vec![it],
    );
    let mut devices = candidates
        .into_iter()
        .filter_map(|it| driver::info(Number(it)).ok());
    devices.find(|it| contents.driver == Driver::Ublk && it.session == u64::from(contents.session))
}

/// Fails if the record's ublk device still exists.
pub(crate) fn check_gone(contents: &Contents) -> Result<(), ServeError> {
    find(contents).map_or(Ok(()), |it| {
        Err(ServeError::Start(format!(
            "the export is still attached as {}; adopt it with `glidefs ublk`",
            it.number.block_device().display()
        )))
    })
}

fn start_failed(error: io::Error) -> ServeError {
    ServeError::Start(format!("ublk device: {error}"))
}

fn open(path: &Path) -> io::Result<File> {
    let opened = File::options().read(true).write(true).open(path);
    opened.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}
