//! Counters of what this process does. `service/metrics.rs` adds gauges from the cluster state at each scrape.

use std::sync::LazyLock;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

type Label<T> = [(&'static str, T); 1];

/// Each row is a metric's field, which is also its name, its type, its first value if that is not the default, and its help.
macro_rules! metrics {
    ($($name:ident: $type:ty $(= $first:expr)?, $help:literal;)*) => {
        #[derive(Debug)]
        pub struct Metrics {
            $(pub $name: $type,)*
        }

        pub static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
            $($name: metrics!(@first $($first)?),)*
        });

        fn register(registry: &mut Registry, metrics: &Metrics) {
            $(registry.register(stringify!($name), $help, metrics.$name.clone());)*
        }
    };
    (@first) => { Default::default() };
    (@first $value:expr) => { $value };
}

metrics! {
    vm_start_seconds: Family<Label<&'static str>, Histogram> = Family::new_with_constructor(seconds),
        "Time until the hypervisor runs a VM, by kind: first, wake, resume or failover";
    start_phase_seconds: Family<[(&'static str, &'static str); 2], Histogram> = Family::new_with_constructor(seconds),
        "Time until the guest agent responds, by kind of start and by phase: raft, store, hypervisor, paging or guest";
    sandbox_spare_requests: Family<Label<&'static str>, Counter>,
        "Sandbox creates on this node, by whether a spare was ready: hit or miss";
    migration_downtime_seconds: Histogram = seconds(),
        "Pause of each migration from this node";
    migration_failures: Counter,
        "Migrations from this node that failed or were cancelled";
    ingress_request_seconds: Family<Label<u16>, Histogram> = Family::new_with_constructor(seconds),
        "Time to the response headers, by status code";
    api_requests: Family<Label<u16>, Counter>,
        "API requests, by status code";
    state_backup_failing: Gauge,
        "1 if this leader cannot back up the cluster state";
    scrub_damaged: Gauge,
        "Volumes and snapshots in the store that the scrub has found damaged";
    scrub_finished_timestamp_seconds: Gauge,
        "When the latest complete pass of the scrub ended, or 0";
    log_records_dropped: Counter,
        "Log records that did not reach the OTLP receiver";
}

fn seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.002, 2.0, 16))
}

impl Metrics {
    pub fn registry(&self) -> Registry {
        // `rate()` misses the first observation of a series that did not exist before.
        for kind in ["first", "wake", "resume", "failover"] {
            drop(self.vm_start_seconds.get_or_create(&[("kind", kind)]));
        }
        for result in [[("result", "hit")], [("result", "miss")]] {
            drop(self.sandbox_spare_requests.get_or_create(&result));
        }
        let mut all = Registry::with_prefix("blixard");
        register(&mut all, self);
        all
    }
}
