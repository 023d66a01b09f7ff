//! Takes, lists and deletes snapshots on request. A request for one member of a group applies to all members, in a
//! single publish (rule 30), unless its scope is that member.

use std::rc::Rc;

use blockcache::{Id, Seq};
use glidefs_volume::{
    Members, SNAPSHOTS_MAX, SnapshotChange, SnapshotView, Volume, VolumeError, is_of_fork,
};
use world::{UnixTime, World};

use super::answer::{Answer, ids_of_request, open, wait_for};
use super::errors::{no_export, reason_of, refusal, unavailable, volume_failure};
use crate::control::{
    ControlErrorKind, PruneQuery, Reason, RequestError, SnapshotDocument, TakeSnapshotDocument,
};
use crate::export::document::{of_export, owner_text};
use crate::export::group::Scope;
use crate::export::open::decide::Seen;
use crate::export::open::options::OpenOptions;
use crate::export::registry::{Registry, check_name};
use crate::export::{Export, Role};

/// Prefix of the default name of the snapshot that a restore takes.
pub(super) const BEFORE: &str = "before-";
/// The action named in the error for a node that is not the owner.
const CHANGES: &str = "change its snapshots";

/// A volume's snapshots, oldest first.
pub(super) async fn list<W: World>(
    registry: &Registry<W>,
    name: &str,
) -> Answer<Vec<SnapshotDocument>> {
    let snapshots = known(registry, name).await?;
    Ok(snapshots.iter().map(|it| document(name, it)).collect())
}

pub(super) async fn get<W: World>(
    registry: &Registry<W>,
    name: &str,
    snapshot: &str,
) -> Answer<SnapshotDocument> {
    let snapshots = known(registry, name).await?;
    let found = snapshots.iter().find(|it| it.name == snapshot);
    found
        .map(|it| document(name, it))
        .ok_or_else(|| absent(name, snapshot))
}

/// Takes a snapshot of a point in time during the request. Returns once it is published.
pub(super) async fn take<W: World>(
    registry: &Registry<W>,
    name: &str,
    wanted: TakeSnapshotDocument,
    scope: Scope,
) -> Answer<SnapshotDocument> {
    let world = registry.context().world.clone();
    let asked = wanted.name.clone();
    let snapshot = match wanted.name {
        Some(snapshot) => snapshot,
        None => dated(&world.unix_time().to_string()),
    };
    check_name(&snapshot).map_err(refusal)?;
    check_is_free(&snapshot)?;
    let export = writable(registry, name, CHANGES).await?;
    let id = match wanted.request_id {
        Some(request) => id_of_request(name, asked.as_deref(), &request)?,
        None => Id(world.random_id()),
    };
    let id = match scope {
        Scope::Group => id,
        Scope::Member => SnapshotChange::member_id(id),
    };
    if let Some(found) = listed(&export).iter().find(|it| it.id == id) {
        return Ok(document(name, found));
    }
    let all = export.within(scope);
    if let Some(member) = all
        .iter()
        .find(|it| listed(it).iter().any(|it| it.name == snapshot))
    {
        return Err(taken(member.name(), &snapshot));
    }
    check_room_of_all(&export.together())?;
    let change = SnapshotChange::Take {
        id,
        name: snapshot.clone(),
    };
    carry_out(&all, vec![change]).await?;
    let after = listed(&export);
    match after.iter().find(|it| it.id == id) {
        Some(found) => Ok(document(name, found)),
        // A concurrent request took the name.
        None if after.iter().any(|it| it.name == snapshot) => Err(taken(name, &snapshot)),
        // Concurrent snapshots may have taken the room.
        None => check_room_of_all(&export.together()).and(Err(given_up())),
    }
}

/// Derives the snapshot's id from the request id. All members of a group use the same id.
pub(super) fn id_of_request(name: &str, snapshot: Option<&str>, request: &str) -> Answer<Id> {
    let asked = snapshot.unwrap_or_default();
    let [id, _] = ids_of_request(&["take", name, asked], request)?;
    Ok(id)
}

fn check_room<W: World>(export: &Export<W>) -> Answer<()> {
    let (name, before) = (export.name(), listed(export));
    if before.iter().filter(|it| !is_of_fork(&it.name)).count() >= SNAPSHOTS_MAX {
        return Err(RequestError::new(
            ControlErrorKind::Conflict,
            format!(
                "`{name}` has reached the limit of {SNAPSHOTS_MAX} snapshots; delete one first"
            ),
        )
        .because(Reason::SnapshotLimit));
    }
    Ok(())
}

/// Checks each member's limit of snapshots, and the size limit of the group's root.
fn check_room_of_all<W: World>(exports: &[Rc<Export<W>>]) -> Answer<()> {
    exports.iter().try_for_each(|it| check_room(it))?;
    let volumes = exports.iter().filter_map(|it| it.frames().volume());
    let members = Members::of(volumes.collect());
    let members = members.map_err(|error: VolumeError| volume_failure(&error))?;
    let group = members.group().filter(|_| !members.has_room_for_snapshot());
    let Some(group) = group else {
        return Ok(());
    };
    Err(RequestError::new(
        ControlErrorKind::Conflict,
        format!(
            "the root of group `{}` has no room for another group snapshot; delete one first",
            group.name
        ),
    )
    .because(Reason::SnapshotLimit))
}

/// Returns once the deletion is published.
pub(super) async fn delete<W: World>(
    registry: &Registry<W>,
    name: &str,
    snapshot: &str,
    scope: Scope,
) -> Answer<SnapshotDocument> {
    let export = writable(registry, name, CHANGES).await?;
    let before = listed(&export);
    let found = before.iter().find(|it| it.name == snapshot);
    let found = found.ok_or_else(|| absent(name, snapshot))?;
    if registry.context().cache.is_pending_fork(found.id) {
        let text = format!(
            "`{name}@{snapshot}` is needed by an unpublished fork; it is deleted automatically once the fork is published"
        );
        return Err(RequestError::new(ControlErrorKind::Conflict, text));
    }
    let change = SnapshotChange::Drop { id: found.id };
    carry_out(&export.within(scope), vec![change]).await?;
    Ok(document(name, found))
}

/// Deletes the snapshots that are neither among the `keep` newest nor younger than `older_than_s`. Explicitly named
/// snapshots are kept unless `named` is set.
pub(super) async fn prune<W: World>(
    registry: &Registry<W>,
    name: &str,
    how: PruneQuery,
) -> Answer<Vec<SnapshotDocument>> {
    if how.keep.is_none() && how.older_than_s.is_none() {
        let text = "specify which snapshots to keep: `keep` (number of newest snapshots), `older_than_s` (maximum age), or both";
        return Err(RequestError::new(ControlErrorKind::Invalid, text));
    }
    let export = writable(registry, name, CHANGES).await?;
    let now = registry.context().world.unix_time();
    let mut all = listed(&export);
    all.retain(|it| !is_of_fork(&it.name) && (how.named || is_dated(&it.name)));
    let pruned = pruned(&all, how, now);
    let drop = |it: &SnapshotView| SnapshotChange::Drop { id: it.id };
    carry_out(&export.together(), pruned.iter().map(drop).collect()).await?;
    Ok(pruned.iter().map(|it| document(name, it)).collect())
}

/// Rejects the names reserved for the snapshots of unpublished forks.
pub(super) fn check_is_free(name: &str) -> Answer<()> {
    if is_of_fork(name) {
        let text = format!(
            "snapshot names like `{name}` are reserved for unpublished forks; choose another name"
        );
        return Err(RequestError::new(ControlErrorKind::Invalid, text));
    }
    Ok(())
}

/// `all` are oldest first.
fn pruned(all: &[SnapshotView], how: PruneQuery, now: UnixTime) -> Vec<SnapshotView> {
    let spare = all.len() - how.keep.unwrap_or(0).min(all.len());
    let age_ms = how.older_than_s.unwrap_or(0).saturating_mul(1000);
    let old = |it: &&SnapshotView| it.taken.0.saturating_add(age_ms) <= now.0;
    let unbounded = how.older_than_s.is_none();
    let pruned = all[..spare].iter().filter(|it| unbounded || old(it));
    pruned.cloned().collect()
}

/// A volume's snapshots: as last published if it is open here for writing, otherwise read from the store.
pub(super) async fn known<W: World>(
    registry: &Registry<W>,
    name: &str,
) -> Answer<Vec<SnapshotView>> {
    check_name(name).map_err(refusal)?;
    let here = registry.get(name).filter(|it| it.role() == Role::ReadWrite);
    if let Some(volume) = here.and_then(|export| export.frames().volume()) {
        return Ok(volume.snapshots());
    }
    let asked = registry.context().lazy_bucket.ask(name).await;
    match (asked.volume, asked.seen) {
        (Some(volume), _) => Ok(volume.snapshots()),
        (None, Seen::Unreachable(why)) => {
            Err(unavailable(format!("the store is unavailable: {why}")))
        }
        (None, Seen::Unreadable(why)) => {
            Err(unavailable(format!("the volume cannot be read: {why}")))
        }
        (None, Seen::Absent | Seen::Root(_)) => Err(no_export(name)),
    }
}

/// Converts the error of a fork or restore of `snapshot`. The store has one error for all the requests that it refuses, so
/// this looks whether the snapshot is missing.
pub(super) async fn source_failure<W: World>(
    registry: &Registry<W>,
    name: &str,
    snapshot: Option<&str>,
    error: VolumeError,
) -> RequestError {
    // The volume is in neither the store nor the log.
    if matches!(error, VolumeError::Vanished { .. })
        && registry.context().local_volume(name, None).is_none()
    {
        return no_export(name);
    }
    let failure = volume_failure(&error);
    let (VolumeError::Invalid(_), Some(snapshot)) = (error, snapshot) else {
        return failure;
    };
    match Box::pin(known(registry, name)).await {
        Ok(all) if all.iter().all(|it| it.name != snapshot) => {
            failure.because(Reason::SnapshotNotFound)
        }
        _ => failure,
    }
}

/// Opens the export for writing, because only the owner may change the root. `change` names the action in errors.
pub(super) async fn writable<W: World>(
    registry: &Registry<W>,
    name: &str,
    change: &str,
) -> Answer<Rc<Export<W>>> {
    let (door, export) = open(registry, name, OpenOptions::default()).await?;
    drop(door);
    if export.role() == Role::ReadWrite {
        if export.is_pending_fork() {
            let text = format!(
                "`{name}` is an unpublished fork; try again when its status shows `published`, or drain it first"
            );
            return Err(unavailable(text));
        }
        if export.frames().volume().is_none() {
            let text =
                "the store has been unreachable since startup; try again when it is available";
            return Err(unavailable(text.to_owned()));
        }
        return Ok(export);
    }
    let why = match (export.halted(), export.root()) {
        (Some(why), _) => why,
        (None, root) => {
            let owner = root.and_then(|root| root.owner);
            let owner = owner_text(owner.as_ref());
            format!(
                "is owned by {owner}, and only the owner can {change}; send the request to that node"
            )
        }
    };
    Err(RequestError::new(
        ControlErrorKind::Conflict,
        format!("export `{name}`: {why}"),
    )
    .because(reason_of(export.role()))
    .with_export(of_export(&export)))
}

/// Applies the changes to all members of a group in one publish.
async fn carry_out<W: World>(
    exports: &[Rc<Export<W>>],
    changes: Vec<SnapshotChange>,
) -> Answer<()> {
    let withdraw = || {
        for export in exports {
            export.orders.withdraw(&changes);
        }
    };
    // Queue for all members without awaiting, so that the snapshot includes every write that any of them has
    // acknowledged.
    let orders = exports.iter().map(|export| {
        let target = export.local_state().map(|local| local.last);
        let target = target.unwrap_or_default();
        let mut each = changes.iter();
        let fits = each.all(|it| match it {
            SnapshotChange::Take { .. } => export.orders.snapshot(target, it.clone()),
            SnapshotChange::Drop { .. } => export.orders.snapshot(Seq::default(), it.clone()),
        });
        (export, export.orders.failures(), fits)
    });
    let orders: Vec<_> = orders.collect();
    if orders.iter().any(|(_, _, fits)| !fits) {
        withdraw();
        return Err(unavailable(
            "too many snapshot changes are waiting for the store; try again".to_owned(),
        ));
    }
    for (export, failures, _) in orders {
        let waits = || changes.iter().any(|it| export.orders.has_snapshot(it));
        if let Err(error) = wait_for(export, failures, || !waits()).await {
            // Cancel the change, or a snapshot could be taken hours later under today's name. A publish in flight may
            // still include it, so the outcome is unknown.
            withdraw();
            return Err(error.reworded(|why| { format!(
                "the change may not have been published: {why}; check the snapshot list, or try again with the same `request_id`"
            ) }));
        }
    }
    let stays = |left: &[SnapshotView], it: &SnapshotChange| match it {
        SnapshotChange::Drop { id } => left.iter().any(|snapshot| snapshot.id == *id),
        SnapshotChange::Take { .. } => false,
    };
    for export in exports {
        let left = listed(export);
        if changes.iter().any(|it| stays(&left, it)) {
            return Err(given_up());
        }
    }
    Ok(())
}

/// The error when two requests shared a change, and the first to see a failure cancelled it for both.
pub(super) fn given_up() -> RequestError {
    unavailable(
        "a concurrent request for the same change failed to publish it; try again".to_owned(),
    )
}

fn listed<W: World>(export: &Export<W>) -> Vec<SnapshotView> {
    let volume = export.frames().volume();
    volume.as_ref().map(Volume::snapshots).unwrap_or_default()
}

pub(super) fn document(export: &str, snapshot: &SnapshotView) -> SnapshotDocument {
    SnapshotDocument {
        export: export.to_owned(),
        name: snapshot.name.clone(),
        id: snapshot.id.to_string(),
        size_bytes: snapshot.size_bytes,
        cut_seq: snapshot.cut.0,
        taken_at: snapshot.taken.to_string(),
    }
}

/// Turns a timestamp into a snapshot name: `2026-11-26t07.49.04.123z`.
pub(super) fn dated(rfc3339: &str) -> String {
    rfc3339.to_ascii_lowercase().replace(':', ".")
}

/// Whether the name was generated: a timestamp, with or without the prefix of a restore.
fn is_dated(name: &str) -> bool {
    const DATED: &[u8] = b"0000-00-00t00.00.00.000z";
    let date = name.strip_prefix(BEFORE).unwrap_or(name).as_bytes();
    let fits = |(byte, pattern): (&u8, &u8)| match pattern {
        b'0' => byte.is_ascii_digit(),
        _ => byte == pattern,
    };
    date.len() == DATED.len() && date.iter().zip(DATED).all(fits)
}

fn absent(name: &str, snapshot: &str) -> RequestError {
    RequestError::new(
        ControlErrorKind::NotFound,
        format!("`{name}` has no snapshot `{snapshot}`; see `glidefs snapshot list {name}`"),
    )
    .because(Reason::SnapshotNotFound)
}

fn taken(name: &str, snapshot: &str) -> RequestError {
    RequestError::new(
        ControlErrorKind::Conflict,
        format!(
            "`{name}` already has a snapshot `{snapshot}`; delete it first, or choose another name"
        ),
    )
    .because(Reason::AlreadyExists)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_a_name() {
        let name = dated(&UnixTime(1_795_132_800_123).to_string());
        assert!(name.ends_with("z") && name.contains('t'), "{name}");
        assert!(check_name(&name).is_ok(), "{name}");
        assert!(is_dated(&name) && is_dated(&format!("{BEFORE}{name}")));
        for named in [
            "before-upgrade",
            "2026-11-26",
            "x2026-11-26t07.49.04.123z",
            "",
        ] {
            assert!(!is_dated(named), "{named}");
        }
    }

    #[test]
    fn what_is_kept_is_the_newest_or_the_young() {
        let snapshot = |day: u64| SnapshotView {
            id: Id([u8::try_from(day).expect("small"); 16]),
            name: format!("day-{day}"),
            size_bytes: 1,
            cut: Seq(day),
            cut_epoch: blockcache::Epoch(1),
            taken: UnixTime(day * 86_400_000),
        };
        let all: Vec<SnapshotView> = (1..=10).map(snapshot).collect();
        let now = UnixTime(10 * 86_400_000);
        let goes = |keep, days: Option<u64>| {
            let older_than_s = days.map(|days| days * 86_400);
            let how = PruneQuery {
                keep,
                older_than_s,
                named: true,
            };
            let pruned = pruned(&all, how, now);
            pruned.iter().map(|it| it.cut.0).collect::<Vec<u64>>()
        };
        assert_eq!(goes(Some(7), None), [1, 2, 3]);
        assert_eq!(goes(None, Some(8)), [1, 2]);
        assert_eq!(goes(Some(3), Some(5)), [1, 2, 3, 4, 5]);
        assert_eq!(goes(Some(9), Some(1)), [1]);
        assert!(goes(Some(10), None).is_empty());
        assert!(goes(Some(99), Some(u64::MAX / 86_400)).is_empty());
        assert_eq!(goes(Some(0), None).len(), 10);
    }
}
