//! An export as a block device of this machine (`/dev/ublkb0`), by the kernel's ublk driver.
//!
//! ```text
//! kernel ── requests ──► queue (a thread) ──► link ── NBD ──► the server
//!                          ▲                   │
//!                          └── bell, results ◄─┘
//! ```
//!
//! What is read and written is copied through the driver's own file (`UBLK_F_USER_COPY`, Linux 6.5), so no memory is shared with the
//! kernel but its table of requests. Between this and the kernel's NBD client: no connection that the kernel could lose, hence no
//! requests that it fails when a server dies.
//!
//! Absent: going on with a device whose process was killed. Who uses it sees errors then, as of a disk that was pulled out.

mod driver;
mod queue;

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;

use crate::link::{self, Link, STOP_SECONDS_MAX};
use crate::{ServeError, Source};
use driver::Number;
use queue::{Asked, Queue};

/// The kernel spreads its processors over them.
const QUEUES_MAX: usize = 4;
/// `pause` of the link, ten times.
const LOOKS_A_SECOND: u32 = 10;

/// A block device that is there.
#[derive(Debug)]
pub struct BlockDevice {
    source: Source,
    stopper: Stopper,
    end: Arc<End>,
    queues: Vec<JoinHandle<io::Result<()>>>,
}

/// Takes a block device away, from wherever that is known.
#[derive(Clone, Debug)]
pub struct Stopper {
    number: Number,
    link: Arc<Link<Asked>>,
    /// Which has this in turn.
    end: Weak<End>,
    is_stopping: Arc<AtomicBool>,
}

impl BlockDevice {
    /// Makes one of an export.
    pub fn open(source: Source) -> Result<Self, ServeError> {
        // What the kernel writes back to this device to have memory again must not wait for memory itself. Before there are threads: they
        // have it from this one.
        if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
            tracing::warn!(%error, "cannot set PR_SET_IO_FLUSHER: writes to the device may deadlock under memory pressure");
        }
        let end = Arc::new(End::default());
        let ours = Arc::clone(&end);
        let link = Link::open(source.clone(), move |why| ours.come(why))?;
        end.refuses_on(Arc::clone(&link));
        let started = Self::start(source, Arc::clone(&link), end);
        if started.is_err() {
            link.refuse();
        }
        started.map_err(|error| ServeError::Start(format!("ublk device: {error}")))
    }

    fn start(source: Source, link: Arc<Link<Asked>>, end: Arc<End>) -> io::Result<Self> {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let count = u16::try_from(processors.min(QUEUES_MAX)).expect("a few");
        let number = driver::add(count)?;
        // From here on it is taken away again, whatever happens.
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
        };
        driver::describe(number, link.found)?;
        let file = Arc::new(open(&number.file())?);
        let made = (0..count).map(|of| Queue::new(of, Arc::clone(&file), Arc::clone(&link)));
        let made = made.collect::<io::Result<Vec<_>>>()?;
        let run = |queue: Queue| link::start("ublk", move || queue.run());
        device.queues = made.into_iter().map(run).collect();
        driver::start(number)?;
        device.end.is_told_to(device.stopper.clone());
        tracing::info!(export = device.source.export, device = %device.path().display(), "block device ready");
        Ok(device)
    }

    /// Where it is.
    pub fn path(&self) -> PathBuf {
        self.stopper.number.block_device()
    }

    pub fn stopper(&self) -> Stopper {
        self.stopper.clone()
    }

    /// Serves it until it is taken away.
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
        if let Err(error) = driver::delete(self.stopper.number) {
            tracing::warn!(%error, "cannot delete the ublk device");
        }
    }
}

impl Stopper {
    /// Returns when nobody can use the device any more. What is written back to it at that is waited for; but if there is no server for
    /// [`STOP_SECONDS_MAX`] seconds, it fails.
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
                // Its last writes are lost, and that is told.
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

/// The volume is lost, and the device is to go.
#[derive(Debug, Default)]
struct End {
    why: OnceLock<String>,
    link: OnceLock<Arc<Link<Asked>>>,
    device: OnceLock<Stopper>,
}

impl End {
    fn come(&self, why: String) {
        // The first reason is the one.
        self.why.set(why).ok();
        self.tell();
    }

    /// From here on, also while the device starts: its partitions are read then, and that must not wait for ever.
    fn refuses_on(&self, link: Arc<Link<Asked>>) {
        self.link.set(link).ok();
        self.tell();
    }

    fn is_told_to(&self, device: Stopper) {
        self.device.set(device).ok();
        // It may have come before there was a device.
        self.tell();
    }

    fn tell(&self) {
        if self.why.get().is_none() {
            return;
        }
        // The kernel waits for its requests before it lets the device go.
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

fn open(path: &std::path::Path) -> io::Result<File> {
    let opened = File::options().read(true).write(true).open(path);
    opened.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}
