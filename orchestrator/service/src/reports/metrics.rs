//! Renders `/metrics` from this node's replica, so that a scrape needs no quorum.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use blixard_api::deployment::Rollout;
use blixard_api::failover::Condition;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::time::timeout;

use crate::{Node, views};
use orchestrator_node::agent::plan::LEASE;
use orchestrator_node::functions::NodeUsage;
use orchestrator_runtime::metrics::METRICS;
use orchestrator_state::{Kind, State};

/// For GlideFS and Ceph. Prometheus gives up after 10 s by default.
const SOURCE_WAIT_MAX: Duration = Duration::from_secs(5);

pub(super) type Labels = Vec<(&'static str, String)>;

pub(super) struct Scrape(Registry);

impl Scrape {
    fn gauge(&mut self, name: &str, help: &str, value: impl Into<u64>) {
        self.0.register(
            name,
            help,
            prometheus_client::metrics::gauge::ConstGauge::new(value.into() as f64),
        );
    }

    pub(super) fn gauges(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = (Labels, f64)>,
    ) {
        let family = Family::<Labels, Gauge<f64, AtomicU64>>::default();
        for (labels, value) in rows {
            family.get_or_create(&labels).set(value);
        }
        self.0.register(name, help, family);
    }

    pub(super) fn counters(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = (Labels, u64)>,
    ) {
        let family = Family::<Labels, Counter>::default();
        for (labels, value) in rows {
            family.get_or_create(&labels).inc_by(value);
        }
        self.0.register(name, help, family);
    }

    pub(super) fn seconds(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = (Labels, Duration)>,
    ) {
        let family = Family::<Labels, Counter<f64, AtomicU64>>::default();
        for (labels, value) in rows {
            family.get_or_create(&labels).inc_by(value.as_secs_f64());
        }
        self.0.register(name, help, family);
    }
}

pub(super) fn label(key: &'static str, value: impl ToString) -> Labels {
    vec![(key, value.to_string())]
}

/// The resources of `default` and of the whole cluster have no `namespace` label.
pub(super) fn identity(
    state: &State,
    name: &'static str,
    kind: Kind,
    key: &blixard_api::model::Name,
) -> Labels {
    let namespace = state
        .scope_of(kind, key)
        .filter(|it| *it != blixard_api::namespace::DEFAULT || kind.info().may_be_global);
    [
        label(name, key.local()),
        namespace
            .map(|it| label("namespace", it))
            .unwrap_or_default(),
    ]
    .concat()
}

impl Node {
    pub async fn metrics(&self) -> String {
        let (mut scrape, [term, stored, applied]) =
            (Scrape(METRICS.registry()), self.cluster.position());
        scrape.gauges(
            "build_info",
            "The version of blixardd",
            [(label("version", env!("CARGO_PKG_VERSION")), 1.0)],
        );
        scrape.gauge("raft_leader", "1 on the leader", self.cluster.is_leader());
        scrape.gauge(
            "raft_quorum",
            "1 if this node is in contact with a majority",
            self.cluster.cut_off_for() < LEASE,
        );
        scrape.gauge("raft_term", "The Raft term", term);
        scrape.gauge("raft_log_index", "The last stored entry", stored);
        scrape.gauge("raft_applied_index", "The last applied entry", applied);
        self.cluster.known().look(|state| {
            node_metrics(&mut scrape, state);
            workload_metrics(&mut scrape, state);
            automation_metrics(&mut scrape, state);
            recovery_metrics(&mut scrape, state);
        });
        self.function_metrics(&mut scrape);
        self.ingress_metrics(&mut scrape);
        Box::pin(self.vm_metrics(&mut scrape)).await;
        self.storage_metrics(&mut scrape).await;
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &scrape.0)
            .expect("writing to a string cannot fail");
        text
    }

    fn function_metrics(&self, scrape: &mut Scrape) {
        let usage: Vec<_> = self
            .functions
            .runner
            .usage()
            .iter()
            .map(|(name, it)| {
                (
                    self.cluster
                        .known()
                        .look(|state| identity(state, "function", Kind::Function, name)),
                    NodeUsage::total(&[it]),
                )
            })
            .collect();
        let with = |labels: &Labels, key, value: &str| [labels.clone(), label(key, value)].concat();
        let starts = usage.iter().flat_map(|(labels, it)| {
            [
                ("cold", it.cold),
                ("resumed", it.resumed),
                ("warm", it.warm),
            ]
            .map(|(start, count)| (with(labels, "start", start), count))
        });
        scrape.counters(
            "function_invocations",
            "Invocations that ran on this node",
            starts,
        );
        scrape.counters(
            "function_errors",
            "Invocations that failed",
            usage.iter().map(|(labels, it)| (labels.clone(), it.errors)),
        );
        scrape.counters(
            "function_throttles",
            "Invocations that were throttled",
            usage
                .iter()
                .map(|(labels, it)| (labels.clone(), it.throttled)),
        );
        scrape.gauges(
            "function_instances",
            "Running and paused instances on this node",
            usage
                .iter()
                .map(|(labels, it)| (labels.clone(), (it.running + it.paused) as f64)),
        );
        scrape.gauges(
            "function_p99_seconds",
            "99th percentile of the last 200 invocations",
            usage
                .iter()
                .filter_map(|(labels, it)| Some((labels.clone(), it.p99_ms? / 1000.0))),
        );
    }

    /// Only the leader asks Ceph.
    async fn storage_metrics(&self, scrape: &mut Scrape) {
        let has_ceph = self.cluster.is_leader()
            && self
                .cluster
                .known()
                .look(|state| state.ceph.access.is_some());
        let ceph = async {
            timeout(
                SOURCE_WAIT_MAX,
                has_ceph.then(|| Box::pin(self.storage_status()))?,
            )
            .await
            .ok()?
            .ok()
        };
        let (cached, ceph) = tokio::join!(timeout(SOURCE_WAIT_MAX, self.disks.cached()), ceph);
        scrape.gauge(
            "glidefs_up",
            "1 if this node's GlideFS responds",
            matches!(cached, Ok(Ok(_))),
        );
        if let Ok(Ok(cached)) = cached {
            scrape.gauge(
                "cache_volumes",
                "Volumes with data in this node's cache",
                cached.len() as u64,
            );
            scrape.gauge(
                "cache_warm_bytes",
                "Cached data of those volumes",
                cached.iter().map(|it| it.cached_bytes).sum::<u64>(),
            );
            scrape.gauge(
                "cache_volume_bytes",
                "All data of those volumes",
                cached.iter().map(|it| it.data_bytes).sum::<u64>(),
            );
        }
        if has_ceph {
            let level = ["HEALTH_OK", "HEALTH_WARN", "HEALTH_ERR"]
                .iter()
                .position(|level| ceph.as_ref().is_some_and(|it| it.health == *level));
            scrape.gauge(
                "ceph_health",
                "0 healthy, 1 warning, 2 error, 3 unreachable",
                level.unwrap_or(3) as u64,
            );
        }
        if let Some(it) = ceph {
            scrape.gauge("ceph_capacity_bytes", "Raw capacity", it.total_bytes);
            scrape.gauge("ceph_used_bytes", "Raw space in use", it.used_bytes);
            scrape.gauge(
                "ceph_osds_down",
                "OSDs that are down",
                it.osds.saturating_sub(it.osds_up),
            );
            scrape.gauge(
                "ceph_degraded_objects",
                "Missing copies of objects",
                it.degraded_objects,
            );
            scrape.gauge(
                "ceph_misplaced_objects",
                "Copies that rebalancing has to move",
                it.misplaced_objects,
            );
        }
    }
}

fn node_metrics(scrape: &mut Scrape, state: &State) {
    let mut each = |name, help, value: &dyn Fn(_, &orchestrator_state::Node) -> u64| {
        scrape.gauges(
            name,
            help,
            state
                .nodes
                .iter()
                .map(|(id, it)| (label("node", &it.name), value(*id, it) as f64)),
        );
    };
    each("node_up", "0 if the node is lost", &|_, it| {
        (!it.is_lost).into()
    });
    each("node_draining", "1 if the node is draining", &|_, it| {
        it.is_draining.into()
    });
    each("node_vms", "VMs on the node", &|id, _| {
        state.on(id).count() as u64
    });
    each("node_cpus", "The node's CPUs", &|_, it| {
        it.resources.cpus.into()
    });
    each("node_reserved_cpus", "vCPUs of its VMs", &|id, _| {
        state.taken(id).cpus.into()
    });
    each("node_memory_bytes", "Memory for workloads", &|_, it| {
        it.resources.memory_mb << 20
    });
    each(
        "node_reserved_memory_bytes",
        "Memory reserved by VMs and functions",
        &|id, _| (state.taken(id).memory_mb + state.function_memory_mb(id)) << 20,
    );
    scrape.gauge(
        "ca_rotating",
        "1 while an old CA is still accepted",
        state.keys.is_rotating(),
    );
}

fn recovery_metrics(scrape: &mut Scrape, state: &State) {
    let conditions = state.nodes.iter().flat_map(|(id, node)| {
        Condition::ALL.iter().map(|it| {
            let name = serde_json::json!(it)
                .as_str()
                .unwrap_or_default()
                .to_owned();
            let labels = vec![("node", node.name.to_string()), ("condition", name)];
            (labels, state.has_condition(*id, *it).into())
        })
    });
    scrape.gauges(
        "node_condition",
        "1 while the node reports this fault",
        conditions,
    );
    let waiting = state
        .failing_over()
        .filter(|it| state.failover_obstacle(it).is_some());
    scrape.gauge(
        "failovers_waiting",
        "VMs that wait for a failed node instead of failing over",
        waiting.count() as u64,
    );
    scrape.gauge(
        "salvage_items",
        "Failovers that may have left writes behind",
        state.salvage_notes().count() as u64,
    );
}

fn workload_metrics(scrape: &mut Scrape, state: &State) {
    scrape.gauges(
        "vms",
        "VMs in the cluster",
        views::count_phases(state, None)
            .map(|(phase, count)| (label("phase", phase), count as f64)),
    );
    scrape.gauge(
        "migrations",
        "Migrations in progress",
        state.moving_ones().count() as u64,
    );
    let all: Vec<_> = state
        .deployments
        .values()
        .map(|it| state.deployment_status(it))
        .collect();
    let deployments = || {
        all.iter().map(|it| {
            (
                identity(state, "deployment", Kind::Deployment, &it.name),
                it,
            )
        })
    };
    scrape.gauges(
        "deployment_replicas",
        "Wanted replicas",
        deployments().map(|(labels, it)| (labels, it.replicas.into())),
    );
    scrape.gauges(
        "deployment_ready_replicas",
        "Ready replicas",
        deployments().map(|(labels, it)| (labels, it.ready as f64)),
    );
    scrape.gauges(
        "deployment_rolled_back",
        "1 if the last update rolled back",
        deployments().map(|(labels, it)| (labels, (it.rollout == Rollout::RolledBack).into())),
    );
}

fn automation_metrics(scrape: &mut Scrape, state: &State) {
    let sources = || {
        state
            .automation
            .git
            .values()
            .map(|it| (identity(state, "source", Kind::Gitops, &it.name), &it.sync))
    };
    scrape.gauges(
        "gitops_failing",
        "1 if the last sync failed",
        sources().map(|(labels, it)| (labels, it.error.is_some().into())),
    );
    scrape.gauges(
        "gitops_drifted_resources",
        "Resources that differ from git",
        sources().map(|(labels, it)| (labels, it.drift.len() as f64)),
    );
    let policies = || {
        state
            .automation
            .backups
            .values()
            .map(|it| (identity(state, "policy", Kind::Backup, &it.name), it))
    };
    scrape.gauges(
        "backup_failing",
        "1 if the last run failed",
        policies().map(|(labels, it)| (labels, it.last.iter().any(|it| it.error.is_some()).into())),
    );
    scrape.gauges(
        "backup_success_timestamp_seconds",
        "Start of the last successful run",
        policies().filter_map(|(labels, it)| Some((labels, it.last_success_ms? as f64 / 1000.0))),
    );
}
