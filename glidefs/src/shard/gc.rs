//! On-demand garbage collection and its dry run. Automatic collection runs after each sync when it pays off
//! (`volume/src/gc/maintenance.rs`).

use std::rc::Rc;

use blockcache::Id;
use futures_util::{StreamExt, stream};
use glidefs_volume::{
    Collected, Deletes, Flattened, KeptAll, MaintenanceConfig, MaintenanceReport, Scope, Swept,
    Volume, VolumeError,
};
use world::World;

use super::answer::{Answer, ids_of_request, open, wait_for};
use super::errors::{refusal, volume_failure};
use crate::control::{
    CollectedDocument, ControlErrorKind, FlattenDocument, GcDocument, OperationDocument,
    RequestError,
};
use crate::export::open::options::OpenOptions;
use crate::export::registry::{Registry, check_name};
use crate::export::{Export, Role};
use crate::operations::running;
use crate::sync::maintenance::add_up;

/// Maximum passes over one export. Every pass but the last moves as much data as a pass may.
const PASSES_MAX: u32 = 1000;

/// Volumes that one run collects concurrently.
pub(super) const EXPORTS_MAX: usize = 8;
/// Passes that merge the whole map to find the garbage. A pass that merges does not repack, so later ones merge only at the
/// usual thresholds. Otherwise a steady writer would keep the run from repacking or ending.
const MERGING_PASSES: u32 = 3;

/// Starts an operation, or returns the existing one for the same request id.
pub(super) fn run<W: World>(
    registry: &Rc<Registry<W>>,
    wanted: &GcDocument,
) -> Answer<OperationDocument> {
    let context = registry.context();
    if wanted.flatten && (wanted.dry_run || wanted.export.is_none()) {
        let text =
            "`flatten` copies data, so it requires an export name and does not support a dry run";
        return Err(RequestError::new(ControlErrorKind::Invalid, text));
    }
    let names = match &wanted.export {
        Some(name) => {
            check_name(name).map_err(refusal)?;
            vec![name.clone()]
        }
        None => {
            let exports = registry.exports();
            let open = exports.iter().filter(|it| it.role() == Role::ReadWrite);
            open.map(|it| it.name().to_owned()).collect()
        }
    };
    let id = match &wanted.request_id {
        Some(request) => {
            let export = wanted.export.as_deref().unwrap_or("");
            let what = match (wanted.dry_run, wanted.flatten) {
                (true, _) => "dry",
                (false, true) => "flatten",
                (false, false) => "",
            };
            ids_of_request(&["gc", export, what], request)?[0]
        }
        None => Id(context.world.random_id()),
    };
    let id = id.to_string();
    if let Some(known) = context.operations.begun(&id) {
        return Ok(known);
    }
    let now = context.world.unix_time();
    let operation = OperationDocument {
        dry_run: wanted.dry_run,
        ..running(id.clone(), "gc", names.len() as u64, now)
    };
    context.operations.begin(operation.clone())?;
    let options = GcWish {
        deletes: match wanted.dry_run {
            true => Deletes::Not,
            false => Deletes::Really,
        },
        flattens: wanted.flatten,
        is_named: wanted.export.is_some(),
    };
    // Every shard gets a server-wide request, and one is enough for the volumes that none has open.
    let includes_detached = wanted.export.is_none() && context.siblings.is_first();
    let registry = Rc::clone(registry);
    context.world.spawn(async move {
        let context = registry.context();
        let mut failure = Box::pin(gc_each(&registry, &id, names, options)).await;
        if includes_detached {
            failure = Box::pin(super::space::reclaim_all(&registry, &id, options.deletes))
                .await
                .err()
                .or(failure);
        }
        let now = context.world.unix_time().to_string();
        context.operations.end(&id, failure, now);
    });
    Ok(operation)
}

/// The options for each export.
#[derive(Clone, Copy, Debug)]
struct GcWish {
    deletes: Deletes,
    flattens: bool,
    /// The request names the export. Only then is data defragmented that a snapshot or fork would keep a second time.
    is_named: bool,
}

/// Returns the last failure.
async fn gc_each<W: World>(
    registry: &Registry<W>,
    id: &str,
    names: Vec<String>,
    options: GcWish,
) -> Option<RequestError> {
    let context = registry.context();
    let mut failure = None;
    let runs = stream::iter(names).map(async |name| {
        let _permit = context.reclaiming.acquire().await;
        context.operations.at(id, &name);
        Box::pin(gc(registry, &name, options))
            .await
            .map_err(|error| error.reworded(|why| format!("`{name}`: {why}")))
    });
    let mut runs = runs.buffered(EXPORTS_MAX);
    while let Some(outcome) = runs.next().await {
        match outcome {
            Ok(collected) => context.operations.collected(id, collected),
            // Continue with the other exports.
            Err(error) => failure = Some(error),
        }
    }
    failure
}

async fn gc<W: World>(
    registry: &Registry<W>,
    name: &str,
    options: GcWish,
) -> Answer<CollectedDocument> {
    while_attached(registry, name, async |export, volume| {
        Box::pin(gc_of(registry, export, volume, options)).await
    })
    .await
}

/// Flattens a fork until it refers to no more ancestors than the request allows.
pub(super) async fn shorten_chain<W: World>(
    registry: &Registry<W>,
    name: &str,
    mut wanted: FlattenDocument,
) -> Answer<FlattenDocument> {
    while_attached(registry, name, async |export, volume| {
        if volume.chain() > wanted.ancestors {
            may_go_on(registry, export)?;
            Box::pin(flatten(registry, export, volume, wanted.ancestors)).await?;
        }
        wanted.ancestors = volume.chain();
        Ok(wanted)
    })
    .await
}

/// Keeps an export without clients from detaching during the work.
async fn while_attached<W: World, T>(
    registry: &Registry<W>,
    name: &str,
    work: impl AsyncFnOnce(&Export<W>, &Volume<W>) -> Answer<T>,
) -> Answer<T> {
    let (door, export) = open(registry, name, OpenOptions::default()).await?;
    let Some(volume) = export.frames().volume() else {
        let text = "the store has been unreachable since startup; try again when it is available";
        return Err(RequestError::new(ControlErrorKind::Unavailable, text));
    };
    export.clients.hold();
    drop(door);
    let result = work(&export, &volume).await;
    export.clients.release(registry.context().world.now());
    export.orders.wake.notify_one();
    result
}

async fn gc_of<W: World>(
    registry: &Registry<W>,
    export: &Export<W>,
    volume: &Volume<W>,
    options: GcWish,
) -> Answer<CollectedDocument> {
    let GcWish {
        deletes, flattens, ..
    } = options;
    let tidy = registry.context().config.sync.tidy.thorough();
    let owns = export.role() == Role::ReadWrite;
    let mut tidied = MaintenanceReport::default();
    let mut flattened = None;
    if owns && flattens {
        flattened = Some(Box::pin(flatten(registry, export, volume, 0)).await?);
    }
    if owns && deletes == Deletes::Really {
        let released;
        (tidied, released) = Box::pin(free_space(registry, export, volume, options)).await?;
        flattened = flattened.or(released);
    }
    let collected = match owns {
        true => Box::pin(volume.collect_thoroughly(&tidy, deletes))
            .await
            .map_err(failed)?,
        false => Collected::default(),
    };
    if owns && deletes == Deletes::Really {
        // This only drops the deleted objects from the ledger, which the next publish does too.
        publish_edits(export, volume).await.ok();
    }
    let swept = Box::pin(volume.sweep(Scope::All, deletes)).await;
    let swept = swept.map_err(failed)?;
    if deletes == Deletes::Really {
        export.count(|io| {
            io.collected_objects += collected.deleted_objects + swept.deleted_objects;
            io.collected_bytes += collected.deleted_bytes + swept.deleted_bytes;
        });
    }
    let held = flattened.as_ref().and_then(flat_note);
    let unseen = (owns && deletes == Deletes::Not).then(|| UNSEEN.to_owned());
    let note = held.or_else(|| note(owns, &collected, &swept)).or(unseen);
    let totals = volume.totals();
    let (before, repacked) = (tidied.collected, tidied.repacked);
    Ok(CollectedDocument {
        export: export.name().to_owned(),
        repacked_bytes: repacked.moved_bytes,
        flattened_bytes: flattened.map_or(0, |it| it.moved_bytes),
        deleted_objects: before.deleted_objects + collected.deleted_objects,
        deleted_bytes: before.deleted_bytes + collected.deleted_bytes,
        held_objects: collected.held_objects,
        held_bytes: collected.held_bytes,
        swept_objects: swept.deleted_objects,
        swept_bytes: swept.deleted_bytes,
        stored_bytes: totals.named_bytes + totals.dead_bytes,
        live_bytes: totals.live_bytes,
        note,
    })
}

/// Copies data where that frees space. Also returns the result of flattening the ancestors that waste some.
async fn free_space<W: World>(
    registry: &Registry<W>,
    export: &Export<W>,
    volume: &Volume<W>,
    options: GcWish,
) -> Answer<(MaintenanceReport, Option<Flattened>)> {
    let tidy = registry.context().config.sync.tidy.thorough();
    volume.forget_pins();
    // First, because the rest needs space in the store.
    let early = Box::pin(collect_before_copying(export, volume, &tidy)).await?;
    let keep = match options.flattens {
        true => None,
        false => Box::pin(volume.select_wasteful_ancestors())
            .await
            .map_err(failed)?,
    };
    // Before the others, which would copy for the current data alone.
    let shared = Box::pin(repack_snapshots(registry, export, volume)).await?;
    let defragmented = Box::pin(defragment(registry, export, volume, options)).await?;
    let mut report = Box::pin(repack(registry, export, volume)).await?;
    report.repacked.moved_bytes += defragmented;
    add_up(&mut report, &early);
    add_up(&mut report, &shared);
    // An earlier run may have left an ancestor to snapshots that have expired since.
    let is_left = !options.flattens && volume.ancestors().len() > volume.chain();
    let flattened = match keep.or(is_left.then(|| volume.chain())) {
        Some(keep) => Some(Box::pin(flatten(registry, export, volume, keep)).await?),
        None => None,
    };
    Ok((report, flattened))
}

async fn collect_before_copying<W: World>(
    export: &Export<W>,
    volume: &Volume<W>,
    tidy: &MaintenanceConfig,
) -> Answer<MaintenanceReport> {
    let mut report = MaintenanceReport::default();
    if volume.totals().dead_objects > 0 {
        // After a restart, only a publish proves that this node may delete.
        carry(export).await?;
        let collected = Box::pin(volume.collect_thoroughly(tidy, Deletes::Really)).await;
        report.collected = collected.map_err(|error| volume_failure(&error))?;
        crate::sync::count(export, &report);
    }
    Ok(report)
}

/// Repacks the segments that snapshots hold, together with the snapshots' maps.
async fn repack_snapshots<W: World>(
    registry: &Registry<W>,
    export: &Export<W>,
    volume: &Volume<W>,
) -> Answer<MaintenanceReport> {
    let (context, mut all) = (registry.context(), MaintenanceReport::default());
    if volume.snapshots().is_empty() {
        return Ok(all);
    }
    let merges_only = MaintenanceConfig {
        waste_bytes: u64::MAX,
        ..context.config.sync.tidy.thorough()
    };
    for pass in 0..PASSES_MAX {
        publish_edits(export, volume).await?;
        let _turn = context.tidying.acquire().await;
        may_go_on(registry, export)?;
        let mut report = MaintenanceReport::default();
        if pass == 0 {
            // The ledger has the segments of the tail only once that is folded.
            report = Box::pin(volume.tidy_in_turn(&merges_only))
                .await
                .map_err(failed)?;
        } else {
            let before = volume.snapshots();
            report.repacked = match Box::pin(volume.repack_snapshots()).await {
                // The next run sees the snapshots that are left.
                Err(error) if error.is_missing() && volume.snapshots() != before => break,
                // A damaged snapshot must not stop the rest of the run.
                Err(error) if error.is_unreadable() => {
                    tracing::warn!(export = export.name(), %error, "the snapshots were not repacked");
                    break;
                }
                repacked => repacked.map_err(failed)?,
            };
        }
        crate::sync::count(export, &report);
        add_up(&mut all, &report);
        if pass > 0 && !report.repacked.goes_on {
            break;
        }
    }
    publish_edits(export, volume).await.map(|()| all)
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn failed(error: VolumeError) -> RequestError {
    volume_failure(&error)
}

/// The note on a dry run, which does not merge the map.
const UNSEEN: &str =
    "a dry run does not count data superseded by newer writes and trims; a real run may free more";

fn note(owns: bool, collected: &Collected, swept: &Swept) -> Option<String> {
    if !owns && swept.kept_all.is_none() {
        return Some(
            "this node cannot write to the volume (it is owned by another node, or damaged here); only checked for objects left by interrupted owners".to_owned(),
        );
    }
    if let Some(pin) = &collected.blocked_by {
        return Some(format!(
            "nothing was deleted: `{pin}` protects all data until its fork is created or abandoned; run this again"
        ));
    }
    swept.kept_all.map(|why| {
        match why {
            KeptAll::HasGaps => "nothing was swept: the export was restored over a map that could not be read, so the objects its snapshots need are unknown",
            KeptAll::Deleted => "nothing was swept: the export was deleted; its unreferenced objects are removed when it is purged",
        }
        .to_owned()
    })
}

/// Rewrites the fragmented ranges, and returns the bytes uploaded.
async fn defragment<W: World>(
    registry: &Registry<W>,
    export: &Export<W>,
    volume: &Volume<W>,
    options: GcWish,
) -> Answer<u64> {
    if !options.is_named
        && Box::pin(volume.newest_held_cut())
            .await
            .map_err(|error| volume_failure(&error))?
            .is_some()
    {
        return Ok(0);
    }
    let (context, mut total, mut next) = (registry.context(), 0, Some(0));
    while let Some(from) = next {
        let permit = context.tidying.acquire().await;
        may_go_on(registry, export)?;
        let bytes;
        (bytes, next) = Box::pin(volume.defragment(from, &context.config.sync.tidy))
            .await
            .map_err(|error| volume_failure(&error))?;
        drop(permit);
        export.count(|io| io.repacked_bytes += bytes);
        total += bytes;
        publish_edits(export, volume).await?;
    }
    Ok(total)
}

/// Merges the map and repacks mostly dead segments until there is nothing left to gain.
async fn repack<W: World>(
    registry: &Registry<W>,
    export: &Export<W>,
    volume: &Volume<W>,
) -> Answer<MaintenanceReport> {
    let usual = registry.context().config.sync.tidy;
    let mut tidy = usual.thorough();
    let mut all = MaintenanceReport::default();
    for pass in 0..PASSES_MAX {
        if pass == MERGING_PASSES {
            tidy = MaintenanceConfig {
                tail_segments: usual.tail_segments,
                hidden_share: usual.hidden_share,
                hidden_bytes: usual.hidden_bytes,
                hidden_bytes_per_entry: usual.hidden_bytes_per_entry,
                ..tidy
            };
        }
        may_go_on(registry, export)?;
        publish_edits(export, volume).await?;
        let turn = registry.context().tidying.acquire().await;
        may_go_on(registry, export)?;
        let had_edits = volume.has_edits();
        let tidied = Box::pin(volume.tidy_in_turn(&tidy)).await;
        drop(turn);
        let tidied = tidied.map_err(|error| volume_failure(&error))?;
        crate::sync::count(export, &tidied);
        add_up(&mut all, &tidied);
        // A concurrent publish may have taken the edits, so their absence alone does not mean that nothing is left.
        let changed = had_edits || tidied.uncovers || tidied.repacked.victims > 0;
        if !changed && !volume.has_edits() {
            return Ok(all);
        }
    }
    publish_edits(export, volume).await?;
    Ok(all)
}

/// Copies the data that the export shares with its ancestors until it references only `keep` of them.
async fn flatten<W: World>(
    registry: &Registry<W>,
    export: &Export<W>,
    volume: &Volume<W>,
    keep: usize,
) -> Answer<Flattened> {
    let tidy = registry.context().config.sync.tidy.thorough();
    let mut moved_bytes = 0;
    loop {
        may_go_on(registry, export)?;
        let pass = Box::pin(volume.flatten(keep, &tidy)).await;
        let pass = pass.map_err(|error| volume_failure(&error))?;
        moved_bytes += pass.moved_bytes;
        export.count(|io| io.flattened_bytes += pass.moved_bytes);
        if !pass.goes_on {
            return Ok(Flattened {
                moved_bytes,
                ..pass
            });
        }
        // Publish even without changes: after a restart, a publish proves that this node still owns the volume.
        carry(export).await?;
    }
}

/// Aborts the collection, which can take hours, if a delete, restore or shutdown is waiting.
pub(super) fn may_go_on<W: World>(registry: &Registry<W>, export: &Export<W>) -> Answer<()> {
    let goes = export.role() == Role::ReadWrite && !export.orders.is_leaving();
    if goes && !registry.context().closing.get() {
        return Ok(());
    }
    let text = "the export is being released; progress so far is kept; try again once it is open";
    Err(RequestError::new(ControlErrorKind::Conflict, text))
}

fn flat_note(flattened: &Flattened) -> Option<String> {
    let needs = flattened.needs.join(", ");
    let by = flattened.held_by.as_ref()?;
    Some(format!(
        "the volume no longer references {needs}, but still pins that data for {by}; run this again once they are gone"
    ))
}

pub(super) async fn publish_edits<W: World>(export: &Export<W>, volume: &Volume<W>) -> Answer<()> {
    match volume.has_edits() {
        true => carry(export).await,
        false => Ok(()),
    }
}

async fn carry<W: World>(export: &Export<W>) -> Answer<()> {
    let failures = export.orders.failures();
    export.orders.carry();
    let carried = wait_for(export, failures, || !export.orders.is_carrying()).await;
    carried.map_err(|error| {
        error.reworded(|why| {
            format!("the repacked data is not published yet: {why}; run this again")
        })
    })
}
