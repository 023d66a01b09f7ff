//! Makes a volume warm wherever it opens: records its hot pages, stores them in its hint, and prefetches them.
//!
//! ```text
//! first client -> read the hint -> prefetch the hot pages -> if cached whole: fetch and pin everything, repeatedly
//! reads change the hot set -> write the hint: after a delay, at a drain, and at a detach
//! ```
//!
//! The record starts from the hint, so a short stay on a node does not erase it. An unchanged record is never written,
//! so an idle disk makes no requests.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use blockcache::{PAGE_BYTES, PageRange};
use glidefs_volume::{BOOT_BYTES_MAX, Hint, HotSet, Volume, VolumeError};
use world::race::{First, race};
use world::sync::{Notify, Semaphore, oneshot};
use world::{ETag, Instant, World};

use super::warm_up::{self, Selection, Warm};
use super::whole::{NoRoom, Reservation};
use crate::backoff::Backoff;
use crate::export::context::ShardContext;
use crate::export::{Export, Role};

/// The hint is written again once this fraction of the hot set has changed.
const CHANGED_SHARE: u64 = 32;
/// A handover also writes it if this fraction has been read again, which may have changed the order of the pages.
const REREAD_SHARE: u64 = 4;
/// The delay between a change and its write doubles with each write, up to the maximum.
const WRITE_DELAY_MIN: Duration = Duration::from_secs(10);
const WRITE_DELAY_MAX: Duration = Duration::from_secs(300);
/// How long a drain or detach waits for the write, which then continues in the background.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(3);
/// Attempts to write while another node keeps replacing the hint.
const WRITES_MAX: u32 = 3;
/// Well within the time for which the cache honours a pin.
const PIN_INTERVAL: Duration = Duration::from_secs(240);
const RETRY: Backoff = Backoff {
    first: Duration::from_secs(1),
    longest: Duration::from_secs(120),
};

/// An export's hot set and cache setting.
#[derive(Debug)]
pub(crate) struct Hot {
    record: RefCell<Record>,
    /// The end of the last read, in bytes.
    read_end: Cell<u64>,
    /// One read or write of the hint at a time.
    storing: Semaphore,
    is_started: Cell<bool>,
    /// The hot set is due to be written, the setting has changed, or the export has ended.
    pub(crate) news: Notify,
    /// The prefetch that runs without a request.
    pub(crate) progress: Warm,
}

/// The state that passes to an export's successor.
#[derive(Debug, Default)]
struct Record {
    set: HotSet,
    stored: Stored,
    /// The set's counts when it was last written.
    written: Counts,
    /// The stored setting. It is in effect only with a reservation.
    wants_whole: bool,
    reservation: Option<Reservation>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    changes: u64,
    first_reads: u64,
    rereads: u64,
}

impl Counts {
    fn of(set: &HotSet) -> Self {
        Self {
            changes: set.changes(),
            first_reads: set.first_reads(),
            rereads: set.rereads(),
        }
    }
}

/// What this node knows about the hint in the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Stored {
    #[default]
    Unknown,
    /// This export created the volume, so there is none to read.
    New,
    Version(Option<ETag>),
}

/// Why the hint is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Occasion {
    Change,
    /// The guest may not come back, so single reads matter too, unless the boot object has them all.
    Handover,
    Setting(bool),
}

/// Why a volume's cache setting was not changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingError {
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

impl Default for Hot {
    fn default() -> Self {
        Self {
            record: RefCell::default(),
            read_end: Cell::new(0),
            storing: Semaphore::new(1),
            is_started: Cell::new(false),
            news: Notify::new(),
            progress: Warm::default(),
        }
    }
}

impl Record {
    fn is_due(&self, occasion: Occasion) -> bool {
        let is_changed =
            self.set.changes() - self.written.changes > self.set.hot_pages() / CHANGED_SHARE;
        let first_read_bytes = (self.set.first_reads() - self.written.first_reads) * PAGE_BYTES;
        match occasion {
            Occasion::Change => is_changed,
            Occasion::Handover => {
                let rereads = self.set.rereads() - self.written.rereads;
                is_changed
                    || first_read_bytes > BOOT_BYTES_MAX
                    || rereads > self.set.hot_pages() / REREAD_SHARE
            }
            Occasion::Setting(is_whole) => is_whole != self.wants_whole,
        }
    }
}

impl Hot {
    /// Records a client's read of `len` bytes.
    pub(crate) fn record<W: World>(&self, world: &W, at: u64, len: u64) {
        // Adjacent reads that share a page have not read it twice.
        let is_shared = self.read_end.replace(at + len) == at || len >= PAGE_BYTES;
        let start = if is_shared {
            at.div_ceil(PAGE_BYTES)
        } else {
            at / PAGE_BYTES
        };
        let pages = PageRange::new(start, (at + len).div_ceil(PAGE_BYTES));
        let mut record = self.record.borrow_mut();
        let was_due = record.is_due(Occasion::Change);
        record
            .set
            .record(pages, || world.now().since(Instant::default()));
        if !was_due && record.is_due(Occasion::Change) {
            self.news.notify_waiters();
        }
    }

    pub(crate) fn with<T>(&self, read: impl FnOnce(&HotSet) -> T) -> T {
        read(&self.record.borrow().set)
    }

    /// Whether the volume is being kept in the cache whole.
    pub(crate) fn is_whole(&self) -> bool {
        self.record.borrow().reservation.is_some()
    }

    /// The setting, if the hint has been read.
    pub(crate) fn wants_whole(&self) -> Option<bool> {
        let record = self.record.borrow();
        (record.stored != Stored::Unknown).then_some(record.wants_whole)
    }

    pub(crate) fn note_created(&self) {
        self.record.borrow_mut().stored = Stored::New;
    }

    pub(crate) fn take_over(&self, before: &Self) {
        self.record.swap(&before.record);
    }
}

/// Starts the export's prefetch and the periodic writes of its hint, once.
pub(crate) fn start<W: World>(context: &Rc<ShardContext<W>>, export: &Rc<Export<W>>) {
    if is_over(export) || export.hot.is_started.replace(true) {
        return;
    }
    let (context, export) = (Rc::clone(context), Rc::clone(export));
    context.world.clone().spawn(async move {
        let warm = Box::pin(keep_warm(&context, &export));
        futures_util::join!(warm, Box::pin(keep_written(&context, &export)));
        release(&export);
    });
}

fn is_over<W: World>(export: &Export<W>) -> bool {
    export.stops() || !matches!(export.role(), Role::ReadWrite | Role::Prepared)
}

/// Waits until `is_due` or the deadline. Returns false if the export ends first.
async fn wait<W: World>(
    export: &Export<W>,
    time: Option<Duration>,
    is_due: impl Fn() -> bool,
) -> bool {
    let due = async {
        while !is_over(export) && !is_due() {
            export.hot.news.notified().await;
        }
    };
    match time {
        Some(time) => {
            race(due, export.world().sleep(time)).await;
        }
        None => due.await,
    }
    !is_over(export)
}

async fn keep_warm<W: World>(context: &ShardContext<W>, export: &Export<W>) -> Option<()> {
    let (hot, mut failures) = (&export.hot, 0);
    // A live fork, or a volume that was resumed during an outage, gets its stored volume later.
    while !matches!(read(context, export).await, Some(Ok(()))) {
        failures += 1;
        wait(export, Some(RETRY.wait(failures, 0, None)), || false)
            .await
            .then_some(())?;
    }
    // A prepare has its own warm-up.
    if export.role() == Role::Prepared && export.warm.document().is_some() {
        return None;
    }
    while !Box::pin(warm_up::prefetch(context, export, Selection::Hot)).await
        && hot.progress.has_met_outage.get()
    {
        failures += 1;
        wait(export, Some(RETRY.wait(failures, 0, None)), || false)
            .await
            .then_some(())?;
    }
    loop {
        let wants_whole = || hot.record.borrow().wants_whole;
        wait(export, None, wants_whole).await.then_some(())?;
        let is_complete = match reserve(context, export, export.size_bytes()) {
            Ok(()) => Box::pin(warm_up::prefetch(context, export, Selection::Whole)).await,
            Err(error) => {
                if export.causes.raise("cached whole", context.world.now()) {
                    tracing::warn!("export `{}` {error}", export.name());
                }
                hot.progress.stop(format!("it {error}"));
                false
            }
        };
        failures = if is_complete { 0 } else { failures + 1 };
        let pause = if is_complete {
            PIN_INTERVAL
        } else {
            RETRY.wait(failures, 0, None)
        };
        wait(export, Some(pause), || !wants_whole()).await;
        if !wants_whole() {
            hot.progress.clear();
        }
    }
}

async fn keep_written<W: World>(context: &ShardContext<W>, export: &Export<W>) {
    let mut delay = WRITE_DELAY_MIN;
    let is_due =
        || export.role() == Role::ReadWrite && export.hot.record.borrow().is_due(Occasion::Change);
    while wait(export, None, is_due).await && wait(export, Some(delay), || false).await {
        write_logged(context, export, Occasion::Change).await;
        delay = WRITE_DELAY_MAX.min(delay * 2);
    }
}

/// Merges the stored hint into the record. `None` if the export has no stored volume yet.
pub(crate) async fn read<W: World>(
    context: &ShardContext<W>,
    export: &Export<W>,
) -> Option<Result<(), VolumeError>> {
    let volume = export.frames().volume()?;
    let _turn = export.hot.storing.acquire().await;
    if export.hot.record.borrow().stored == Stored::New {
        return Some(Ok(()));
    }
    Some(merge_stored(context, export, &volume).await)
}

async fn merge_stored<W: World>(
    context: &ShardContext<W>,
    export: &Export<W>,
    volume: &Volume<W>,
) -> Result<(), VolumeError> {
    let (hint, etag) = Box::pin(volume.read_hint()).await?;
    let mut record = export.hot.record.borrow_mut();
    if hint.hot.hot_pages() > 0 {
        context.residency.invalidate(export.name());
    }
    record.set.merge(hint.hot);
    (record.stored, record.wants_whole) = (Stored::Version(etag), hint.is_whole);
    export.hot.news.notify_waiters();
    Ok(())
}

/// Writes the hint before the volume moves, if the record has changed. Returns within [`WRITE_WAIT_MAX`].
pub(crate) async fn hand_over<W: World>(context: &Rc<ShardContext<W>>, export: &Rc<Export<W>>) {
    if !export.hot.record.borrow().is_due(Occasion::Handover) {
        return;
    }
    let (done, written) = oneshot::channel::<()>();
    let (ours, export) = (Rc::clone(context), Rc::clone(export));
    context.world.spawn(async move {
        write_logged(&ours, &export, Occasion::Handover).await;
        drop(done);
    });
    let (First::Left(_) | First::Right(())) =
        race(written, context.world.sleep(WRITE_WAIT_MAX)).await;
}

async fn write_logged<W: World>(context: &ShardContext<W>, export: &Export<W>, occasion: Occasion) {
    if let Err(error) = Box::pin(write(context, export, occasion)).await
        && let Some(held_back) = context.news("hint", export.name())
    {
        tracing::info!(export = %export.name(), %error, held_back, "cannot store the hot set; other nodes prefetch an older one");
    }
}

async fn write<W: World>(
    context: &ShardContext<W>,
    export: &Export<W>,
    occasion: Occasion,
) -> Result<(), VolumeError> {
    let failed = |why: &str| VolumeError::Invalid(format!("`{}` {why}; try again", export.name()));
    let volume = export.frames().volume();
    let volume = volume.ok_or_else(|| {
        failed("is not published yet, or the store has been unreachable since startup")
    })?;
    let (hot, _turn) = (&export.hot, export.hot.storing.acquire().await);
    for _ in 0..WRITES_MAX {
        if hot.record.borrow().stored == Stored::Unknown {
            merge_stored(context, export, &volume).await?;
        }
        if !matches!(export.role(), Role::ReadWrite | Role::Leaving) {
            return Err(failed("was closed"));
        }
        let (mut hint, seen) = (Hint::default(), hot.record.borrow().stored.clone());
        if !hot.record.borrow().is_due(occasion) {
            return Ok(());
        }
        hint.hot = hot.with(HotSet::clone);
        hint.is_whole = match occasion {
            Occasion::Setting(is_whole) => is_whole,
            Occasion::Change | Occasion::Handover => hot.record.borrow().wants_whole,
        };
        let (counts, is_whole) = (Counts::of(&hint.hot), hint.is_whole);
        let seen = match seen {
            Stored::Version(etag) => etag,
            Stored::New | Stored::Unknown => None,
        };
        let outcome = Box::pin(volume.write_hint(hint, seen.as_ref())).await;
        let mut record = hot.record.borrow_mut();
        // After an error, the write may have taken effect.
        record.stored = Stored::Unknown;
        // A successor has taken the record, and this one is empty.
        if let Some(etag) = outcome?.filter(|_| export.successor().is_none()) {
            (record.stored, record.written) = (Stored::Version(Some(etag)), counts);
            record.wants_whole = is_whole;
            context.residency.invalidate(export.name());
            return Ok(());
        }
    }
    Err(failed("has a cache hint that another node keeps changing"))
}

/// Sets whether a writable export is cached whole, and returns once the store has the setting.
pub(crate) async fn set_whole<W: World>(
    context: &Rc<ShardContext<W>>,
    export: &Rc<Export<W>>,
    is_whole: bool,
) -> Result<(), SettingError> {
    if is_whole {
        reserve(context, export, export.size_bytes())?;
    }
    let written = Box::pin(write(context, export, Occasion::Setting(is_whole))).await;
    if export.hot.record.borrow().wants_whole && !is_over(export) {
        start(context, export);
    } else {
        release(export);
    }
    export.hot.news.notify_waiters();
    Ok(written?)
}

/// Reserves cache space for an export that is cached whole and has this size.
pub(crate) fn reserve<W: World>(
    context: &ShardContext<W>,
    export: &Export<W>,
    size_bytes: u64,
) -> Result<(), NoRoom> {
    let volume = export.root().map(|it| it.volume).unwrap_or_default();
    let (all, room_bytes) = (
        &context.siblings.shared().reservations,
        context.cache.pin_room_bytes(),
    );
    export.hot.record.borrow_mut().reservation = Some(all.reserve(volume, size_bytes, room_bytes)?);
    Ok(())
}

fn release<W: World>(export: &Export<W>) {
    export.hot.record.borrow_mut().reservation = None;
}
