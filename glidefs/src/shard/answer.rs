//! Handles control requests, each in its own task.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use world::World;
use world::sync::Semaphore;

use blockcache::{Epoch, Id, LocalVolume, Seq};
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{Limits, RootView, VolumeState};

use crate::control::{
    ControlErrorKind, Envelope, ExportDocument, GroupRequest, OperationDocument, PlacementRequest,
    PutDocument, Reason, Request, RequestError, Responder, ServerDocument,
};
use crate::export::document::{of_export, of_parts, owner_text, to_limits};
use crate::export::group::Scope::Group;
use crate::export::group::{self, Door};
use crate::export::open::confirm::confirm;
use crate::export::open::decide::{Seen, is_forgotten};
use crate::export::open::options::{IfJournalLost::Refuse, OpenOptions, Purpose};
use crate::export::prefetch::{boot, hot};

use crate::export::registry::{Registry, check_name};
use crate::export::{Export, Role};
use crate::shard::errors::{
    conflict, members, no_export, not_published, not_writable, reason_of, refusal, unavailable,
};
use crate::shard::loss::{accept_loss, has_more, is_ahead};
use crate::shard::meters::meters;
use crate::shard::stored::list_stored;
use crate::shard::{
    background, delete, forks, gc, groups, placement, prepare, promote, purge, renew, restore,
    salvage, snapshots, warm,
};

/// Changes and store lookups that are handled concurrently. Further ones wait, each in their own queue.
const CHANGES_MAX: usize = 256;
const LOOKUPS_MAX: usize = 64;
/// Limit on running and waiting requests. Further requests are dropped, so their callers get an error.
const ASKED_MAX: usize = 4 * crate::control::REQUESTS_MAX;
const GIB: f64 = 1_073_741_824.0;
/// Volumes are whole pages.
const PAGE: u64 = blockcache::PAGE_BYTES;
/// The largest volume size: 2^53 bytes, up to which an `f64` represents every integer.
const VOLUME_BYTES_MAX: f64 = 9_007_199_254_740_992.0;

pub(super) type Answer<T> = Result<T, RequestError>;

#[derive(Debug)]
pub(super) struct Answers<W: World> {
    registry: Rc<Registry<W>>,
    changes: Arc<Semaphore>,
    lookups: Arc<Semaphore>,
    asked: Rc<Cell<usize>>,
}

impl<W: World> Answers<W> {
    pub(super) fn new(registry: Rc<Registry<W>>) -> Self {
        Self {
            registry,
            changes: Arc::new(Semaphore::new(CHANGES_MAX)),
            lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
            asked: Rc::default(),
        }
    }

    /// Spawns a task for the request and never waits. An unresponsive store can stall requests for minutes, and the
    /// service manager would kill the server if watchdog checks queued behind them.
    pub(super) fn answer(&self, Envelope { request, responder }: Envelope) {
        // A VM is paused if its lease renewal queues behind drains.
        let is_quick = waits_for_nothing(&request)
            || matches!(
                request,
                Request::Placement(
                    PlacementRequest::Confirm(..)
                        | PlacementRequest::ListJournals(_)
                        | PlacementRequest::AllowFormats(..)
                        | PlacementRequest::FailedOperations(_)
                )
            );
        if self.asked.get() >= ASKED_MAX && !is_quick {
            return;
        }
        let (asked, slots) = (
            Rc::clone(&self.asked),
            self.queue_for(&request).filter(|_| !is_quick).cloned(),
        );
        asked.set(asked.get() + 1);
        let registry = Rc::clone(&self.registry);
        self.registry.context().world.spawn(async move {
            let slot = match slots {
                None => None,
                Some(slots) => slots.acquire_owned().await.ok(),
            };
            Box::pin(perform(&registry, request, responder)).await;
            drop(slot);
            asked.set(asked.get() - 1);
        });
    }

    fn queue_for(&self, request: &Request) -> Option<&Arc<Semaphore>> {
        match request {
            // A drain can take minutes, and already queues for the upload budget.
            Request::Get(name, _) | Request::Drain(name, _) | Request::DrainOnly(name, _)
                if self.registry.get(name).is_some() =>
            {
                None
            }
            Request::Get(..)
            | Request::ListStored(..)
            | Request::Snapshots(..)
            | Request::Snapshot(..)
            | Request::Forks(..)
            | Request::Salvage(..)
            | Request::SalvageRanges(..)
            | Request::SalvageData(..)
            | Request::Group(
                GroupRequest::List(..) | GroupRequest::Get(..) | GroupRequest::Snapshots(..),
            )
            | Request::Placement(
                PlacementRequest::ListCached(..)
                | PlacementRequest::Cached(..)
                | PlacementRequest::Space(..)
                | PlacementRequest::Root(..)
                | PlacementRequest::Diff(..)
                | PlacementRequest::Durability(_, None, _)
                | PlacementRequest::DurabilityLevel(_, None, _),
            ) => Some(&self.lookups),
            _ => Some(&self.changes),
        }
    }
}

/// Whether the shard can respond from memory.
fn waits_for_nothing(request: &Request) -> bool {
    matches!(
        request,
        Request::Server(_)
            | Request::List(_)
            | Request::Meters(_)
            | Request::Operations(_)
            | Request::Operation(..)
    )
}

#[expect(clippy::too_many_lines, reason = "one arm for each request")]
async fn perform<W: World>(registry: &Rc<Registry<W>>, request: Request, responder: Responder) {
    match request {
        Request::List(reply) => responder.send(reply, Ok(list(registry))),
        Request::ListStored(after, beside, reply) => {
            let here = [beside, list(registry)].concat();
            responder.send(reply, list_stored(registry, here, &after).await);
        }
        Request::Get(name, reply) => responder.send(reply, get(registry, &name).await),
        Request::Put(name, wanted, reply) => {
            responder.send(reply, put(registry, &name, &wanted).await);
        }
        Request::Delete(name, how, reply) => {
            responder.send(reply, delete::run(registry, &name, &how).await);
        }
        Request::Purge(name, how, reply) => {
            responder.send(reply, purge::run(registry, &name, &how).await);
        }
        Request::AcceptLoss(name, wanted, reply) => {
            responder.send(reply, accept_loss(registry, &name, &wanted, Refuse).await);
        }
        Request::Drain(name, reply) => {
            responder.send(reply, drain_with_boot(registry, &name).await);
        }
        Request::DrainOnly(name, reply) => {
            responder.send(reply, explicit_drain(registry, &name).await);
        }
        Request::Prepare(name, wanted, reply) => {
            responder.send(reply, prepare::run(registry, &name, &wanted).await);
        }
        Request::Warm(name, wanted, reply) => {
            responder.send(reply, warm::run(registry, &name, &wanted).await);
        }
        Request::Begin(wanted, reply) => responder.send(reply, background::run(registry, wanted)),
        Request::Promote(name, how, reply) => {
            let promoted = promote::run(registry, &name, &how, Refuse, Group);
            responder.send(reply, promoted.await);
        }
        Request::Placement(request) => {
            Box::pin(placement::perform(registry, request, responder)).await;
        }
        Request::Snapshots(name, reply) => {
            responder.send(reply, snapshots::list(registry, &name).await);
        }
        Request::Snapshot(name, snapshot, reply) => {
            responder.send(reply, snapshots::get(registry, &name, &snapshot).await);
        }
        Request::TakeSnapshot(name, wanted, reply) => {
            responder.send(reply, snapshots::take(registry, &name, wanted, Group).await);
        }
        Request::DeleteSnapshot(name, snapshot, reply) => {
            let deleted = snapshots::delete(registry, &name, &snapshot, Group);
            responder.send(reply, deleted.await);
        }
        Request::RenewData(name, wanted, reply) => {
            responder.send(reply, renew::run(registry, &name, wanted).await);
        }
        Request::PruneSnapshots(name, how, reply) => {
            responder.send(reply, snapshots::prune(registry, &name, how).await);
        }
        Request::Restore(name, wanted, reply) => {
            responder.send(reply, restore::restore(registry, &name, wanted).await);
        }
        Request::Forks(name, after, reply) => {
            responder.send(reply, forks::list(registry, &name, &after).await);
        }
        Request::Fork(name, wanted, reply) => {
            responder.send(reply, forks::fork(registry, &name, &wanted).await);
        }
        Request::Salvage(reply) => responder.send(reply, Ok(salvage::list(registry))),
        Request::SalvageRanges(id, from, reply) => {
            responder.send(reply, salvage::ranges(registry, &id, from).await);
        }
        Request::SalvageData(id, at, len, reply) => {
            responder.send(reply, salvage::data(registry, &id, at, len).await);
        }
        Request::Gc(wanted, reply) => responder.send(reply, gc::run(registry, &wanted)),
        Request::Operations(reply) => {
            responder.send(reply, Ok(registry.context().operations.all()));
        }
        Request::Operation(id, reply) => responder.send(reply, operation(registry, &id)),
        Request::DrainAll(reply) => responder.send(reply, Ok(drain_all(registry).await)),
        Request::Server(reply) => responder.send(reply, Ok(server(registry))),
        Request::Meters(reply) => responder.send(reply, Ok(meters(registry))),
        Request::Group(request) => Box::pin(groups::perform(registry, request, responder)).await,
    }
}

fn operation<W: World>(registry: &Registry<W>, id: &str) -> Answer<OperationDocument> {
    let found = registry.context().operations.get(id);
    found.ok_or_else(|| {
        let id: String = id.chars().take(64).collect();
        let text = format!(
            "operation `{}` is unknown: its result has expired, or it ran before the last restart",
            id.escape_debug()
        );
        RequestError::new(ControlErrorKind::NotFound, text)
    })
}

/// Open exports, and volumes that the log knows. Not the whole store: metrics call this.
pub(super) fn list<W: World>(registry: &Registry<W>) -> Vec<ExportDocument> {
    let exports = registry.exports();
    let mut documents: Vec<ExportDocument> = exports.iter().map(|e| of_export(e)).collect();
    let mut known: BTreeSet<String> = documents.iter().map(|d| d.name.clone()).collect();
    // For a volume that was deleted here, the log keeps only the name.
    let is_over = |local: &LocalVolume| local.epoch == Epoch(0) && local.last == Seq(0);
    let mut locals = registry.context().cache.volumes();
    locals.retain(|local| local.attached || !is_over(local));
    // Several volumes can have one name. A caller that finds no unpublished writes here may give them up.
    locals.sort_by_key(|local| Reverse((local.attached, is_ahead(local), local.epoch)));
    for local in locals {
        if known.insert(local.name.clone()) {
            let mut document = of_parts(&local.name, Some(&local), None);
            let meter = registry.context().meters.known(&local.name);
            document.io = meter.map(|meter| meter.io.get()).unwrap_or_default();
            documents.push(document);
        }
    }
    documents.sort_by(|a, b| a.name.cmp(&b.name));
    documents
}

pub(super) async fn get<W: World>(registry: &Registry<W>, name: &str) -> Answer<ExportDocument> {
    check_name(name).map_err(refusal)?;
    if let Some(export) = registry.get(name) {
        return Ok(of_export(&export));
    }
    let seen = registry.context().lazy_bucket.ask(name).await.seen;
    closed(registry, name, &seen)
}

/// Describes a volume that is not open on this node.
pub(super) fn closed<W: World>(
    registry: &Registry<W>,
    name: &str,
    seen: &Seen,
) -> Answer<ExportDocument> {
    let root = match seen {
        Seen::Root(root) => Some(root),
        Seen::Absent | Seen::Unreachable(_) | Seen::Unreadable(_) => None,
    };
    let local = registry.context().local_volume(name, root);
    if root.is_none()
        && local
            .as_ref()
            .is_none_or(|it| is_forgotten(it) && matches!(seen, Seen::Absent))
    {
        check_seen(seen)?;
        return Err(no_export(name));
    }
    Ok(of_parts(name, local.as_ref(), root))
}

/// Fails unless the store returned the root or confirmed that there is none.
pub(super) fn check_seen(seen: &Seen) -> Answer<()> {
    match seen {
        Seen::Unreachable(why) => Err(unavailable(format!("the store is unavailable: {why}"))),
        Seen::Unreadable(why) => Err(unavailable(format!("the volume cannot be read: {why}"))),
        Seen::Absent | Seen::Root(_) => Ok(()),
    }
}

async fn put<W: World>(
    registry: &Registry<W>,
    name: &str,
    wanted: &PutDocument,
) -> Answer<ExportDocument> {
    let size_bytes = wanted.size_gb.map(bytes_from_gib).transpose()?;
    let limits = wanted.limits.map(to_limits).transpose();
    let limits = limits.map_err(|why| {
        let text = format!("invalid limits for `{name}`: {why}");
        RequestError::new(ControlErrorKind::Invalid, text)
    })?;
    let options = OpenOptions {
        create_bytes: size_bytes,
        over_deleted: size_bytes.is_some(),
        ..OpenOptions::default()
    };
    let (_door, export) = open(registry, name, options).await?;
    if let Some(why) = export.halted().filter(|_| export.role() == Role::Damaged) {
        return Err(not_writable(&export, &format!("is read-only: {why}")));
    }
    if export.role() != Role::ReadWrite {
        return Err(not_writable(
            &export,
            "is owned by another node; promote it here first",
        ));
    }
    if let Some(size_bytes) = size_bytes.filter(|size| *size < export.size_bytes()) {
        let text = format!(
            "is already {} bytes, larger than the requested {size_bytes}; volumes cannot shrink",
            export.size_bytes()
        );
        let mut error = conflict(&export, &text);
        error.kind = ControlErrorKind::Invalid;
        return Err(error);
    }
    if let Some(size_bytes) = size_bytes {
        Box::pin(warm::reserve_growth(registry, &export, size_bytes)).await?;
        grow(&export, size_bytes).await?;
    }
    if let Some(limits) = limits {
        limit(&export, limits).await?;
    }
    Ok(of_export(&export))
}

/// Sets the rate limits, and returns once they are published and in effect.
async fn limit<W: World>(export: &Export<W>, limits: Limits) -> Answer<()> {
    // Limits from an earlier failed request may still be pending, and would take effect after this response.
    let is_so = export.root().is_some_and(|root| root.limits == limits);
    if is_so && export.orders.limits().is_none() {
        return Ok(());
    }
    let failures = export.orders.failures();
    export.orders.limit(limits);
    wait_for(export, failures, || export.orders.limits() != Some(limits)).await
}

/// Returns once the size is published.
async fn grow<W: World>(export: &Export<W>, size_bytes: u64) -> Answer<()> {
    let coming = export.orders.may_have();
    if size_bytes < coming {
        return Err(unavailable(format!(
            "an earlier resize to {coming} bytes was sent to the store and may still take effect; try again when the store is available"
        )));
    }
    if size_bytes == export.size_bytes() {
        // Cancel any larger size that is still pending from an earlier request.
        export.orders.grown(u64::MAX);
        return Ok(());
    }
    let failures = export.orders.failures();
    export.orders.grow(size_bytes);
    let is_decided =
        || export.size_bytes() >= size_bytes || export.orders.grow_to() != Some(size_bytes);
    wait_for(export, failures, is_decided).await?;
    match export.size_bytes() >= size_bytes {
        true => Ok(()),
        false => Err(unavailable(
            "a concurrent request specified a different size".to_owned(),
        )),
    }
}

/// Waits for the sync task; an error once an attempt failed or the task ended.
pub(super) async fn wait_for<W: World>(
    export: &Export<W>,
    failures: u64,
    done: impl Fn() -> bool,
) -> Answer<()> {
    loop {
        let news = export.orders.news.notified();
        if done() {
            return Ok(());
        }
        if let Some(why) = export.halted() {
            return Err(not_published([export], why));
        }
        if export.orders.failures() > failures {
            return Err(not_published([export], export.orders.last_failure()));
        }
        news.await;
    }
}

/// Returns once all acknowledged writes of these exports are published.
pub(super) async fn publish<W: World>(exports: &[Rc<Export<W>>]) -> Answer<()> {
    let drained = group::drain(exports).await;
    drained.map_err(|why| not_published(exports.iter().map(Rc::as_ref), why))
}

/// Drains and detaches the export now, along with the rest of its group.
pub(super) async fn leave<W: World>(registry: &Registry<W>, export: &Rc<Export<W>>) -> Answer<()> {
    if registry.context().closing.get() {
        return Err(RequestError::shutting_down());
    }
    check_unused(export)?;
    let together = export.together();
    if let Some(fork) = together.iter().find_map(|it| forks::damaged(registry, it)) {
        let text = format!(
            "cannot be released: writes to its unpublished fork `{fork}` are missing from this node's cache; accept their loss (`glidefs export accept-loss {fork}`, with the `--kept-seq` that `glidefs export get {fork}` shows), or delete the fork (`glidefs export delete {fork} --accept-loss`)"
        );
        return Err(conflict(export, &text).because(Reason::WritesLost));
    }
    publish(&together).await?;
    // A stopped log cannot publish a pending fork, so the detach would wait for it forever.
    let checked = registry.context().cache.check();
    checked.map_err(|error| unavailable(error.to_string()))?;
    let failures = export.orders.failures();
    export.orders.leave();
    wait_for(export, failures, || export.role() == Role::Closed).await
}

/// Fails if the export or another member of its group has clients. The error includes every member's status.
pub(super) fn check_unused<W: World>(export: &Rc<Export<W>>) -> Answer<()> {
    if !export.is_used() || export.pause.is_set() {
        return Ok(());
    }
    if export.clients.count() > 0 {
        return Err(conflict(export, "has clients; disconnect them first").because(Reason::InUse));
    }
    let all = export.together();
    let used = all.iter().filter(|it| it.clients.count() > 0);
    let used: Vec<String> = used
        .map(|it| format!("`{}` ({})", it.name(), it.clients.count()))
        .collect();
    let text = format!(
        "can only be released with its whole group, and other members have clients: {}; disconnect them first",
        used.join(", ")
    );
    Err(conflict(export, &text).because(Reason::InUse))
}

/// Returns once all writes acknowledged before the call are published, including those of other group members.
pub(super) async fn drain<W: World>(registry: &Registry<W>, name: &str) -> Answer<ExportDocument> {
    check_name(name).map_err(refusal)?;
    let context = registry.context();
    let local = || context.local_volume(name, None);
    if registry.get(name).is_none() && !local().is_some_and(|it| it.attached) {
        let seen = context.lazy_bucket.ask(name).await.seen;
        let is_ours = match &seen {
            Seen::Root(root) => has_more(registry, root),
            _ => local().is_some_and(|it| is_ahead(&it)),
        };
        if !is_ours {
            return drained_already(registry, name, &seen);
        }
    }
    let opened = open(registry, name, OpenOptions::default()).await;
    let (door, export) = opened.map_err(|mut error| {
        // A conflict would mean that another node owns the volume, and an orchestrator would proceed without the writes
        // left here.
        if local().is_some_and(|it| it.damage.is_some()) {
            error.kind = ControlErrorKind::Unavailable;
            error.cause = Some(Reason::WritesLost);
        }
        error
    })?;
    // Unlock the name, so that clients can connect during the drain.
    drop(door);
    if let (Role::ReadOnly | Role::Prepared, Some(root)) = (export.role(), export.root()) {
        return Err(drain_there(name, &root).with_export(of_export(&export)));
    }
    let drained = publish(&export.together()).await;
    drained.map_err(|error| RequestError {
        members: members(&export),
        ..error
            .reworded(|why| format!("not drained, retrying: {why}"))
            .with_export(of_export(&export))
    })?;

    Ok(of_export(&export))
}

/// A drain that the operator requested. A clean disconnect soon after it is a handover (rule 15).
pub(super) async fn explicit_drain<W: World>(
    registry: &Registry<W>,
    name: &str,
) -> Answer<ExportDocument> {
    let drained = drain(registry, name).await?;
    for member in registry.get(name).iter().flat_map(Export::together) {
        member.clients.note_drain(registry.context().world.now());
    }
    Ok(drained)
}

/// Runs [`explicit_drain`], then waits a limited time for the boot object and the hint to be stored.
pub(super) async fn drain_with_boot<W: World>(
    registry: &Registry<W>,
    name: &str,
) -> Answer<ExportDocument> {
    let drained = explicit_drain(registry, name).await?;
    if let Some(export) = registry.get(name) {
        let (context, members) = (registry.context(), export.together());
        let hints = join_all(members.iter().map(|it| hot::hand_over(context, it)));
        futures_util::join!(Box::pin(boot::lay_out_drained(context, &members)), hints);
    }
    Ok(drained)
}

/// The result of a drain when this node has no unpublished writes. Fails if the volume is open, because its owner may
/// have some.
fn drained_already<W: World>(
    registry: &Registry<W>,
    name: &str,
    seen: &Seen,
) -> Answer<ExportDocument> {
    check_seen(seen)?;
    let document = closed(registry, name, seen)?;
    match seen {
        Seen::Root(root) if root.state == VolumeState::Open => {
            Err(drain_there(name, root).with_export(document))
        }
        _ => Ok(document),
    }
}

/// The error for a drain on a non-owner. Reporting success could lead the caller to destroy the owner's node.
fn drain_there(name: &str, root: &RootView) -> RequestError {
    let owner = owner_text(root.owner.as_ref());
    let text =
        format!("`{name}` is owned by {owner}, which may have unpublished writes; drain it there");
    RequestError::new(ControlErrorKind::Conflict, text).because(Reason::NotOwner)
}

pub(super) async fn open<W: World>(
    registry: &Registry<W>,
    name: &str,
    options: OpenOptions,
) -> Answer<(Door, Rc<Export<W>>)> {
    check_name(name).map_err(refusal)?;
    // Confirm ownership, because a caller that sees "read-write" starts a guest here. Do so before locking the name, so
    // that clients reconnecting to the open export do not wait for the store.
    let owned = registry
        .get(name)
        .filter(|it| options.purpose != Purpose::Serve && it.role() == Role::ReadWrite);
    if let Some(export) = owned {
        let confirmed = Box::pin(confirm(registry.context(), &export)).await;
        confirmed.map_err(|error| refusal(error).because(reason_of(export.role())))?;
    }
    let mut door = registry.door(name).await;
    if registry.context().closing.get() {
        return Err(refusal(ConnectError::ShuttingDown));
    }
    let export = open_locked(registry, &mut door, name, options).await?;
    Ok((door, export))
}

/// Opens an export whose name the caller has locked.
pub(super) async fn open_locked<W: World>(
    registry: &Registry<W>,
    door: &mut Door,
    name: &str,
    options: OpenOptions,
) -> Answer<Rc<Export<W>>> {
    let opened = Box::pin(registry.opened(door, name, options)).await;
    opened.map_err(|error| {
        // A fenced export stays until its clients leave, and keeps its whole group from opening.
        let mut group = door.together().iter().filter_map(|it| registry.get(it));
        let is_fenced = matches!(error, ConnectError::Refused(_))
            && group.any(|it| it.role() == Role::Fenced && it.is_used());
        refusal(error).because(is_fenced.then_some(Reason::Fenced))
    })
}

/// Waits, with no timeout, until all writes acknowledged before the call are published. Skips exports that can never
/// publish (fenced or stopped) or that need an operator's action first.
pub(super) async fn drain_all<W: World>(registry: &Registry<W>) -> Vec<ExportDocument> {
    let exports = registry.exports();
    // All drains start together. One that started later would also wait for the writes made meanwhile.
    stream::iter(&exports)
        .for_each_concurrent(None, async |export| {
            // Each iteration is one failed attempt, and the sync task handles the backoff. A fork whose parent needs an
            // operator's action stays in the log unchanged for the next start.
            let is_hopeless = || export.halted().is_some() || export.orders.is_stuck();
            while export.drain().await.is_err() && !is_hopeless() {}
        })
        .await;
    exports.iter().map(|export| of_export(export)).collect()
}

pub(super) fn server<W: World>(registry: &Registry<W>) -> ServerDocument {
    let (exports, usage) = (registry.exports(), registry.context().cache.stats());
    ServerDocument {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cache_id: registry.context().cache.id().to_string(),
        cache_bytes: usage.size_bytes,
        cache_used_bytes: usage.used_bytes,
        dirty_bytes: usage.dirty_bytes,
        exports: u64::try_from(exports.len()).expect("usize fits u64"),
        clients: exports.iter().map(|e| u64::from(e.clients.count())).sum(),
        stopped: usage.stopped,
        forgotten: registry.context().cache.has_forgotten(),
    }
}

/// Converts GiB to bytes, rounded up to whole pages.
fn bytes_from_gib(gib: f64) -> Answer<u64> {
    // Parsing the number from JSON can make its last bit too high, which must not add a page.
    let bytes = (gib.next_down() * GIB).ceil();
    if !(1.0..=VOLUME_BYTES_MAX).contains(&bytes) {
        let text = format!("`size_gb` must be more than 0 and at most 8388608 (8 PiB), not {gib}");
        return Err(RequestError::new(ControlErrorKind::Invalid, text));
    }
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a whole number between 1 and 2^53, checked above"
    )]
    let bytes = bytes as u64;
    Ok(bytes.next_multiple_of(PAGE))
}

/// Derives the IDs of a new resource from the request ID and all parameters. A retry thus creates the same resource,
/// but a different request never does, even if it reuses the request ID by mistake.
pub(super) fn ids_of_request(asked: &[&str], request: &str) -> Answer<[Id; 2]> {
    if request.is_empty() {
        let text = "`request_id` is empty; omit it, or use a unique value for each request";
        return Err(RequestError::new(ControlErrorKind::Invalid, text));
    }
    let mut hasher = blake3::Hasher::new_derive_key("glidefs 1 ids of a request");
    for part in asked.iter().chain([&request]) {
        hasher.update(
            &u64::try_from(part.len())
                .expect("usize fits u64")
                .to_le_bytes(),
        );
        hasher.update(part.as_bytes());
    }
    let hash = hasher.finalize();
    let (first, second) = hash.as_bytes().split_at(16);
    let half = |bytes: &[u8]| Id(*bytes.first_chunk().expect("16 of 32"));
    Ok([half(first), half(second)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_request_has_the_same_ids_and_no_other_has() {
        let ids = |asked: &[&str], request| ids_of_request(asked, request).expect("a text");
        assert_eq!(ids(&["fork", "a"], "r"), ids(&["fork", "a"], "r"));
        for (asked, request) in [
            (&["fork", "b"][..], "r"),
            (&["take", "a"], "r"),
            (&["forka"], "r"),
            (&["fork", "a"], "s"),
        ] {
            assert_ne!(ids(&["fork", "a"], "r"), ids(asked, request), "{asked:?}");
        }
        assert!(ids_of_request(&["fork", "a"], "").is_err());
    }

    #[test]
    fn sizes_are_whole_pages_of_gib() {
        assert_eq!(bytes_from_gib(1.0), Ok(1 << 30));
        assert_eq!(bytes_from_gib(0.000_001), Ok(4096));
        assert_eq!(bytes_from_gib(500.0), Ok(500 << 30));
        for bytes in (0..10_000).map(|it| 1_000_001_536 + it * 7 * PAGE) {
            let text = serde_json::json!(bytes as f64 / GIB).to_string();
            assert_eq!(
                bytes_from_gib(serde_json::from_str(&text).unwrap()),
                Ok(bytes)
            );
        }
        for bad in [0.0, -1.0, f64::NAN, f64::INFINITY, 1e30] {
            let error = bytes_from_gib(bad).expect_err("refused");
            assert_eq!(error.kind, ControlErrorKind::Invalid);
        }
    }
}
