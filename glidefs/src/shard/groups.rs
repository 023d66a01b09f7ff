//! Control requests for groups (`docs/internals/volumes.md`): form, dissolve, restore, fork, snapshot and list.
//!
//! Forming, dissolving and restoring need all members detached, so this node first drains and releases those that it
//! owns. That takes time, so these run as operations. Problems that are known up front fail the request itself.

use std::rc::Rc;

use blockcache::Id;
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{
    Bucket, Form, GroupFork, GroupState, GroupView, MemberView, Restore, VolumeError, is_of_fork,
};
use world::World;

use super::answer::{Answer, check_unused, drain, ids_of_request, leave};
use super::errors::{conflict, no_export, refusal, unavailable, volume_failure};
use super::forks::parsed;
use super::loss::has_newest;
use super::restore::{before_name, held};
use super::snapshots;
use crate::control::{
    ControlErrorKind, EndGroupQuery, ExportDocument, ForkGroupDocument, FormGroupDocument,
    GroupDocument, GroupRequest, GroupSnapshotDocument, OperationDocument, OperationState, Reason,
    RequestError, Responder, RestoreDocument, SnapshotDocument, TakeSnapshotDocument,
};
use crate::export::Role;
use crate::export::document::{of_export, of_parts};
use crate::export::group::Door;
use crate::export::group::Scope;
use crate::export::registry::{Registry, check_name};
use crate::operations::running;

/// Groups per page. The client continues from the last id.
const PAGE_MAX: usize = 200;
/// Maximum pages to search for a name.
const PAGES_MAX: usize = 100;
/// Groups checked for a duplicate name before creating one. With more groups a name may be used twice. That is
/// acceptable because names are only labels, and creating a group must not require reading all others.
const NAMESAKES_MAX: usize = 32;
/// Operation kinds.
const FORM: &str = "group-form";
const END: &str = "group-end";
const RESTORE: &str = "group-restore";

pub(super) async fn perform<W: World>(
    registry: &Rc<Registry<W>>,
    request: GroupRequest,
    responder: Responder,
) {
    match request {
        GroupRequest::List(after, reply) => {
            responder.send(reply, Box::pin(list(registry, &after)).await);
        }
        GroupRequest::Get(which, reply) => {
            responder.send(reply, Box::pin(get(registry, &which)).await);
        }
        GroupRequest::Form(wanted, reply) => {
            responder.send(reply, Box::pin(form(registry, wanted)).await);
        }
        GroupRequest::End(which, how, reply) => {
            responder.send(reply, Box::pin(end(registry, &which, &how)).await);
        }
        GroupRequest::Fork(which, wanted, reply) => {
            responder.send(reply, Box::pin(fork(registry, &which, &wanted)).await);
        }
        GroupRequest::Snapshots(which, reply) => {
            responder.send(reply, Box::pin(list_snapshots(registry, &which)).await);
        }
        GroupRequest::TakeSnapshot(which, wanted, reply) => {
            responder.send(
                reply,
                Box::pin(take_snapshot(registry, &which, wanted)).await,
            );
        }
        GroupRequest::Restore(which, wanted, reply) => {
            responder.send(reply, Box::pin(restore(registry, &which, wanted)).await);
        }
    }
}

/// Lists a page of the prefix's groups by id. Meant for operators: it costs a LIST and one GET per group.
async fn list<W: World>(registry: &Registry<W>, after: &str) -> Answer<Vec<GroupDocument>> {
    let after = match after {
        "" => None,
        id => Some(parsed(id).ok_or_else(|| {
            let text = format!("`after={id}`: invalid group ID; expected 32 hex digits");
            RequestError::new(ControlErrorKind::Invalid, text)
        })?),
    };
    let bucket = bucket(registry).await?;
    let page = Box::pin(bucket.groups_after(after, PAGE_MAX)).await;
    let page = page.map_err(|error| volume_failure(&error))?;
    Ok(page.iter().map(|view| document(registry, view)).collect())
}

async fn get<W: World>(registry: &Registry<W>, which: &str) -> Answer<GroupDocument> {
    let bucket = bucket(registry).await?;
    let view = Box::pin(find(&bucket, which)).await?;
    Ok(document(registry, &view))
}

async fn bucket<W: World>(registry: &Registry<W>) -> Answer<Bucket<W>> {
    let bucket = registry.context().lazy_bucket.bucket().await;
    bucket.map_err(|error| volume_failure(&error))
}

/// Finds a group by id, with one GET, or by name, with a scan of all groups.
async fn find<W: World>(bucket: &Bucket<W>, which: &str) -> Answer<GroupView> {
    check_name(which).map_err(refusal)?;
    if let Some(id) = parsed(which) {
        let found = Box::pin(bucket.group(id)).await;
        if let Some(found) = found.map_err(|error| volume_failure(&error))? {
            return Ok(found);
        }
    }
    let mut named = Box::pin(named(bucket, which)).await?;
    // A half-formed or dissolved group matches only if no better group has the name.
    let rank = |it: &GroupView| (it.state == GroupState::Formed, lives(it));
    let best = named.iter().map(rank).max();
    named.retain(|it| Some(rank(it)) == best);
    // Some stores keep every dissolved group. Those are found by ID only.
    named.retain(|it| lives(it) || !bucket.keeps_dissolved_groups());
    match (named.pop(), named.as_slice()) {
        (None, _) => Err(RequestError::new(
            ControlErrorKind::NotFound,
            format!("no group `{which}`; see `glidefs group list`"),
        )
        .because(Reason::GroupNotFound)),
        (Some(only), []) => Ok(only),
        (Some(last), others) => {
            let ids = others.iter().chain([&last]).map(|it| it.id.to_string());
            let ids: Vec<String> = ids.collect();
            let text = format!(
                "several groups are named `{which}`; specify one by ID: {}",
                ids.join(", ")
            );
            Err(RequestError::new(ControlErrorKind::Conflict, text))
        }
    }
}

fn lives(view: &GroupView) -> bool {
    matches!(view.state, GroupState::Forming | GroupState::Formed)
}

/// The groups with this name, except those whose creation was aborted.
async fn named<W: World>(bucket: &Bucket<W>, name: &str) -> Answer<Vec<GroupView>> {
    let mut found = Vec::new();
    let mut after = None;
    for _ in 0..PAGES_MAX {
        let page = Box::pin(bucket.groups_after(after, PAGE_MAX)).await;
        let page = page.map_err(|error| volume_failure(&error))?;
        let Some(last) = page.last() else {
            return Ok(found);
        };
        after = Some(last.id);
        let is_named = |it: &GroupView| it.name == name && it.state != GroupState::GivenUp;
        found.extend(page.into_iter().filter(is_named));
    }
    Err(RequestError::new(
        ControlErrorKind::Conflict,
        format!(
            "there are more than {} groups; specify the group by ID instead of by name",
            PAGES_MAX * PAGE_MAX
        ),
    ))
}

/// Best-effort check that a name is free: see [`NAMESAKES_MAX`]. `are_meant` selects the groups that may already have
/// it. Store errors are ignored.
async fn check_free<W: World>(
    bucket: &Bucket<W>,
    name: &str,
    are_meant: impl Fn(&GroupView) -> bool,
) -> Answer<()> {
    let looked = Box::pin(bucket.groups_after(None, NAMESAKES_MAX)).await;
    let mut others = looked.unwrap_or_default().into_iter();
    let other = others.find(|it| it.name == name && lives(it) && !are_meant(it));
    let Some(other) = other else {
        return Ok(());
    };
    let text = format!(
        "group `{name}` ({}) already exists; choose another name",
        other.id
    );
    Err(RequestError::new(ControlErrorKind::Conflict, text).because(Reason::AlreadyExists))
}

fn document<W: World>(registry: &Registry<W>, view: &GroupView) -> GroupDocument {
    let members = view.members.iter().map(|it| member(registry, it));
    GroupDocument {
        id: view.id.to_string(),
        name: view.name.clone(),
        state: match view.state {
            GroupState::Forming => "forming",
            GroupState::Formed => "formed",
            GroupState::Dissolved => "dissolved",
            GroupState::GivenUp => "given-up",
        }
        .to_owned(),
        members: members.collect(),
    }
}

/// Describes a member from its open export, or else from the group's root.
fn member<W: World>(registry: &Registry<W>, view: &MemberView) -> ExportDocument {
    let volume = view.volume.to_string();
    let open = registry.get(&view.name).map(|export| of_export(&export));
    if let Some(open) = open.filter(|open| open.volume == volume) {
        return open;
    }
    let local = registry
        .context()
        .local_volume(&view.name, view.root.as_ref());
    let local = local.filter(|local| local.id == view.volume);
    ExportDocument {
        volume,
        ..of_parts(&view.name, local.as_ref(), view.root.as_ref())
    }
}

fn names(view: &GroupView) -> Vec<String> {
    view.members.iter().map(|it| it.name.clone()).collect()
}

fn invalid(error: &VolumeError) -> RequestError {
    RequestError::new(ControlErrorKind::Invalid, error.to_string())
}

/// A new operation, and the id that identifies its request in the store.
struct Asked {
    operation: OperationDocument,
    request: Id,
}

/// The inner `Err` holds the existing operation if the request is a retry.
fn asked<W: World>(
    registry: &Registry<W>,
    kind: &str,
    (asked, request): (&[&str], Option<&String>),
    members: usize,
) -> Answer<Result<Asked, OperationDocument>> {
    let context = registry.context();
    let [id, request] = match request {
        Some(request) => ids_of_request(&[&[kind][..], asked].concat(), request)?,
        None => [Id(context.world.random_id()), Id(context.world.random_id())],
    };
    let id = id.to_string();
    if let Some(known) = context.operations.begun(&id) {
        return Ok(Err(known));
    }
    // One step per member, and one for the change itself.
    let total = u64::try_from(members).unwrap_or(u64::MAX).saturating_add(1);
    let operation = running(id, kind, total, context.world.unix_time());
    Ok(Ok(Asked { operation, request }))
}

/// Starts an operation that releases the members on this node and then runs `change`.
fn begin<W: World, F>(
    registry: &Rc<Registry<W>>,
    operation: OperationDocument,
    members: Members,
    change: impl FnOnce(Bucket<W>) -> F + 'static,
) -> Answer<OperationDocument>
where
    F: Future<Output = Result<(), VolumeError>> + 'static,
{
    let context = registry.context();
    context.operations.begin(operation.clone())?;
    let (registry, id) = (Rc::clone(registry), operation.id.clone());
    context.world.spawn(async move {
        let done = async {
            // Hold the locks to the end, so that no member is opened meanwhile.
            let _door = Box::pin(give_up(&registry, &id, &members)).await?;
            let bucket = bucket(&registry).await?;
            let changed = Box::pin(change(bucket)).await;
            changed.map_err(|error| volume_failure(&error))
        };
        let done: Answer<()> = Box::pin(done).await;
        let operations = &registry.context().operations;
        if done.is_ok() {
            operations.passed(&id);
        }
        let now = registry.context().world.unix_time().to_string();
        operations.end(&id, done.err(), now);
    });
    Ok(operation)
}

/// The volumes that an operation affects.
struct Members {
    names: Vec<String>,
    /// They must not be in a group.
    are_free: bool,
}

async fn give_up<W: World>(
    registry: &Registry<W>,
    operation: &str,
    members: &Members,
) -> Answer<Door> {
    let mut door = registry.doors(&members.names).await;
    if registry.context().closing.get() {
        return Err(refusal(ConnectError::ShuttingDown));
    }
    let operations = &registry.context().operations;
    for name in &members.names {
        operations.at(operation, name);
        if let Some(export) = held(registry, &mut door, name).await? {
            let group = export.root().and_then(|root| root.group);
            if let Some(group) = group.filter(|_| members.are_free) {
                let text = format!("is already a member of group `{}`", group.name);
                return Err(conflict(&export, &text).because(Reason::InGroup));
            }
            leave(registry, &export).await?;
            registry.remove(name);
        }
        operations.passed(operation);
    }
    Ok(door)
}

/// Fails early if a member cannot be released.
fn check_members<W: World>(registry: &Registry<W>, names: &[String]) -> Answer<()> {
    for name in names {
        let Some(export) = registry.get(name) else {
            continue;
        };
        check_unused(&export)?;
        if export.role() == Role::ReadOnly {
            return Err(conflict(
                &export,
                "is owned by another node; send the request to that node",
            )
            .because(Reason::NotOwner));
        }
    }
    Ok(())
}

/// Forms a group of exports that have no clients.
async fn form<W: World>(
    registry: &Rc<Registry<W>>,
    wanted: FormGroupDocument,
) -> Answer<OperationDocument> {
    let FormGroupDocument {
        name,
        members,
        request_id,
    } = wanted;
    check_name(&name).map_err(refusal)?;
    for member in &members {
        check_name(member).map_err(refusal)?;
    }
    let mut all = vec![name.as_str()];
    all.extend(members.iter().map(String::as_str));
    let all = (&all[..], request_id.as_ref());
    let asked = asked(registry, FORM, all, members.len())?;
    let asked = match asked {
        Ok(asked) => asked,
        Err(known) => return Ok(known),
    };
    let form = Form::new(&name, asked.request, &members).map_err(|error| invalid(&error))?;
    let bucket = bucket(registry).await?;
    if Box::pin(is_formed(&bucket, &name, &members)).await? {
        // An earlier request formed it, and its response was lost or predates a restart. The members may be in use by
        // now.
        return done(registry, asked.operation);
    }
    Box::pin(check_free(&bucket, &name, |it| names(it) == members)).await?;
    check_members(registry, &members)?;
    let members = Members {
        names: members,
        are_free: true,
    };
    begin(
        registry,
        asked.operation,
        members,
        move |bucket| async move {
            let formed = Box::pin(bucket.form(&form)).await?;
            tracing::info!(group = %formed.name, id = %formed.id, members = %names(&formed).join(", "), "group formed");
            Ok::<(), VolumeError>(())
        },
    )
}

/// Whether the members already form exactly this group. Fails if one is missing or in another group.
async fn is_formed<W: World>(bucket: &Bucket<W>, name: &str, members: &[String]) -> Answer<bool> {
    for member in members {
        let there = match Box::pin(bucket.group_of(member)).await {
            Ok(there) => there,
            Err(VolumeError::Vanished { .. }) => {
                return Err(no_export(member));
            }
            Err(error) => return Err(volume_failure(&error)),
        };
        let Some(there) = there else {
            continue;
        };
        if there.name == name && names(&there) == members {
            return Ok(true);
        }
        let text = format!(
            "`{member}` is already a member of group `{}` ({}, with {}); dissolve that group first with `glidefs group end`",
            there.name,
            there.id,
            names(&there).join(", ")
        );
        return Err(RequestError::new(ControlErrorKind::Conflict, text).because(Reason::InGroup));
    }
    Ok(false)
}

/// Records the operation as already complete.
fn done<W: World>(
    registry: &Registry<W>,
    operation: OperationDocument,
) -> Answer<OperationDocument> {
    let context = registry.context();
    let done = OperationDocument {
        state: OperationState::Done,
        done: operation.total,
        ended_at: Some(context.world.unix_time().to_string()),
        ..operation
    };
    context.operations.begin(done.clone())?;
    Ok(done)
}

/// Dissolves a group. Its members become standalone exports with the same contents.
async fn end<W: World>(
    registry: &Rc<Registry<W>>,
    which: &str,
    how: &EndGroupQuery,
) -> Answer<OperationDocument> {
    // Check for a retry first, because the group may be gone by now.
    let all = [which];
    let all = (&all[..], how.request_id.as_ref());
    let Asked { operation, .. } = match asked(registry, END, all, 0)? {
        Ok(asked) => asked,
        Err(known) => return Ok(known),
    };
    let bucket = bucket(registry).await?;
    let view = Box::pin(find(&bucket, which)).await?;
    let names = match view.state {
        GroupState::Formed => names(&view),
        // Such a group is not open, and opening one of its members would end it anyway.
        GroupState::Forming | GroupState::Dissolved | GroupState::GivenUp => Vec::new(),
    };
    check_members(registry, &names)?;
    let id = view.id;
    let operation = OperationDocument {
        total: operation.total + u64::try_from(names.len()).unwrap_or(0),
        ..operation
    };
    let members = Members {
        names,
        are_free: false,
    };
    begin(registry, operation, members, move |bucket| async move {
        Box::pin(bucket.dissolve(id)).await?;
        tracing::info!(group = %view.name, %id, "group dissolved; its members are now independent exports");
        Ok::<(), VolumeError>(())
    })
}

/// Restores all members to a group snapshot, and keeps their current state as another snapshot.
async fn restore<W: World>(
    registry: &Rc<Registry<W>>,
    which: &str,
    wanted: RestoreDocument,
) -> Answer<OperationDocument> {
    check_name(&wanted.snapshot).map_err(refusal)?;
    let bucket = bucket(registry).await?;
    let view = Box::pin(find_formed(&bucket, which)).await?;
    let (names, chosen) = (names(&view), wanted.before.clone().unwrap_or_default());
    let request = wanted.request_id.as_ref();
    // Identify the request by member names, not by group id. By the time of a retry the members may form a new group,
    // and a second restore would lose their writes.
    let mut all: Vec<&str> = names.iter().map(String::as_str).collect();
    all.sort_unstable();
    all.extend([wanted.snapshot.as_str(), &chosen]);
    let all = (&all[..], request);
    let asked = asked(registry, RESTORE, all, view.members.len())?;
    let asked = match asked {
        Ok(asked) => asked,
        Err(known) => return Ok(known),
    };
    if request.is_some() && Box::pin(is_restored(&bucket, &view, asked.request)).await {
        return done(registry, asked.operation);
    }
    check_members(registry, &names)?;
    let restore = Restore {
        before: before_name(&registry.context().world, wanted.before)?,
        snapshot: wanted.snapshot,
        id: asked.request,
    };
    let members = Members {
        names,
        are_free: false,
    };
    begin(
        registry,
        asked.operation,
        members,
        move |bucket| async move {
            let restored = Box::pin(bucket.restore_group(view.id, &restore)).await?;
            tracing::info!(group = %restored.name, snapshot = restore.snapshot, before = restore.before, "restored");
            Ok::<(), VolumeError>(())
        },
    )
}

/// Whether this request already ran, before a restart or on another node. If so, the snapshot of the replaced state has
/// its id. Returns false if the group cannot be read, which is safe because the restore is idempotent.
async fn is_restored<W: World>(bucket: &Bucket<W>, view: &GroupView, request: Id) -> bool {
    let Some(first) = view.members.first() else {
        return false;
    };
    let opened = Box::pin(bucket.open_members(&first.name)).await;
    opened.is_ok_and(|members| {
        let mut volumes = members.volumes().iter();
        volumes.all(|volume| volume.snapshots().iter().any(|it| it.id == request))
    })
}

async fn find_formed<W: World>(bucket: &Bucket<W>, which: &str) -> Answer<GroupView> {
    let view = Box::pin(find(bucket, which)).await?;
    if view.state == GroupState::Formed {
        return Ok(view);
    }
    Err(not_formed(&view))
}

fn not_formed(view: &GroupView) -> RequestError {
    let text = format!(
        "group `{}` ({}) is not formed or was dissolved; its members are independent exports",
        view.name, view.id
    );
    RequestError::new(ControlErrorKind::Conflict, text)
}

/// Forks a group. If this node owns it, the fork is of a point in time during the request. Otherwise it is of the last
/// published cut.
async fn fork<W: World>(
    registry: &Registry<W>,
    which: &str,
    wanted: &ForkGroupDocument,
) -> Answer<GroupDocument> {
    check_name(&wanted.name).map_err(refusal)?;
    if let Some(snapshot) = &wanted.snapshot {
        check_name(snapshot).map_err(refusal)?;
    }
    let bucket = bucket(registry).await?;
    let id = match &wanted.request_id {
        Some(request) => fork_id(wanted, request)?,
        None => Id(registry.context().world.random_id()),
    };
    let failed = |error: VolumeError| volume_failure(&error);
    let made = Box::pin(bucket.group(id)).await.map_err(failed)?;
    if let Some(made) = made.filter(|it| it.state == GroupState::Formed) {
        // A retry succeeds even if the source group has been dissolved since.
        return Ok(document(registry, &made));
    }
    let view = Box::pin(find_formed(&bucket, which)).await?;
    let pairs = wanted.members.iter();
    let pairs: Vec<(String, String)> = pairs.map(|(of, to)| (of.clone(), to.clone())).collect();
    let snapshot = wanted.snapshot.as_deref();
    let fork = GroupFork::new(view.id, snapshot, &wanted.name, id, &pairs);
    let fork = fork.map_err(|error| invalid(&error))?;
    let fork = fork.inheriting_journal(registry.context().journal.store.is_some());
    check_fork(registry, &view, wanted)?;
    Box::pin(check_free(&bucket, &wanted.name, |it| it.id == id)).await?;
    if snapshot.is_none() {
        drain_here(registry, &view).await?;
    }
    let forked = Box::pin(bucket.fork_group(&fork)).await.map_err(failed)?;
    names(&forked)
        .iter()
        .for_each(|it| registry.context().siblings.remember(it));
    tracing::info!(group = %view.name, fork = %forked.name, id = %forked.id, "forked");
    Ok(document(registry, &forked))
}

/// Derives the new group's id from the member names, because the source group may be dissolved before a retry. No two
/// groups have the same members.
fn fork_id(wanted: &ForkGroupDocument, request: &str) -> Answer<Id> {
    let snapshot = wanted.snapshot.as_deref().unwrap_or_default();
    let mut all = vec!["group-fork", snapshot, &wanted.name];
    for (of, to) in &wanted.members {
        all.extend([of.as_str(), to.as_str()]);
    }
    let [id, _] = ids_of_request(&all, request)?;
    Ok(id)
}

/// Checks that every member has a fork name, and that none of those names is in use on this node.
fn check_fork<W: World>(
    registry: &Registry<W>,
    view: &GroupView,
    wanted: &ForkGroupDocument,
) -> Answer<()> {
    let mut members = names(view);
    members.sort();
    if !members.iter().eq(wanted.members.keys()) {
        let text = format!(
            "group `{}` has the members {}; `members` must map exactly these members to fork names",
            view.name,
            members.join(", ")
        );
        return Err(RequestError::new(ControlErrorKind::Invalid, text));
    }
    // A volume that exists only here would hide the fork from local clients.
    let known = registry.context().cache.volumes();
    let mut stays = known
        .iter()
        .filter(|local| local.attached || local.last > local.published);
    let names: Vec<&String> = wanted.members.values().collect();
    if let Some(taken) = stays.find(|local| names.contains(&&local.name)) {
        let text = format!(
            "export `{}` already exists; choose another name for the fork",
            taken.name
        );
        return Err(
            RequestError::new(ControlErrorKind::Conflict, text).because(Reason::AlreadyExists)
        );
    }
    Ok(())
}

/// Drains the group if this node owns it.
async fn drain_here<W: World>(registry: &Registry<W>, view: &GroupView) -> Answer<()> {
    for member in &view.members {
        let (name, root) = (&member.name, member.root.as_ref());
        let local = registry.context().local_volume(name, root);
        if has_newest(registry, name, local.filter(|it| it.id == member.volume)).await {
            return Box::pin(drain(registry, name)).await.map(drop);
        }
    }
    Ok(())
}

/// Snapshots all members at one point in time during the request. Returns once the snapshot is published.
async fn take_snapshot<W: World>(
    registry: &Registry<W>,
    which: &str,
    wanted: TakeSnapshotDocument,
) -> Answer<GroupSnapshotDocument> {
    let bucket = bucket(registry).await?;
    let view = Box::pin(find(&bucket, which)).await?;
    let first = view.members.first().map(|it| it.name.clone());
    let first = first.unwrap_or_default();
    if view.state != GroupState::Formed {
        // An earlier attempt may have taken it before the group was dissolved.
        let taken = Box::pin(taken_before(registry, &view, &first, &wanted)).await?;
        return taken.ok_or_else(|| not_formed(&view));
    }
    // A snapshot of one member snapshots the whole group.
    let taken = Box::pin(snapshots::take(registry, &first, wanted, Scope::Group)).await?;
    let listed = Box::pin(listed_as(registry, &view, &taken.id)).await?;
    listed.ok_or_else(|| {
        let text = format!(
            "snapshot `{}@{}` was created, but group `{}` was dissolved concurrently; its former members have the snapshot",
            first, taken.name, view.name
        );
        unavailable(text)
    })
}

/// The snapshot that an earlier attempt of this request took of a group that has since been dissolved.
async fn taken_before<W: World>(
    registry: &Registry<W>,
    view: &GroupView,
    first: &str,
    wanted: &TakeSnapshotDocument,
) -> Answer<Option<GroupSnapshotDocument>> {
    let Some(request) = &wanted.request_id else {
        return Ok(None);
    };
    let id = snapshots::id_of_request(first, wanted.name.as_deref(), request)?;
    Box::pin(listed_as(registry, view, &id.to_string())).await
}

async fn listed_as<W: World>(
    registry: &Registry<W>,
    view: &GroupView,
    id: &str,
) -> Answer<Option<GroupSnapshotDocument>> {
    let listed = Box::pin(listed(registry, view)).await?;
    Ok(listed.into_iter().find(|it| it.id == id))
}

/// The snapshots that all members share, oldest first.
async fn list_snapshots<W: World>(
    registry: &Registry<W>,
    which: &str,
) -> Answer<Vec<GroupSnapshotDocument>> {
    let bucket = bucket(registry).await?;
    let view = Box::pin(find_formed(&bucket, which)).await?;
    Box::pin(listed(registry, &view)).await
}

async fn listed<W: World>(
    registry: &Registry<W>,
    view: &GroupView,
) -> Answer<Vec<GroupSnapshotDocument>> {
    let mut all: Vec<Vec<SnapshotDocument>> = Vec::with_capacity(view.members.len());
    for name in names(view) {
        let known = snapshots::known(registry, &name).await?;
        let asked_for = known.iter().filter(|it| !is_of_fork(&it.name));
        let documents = asked_for.map(|it| snapshots::document(&name, it));
        all.push(documents.collect());
    }
    let Some(first) = all.first() else {
        return Ok(Vec::new());
    };
    let of_all = first.iter().filter_map(|one| {
        let each = all.iter().map(|known| {
            let mut known = known.iter();
            known.find(|it| it.id == one.id).cloned()
        });
        let members: Vec<SnapshotDocument> = each.collect::<Option<_>>()?;
        Some(GroupSnapshotDocument {
            group: view.name.clone(),
            name: one.name.clone(),
            id: one.id.clone(),
            taken_at: one.taken_at.clone(),
            members,
        })
    });
    Ok(of_all.collect())
}
