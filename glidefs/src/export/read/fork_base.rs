//! Reads for an unpublished fork: from its parent's cut, then from the parent's published data (rules 2, 22).
//!
//! ```text
//! Unknown ── the parent is open here for writing ─► Cut ── its root has a snapshot of the cut ─► Stored
//!    |  ▲-- that export ended, or the log forgot the cut --'                                        |
//!    '-- the store has the fork itself: no base any more <-----------------------------------------'
//! ```
//!
//! In state `Cut`, the parent publishes nothing after the cut. Its map is therefore at or before the cut, and the cut's
//! pages overlay it. A read that races with a state change is retried. This holds for one export of the parent only: a
//! reopened parent may have different contents, so a closed export is never read.
//!
//! Holding a cut prevents reuse of log space. The cut is released while the parent cannot publish it or any writer
//! waits for the space. Reads that need it then wait, as in a store outage.
//!
//! [`crate::sync`] drives the transitions.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::{Rc, Weak};
use std::time::Duration;

use blockcache::{CacheError, Cut, ForkBase, Id, PageRange};
use glidefs_volume::Volume;
use world::sync::Notify;
use world::{Instant, World};

use super::frames::{Frames, ReadError, place};
use crate::export::{Export, Role, apply_patches};

/// The source of an unpublished fork's inherited data.
#[derive(Debug)]
pub(crate) struct Base<W: World> {
    /// The fork's volume.
    pub(crate) child: Id,
    pub(crate) of: ForkBase,
    below: RefCell<Below<W>>,
    /// How often `below` changed.
    version: Cell<u64>,
}

#[derive(Debug)]
enum Below<W: World> {
    /// The parent is not open here, or not yet.
    Unknown,
    Cut {
        /// `None` until the first read. A cut blocks eviction and relocation of its records and all later ones, so it
        /// is released whenever the parent cannot publish it.
        cut: Option<Rc<Cut<W>>>,
        parent: Rc<Export<W>>,
    },
    /// The parent as it was published at the cut.
    Stored(Volume<W>),
}

impl<W: World> Clone for Below<W> {
    fn clone(&self) -> Self {
        match self {
            Self::Unknown => Self::Unknown,
            Self::Cut { cut, parent } => Self::Cut {
                cut: cut.clone(),
                parent: Rc::clone(parent),
            },
            Self::Stored(volume) => Self::Stored(volume.clone()),
        }
    }
}

impl<W: World> Base<W> {
    pub(crate) fn new(child: Id, of: ForkBase) -> Rc<Self> {
        Rc::new(Self {
            child,
            of,
            below: RefCell::new(Below::Unknown),
            version: Cell::new(0),
        })
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.get()
    }

    fn set(&self, below: Below<W>) {
        self.below.replace(below);
        self.version.set(self.version.get() + 1);
    }

    /// Starts reading through `parent`, if it is open for writing and its log still has the cut.
    pub(crate) fn find(&self, parent: &Rc<Export<W>>) {
        let is_stored = matches!(*self.below.borrow(), Below::Stored(_));
        if !is_stored && !self.is_read_from(parent) && self.may_read(parent) {
            let parent = Rc::clone(parent);
            self.set(Below::Cut { cut: None, parent });
        }
    }

    /// The parent export that serves this fork's reads and store fetches.
    pub(crate) fn parent(&self) -> Option<Rc<Export<W>>> {
        match &*self.below.borrow() {
            Below::Cut { parent, .. } => Some(Rc::clone(parent)),
            Below::Unknown | Below::Stored(_) => None,
        }
    }

    fn is_read_from(&self, parent: &Rc<Export<W>>) -> bool {
        self.parent()
            .is_some_and(|known| Rc::ptr_eq(&known, parent))
    }

    /// Whether the parent export is still open and its log still has the cut.
    fn may_read(&self, parent: &Export<W>) -> bool {
        let is_open = matches!(parent.role(), Role::ReadWrite | Role::Leaving);
        let local = parent.local().filter(|_| is_open);
        local.is_some_and(|local| local.holds_cut_of(self.child))
    }

    /// Stops reading through `parent`, after it closed or the cut's records were dropped.
    fn part(&self, parent: &Rc<Export<W>>) {
        if self.is_read_from(parent) {
            self.set(Below::Unknown);
        }
    }

    /// Releases the cut until the next read.
    pub(crate) fn let_go(&self) {
        if let Below::Cut { cut, .. } = &mut *self.below.borrow_mut() {
            cut.take();
        }
    }

    /// Returns the cut, reacquiring it if needed. `None` if it was published meanwhile or writers need the space.
    async fn cut(&self, parent: &Rc<Export<W>>) -> Result<Option<Rc<Cut<W>>>, CacheError> {
        let Some(local) = parent.local() else {
            return Ok(None);
        };
        // Otherwise a steady reader would keep reacquiring the cut and starve other exports' writers.
        if local.wants_cuts() {
            self.let_go();
            return Ok(None);
        }
        if let Below::Cut { cut: Some(cut), .. } = &*self.below.borrow() {
            return Ok(Some(Rc::clone(cut)));
        }
        let taken = Rc::new(local.cut_for_fork(self.of.cut).await?);
        Ok(match &mut *self.below.borrow_mut() {
            Below::Cut { cut, parent: now } if Rc::ptr_eq(now, parent) => {
                Some(Rc::clone(cut.get_or_insert(taken)))
            }
            _ => None,
        })
    }

    /// Like [`Frames::read`], for the parent at the cut. `own` belongs to the fork.
    pub(crate) async fn read(
        &self,
        own: &Rc<Frames<W>>,
        wanted: &[PageRange],
        whole: PageRange,
        out: &mut [u8],
    ) -> Result<u64, ReadError> {
        let below = self.below.borrow().clone();
        let parent = match below {
            Below::Unknown => return Err(ReadError::NotYet),
            Below::Stored(volume) => return own.read_of(&volume, wanted, whole, out).await,
            Below::Cut { cut, parent } => {
                // Do not hold the cut while waiting for the store.
                drop(cut);
                parent
            }
        };
        if !self.may_read(&parent) {
            self.part(&parent);
            return Err(ReadError::NotYet);
        }
        let read = Box::pin(self.read_cut(&parent, wanted, whole, out)).await;
        // If the parent closed meanwhile, the version change makes the caller retry with the new source.
        if !self.may_read(&parent) {
            self.part(&parent);
        }
        read
    }

    async fn read_cut(
        &self,
        parent: &Rc<Export<W>>,
        wanted: &[PageRange],
        whole: PageRange,
        out: &mut [u8],
    ) -> Result<u64, ReadError> {
        let cut = self.cut(parent).await?.ok_or(ReadError::NotYet)?;
        let mut missing = Vec::new();
        for pages in wanted {
            let part = &mut out[place(whole, *pages)];
            missing.extend(cut.read_all(*pages, part).await?);
        }
        // The store may take minutes, and the cut prevents reuse of log space.
        drop(cut);
        if missing.is_empty() {
            return Ok(0);
        }
        let absent: Vec<PageRange> = missing.iter().map(|it| it.pages).collect();
        let fetched_pages = Box::pin(parent.frames().read(&absent, whole, out)).await?;
        apply_patches(&missing, whole, out);
        Ok(fetched_pages)
    }
}

/// How many IDs of forks sent to the store are remembered. The oldest are dropped first.
const SENT_KEPT_MAX: usize = 4096;
/// How long after a live fork's request a retry is recognized in any case.
const RETRY_WINDOW: Duration = Duration::from_secs(15 * 60);

/// An export, and when it was opened for writing, unless this process created its volume.
type Writer<W> = (Weak<Export<W>>, Option<Instant>);

/// Tracks the shard's writable exports and their unpublished forks.
#[derive(Debug)]
pub(crate) struct Lineage<W: World> {
    writers: RefCell<BTreeMap<Id, Writer<W>>>,
    bases: RefCell<BTreeMap<Id, Weak<Base<W>>>>,
    /// Oldest first.
    sent: RefCell<VecDeque<(Id, Instant)>>,
    /// When the newest request that `sent` has dropped was made.
    forgotten_at: Cell<Option<Instant>>,
    /// Closed parents that forks are waiting for. A name stays until an open attempt finishes.
    wanted: RefCell<BTreeSet<String>>,
    /// The names in `wanted` with no open attempt yet.
    unheard: RefCell<VecDeque<String>>,
    /// Wakes the task that opens them.
    pub(crate) wants: Notify,
    /// A volume was opened for writing, published for a fork, failed, or ended.
    pub(crate) news: Notify,
}

impl<W: World> Default for Lineage<W> {
    fn default() -> Self {
        Self {
            writers: RefCell::default(),
            bases: RefCell::default(),
            sent: RefCell::default(),
            forgotten_at: Cell::default(),
            wanted: RefCell::default(),
            unheard: RefCell::default(),
            wants: Notify::new(),
            news: Notify::new(),
        }
    }
}

impl<W: World> Lineage<W> {
    pub(crate) fn opened(&self, volume: Id, export: &Rc<Export<W>>, now: Instant) {
        let mut writers = self.writers.borrow_mut();
        writers.retain(|_, known| known.0.strong_count() > 0);
        let is_new = export
            .frames()
            .volume()
            .is_some_and(|it| it.is_first_owner());
        writers.insert(volume, (Rc::downgrade(export), (!is_new).then_some(now)));
        drop(writers);
        self.news.notify_waiters();
    }

    /// The export that publishes a volume.
    pub(crate) fn writer(&self, volume: Id) -> Option<Rc<Export<W>>> {
        let found = self
            .writers
            .borrow()
            .get(&volume)
            .and_then(|it| it.0.upgrade());
        found.filter(|export| matches!(export.role(), Role::ReadWrite | Role::Leaving))
    }

    /// Records that the store may know this fork ID. A fork started in the log with the same ID could never publish.
    pub(crate) fn sent(&self, fork: Id, now: Instant) {
        if self.was_sent(fork) {
            return;
        }
        let mut sent = self.sent.borrow_mut();
        if sent.len() == SENT_KEPT_MAX {
            self.forgotten_at.set(sent.pop_front().map(|it| it.1));
        }
        sent.push_back((fork, now));
    }

    pub(crate) fn was_sent(&self, fork: Id) -> bool {
        self.sent.borrow().iter().any(|it| it.0 == fork)
    }

    /// Whether [`Self::was_sent`] knows every recent request to fork `parent`. Before the parent was opened here, requests went
    /// to another process.
    pub(crate) fn knows_requests(&self, parent: Id, now: Instant) -> bool {
        self.writers.borrow().get(&parent).is_some_and(|writer| {
            let since = writer.1.max(self.forgotten_at.get());
            since.is_none_or(|it| now.since(it) >= RETRY_WINDOW)
        })
    }

    /// Requests an open of a fork's parent, or of a volume that was closed to reopen with its group. Does nothing while
    /// an attempt is pending.
    pub(crate) fn want(&self, parent: &str) {
        if self.wanted.borrow_mut().insert(parent.to_owned()) {
            self.unheard.borrow_mut().push_back(parent.to_owned());
            self.wants.notify_one();
        }
    }

    /// The next volume to open.
    pub(crate) fn take_wanted(&self) -> Option<String> {
        self.unheard.borrow_mut().pop_front()
    }

    /// Marks an open attempt as finished, successful or not.
    pub(crate) fn settled(&self, parent: &str) {
        self.wanted.borrow_mut().remove(parent);
    }

    /// Tells the parent's sync task to stop waiting for a fork that was closed, published or dropped.
    pub(crate) fn left(&self, of: &ForkBase) {
        if let Some(parent) = self.writer(of.parent) {
            parent.orders.wake.notify_one();
        }
        self.news.notify_waiters();
    }

    pub(crate) fn add(&self, base: &Rc<Base<W>>) {
        let mut bases = self.bases.borrow_mut();
        bases.retain(|_, known| known.strong_count() > 0);
        bases.insert(base.child, Rc::downgrade(base));
    }

    /// Records that `volume` was published at exactly these forks' cuts. Call with no await after installing the map:
    /// later reads through the parent no longer reflect the cut.
    pub(crate) fn published(&self, children: &[Id], volume: &Volume<W>) {
        let bases = self.bases.borrow();
        let open = children
            .iter()
            .filter_map(|child| bases.get(child)?.upgrade());
        let mut frozen = None;
        for base in open {
            let stored = frozen.get_or_insert_with(|| volume.frozen());
            base.set(Below::Stored(stored.clone()));
        }
    }
}
