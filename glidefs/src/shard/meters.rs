//! Samples all of a shard's metrics. Nothing here awaits or contacts the store, so the sample is consistent.

use std::collections::BTreeMap;
use std::time::Duration;

use blockcache::{LocalVolume, VolumeCounts};
use world::World;

use super::answer::{list, server};
use super::salvage::is_salvage;
use crate::control::{CacheDocument, ExportDocument, ExportMeters, MetersDocument};
use crate::export::document::millis;
use crate::export::registry::Registry;

/// Exports per sample, the first by name. Bounds the cost of a scrape. The sample reports how many were omitted.
const EXPORTS_MAX: usize = 2000;

pub(super) fn meters<W: World>(registry: &Registry<W>) -> MetersDocument {
    let context = registry.context();
    let (listed, usage) = (list(registry), context.cache.stats());
    let left_out = listed.len().saturating_sub(EXPORTS_MAX);
    let exports = listed.into_iter().take(EXPORTS_MAX);
    // List the log's volumes only once, because this blocks clients.
    let mut locals: Locals = BTreeMap::new();
    for local in context.cache.volumes() {
        locals.entry(local.name.clone()).or_default().push(local);
    }
    MetersDocument {
        at_ms: context.world.now().as_nanos() / 1_000_000,
        server: server(registry),
        cache: CacheDocument {
            evicted_chunks: usage.evictions,
            copied_pages: usage.copied_pages,
            persists: usage.persists,
            throttled_writes: usage.throttled,
            writers_waiting: u64::from(usage.writers_waiting),
            kept_frames: usage.fills,
            index_bytes: usage.index_bytes,
            disk_full: usage.disk_full,
            indexing: usage.is_indexing,
        },
        store: context.lazy_bucket.meter().snapshot(),
        exports: exports
            .map(|export| of_export(registry, &locals, export))
            .collect(),
        exports_left_out: u64::try_from(left_out).expect("usize fits u64"),
    }
}

/// The log's volumes, by name.
type Locals = BTreeMap<String, Vec<LocalVolume>>;

fn of_export<W: World>(
    registry: &Registry<W>,
    locals: &Locals,
    export: ExportDocument,
) -> ExportMeters {
    let context = registry.context();
    let open = registry.get(&export.name);
    // Take the counters from the log, not from the export, so that they do not reset when it is closed and reopened.
    let held = locals.get(&export.name).map_or(&[][..], Vec::as_slice);
    let local = held.iter().find(|local| local.attached).or(held.first());
    let local = local.and_then(|local| context.cache.volume(local.id));
    let counts = local.map_or_else(VolumeCounts::default, |local| local.counts());
    let root = open.as_ref().and_then(|open| open.root());
    let salvage = held.iter().filter(|local| is_salvage(registry, local));
    let salvage_bytes = salvage.map(|local| local.dirty_bytes).sum();
    // Salvage is never published, so it does not count as lag.
    let age = match salvage_bytes {
        0 => Duration::from_millis(export.dirty_age_ms),
        _ => Duration::ZERO,
    };
    let latency = context.meters.known(&export.name);
    ExportMeters {
        published_unix_ms: root.map_or(0, |root| root.cut_time.0),
        sync_lag_ms: millis(age.saturating_sub(context.config.sync.delay)),
        throttled_writes: counts.throttled,
        throttled_ms: millis(counts.throttled_for),
        evicted_pages: counts.evicted_pages,
        decayed_reads: counts.decayed_reads,
        salvage_bytes,
        store: context.lazy_bucket.meter().of_volume(&export.name),
        latency: latency.map(|meter| meter.latencies()).unwrap_or_default(),
        export,
    }
}
