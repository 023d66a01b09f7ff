//! Maps names to open exports, and admits or rejects clients.
//!
//! Each name has a lock (a "door") that serializes changes to the export it refers to. A change to a group takes the
//! locks of all its members. Connecting to an export that is in use does not contact the store.

mod refusals;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use world::sync::{OwnedSemaphorePermit, Semaphore};
use world::{Peer, World};

use glidefs_nbd::device::{Access, ConnectError, Exports, Look, Resumed, Session};
use glidefs_volume::{GUESTS_MAX, Members, RootView, Volume};
use world::race::race;

use super::clients::Sharing;
use super::clients::departed::{Content, Departed, DepartedClients};
use super::clients::session;
use super::connection::Connection;
use super::context::ShardContext;
use super::context::lazy_bucket::Asked;
use super::group::Door;
use super::open::Opening;
use super::open::confirm::confirm;
use super::open::decide::{Plan, Seen};
use super::open::options::{OpenOptions, Purpose};
use super::open::refusals::refused;
use super::prefetch::{hot, warm_up};
use super::{Export, Role};
pub(crate) use refusals::check_name;
pub(super) use refusals::left_running;
use refusals::{anothers, regrouped, still_used};

/// Attempts to open a volume whose group membership keeps changing.
const GROUPS_MAX: u32 = 8;
/// Timeout for checking with the store that this node still owns an idle export.
const LOOK_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long after a promote with a generation a connection needs no further check with the store.
const PLACED_FOR: Duration = Duration::from_secs(10);

/// Connections from one client to one export: far below the server's limit, so that one guest cannot lock out the
/// others.
const CONNECTIONS_OF_ONE_MAX: u32 = 1024;

/// Delay before rejecting a stale or foreign guest, to throttle its retries.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// Per shard. Beyond this, the lowest generation is forgotten.
const ADMITTED_GUESTS_MAX: usize = 16_384;

/// Whether `make_way` had to wait for another member's export to close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    IsFree,
    Waited,
}

/// The exports of one shard.
#[derive(Debug)]
pub struct Registry<W: World> {
    context: Rc<ShardContext<W>>,
    open: RefCell<BTreeMap<String, Rc<Export<W>>>>,
    doors: RefCell<BTreeMap<String, Weak<Semaphore>>>,
    opens_since_sweep: Cell<usize>,
    locks_since_sweep: Cell<usize>,
    former: Rc<DepartedClients>,
    /// Read-only exports that clients connected to. One name can have several, each at its own cut.
    read_only: RefCell<Vec<std::rc::Weak<Export<W>>>>,
    prepares_on_connect: Cell<bool>,
    /// For hot-plugged disks: maps an export's generation and name to the generation of the VM that may connect.
    guests: RefCell<BTreeMap<(u64, String), u64>>,
}

impl<W: World> Registry<W> {
    pub(crate) fn new(context: Rc<ShardContext<W>>, departed: &[Departed]) -> Self {
        Self {
            context,
            open: RefCell::default(),
            doors: RefCell::default(),
            opens_since_sweep: Cell::new(0),
            locks_since_sweep: Cell::new(0),
            former: Rc::new(DepartedClients::of(departed)),
            read_only: RefCell::default(),
            prepares_on_connect: Cell::new(false),
            guests: RefCell::default(),
        }
    }

    /// Makes a connect to another node's volume act as `prepare`: the export is announced writable, and writes wait for a promote.
    pub fn prepare_on_connect(&self) {
        self.prepares_on_connect.set(true);
    }

    /// Moves the read-only connections to a volume over to its promoted export (rule 23).
    pub(crate) fn move_readers_to(&self, promoted: &Rc<Export<W>>) {
        let volume = |export: &Export<W>| export.root().map(|root| root.volume);
        for reader in self
            .read_only
            .borrow()
            .iter()
            .filter_map(std::rc::Weak::upgrade)
        {
            let is_same = reader.name() == promoted.name() && volume(&reader) == volume(promoted);
            let is_used = reader.role() == Role::ReadOnly && reader.clients.count() > 0;
            if is_same && is_used && reader.size_bytes() <= promoted.size_bytes() {
                reader.give_way(promoted);
                hot::start(&self.context, promoted);
            }
        }
    }

    pub(crate) fn context(&self) -> &Rc<ShardContext<W>> {
        &self.context
    }

    pub(crate) fn former(&self) -> &DepartedClients {
        &self.former
    }

    /// Open exports, by name.
    pub(crate) fn exports(&self) -> Vec<Rc<Export<W>>> {
        self.let_go();
        self.open.borrow().values().map(Rc::clone).collect()
    }

    /// The departed clients that the next process must check. Omits those that are still connected or whose content is
    /// unchanged.
    pub fn departed(&self) -> Vec<Departed> {
        let exports = self.exports();
        let owned = exports.iter().filter(|it| it.role() == Role::ReadWrite);
        let owned = owned.filter_map(|it| it.content().map(|now| (now.volume, (now, it))));
        let owned: BTreeMap<_, _> = owned.collect();
        self.former.departed(|peer, known| {
            let open = owned.get(&known.volume);
            open.is_some_and(|(now, it)| now.is_still(known) || it.clients.count_of(peer) > 0)
        })
    }

    /// Drops exports that have ended and have no clients, which frees their maps.
    fn let_go(&self) {
        let mut open = self.open.borrow_mut();
        open.retain(|_name, export| !is_over(export));
    }

    fn let_go_sometimes(&self) {
        let count = self.open.borrow().len();
        if is_sweep_due(&self.opens_since_sweep, count) {
            self.let_go();
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<Rc<Export<W>>> {
        let mut open = self.open.borrow_mut();
        if open.get(name).is_some_and(|export| is_over(export)) {
            open.remove(name);
        }
        open.get(name).cloned()
    }

    /// The stored volume of an export that is open for writing here.
    pub(crate) fn owned_volume(&self, name: &str) -> Option<Volume<W>> {
        self.get(name)
            .filter(|it| it.role() == Role::ReadWrite)?
            .frames()
            .volume()
    }

    /// Locks a name. Hold the guard for the whole change.
    pub(crate) async fn door(&self, name: &str) -> Door {
        let permit = self.semaphore(name).acquire_owned().await;
        Door {
            permits: vec![permit.expect("never closed")],
            names: vec![name.to_owned()],
            together: vec![name.to_owned()],
        }
    }

    /// Locks several names, which need not form a group.
    pub(crate) async fn doors(&self, names: &[String]) -> Door {
        let mut door = Door::default();
        self.widen(&mut door, names).await;
        door.together.clear();
        door
    }

    /// Extends `door` to the locks of all members of a group. Returns false if it had to wait, in which case the caller
    /// must reread any state.
    pub(crate) async fn widen(&self, door: &mut Door, names: &[String]) -> bool {
        door.together = names.to_vec();
        let lacking = names.iter().filter(|name| !door.names.contains(name));
        let lacking: Vec<String> = lacking.cloned().collect();
        let now = lacking.iter().map(|name| self.semaphore(name));
        let now: Result<Vec<OwnedSemaphorePermit>, _> =
            now.map(Semaphore::try_acquire_owned).collect();
        if let Ok(now) = now {
            door.permits.extend(now);
            door.names.extend(lacking);
            return true;
        }
        let mut all: BTreeSet<String> = std::mem::take(&mut door.names).into_iter().collect();
        all.extend(lacking);
        // Release all locks and retake them in name order, to avoid a deadlock.
        door.permits.clear();
        for name in all {
            let permit = self.semaphore(&name).acquire_owned().await;
            door.permits.push(permit.expect("never closed"));
            door.names.push(name);
        }
        false
    }

    fn semaphore(&self, name: &str) -> Arc<Semaphore> {
        let mut doors = self.doors.borrow_mut();
        if is_sweep_due(&self.locks_since_sweep, doors.len()) {
            doors.retain(|_name, door| door.strong_count() > 0);
        }
        let door = doors.get(name).and_then(Weak::upgrade);
        door.unwrap_or_else(|| {
            let door = Arc::new(Semaphore::new(1));
            doors.insert(name.to_owned(), Arc::downgrade(&door));
            door
        })
    }

    /// Reads a volume from the store, and returns it with the locks of all members of its group.
    pub(crate) async fn ask_behind_doors(
        &self,
        name: &str,
    ) -> Result<(Door, Asked<Volume<W>>), ConnectError> {
        let mut door = self.door(name).await;
        for _ in 0..GROUPS_MAX {
            let asked = Box::pin(self.context.lazy_bucket.ask(name)).await;
            let names = Box::pin(self.context.names_seen(name, &asked.seen)).await?;
            if self.widen(&mut door, &names).await {
                return Ok((door, asked));
            }
        }
        Err(regrouped(name))
    }

    /// Returns the export with this name, first opening it and its group if needed. The caller holds the name's lock,
    /// which this extends to the group.
    pub(crate) async fn opened(
        &self,
        door: &mut Door,
        name: &str,
        options: OpenOptions,
    ) -> Result<Rc<Export<W>>, ConnectError> {
        let mut asked = None;
        for _ in 0..GROUPS_MAX {
            let opening = self.open(&door.together, name, options, asked.take());
            let opening = Box::pin(opening).await?;
            match opening {
                Opening::Opened(exports) => {
                    let first = exports.into_iter().next();
                    return Ok(first.expect("what was asked for is among them"));
                }
                Opening::Needs(names, seen) => {
                    let before = self.get(name);
                    let is_current = self.widen(door, &names).await;
                    if options.purpose == Purpose::Prepare
                        && let Some(export) = self.prepared_since(name, &seen.seen, before)
                    {
                        return Ok(export);
                    }
                    asked = is_current.then_some(*seen);
                }
            }
        }
        Err(regrouped(name))
    }

    /// The export, if it is prepared at this root or has replaced `before`. Concurrent prepares of a group's members then
    /// share one open, however often the owner publishes.
    fn prepared_since(
        &self,
        name: &str,
        seen: &Seen,
        before: Option<Rc<Export<W>>>,
    ) -> Option<Rc<Export<W>>> {
        let export = self.get(name).filter(|it| it.role() == Role::Prepared)?;
        let is_new = before.is_none_or(|it| !Rc::ptr_eq(&it, &export));
        let is_same = matches!(seen, Seen::Root(seen) if export.root().as_ref() == Some(seen));
        // Restarts the time for which it stays open without clients.
        export.orders.news.notify_waiters();
        (is_new || is_same).then_some(export)
    }

    /// One attempt to open. The requested export comes first in the result.
    ///
    /// `together` lists the group's members as last read. `asked` is the result of that read, if it is still current.
    async fn open(
        &self,
        together: &[String],
        name: &str,
        options: OpenOptions,
        mut asked: Option<Asked<Members<W>>>,
    ) -> Result<Opening<W>, ConnectError> {
        let mut options = OpenOptions {
            prepared: options.prepared || options.purpose == Purpose::Prepare,
            ..options
        };
        if let Some(export) = self.get(name) {
            let is_open = match export.role() {
                Role::ReadWrite => true,
                // An export that an earlier connect prepared may be stale by now, or free to take.
                Role::Prepared if options.purpose == Purpose::Serve => {
                    !options.prepared || export.is_used() || export.warm.document().is_some()
                }
                // A read-only connection sees the cut that is current when it connects. But a group stays at one cut
                // while any member has a reader, or readers would see inconsistent members.
                Role::ReadOnly => {
                    options.purpose == Purpose::Serve && export.has_fellows() && export.is_used()
                }
                Role::Prepared => {
                    options.prepared = true;
                    options.group = export.root().and_then(|it| Some(it.group?.id));
                    false
                }
                Role::Leaving => {
                    self.wait_left(&export).await;
                    false
                }
                Role::Damaged | Role::Closed => false,
                Role::Fenced => {
                    return Err(still_used(
                        &export,
                        "is fenced: the store has a different epoch",
                    ));
                }
                Role::Vanished => return Err(still_used(&export, "has vanished from the store")),
            };
            if is_open {
                return Ok(Opening::Opened(vec![export]));
            }
        }
        for other in together.iter().filter(|other| *other != name) {
            if self.make_way(other, options).await? == Way::Waited {
                asked = None;
            }
        }
        let opened = Box::pin(self.context.open(name, options, together, asked)).await;
        let opening = opened.inspect_err(|error| {
            if let (ConnectError::Unavailable(why), Some(held_back)) =
                (error, self.context.news("unavailable", name))
            {
                tracing::warn!(export = name, why, held_back, "the volume cannot be opened");
            }
        })?;
        Ok(match opening {
            Opening::Opened(exports) => Opening::Opened(vec![self.put_in_place(name, exports)]),
            needs @ Opening::Needs(..) => needs,
        })
    }

    /// Checks that any existing export of another group member can be replaced, and waits for it if it is detaching.
    async fn make_way(&self, other: &str, options: OpenOptions) -> Result<Way, ConnectError> {
        let Some(export) = self.get(other) else {
            return Ok(Way::IsFree);
        };
        match export.role() {
            Role::Prepared | Role::Damaged | Role::Closed => Ok(Way::IsFree),
            Role::Leaving => {
                self.wait_left(&export).await;
                Ok(Way::Waited)
            }
            Role::ReadOnly if options.purpose == Purpose::Serve && export.is_used() => {
                Err(still_used(
                    &export,
                    "is still serving its state from before it joined this group",
                ))
            }
            Role::ReadOnly => Ok(Way::IsFree),
            // It was opened standalone, and another node has since put it in a group. The store makes it notice.
            Role::ReadWrite => {
                Box::pin(confirm(&self.context, &export)).await?;
                match self.get(other) {
                    None => Ok(Way::Waited),
                    Some(_) => Err(ConnectError::Unavailable(format!(
                        "export `{other}`, a member of the same group, is still open separately on this node; try again shortly"
                    ))),
                }
            }
            Role::Fenced => Err(still_used(
                &export,
                "is fenced: the store has a different epoch",
            )),
            Role::Vanished => Err(still_used(&export, "has vanished from the store")),
        }
    }

    /// Registers newly opened exports under their names. Returns the requested one, or the existing export if that is
    /// equivalent.
    fn put_in_place(&self, name: &str, exports: Vec<Rc<Export<W>>>) -> Rc<Export<W>> {
        let found = exports.iter().find(|export| export.name() == name);
        let asked = Rc::clone(found.expect("what was asked for is opened"));
        if let Some(before) = self.get(name) {
            let is_same = before.root().map(|r| r.etag) == asked.root().map(|r| r.etag);
            if is_same && before.role() == asked.role() && asked.role() != Role::ReadWrite {
                exports.iter().for_each(|export| export.end(Role::Closed));
                return before;
            }
        }
        if asked.role() == Role::ReadOnly && exports.iter().any(|it| self.is_shown(it)) {
            // Give the caller the newest state without registering it, so that new clients see the same cut as current
            // ones.
            return asked;
        }
        // Clean up here, because if names are never reused, nothing else may look up the ended exports.
        self.let_go_sometimes();
        for export in exports {
            let before = self.get(export.name());
            if let Some(before) = before.filter(|it| it.role() == Role::Prepared) {
                before.give_way(&export);
                if export.role() == Role::Prepared {
                    warm_up::go_on(&self.context, &before, &export);
                }
                hot::start(&self.context, &export);
            }
            let name = export.name().to_owned();
            self.context.siblings.keep(&name);
            self.open.borrow_mut().insert(name, export);
        }
        asked
    }

    /// Whether clients are still reading this export's group at an earlier cut.
    fn is_shown(&self, export: &Export<W>) -> bool {
        let before = self.get(export.name());
        export.has_fellows() && before.is_some_and(|it| it.role() == Role::ReadOnly && it.is_used())
    }

    /// Opens a snapshot as a permanently read-only export, or reuses the open one.
    async fn snapshot(&self, volume: &str, snapshot: &str) -> Result<Rc<Export<W>>, ConnectError> {
        let name = format!("{volume}@{snapshot}");
        let owner = self.just_placed(volume).and_then(|it| it.frames().volume());
        // Look it up every time: the snapshot may have been deleted, or its name reused. Connections do this concurrently.
        let opened = Box::pin(
            self.context
                .open_snapshot_of(volume, snapshot, owner.as_ref()),
        )
        .await?;
        let _door = self.door(&name).await;
        if self.context.closing.get() {
            return Err(ConnectError::ShuttingDown);
        }
        let position = |root: RootView| (root.volume, root.cut_epoch, root.cut, root.cut_time);
        if let Some(before) = self.get(&name)
            && before.root().map(position) == Some(position(opened.root()))
        {
            return Ok(before);
        }
        let owner = self.just_placed(volume).and_then(|it| it.frames().volume());
        let export = Box::pin(self.context.snapshot_export(&name, opened, owner.as_ref())).await?;
        self.let_go_sometimes();
        self.open.borrow_mut().insert(name, Rc::clone(&export));
        Ok(export)
    }

    /// The export, if the orchestrator that runs this server's guests has just placed it here. That promote has confirmed the
    /// ownership for the connections of the start, and the orchestrator stops a guest that loses its disks (rule 33).
    fn just_placed(&self, name: &str) -> Option<Rc<Export<W>>> {
        self.context.config.guest_users_from?;
        let export = self.get(name).filter(|it| it.role() == Role::ReadWrite)?;
        (self.context.world.now() < export.placed_at.get()? + PLACED_FOR).then_some(export)
    }

    /// Removes an export whose sync task has ended, with the rest of its group.
    pub(crate) fn remove(&self, name: &str) {
        let removed = self.open.borrow_mut().remove(name);
        let Some(removed) = removed else {
            return;
        };
        let fellows = removed.together();
        let mut open = self.open.borrow_mut();
        for fellow in fellows {
            if open
                .get(fellow.name())
                .is_some_and(|it| Rc::ptr_eq(it, &fellow))
            {
                open.remove(fellow.name());
            }
        }
    }

    /// Waits for a detach in progress, which either completes or is abandoned at its next failure.
    pub(crate) async fn wait_left(&self, export: &Export<W>) {
        export.orders.stay();
        loop {
            let news = export.orders.news.notified();
            if export.role() != Role::Leaving {
                return;
            }
            news.await;
        }
    }

    /// The client's offset in the VM uid range, if it is a VM.
    fn guest(&self, peer: &Peer) -> Option<u64> {
        let (Peer::Process { uid, .. } | Peer::Hidden { uid, .. }) = peer else {
            return None;
        };
        let first = self.context.config.guest_users_from?;
        uid.checked_sub(first).map(u64::from)
    }

    /// Lets a VM of an older generation connect to the export. Kept only in memory, so the orchestrator repeats the
    /// request.
    pub(crate) fn admit_guest(&self, name: &str, generation: u64, guest_generation: u64) {
        let mut guests = self.guests.borrow_mut();
        guests.insert((generation, name.to_owned()), guest_generation);
        if guests.len() > ADMITTED_GUESTS_MAX {
            guests.pop_first();
        }
    }

    /// Whether the VM belongs to the export's placement. A VM's uid is derived from its placement's generation.
    fn is_of(&self, guest: u64, name: &str, generation: u64) -> bool {
        let admitted = self
            .guests
            .borrow()
            .get(&(generation, name.to_owned()))
            .copied();
        guest == admitted.unwrap_or(generation) % u64::from(GUESTS_MAX)
    }

    /// Whether the client is a VM of a different placement than the export's. False if either is unknown.
    fn is_anothers(&self, export: &Export<W>, peer: &Peer) -> bool {
        let published = export.root().map(|root| root.generation);
        let generation = export.orders.generation().max(published);
        let guest = self.guest(peer).zip(generation);
        guest.is_some_and(|(guest, generation)| !self.is_of(guest, export.name(), generation))
    }

    /// Whether the volume has changed since this client last saw it. A client that is still connected has seen every
    /// write.
    fn knows_older(&self, export: &Export<W>, peer: &Peer) -> bool {
        if export.role() == Role::Prepared {
            // Another node is still writing the volume, and the real migration target has never been connected to it.
            let root = export.root();
            return root.is_some_and(|root| self.former.known(peer, root.volume).is_some());
        }
        let is_owner = export.role() == Role::ReadWrite && export.clients.count_of(peer) == 0;
        let Some(content) = export.content().filter(|_| is_owner) else {
            return false;
        };
        let known = self.former.known(peer, content.volume);
        known.is_some_and(|known| !content.is_still(&known))
    }

    /// Runs the checks of `is_anothers` and `knows_older` on a closed export, before taking ownership. Otherwise a
    /// stale or escaped guest could keep the volume from its rightful owner by reconnecting repeatedly.
    async fn would_be_refused(&self, name: &str, peer: &Peer) -> Option<ConnectError> {
        let is_open = self.get(name).is_some_and(|it| it.role() != Role::Closed);
        let is_former =
            self.context.config.sharing == Sharing::OneClient && self.former.knows(peer);
        let guest = self.guest(peer);
        if is_open || !is_former && guest.is_none() {
            return None;
        }
        // A volume that is resumed without the store is checked once it is open.
        self.context.reaches_store_for(name).await.ok()?;
        let seen = Box::pin(self.context.lazy_bucket.ask(name)).await.seen;
        let generation = match &seen {
            Seen::Root(root) => root.generation,
            Seen::Absent | Seen::Unreachable(_) | Seen::Unreadable(_) => 0,
        };
        if guest.is_some_and(|guest| generation > 0 && !self.is_of(guest, name, generation)) {
            return Some(anothers(name, peer));
        }
        let is_older = is_former && self.would_know_older(name, peer, seen);
        is_older.then(|| left_running(name, peer))
    }

    fn would_know_older(&self, name: &str, peer: &Peer, seen: Seen) -> bool {
        // A volume that another node owns opens read-only, so a stale client cannot write to it.
        let is_taken = matches!(
            self.context.plan(name, self.create_wish(), &seen),
            Plan::Take { .. }
        );
        let Seen::Root(root) = seen else {
            return false;
        };
        let local = self.context.local_volume(name, Some(&root));
        let content = Content {
            volume: root.volume,
            epoch: root.cut_epoch,
            last: root.cut,
            is_stored: true,
        };
        let known = self.former.known(peer, root.volume);
        let is_older = known.is_some_and(|known| !content.is_still(&known));
        // If the log has writes beyond the root, the check happens once the export is open.
        is_taken && is_older && local.is_none_or(|local| local.last <= root.cut)
    }

    fn admit(&self, export: Rc<Export<W>>, peer: &Peer) -> Result<Rc<Connection<W>>, ConnectError> {
        if self.is_anothers(&export, peer) {
            return Err(anothers(export.name(), peer));
        }
        let one = self.context.config.sharing == Sharing::OneClient;
        if let (true, Access::ReadWrite, Some(other)) = (
            one,
            Connection::access_to(&export),
            export.clients.other_than(peer),
        ) {
            let other = match Session::is_peer(&other) {
                true => "a block device on this node".to_owned(),
                false => other.to_string(),
            };
            return Err(ConnectError::Refused(format!(
                "export `{}` is in use by {other}; two clients would corrupt each other's filesystem (set `shared = true` under [servers.nbd] if your filesystem supports shared disks)",
                export.name()
            )));
        }
        if export.clients.count_of(peer) >= CONNECTIONS_OF_ONE_MAX {
            return Err(ConnectError::Refused(format!(
                "{peer} has reached the limit of {CONNECTIONS_OF_ONE_MAX} connections to export `{}`; close some first",
                export.name()
            )));
        }
        if one && self.knows_older(&export, peer) {
            return Err(left_running(export.name(), peer));
        }
        if export.role() == Role::ReadOnly {
            let mut read_only = self.read_only.borrow_mut();
            read_only.retain(|it| it.upgrade().is_some_and(|it| !Rc::ptr_eq(&it, &export)));
            read_only.push(Rc::downgrade(&export));
        }
        hot::start(&self.context, &export);
        Ok(Rc::new(Connection::new(
            export,
            peer,
            &self.former,
            &self.context,
        )))
    }

    /// Confirms ownership before a client connects to an idle export, which would not notice a takeover by itself.
    /// Otherwise the client could read stale data and get acknowledgements for writes that can never be published.
    ///
    /// This applies even just after the last disconnect, because a guest may have migrated away, been put to sleep
    /// there and been woken here. An unavailable store fails fast, and a hung one is cut off by a timeout (rule 14).
    /// The check is skipped for a volume that the orchestrator has just placed here.
    async fn look_again(&self, name: &str) {
        let idle = self
            .get(name)
            .filter(|export| export.role() == Role::ReadWrite && export.clients.count() == 0);
        if let Some(export) = idle.filter(|_| self.just_placed(name).is_none()) {
            let confirmed = Box::pin(confirm(&self.context, &export));
            // An inconclusive check does not reject the client: the export continues as it would after a restart.
            race(confirmed, self.context.world.sleep(LOOK_WAIT_MAX)).await;
        }
    }

    fn create_wish(&self) -> OpenOptions {
        OpenOptions {
            create_bytes: self.context.config.create_bytes,
            prepared: self.prepares_on_connect.get(),
            ..OpenOptions::default()
        }
    }
}

impl<W: World> Exports for Registry<W> {
    type Device = Connection<W>;

    async fn connect(&self, name: &str, peer: &Peer) -> Result<Rc<Connection<W>>, ConnectError> {
        if let Some((volume, snapshot)) = name.split_once('@') {
            let export = Box::pin(self.snapshot(volume, snapshot)).await?;
            return self.admit(export, peer);
        }
        self.look_again(name).await;
        self.reconnect(name, peer).await
    }

    async fn resume(
        &self,
        name: &str,
        peer: &Peer,
        token: &[u8],
    ) -> Result<Resumed<Connection<W>>, ConnectError> {
        session::resume(self, name, peer, token).await
    }

    /// Skips the ownership check: the client was connected until a moment ago, and a delay could let another client in
    /// first.
    async fn reconnect(&self, name: &str, peer: &Peer) -> Result<Rc<Connection<W>>, ConnectError> {
        check_name(name)?;
        let mut door = self.door(name).await;
        if self.context.closing.get() {
            return Err(ConnectError::ShuttingDown);
        }
        if let Some(why) = Box::pin(self.would_be_refused(name, peer)).await {
            drop(door);
            // Throttle the client, which may retry at once and costs a store request each time.
            self.context.world.sleep(REFUSED_PAUSE).await;
            return Err(why);
        }
        let export = Box::pin(self.opened(&mut door, name, self.create_wish())).await?;
        // No await between opening and admitting, because the sync task may detach an export that has no clients.
        self.admit(export, peer)
    }

    async fn look(&self, name: &str) -> Result<Look, ConnectError> {
        if let Some((volume, snapshot)) = name.split_once('@') {
            let opened = Box::pin(self.context.open_snapshot(volume, snapshot)).await?;
            return Ok(Look {
                size_bytes: opened.root().size_bytes,
                access: Access::ReadOnly,
            });
        }
        check_name(name)?;
        let open = self.get(name);
        if let Some(export) = open.filter(|e| Connection::access_to(e) == Access::ReadWrite) {
            return Ok(Look {
                size_bytes: export.size_bytes(),
                access: Access::ReadWrite,
            });
        }
        let open = self.get(name);
        if let Some(view) = open.filter(|it| it.role() == Role::ReadOnly && it.has_fellows()) {
            // A new connection would get this export.
            return Ok(Look {
                size_bytes: view.size_bytes(),
                access: Access::ReadOnly,
            });
        }
        let seen = Box::pin(self.context.lazy_bucket.ask(name)).await.seen;
        let local_bytes = self.context.local_volume(name, None).map(|l| l.size_bytes);
        let (size_bytes, access) = match (self.context.plan(name, self.create_wish(), &seen), seen)
        {
            (Plan::Refuse(refusal), _) => return Err(refused(name, refusal)),
            (Plan::Create { size_bytes }, _) => (size_bytes, Access::ReadWrite),
            (Plan::ReadOnly, Seen::Root(root)) if self.prepares_on_connect.get() => {
                (root.size_bytes, Access::ReadWrite)
            }
            (Plan::ReadOnly | Plan::Damaged { .. }, Seen::Root(root)) => {
                (root.size_bytes, Access::ReadOnly)
            }
            (_, Seen::Root(root)) => (root.size_bytes, Access::ReadWrite),
            (_, Seen::Absent | Seen::Unreachable(_) | Seen::Unreadable(_)) => {
                let size = local_bytes.expect("only a known volume resumes unasked");
                (size, Access::ReadWrite)
            }
        };
        Ok(Look { size_bytes, access })
    }

    fn elsewhere(&self, name: &str) -> Option<usize> {
        let volume = name.split_once('@').map_or(name, |(volume, _)| volume);
        self.context.siblings.elsewhere(volume)
    }

    async fn names(&self) -> Vec<String> {
        let mut names: Vec<String> = self.open.borrow().keys().cloned().collect();
        names.extend(self.context.cache.volumes().into_iter().map(|l| l.name));
        // Best effort: local volumes must be listed even if the store is down.
        if let Ok(bucket) = self.context.lazy_bucket.bucket().await
            && let Ok(stored) = Box::pin(bucket.names()).await
        {
            names.extend(stored);
        }
        names.sort();
        names.dedup();
        names
    }
}

/// Spaces the sweeps of a table with `len` entries so that each call pays for at most 16 of them.
fn is_sweep_due(calls: &Cell<usize>, len: usize) -> bool {
    calls.update(|calls| if calls >= len / 16 { 0 } else { calls + 1 });
    calls.get() == 0
}

fn is_over<W: World>(export: &Export<W>) -> bool {
    match export.role() {
        // A prepared export is closed by the task that holds its pin.
        Role::ReadWrite | Role::Leaving | Role::Prepared => false,
        Role::Closed => true,
        Role::ReadOnly | Role::Damaged | Role::Fenced | Role::Vanished => !export.is_used(),
    }
}
