//! With `ceph` durability, a flush returns once its writes are in a RADOS journal or published (rule 32).
//!
//! ```text
//! claim the objects -> publish a root that names the session -> clear the objects -> append, trim
//!        ^                                                                              |
//!        '------------------ any error: flushes wait for a publish ---------------------'
//! ```
//!
//! Only the session that the root names is replayed. Its first publish covers all earlier writes, so leftovers of another
//! session are never needed, and it proves that this node still owned the volume after its claim. A group has one journal,
//! which keeps the write order across its members.
//!
//! `store` durability has the same rules for a journal of objects in a bucket (rule 52).
//!
//! This file has the state shared by clients, the sync task and the [`writer`] task. [`takeover`] fences and replays.

mod takeover;
mod writer;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::Duration;

use blockcache::{Id, Seq};
use glidefs_volume::Volume;
use glidefs_volume::journal::{Content, DurabilitySetting, Entry, StoreJournal, StoreSession};
use world::World;
use world::journal::JournalStore;
use world::race::{First, race};
use world::sync::Notify;

use super::Export;
use super::context::ShardContext;
use crate::control::{DurabilityLevel, DurabilityStatus};
pub(crate) use takeover::check_journal;
pub(super) use takeover::{
    check_access, has_session_changed, is_log_behind, recover, store_session,
};

/// Each replay holds one journal in memory. Further takeovers wait.
pub(crate) const REPLAYS_MAX: usize = 2;
/// RADOS objects per journal. Part of the stored format.
const OBJECTS: usize = 8;
/// Writes are acknowledged only while less than this is waiting to be sent.
const QUEUED_BYTES_MAX: usize = 8 << 20;
/// This much is sent without waiting for a flush.
const SEND_BYTES_MIN: usize = 1 << 20;
/// A request that has waited this long for the journal also requests a publish.
const FALLBACK_AFTER: Duration = Duration::from_secs(1);
/// Starts each root nonce of a volume with `ceph` or `store` durability. The log stores nonces, so a restart during a store outage knows that a
/// local flush is not enough.
const NONCE_MARK: &[u8] = b"ceph";

/// A shard's access to the journal pool.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct JournalConfig {
    pub store: Option<Rc<dyn JournalStore>>,
    /// For volumes without a setting of their own.
    pub default: crate::control::DurabilityMode,
    /// Such volumes get `store` durability instead.
    pub defaults_to_store: bool,
    /// With `store` durability, every flush waits for a publish, so that releases before 0.5.0 can take over.
    pub avoids_objects: bool,
    /// The URL and endpoint of the volumes' store, which keep its journals apart from those of a copy.
    pub volumes_at: String,
    /// Planted bug for the simulation to find, breaking rule 32: a takeover replays without fencing.
    #[cfg(feature = "planted")]
    pub skips_fence: bool,
}

impl JournalConfig {
    pub(crate) fn default_level(&self) -> DurabilityLevel {
        if self.defaults_to_store {
            DurabilityLevel::Store
        } else {
            self.default.into()
        }
    }

    /// The members of a group share one level: `ceph` if any has it, or else `store` if any has that.
    pub(crate) fn mode_of<W: World>(&self, volumes: &[Volume<W>]) -> DurabilityLevel {
        let has = |level| {
            volumes.iter().any(|it| {
                it.durability_setting()
                    .map_or(self.default_level(), level_of)
                    == level
            })
        };
        [DurabilityLevel::Ceph, DurabilityLevel::Store]
            .into_iter()
            .find(|it| has(*it))
            .unwrap_or_default()
    }
}

/// The journal of one export or group.
#[derive(Debug)]
pub(crate) struct Journal<W: World> {
    /// Sorted by volume ID.
    members: Vec<Member<W>>,
    /// Unknown until the root has been read.
    mode: Cell<Option<DurabilityLevel>>,
    /// For members without a setting.
    default_level: DurabilityLevel,
    /// A request has chosen the mode. Otherwise a member with a lower level keeps that in its root, for when it leaves the group.
    is_mode_of_all: Cell<bool>,
    /// The durability to publish with the first cut that reaches each member's `base`.
    next: Cell<Option<Option<DurabilitySetting>>>,
    /// The root's durability was written by this journal, not by an earlier process or owner.
    owns_root: Cell<bool>,
    /// Entries not sent yet. `None` outside a session.
    queue: RefCell<Option<VecDeque<Entry>>>,
    queued_bytes: Cell<usize>,
    /// Set during a session in an object store.
    objects: RefCell<Option<writer::Progress>>,
    is_flush_waiting: Cell<bool>,
    is_closed: Cell<bool>,
    state: RefCell<DurabilityStatus>,
    /// Wakes the writer task.
    work: Notify,
    /// Wakes everything that waits for the writer task.
    progress: Notify,
}

#[derive(Debug)]
struct Member<W: World> {
    id: Id,
    export: Weak<Export<W>>,
    /// The last write before this journal existed.
    inherited: Seq,
    base: Cell<Seq>,
    last: Cell<Seq>,
    /// Every write up to here is in the journal or published.
    durable: Cell<Seq>,
}

impl<W: World> Member<W> {
    fn published(&self) -> Seq {
        let state = self.export.upgrade().and_then(|it| it.local_state());
        state.map_or(Seq(0), |it| it.published)
    }
}

impl<W: World> Journal<W> {
    /// Gives newly opened exports a journal, unless their durability is known to be local.
    pub(crate) fn start_if_needed(context: &Rc<ShardContext<W>>, exports: &[Rc<Export<W>>]) {
        let volumes: Option<Vec<_>> = exports.iter().map(|it| it.frames().volume()).collect();
        let locals = exports.iter().filter_map(|it| it.local_state());
        let mut nonces = locals.flat_map(|it| {
            it.intents
                .into_iter()
                .map(|intent| intent.nonce)
                .chain([it.nonce])
        });
        let mode = match volumes {
            Some(volumes) => context.journal.mode_of(&volumes),
            None if nonces.any(|nonce| nonce.0.starts_with(NONCE_MARK)) => DurabilityLevel::Ceph,
            None => context.journal.default_level(),
        };
        if mode != DurabilityLevel::Local {
            Self::start(context, exports);
        }
    }

    /// Returns the journal of these read-write exports, starting it if there is none.
    pub(crate) fn start(context: &Rc<ShardContext<W>>, exports: &[Rc<Export<W>>]) -> Rc<Self> {
        if let Some((journal, _)) = exports.iter().find_map(|it| it.journal.get()) {
            return Rc::clone(journal);
        }
        let mut exports = exports.to_vec();
        exports.sort_by_key(|it| it.local().map(|local| local.id()));
        let members = exports.iter().map(|export| {
            let local = export
                .local_state()
                .expect("a read-write export is in the log");
            Member {
                id: local.id,
                export: Rc::downgrade(export),
                inherited: local.last,
                base: Cell::new(local.last),
                last: Cell::new(local.last),
                durable: Cell::new(Seq(0)),
            }
        });
        let journal = Rc::new(Self {
            members: members.collect(),
            mode: Cell::new(None),
            default_level: context.journal.default_level(),
            is_mode_of_all: Cell::new(false),
            objects: RefCell::new(None),
            next: Cell::new(None),
            owns_root: Cell::new(false),
            queue: RefCell::new(None),
            queued_bytes: Cell::new(0),
            is_flush_waiting: Cell::new(false),
            is_closed: Cell::new(false),
            state: RefCell::default(),
            work: Notify::new(),
            progress: Notify::new(),
        });
        for (member, export) in (0..).zip(&exports) {
            export.journal.get_or_init(|| (Rc::clone(&journal), member));
        }
        writer::spawn(context, &journal, exports);
        journal
    }

    pub(crate) fn set_mode_of_all(&self, mode: DurabilityLevel) {
        self.is_mode_of_all.set(true);
        self.set_mode(mode);
        // The mode may be the same, and only the roots of some members lack it.
        let lead = self.members[0].export.upgrade();
        if let Some(lead) =
            lead.filter(|_| self.next.get().is_some_and(|next| !self.roots_have(next)))
        {
            lead.orders.carry();
        }
    }

    fn set_mode(&self, mode: DurabilityLevel) {
        self.mode.set(Some(mode));
        self.work.notify_one();
        self.progress.notify_waiters();
    }

    pub(crate) fn mode(&self) -> DurabilityLevel {
        self.mode.get().unwrap_or(DurabilityLevel::Ceph)
    }

    /// The level for a sync's nonce. After a switch to `local`, the writer may still wait to publish an earlier level,
    /// which only a marked nonce can carry.
    pub(crate) fn nonce_level(&self) -> DurabilityLevel {
        match (self.mode(), self.next.get().flatten()) {
            (DurabilityLevel::Local, Some(pending)) => level_of(pending),
            (mode, _) => mode,
        }
    }

    pub(crate) fn waits_for_store(&self) -> bool {
        self.mode() == DurabilityLevel::Store && !self.state.borrow().journaling
    }

    /// Makes the publish that covers the writes so far end a session in an object store.
    pub(super) fn stop_store_session(&self) {
        // Only a later flush may start the next one.
        if self.mode() == DurabilityLevel::Store {
            self.is_flush_waiting.set(false);
        }
        if self.objects.borrow().is_some() {
            self.stop_appending();
            self.stage(Some(DurabilitySetting::Store));
            self.work.notify_one();
        }
    }

    /// Flushes then wait for publishes.
    fn stop_appending(&self) {
        self.queue.take();
        self.objects.take();
        self.queued_bytes.set(0);
        self.state.borrow_mut().journaling = false;
        self.progress.notify_waiters();
    }

    /// The first publish that covers the writes so far records this durability.
    fn stage(&self, durability: Option<DurabilitySetting>) {
        self.next.set(Some(durability));
        self.members
            .iter()
            .for_each(|it| it.base.set(it.last.get()));
    }

    /// Whether the root has this mode, and no change to another one is pending.
    pub(crate) fn is_recorded(&self, mode: DurabilityLevel) -> bool {
        self.next.get().is_some_and(|next| {
            self.roots_have(next) && next.map_or(DurabilityLevel::Local, level_of) == mode
        })
    }

    pub(crate) fn document(&self) -> DurabilityStatus {
        let mut document = self.state.borrow().clone();
        document.durability = self.mode();
        document
    }

    /// Called for each write, in log order.
    pub(super) fn record(
        &self,
        member: u8,
        seq: Seq,
        offset: u64,
        content: impl FnOnce() -> Content,
    ) {
        let previous = self.members[usize::from(member)].last.replace(seq);
        if let Some(queue) = &mut *self.queue.borrow_mut() {
            let entry = Entry {
                member,
                previous,
                seq,
                offset,
                content: content(),
            };
            self.queued_bytes
                .update(|bytes| bytes + entry.encoded_len());
            queue.push_back(entry);
            let last = self.members.iter().map(|it| it.last.get());
            if let Some(objects) = &mut *self.objects.borrow_mut()
                && objects.overflows(self.queued_bytes.get(), last)
            {
                queue.clear();
                self.queued_bytes.set(0);
                self.work.notify_one();
            }
            if self.queued_bytes.get() >= SEND_BYTES_MIN {
                self.work.notify_one();
            }
        }
    }

    pub(super) fn is_backlogged(&self) -> bool {
        self.queued_bytes.get() > QUEUED_BYTES_MAX
    }

    /// Slows a writer to the speed of Ceph, or of the store if the journal is full or stalled.
    pub(super) async fn throttle(&self, export: &Export<W>) {
        self.wait(export, || {
            self.drop_published();
            !self.is_backlogged()
        })
        .await;
    }

    /// Waits until the member's writes so far would survive the loss of this node. False if the export ends first.
    pub(super) async fn flush(&self, export: &Export<W>, member: u8) -> bool {
        let member = &self.members[usize::from(member)];
        let target = member.last.get();
        let is_safe = || {
            let is_stored = member.durable.get() >= target || member.published() >= target;
            is_stored && !export.is_pending_fork() && !self.has_inherited_session()
                || self.mode() == DurabilityLevel::Local && self.is_recorded(DurabilityLevel::Local)
        };
        if !is_safe() {
            self.is_flush_waiting.set(true);
            if let Some(objects) = &mut *self.objects.borrow_mut() {
                objects.note_flush();
            }
            self.work.notify_one();
            let fell_back = self.wait(export, &is_safe).await;
            self.state.borrow_mut().fallback_flushes +=
                u64::from(fell_back && self.mode() != DurabilityLevel::Local);
        }
        is_safe()
    }

    /// Waits for `is_done` or the end of the export. Returns whether a publish was requested.
    async fn wait(&self, export: &Export<W>, is_done: impl Fn() -> bool) -> bool {
        let world = export.world();
        let (mut deadline, mut fell_back) = (world.now() + FALLBACK_AFTER, false);
        while !is_done() && export.halted().is_none() && !export.stops() {
            if !self.state.borrow().journaling || world.now() >= deadline {
                (deadline, fell_back) = (world.now() + FALLBACK_AFTER, true);
                self.request_publish();
            }
            race(
                race(self.progress.notified(), export.orders.news.notified()),
                world.sleep_until(deadline),
            )
            .await;
        }
        fell_back
    }

    fn request_publish(&self) {
        for member in &self.members {
            let Some(export) = member.export.upgrade() else {
                continue;
            };
            export.orders.drain(member.last.get());
            if self.has_inherited_session() && export.root().is_some() {
                export.orders.carry();
            }
        }
    }

    fn drop_published(&self) {
        let published: Vec<Seq> = self.members.iter().map(Member::published).collect();
        let mut queue = self.queue.borrow_mut();
        let Some(queue) = queue.as_mut() else { return };
        while let Some(entry) = queue.pop_front_if(|it| it.seq <= published[usize::from(it.member)])
        {
            self.queued_bytes
                .update(|bytes| bytes - entry.encoded_len());
        }
    }

    /// `None` until the store has been reached.
    fn volumes(&self) -> Option<Vec<Volume<W>>> {
        let exports = self
            .members
            .iter()
            .map(|it| it.export.upgrade().filter(|it| !it.is_pending_fork()));
        exports.map(|export| export?.frames().volume()).collect()
    }

    fn roots_have(&self, durability: Option<DurabilitySetting>) -> bool {
        self.volumes().is_some_and(|all| {
            all.iter().all(|it| {
                with_first_batch(it.durability_setting(), 0) == self.setting_of(it, durability)
            })
        })
    }

    /// What a member's root records when the journal has this durability.
    fn setting_of(
        &self,
        volume: &Volume<W>,
        durability: Option<DurabilitySetting>,
    ) -> Option<DurabilitySetting> {
        let own = volume.durability_setting();
        let level =
            |setting: Option<DurabilitySetting>| setting.map_or(self.default_level, level_of);
        if self.is_mode_of_all.get() || level(own) == level(durability) {
            durability
        } else {
            own.map(DurabilitySetting::without_session)
        }
    }

    /// Whether the root may name an earlier process's session. After a power loss, that session can hold unflushed writes
    /// which the log lost and whose sequence numbers are being reused.
    pub(crate) fn has_inherited_session(&self) -> bool {
        !self.owns_root.get()
            && self.volumes().is_none_or(|all| {
                takeover::session(&all).is_some() || store_session(&all).is_some()
            })
    }

    /// Chooses the durability for a publish of these cuts. A session ends only with a cut that has all of its writes.
    pub(crate) fn before_publish(&self, nonce: Id, cuts: &[(Id, Seq)]) {
        // A sync that began before the switch has an unmarked nonce, so a restart would not know of the new durability.
        let fits_nonce = |next: Option<DurabilitySetting>| {
            nonce.0.starts_with(NONCE_MARK) || next.is_none_or(|it| it == DurabilitySetting::Local)
        };
        let reaches = |seq: fn(&Member<W>) -> Seq| {
            self.members
                .iter()
                .all(|it| cuts.iter().any(|(id, cut)| *id == it.id && *cut >= seq(it)))
        };
        let cut_of = |member: &Member<W>| {
            cuts.iter()
                .find(|(id, _)| *id == member.id)
                .map_or(Seq(0), |(_, cut)| *cut)
        };
        let ordered = Vec::from_iter(self.members.iter().map(cut_of));
        let first = self
            .objects
            .borrow()
            .as_ref()
            .map_or(0, |it| it.first_after(&ordered));
        let is_inherited = self.has_inherited_session();
        for volume in self.volumes().into_iter().flatten() {
            let own = volume.durability_setting();
            volume.stage_durability_setting(match self.next.get() {
                Some(next) if fits_nonce(next) && reaches(|it| it.base.get()) => {
                    with_first_batch(self.setting_of(&volume, next), first)
                }
                _ if is_inherited && reaches(|it| it.inherited) => {
                    own.map(DurabilitySetting::without_session)
                }
                // A failed attempt may have staged a change that needs its own, later cut.
                _ => own,
            });
        }
    }

    /// Gives the writer task a moment to delete the objects, because the process may exit right after a detach.
    pub(crate) async fn wait_closed(&self, world: &W) {
        let deadline = world.now() + FALLBACK_AFTER;
        while !self.is_closed.get()
            && let First::Left(()) =
                race(self.progress.notified(), world.sleep_until(deadline)).await
        {}
    }
}

fn level_of(setting: DurabilitySetting) -> DurabilityLevel {
    match setting {
        DurabilitySetting::Local => DurabilityLevel::Local,
        DurabilitySetting::Ceph(_) => DurabilityLevel::Ceph,
        _ => DurabilityLevel::Store,
    }
}

fn with_first_batch(
    mut setting: Option<DurabilitySetting>,
    first: u32,
) -> Option<DurabilitySetting> {
    if let Some(DurabilitySetting::StoreJournal(session)) = &mut setting {
        session.first = first;
    }
    setting
}

/// `lead` is the volume, or the member with the lowest ID.
fn store_journal<W: World>(
    context: &ShardContext<W>,
    lead: &Volume<W>,
    session: StoreSession,
) -> Result<StoreJournal<W>, String> {
    let bucket = if session.is_separate {
        let missing = "it is in another bucket, and this node has no `journal.url`";
        context.journal_bucket.clone().ok_or(missing)?
    } else {
        lead.journal_bucket()
    };
    Ok(bucket.journal(lead.root().volume, session))
}

/// A fresh nonce for a root change.
pub(crate) fn nonce(world: &impl World, mode: DurabilityLevel) -> Id {
    let mut nonce = world.random_id();
    if mode != DurabilityLevel::Local {
        nonce[..NONCE_MARK.len()].copy_from_slice(NONCE_MARK);
    }
    Id(nonce)
}

fn store<W: World>(context: &ShardContext<W>) -> Result<&dyn JournalStore, String> {
    context
        .journal
        .store
        .as_deref()
        .ok_or_else(|| "this node has no journal pool; set `ceph.pool`".to_owned())
}

/// Identifies the configured pool, connecting to it if needed.
pub(crate) async fn pool_id<W: World>(context: &ShardContext<W>) -> Result<[u8; 16], String> {
    let identity = store(context)?
        .identity()
        .await
        .map_err(|error| error.message)?;
    Ok(*blake3::hash(identity.as_bytes())
        .as_bytes()
        .first_chunk()
        .expect("16 of 32"))
}

/// A group's objects are named after its lowest volume ID.
fn object_names(volume: Id) -> [String; OBJECTS] {
    std::array::from_fn(|number| format!("journal.{volume}.{number}"))
}
