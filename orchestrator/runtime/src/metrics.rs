//! Counters of what this process does. `service/metrics.rs` adds gauges from the cluster state at each scrape.

use std::sync::LazyLock;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

type Label<T> = [(&'static str, T); 1];

#[derive(Debug)]
pub struct Metrics {
    pub starts: Family<Label<&'static str>, Histogram>,
    pub start_phases: Family<[(&'static str, &'static str); 2], Histogram>,
    pub spares: Family<Label<&'static str>, Counter>,
    pub migration_downtime: Histogram,
    pub migration_failures: Counter,
    pub ingress: Family<Label<u16>, Histogram>,
    pub api_requests: Family<Label<u16>, Counter>,
    pub state_backup_failing: Gauge,
    pub scrub_damaged: Gauge,
    pub scrub_finished_s: Gauge,
    pub log_records_dropped: Counter,
}

pub static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
    starts: Family::new_with_constructor(seconds),
    start_phases: Family::new_with_constructor(seconds),
    spares: Family::default(),
    migration_downtime: seconds(),
    migration_failures: Counter::default(),
    ingress: Family::new_with_constructor(seconds),
    api_requests: Family::default(),
    state_backup_failing: Gauge::default(),
    scrub_damaged: Gauge::default(),
    scrub_finished_s: Gauge::default(),
    log_records_dropped: Counter::default(),
});

fn seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.002, 2.0, 16))
}

impl Metrics {
    pub fn registry(&self) -> Registry {
        // `rate()` misses the first observation of a series that did not exist before.
        for kind in ["first", "wake", "resume", "failover"] {
            drop(self.starts.get_or_create(&[("kind", kind)]));
        }
        let mut all = Registry::with_prefix("blixard");
        all.register(
            "vm_start_seconds",
            "Time until the hypervisor runs a VM, by kind: first, wake, resume or failover",
            self.starts.clone(),
        );
        all.register(
            "start_phase_seconds",
            "Time until the guest agent responds, by kind of start and by phase: raft, store, hypervisor, paging or guest",
            self.start_phases.clone(),
        );
        // Start at zero, so that a rate includes the first request.
        for result in ["hit", "miss"] {
            self.spares.get_or_create(&[("result", result)]).inc_by(0);
        }
        all.register(
            "sandbox_spare_requests",
            "Sandbox creates on this node, by whether a spare was ready: hit or miss",
            self.spares.clone(),
        );
        all.register(
            "migration_downtime_seconds",
            "Pause of each migration from this node",
            self.migration_downtime.clone(),
        );
        all.register(
            "migration_failures",
            "Migrations from this node that failed or were cancelled",
            self.migration_failures.clone(),
        );
        all.register(
            "ingress_request_seconds",
            "Time to the response headers, by status code",
            self.ingress.clone(),
        );
        all.register(
            "api_requests",
            "API requests, by status code",
            self.api_requests.clone(),
        );
        self.register_recovery(&mut all);
        all.register(
            "log_records_dropped",
            "Log records that did not reach the OTLP receiver",
            self.log_records_dropped.clone(),
        );
        all
    }

    fn register_recovery(&self, all: &mut Registry) {
        all.register(
            "state_backup_failing",
            "1 if this leader cannot back up the cluster state",
            self.state_backup_failing.clone(),
        );
        all.register(
            "scrub_damaged",
            "Volumes and snapshots in the store that the scrub has found damaged",
            self.scrub_damaged.clone(),
        );
        all.register(
            "scrub_finished_timestamp_seconds",
            "When the latest complete pass of the scrub ended, or 0",
            self.scrub_finished_s.clone(),
        );
    }
}
