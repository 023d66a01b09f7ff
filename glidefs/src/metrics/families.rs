//! The metric families, each with its name, help text and value accessor. Pure.

use std::time::Duration;

use super::{Process, Row, float};
use crate::control::{ExportMeters, MetersDocument};

pub(super) const BUILD_INFO: (&str, &str) = (
    "glidefs_build_info",
    "Always 1; the version is in the label",
);
pub(super) const PROCESS_CPU: (&str, &str) = ("process_cpu_seconds", "User and system CPU time");
pub(super) const STORE_REQUESTS: (&str, &str) = (
    "glidefs_store_requests",
    "Object store requests, including retries",
);
pub(super) const STORE_LATENCY: (&str, &str) = (
    "glidefs_store_request_duration_seconds",
    "Object store request latency, including failures",
);
pub(super) const EXPORT_STORE_REQUESTS: (&str, &str) = (
    "glidefs_export_store_requests",
    "Object store requests for this export",
);
pub(super) const EXPORT_LATENCY: (&str, &str) = (
    "glidefs_export_request_duration_seconds",
    "Client request latency, excluding network time and immediate rejections",
);
pub(super) const EXPORT_SYNC: (&str, &str) = (
    "glidefs_export_sync_duration_seconds",
    "Time to upload and publish a cut, including retries",
);

pub(super) const EXPORT_COUNTERS: &[Row<ExportMeters, f64>] = &[
    ("glidefs_export_reads", "Completed read requests", |e| {
        float(e.export.io.reads)
    }),
    ("glidefs_export_read_bytes", "Bytes read by clients", |e| {
        float(e.export.io.read_bytes)
    }),
    (
        "glidefs_export_writes",
        "Acknowledged write requests",
        |e| float(e.export.io.writes),
    ),
    (
        "glidefs_export_written_bytes",
        "Bytes written by clients",
        |e| float(e.export.io.written_bytes),
    ),
    ("glidefs_export_flushes", "Completed flush requests", |e| {
        float(e.export.io.flushes)
    }),
    (
        "glidefs_export_zeroes",
        "Completed trim and write-zeroes requests",
        |e| float(e.export.io.zeroes),
    ),
    (
        "glidefs_export_cache_hit_pages",
        "4 KiB pages read from the cache",
        |e| float(e.export.io.hit_pages),
    ),
    (
        "glidefs_export_cache_miss_pages",
        "4 KiB pages read from the object store",
        |e| float(e.export.io.miss_pages),
    ),
    ("glidefs_export_errors", "Failed client requests", |e| {
        float(e.export.io.errors)
    }),
    ("glidefs_export_syncs", "Cuts published to the store", |e| {
        float(e.export.io.syncs)
    }),
    ("glidefs_export_sync_errors", "Failed sync attempts", |e| {
        float(e.export.io.sync_errors)
    }),
    (
        "glidefs_export_uploaded_segments",
        "Segments uploaded to the store",
        |e| float(e.export.io.uploaded_segments),
    ),
    (
        "glidefs_export_packed_bytes",
        "Segment bytes uploaded, before compression",
        |e| float(e.export.io.packed_bytes),
    ),
    (
        "glidefs_export_uploaded_bytes",
        "Segment bytes uploaded, after compression",
        |e| float(e.export.io.uploaded_bytes),
    ),
    (
        "glidefs_export_flattened_bytes",
        "Bytes copied from ancestor volumes by flattening",
        |e| float(e.export.io.flattened_bytes),
    ),
    (
        "glidefs_export_repacked_bytes",
        "Bytes rewritten to compact segments",
        |e| float(e.export.io.repacked_bytes),
    ),
    (
        "glidefs_export_collected_objects",
        "Objects deleted by garbage collection",
        |e| float(e.export.io.collected_objects),
    ),
    (
        "glidefs_export_collected_bytes",
        "Bytes deleted by garbage collection",
        |e| float(e.export.io.collected_bytes),
    ),
    (
        "glidefs_export_warmed_bytes",
        "Bytes prefetched for the hot set, for a volume that is cached whole, and by prepare and warm requests",
        |e| float(e.export.io.warmed_bytes),
    ),
    (
        "glidefs_export_limited_requests",
        "Requests delayed by the rate limiter",
        |e| float(e.export.io.limited_requests),
    ),
    (
        "glidefs_export_limited_seconds",
        "Total time requests waited for the rate limiter",
        |e| float(e.export.io.limited_us) / 1e6,
    ),
    (
        "glidefs_export_ahead_bytes",
        "Bytes fetched by read-ahead",
        |e| float(e.export.io.ahead_bytes),
    ),
    (
        "glidefs_export_woken_bytes",
        "Bytes prefetched from boot objects",
        |e| float(e.export.io.woken_bytes),
    ),
    (
        "glidefs_export_boot_bytes",
        "Boot object bytes uploaded",
        |e| float(e.export.io.boot_bytes),
    ),
    (
        "glidefs_export_throttled_writes",
        "Writes delayed by the dirty limit or a full cache",
        |e| float(e.throttled_writes),
    ),
    (
        "glidefs_export_throttled_seconds",
        "Total time writes were delayed by the dirty limit or a full cache",
        |e| seconds(e.throttled_ms),
    ),
    (
        "glidefs_export_evicted_pages",
        "4 KiB pages evicted from the cache",
        |e| float(e.evicted_pages),
    ),
    (
        "glidefs_export_cache_decayed_reads",
        "Reads that fell back to the store because cached pages were corrupt",
        |e| float(e.decayed_reads),
    ),
];

pub(super) const EXPORT_GAUGES: &[Row<ExportMeters, f64>] = &[
    (
        "glidefs_export_size_bytes",
        "Size of the block device",
        |e| float(e.export.size_bytes),
    ),
    ("glidefs_export_clients", "Open client connections", |e| {
        f64::from(e.export.clients)
    }),
    (
        "glidefs_export_dirty_bytes",
        "Unpublished bytes in the cache",
        |e| float(e.export.dirty_bytes),
    ),
    (
        "glidefs_export_dirty_age_seconds",
        "Age of the oldest unpublished write",
        |e| seconds(e.export.dirty_age_ms),
    ),
    (
        "glidefs_export_salvage_bytes",
        "Cached bytes that cannot be published because another node took over the volume",
        |e| float(e.salvage_bytes),
    ),
    (
        "glidefs_export_stored_bytes",
        "Last known size of the volume's own objects in the store",
        |e| float(e.export.stored_bytes),
    ),
    (
        "glidefs_export_dead_bytes",
        "Stored bytes the volume no longer references, including those kept for snapshots and forks",
        |e| float(e.export.dead_bytes),
    ),
    (
        "glidefs_export_sync_lag_seconds",
        "Time the oldest unpublished write has waited beyond sync_delay_ms",
        |e| seconds(e.sync_lag_ms),
    ),
    ("glidefs_export_epoch", "Current ownership epoch", |e| {
        float(e.export.epoch)
    }),
    (
        "glidefs_export_last_seq",
        "Sequence number of the latest write",
        |e| float(e.export.last_seq),
    ),
    (
        "glidefs_export_published_seq",
        "Sequence number of the latest published write",
        |e| float(e.export.published_seq),
    ),
    (
        "glidefs_export_published_timestamp_seconds",
        "Unix time of the latest publish, or 0 if unknown",
        |e| seconds(e.published_unix_ms),
    ),
    (
        "glidefs_export_read_write",
        "1 if the export is writable on this server",
        |e| is_role(e, "read-write"),
    ),
    (
        "glidefs_export_read_only",
        "1 if the export is read-only because another node owns it",
        |e| is_role(e, "read-only"),
    ),
    (
        "glidefs_export_damaged",
        "1 if unpublished writes were lost and the loss has not been accepted",
        |e| f64::from(u8::from(e.export.damage.is_some())),
    ),
    (
        "glidefs_export_fenced",
        "1 if another node took over the export",
        |e| is_role(e, "fenced"),
    ),
    (
        "glidefs_export_vanished",
        "1 if the volume's root is missing from the store",
        |e| is_role(e, "vanished"),
    ),
];

pub(super) const SERVER_GAUGES: &[Row<MetersDocument, f64>] = &[
    (
        "glidefs_dirty_bytes",
        "Unpublished bytes across all exports",
        |m| float(m.server.dirty_bytes),
    ),
    ("glidefs_cache_size_bytes", "Cache size limit", |m| {
        float(m.server.cache_bytes)
    }),
    ("glidefs_cache_used_bytes", "Cache space in use", |m| {
        float(m.server.cache_used_bytes)
    }),
    (
        "glidefs_cache_index_bytes",
        "Memory used by the cache index",
        |m| float(m.cache.index_bytes),
    ),
    (
        "glidefs_cache_indexing",
        "1 while startup indexes published pages, which are read from the store until then",
        |m| f64::from(u8::from(m.cache.indexing)),
    ),
    (
        "glidefs_cache_kept_frames",
        "Cached frames fetched from the store",
        |m| float(m.cache.kept_frames),
    ),
    (
        "glidefs_cache_disk_full",
        "1 if a full disk keeps the cache below its size limit",
        |m| f64::from(u8::from(m.cache.disk_full)),
    ),
    (
        "glidefs_cache_writers_waiting",
        "Writes waiting for cache space",
        |m| float(m.cache.writers_waiting),
    ),
    ("glidefs_exports", "Exports open on this server", |m| {
        float(m.server.exports)
    }),
    (
        "glidefs_exports_left_out",
        "Exports omitted from this scrape by the cardinality limit",
        |m| float(m.exports_left_out),
    ),
    (
        "glidefs_clients",
        "Open client connections across all exports",
        |m| float(m.server.clients),
    ),
    (
        "glidefs_log_stopped",
        "1 if a failed write or fsync stopped the cache log",
        |m| f64::from(u8::from(m.server.stopped.is_some())),
    ),
    (
        "glidefs_store_requests_in_flight",
        "Object store requests in progress",
        |m| float(m.store.in_flight),
    ),
];

pub(super) const SERVER_COUNTERS: &[Row<MetersDocument, f64>] = &[
    ("glidefs_cache_evicted_chunks", "Log chunks evicted", |m| {
        float(m.cache.evicted_chunks)
    }),
    (
        "glidefs_cache_copied_pages",
        "Published 4 KiB pages rewritten to avoid eviction",
        |m| float(m.cache.copied_pages),
    ),
    (
        "glidefs_cache_persists",
        "Durable writes and fdatasync calls of the cache, each serving a batch of flushes",
        |m| float(m.cache.persists),
    ),
    (
        "glidefs_cache_throttled_writes",
        "Writes delayed by a dirty limit or a full cache, across all exports",
        |m| float(m.cache.throttled_writes),
    ),
    (
        "glidefs_store_sent_bytes",
        "Body bytes sent in successful object store requests",
        |m| float(m.store.sent_bytes),
    ),
    (
        "glidefs_store_received_bytes",
        "Body bytes received from the object store",
        |m| float(m.store.received_bytes),
    ),
    (
        "glidefs_store_hedges",
        "Duplicate (hedged) requests sent for slow object store reads",
        |m| float(m.store.hedges),
    ),
    (
        "glidefs_store_hedges_won",
        "Hedged requests that finished before the original",
        |m| float(m.store.hedges_won),
    ),
];

pub(super) const PROCESS_GAUGES: &[Row<Process, f64>] = &[
    (
        "process_resident_memory_bytes",
        "Resident memory size",
        |p| float(p.resident_bytes),
    ),
    ("process_open_fds", "Open file descriptors", |p| {
        float(p.open_fds)
    }),
    ("process_threads", "Number of OS threads", |p| {
        float(p.threads)
    }),
];

fn seconds(ms: u64) -> f64 {
    Duration::from_millis(ms).as_secs_f64()
}

fn is_role(meters: &ExportMeters, role: &str) -> f64 {
    f64::from(u8::from(meters.export.role == role))
}
