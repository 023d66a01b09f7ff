//! Finds what the cluster and each node lack. Works without a quorum.

mod security;

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::operations::{Diagnosis, SUSPENDED_CHECK, Severity};
use blixard_api::platform::{Feature, Vmm};
use blixard_api::requirements::{Requirement, Side};
use blixard_api::storage::Class;

use crate::Node;
use crate::controllers::scrub;
use orchestrator_cluster::trigger;
use orchestrator_node::agent::plan::LEASE;
use orchestrator_runtime::clock::now_ms;
use orchestrator_runtime::metrics::METRICS;
use orchestrator_state::{ResourceError, SCHEMA, State};

const GLIDEFS_WAIT_MAX: Duration = Duration::from_secs(2);
const FREE_BYTES_MIN: u64 = 2 << 30;
/// VMs that one check names.
const NAMED_MAX: usize = 10;
/// Open files of the daemon or of GlideFS: sockets to the hypervisor, the guest and its disks, and room for clients.
const FILES_PER_VM: u64 = 16;
const FILES_MIN: u64 = 1024;
const CLOCK_SKEW_MS_MAX: u64 = 30_000;

struct Report {
    node: String,
    all: Vec<Diagnosis>,
}

impl Report {
    /// Warns if there are any problems.
    fn list(&mut self, check: &str, problems: impl IntoIterator<Item = impl ToString>) {
        let problems = Vec::from_iter(
            problems
                .into_iter()
                .take(NAMED_MAX)
                .map(|it| it.to_string()),
        );
        self.check(
            check,
            problems.is_empty(),
            Severity::Warning,
            problems.join(". "),
        );
    }

    fn check(&mut self, check: &str, holds: bool, otherwise: Severity, advice: impl ToString) {
        let (result, advice) = if holds {
            (Severity::Ok, None)
        } else {
            (otherwise, Some(advice.to_string()))
        };
        self.all.push(Diagnosis {
            node: self.node.clone(),
            check: check.to_owned(),
            result,
            advice,
        });
    }
}

impl Node {
    pub async fn diagnose(&self) -> Vec<Diagnosis> {
        let mut nodes = self.diagnose_node(None).await;
        nodes.extend(
            self.ask_peers::<Vec<Diagnosis>>("/cluster/doctor", &now_ms().into())
                .await
                .concat(),
        );
        let (mut report, voters) = (
            Report {
                node: "cluster".to_owned(),
                all: Vec::new(),
            },
            self.cluster.voters().0.len(),
        );
        report.check(
            "voters",
            voters >= 3,
            Severity::Warning,
            "the loss of one node stops the cluster; join at least three",
        );
        self.cluster.known().look(|state| {
            let silent = state.nodes.values().map(|it| it.name.as_str()).filter(|name| nodes.iter().all(|it| it.node != *name));
            let silent = Vec::from_iter(silent).join(", ");
            report.check("nodes", silent.is_empty(), Severity::Failed, format!("no report from {silent}; start or upgrade blixardd there, or run `blixard cluster remove`"));
            report.check("version", state.schema == SCHEMA, Severity::Warning, "some nodes run an older blixardd; run `blixard cluster upgrade`");
            report.check("fence", !state.automation.is_fenced, Severity::Failed, ResourceError::Fenced);
            report.check("CA", !state.keys.is_rotating(), Severity::Warning, crate::actions::nodes::pending_rotation(state).unwrap_or_default());
            let problems = state.automation.backups.values().filter_map(|it| crate::controllers::backups::problem(it, now_ms()));
            let problems = Vec::from_iter(problems).join("; ");
            report.check("backups", problems.is_empty(), Severity::Warning, format!("{problems}; see `blixard backup list`"));
            let salvage = Vec::from_iter(state.salvage_notes().take(NAMED_MAX).map(|(vm, note)| format!("VM `{vm}`: {note}"))).join(". ");
            report.check("salvage", salvage.is_empty(), Severity::Warning, salvage);
            let waiting = state.failing_over().filter_map(|vm| Some(format!("VM `{}` is {}", vm.spec.name, state.failover_obstacle(vm)?)));
            let waiting = Vec::from_iter(waiting.take(NAMED_MAX)).join(". ");
            report.check("failover", waiting.is_empty(), Severity::Warning, waiting);
            report.check("gitops", state.automation.git.values().all(|it| it.sync.error.is_none()), Severity::Warning, "a sync failed; see `blixard gitops list`");
            let disks = state.vms.values().flat_map(|vm| crate::views::warnings(state, vm).map(|it| format!("VM `{}`: {it}", vm.spec.name)));
            let disks = Vec::from_iter(disks.take(NAMED_MAX)).join(". ");
            report.check("disks", disks.is_empty(), Severity::Warning, disks);
            let aborted = state.operations.values().filter(|it| it.is_aborted).take(NAMED_MAX);
            let aborted = Vec::from_iter(aborted.map(|it| format!("the {} of `{}`", it.kind.verb(), it.kind.subject()))).join(", ");
            report.check("operations", aborted.is_empty(), Severity::Warning, format!("still cleaning up after {aborted}; check the store, and see blixardd's log"));
            check_hardware(state, &mut report);
            security::check_tokens(state, &mut report);
        });
        let damaged = scrub::status(&self.disks).await.unwrap_or_default().damaged;
        let named = Vec::from_iter(damaged.keys().take(NAMED_MAX).map(String::as_str)).join(", ");
        report.check("scrub", damaged.is_empty(), Severity::Failed, format!("{} volumes or snapshots in the store are damaged: {named}; see docs/runbooks/volume-vanished.md", damaged.len()));
        let findings = crate::controllers::certificates::findings(&self.cluster);
        let problems = findings
            .iter()
            .filter_map(|it| Some(format!("ingress `{}`: {}", it.route, it.problem.as_ref()?)));
        let problems = Vec::from_iter(problems.take(NAMED_MAX)).join(". ");
        report.check(
            "certificates",
            problems.is_empty(),
            Severity::Warning,
            problems,
        );
        [report.all, nodes].concat()
    }

    /// `peer_ms` is the time on the node that asks.
    pub async fn diagnose_node(&self, peer_ms: Option<u64>) -> Vec<Diagnosis> {
        let (mut report, glidefs) = (
            Report {
                node: self.cluster.node_name(),
                all: Vec::new(),
            },
            &self.config.glidefs,
        );
        report.check("quorum", self.cluster.cut_off_for() < LEASE, Severity::Failed, "it cannot reach a majority; check the other nodes and the firewall for their `listen` ports");
        self.check_conditions(&mut report, peer_ms);
        let stuck = trigger::stuck(&self.cluster).into_iter();
        report.list(
            "controllers",
            stuck.map(|(name, time)| {
                format!(
                    "`{name}` has made no progress for {} s; see blixardd's log, or restart it",
                    time.as_secs()
                )
            }),
        );
        let health = tokio::time::timeout(GLIDEFS_WAIT_MAX, self.disks.api.bytes("/healthz")).await;
        report.check(
            "GlideFS",
            matches!(health, Ok(Ok(_))),
            Severity::Failed,
            "it is not healthy; see glidefs.log in the data directory",
        );
        let free = rustix::fs::statvfs(&self.config.data_dir)
            .map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize));
        report.check(
            "disk space",
            free >= FREE_BYTES_MIN,
            Severity::Warning,
            "the data directory has less than 2 GiB free; make room",
        );
        report.check(
            "store",
            glidefs.store.is_some() || glidefs.api.is_some(),
            Severity::Warning,
            "all data is on this node; set `glidefs.store` before the first start",
        );
        report.check("encryption", glidefs.encryption_password_file.is_some(), Severity::Warning, "`glidefs.encryption_password_file` is not set, so a restore cannot recover secrets; set it before the first start");
        report.check(
            "state backup",
            METRICS.state_backup_failing.get() == 0,
            Severity::Warning,
            "the last one failed; see blixardd's log",
        );
        Box::pin(self.check_security(&mut report)).await;
        self.check_installation(&mut report);
        self.check_host_limits(&mut report);
        report.all
    }

    fn check_conditions(&self, report: &mut Report, peer_ms: Option<u64>) {
        let conditions = self
            .cluster
            .known()
            .look(|state| state.health.conditions.get(&self.cluster.me).cloned());
        let conditions = conditions
            .into_iter()
            .flatten()
            .map(|(it, why)| format!("{it} ({why}); {}", it.advice()));
        let conditions = Vec::from_iter(conditions).join(". ");
        report.check(
            "conditions",
            conditions.is_empty(),
            Severity::Failed,
            conditions,
        );
        if let Some(skew_ms) = peer_ms.map(|it| it.abs_diff(now_ms())) {
            let advice = format!(
                "it differs by {} s from that of the node that you asked; check NTP on both",
                skew_ms / 1000
            );
            report.check(
                "clock",
                skew_ms <= CLOCK_SKEW_MS_MAX,
                Severity::Warning,
                advice,
            );
        }
    }

    fn check_host_limits(&self, report: &mut Report) {
        let (vms, addresses) = self.cluster.known().look(|state| {
            (
                state.on(self.cluster.me).count() as u64,
                state
                    .vms
                    .values()
                    .filter(|it| it.guest.address.is_some())
                    .count() as u64,
            )
        });
        let files = FILES_MIN + FILES_PER_VM * vms;
        let has_files = rustix::process::getrlimit(rustix::process::Resource::Nofile)
            .current
            .is_none_or(|it| it >= files);
        report.check("open files", has_files, Severity::Warning, format!("its {vms} VMs need a limit of at least {files}; raise the hard limit, as with `LimitNOFILE=524288` in systemd"));
        if let Some(limit) = orchestrator_network::host::neighbour_limit().filter(|_| addresses > 0)
        {
            report.check("neighbour table", limit >= 2 * addresses, Severity::Warning, format!("it holds {limit} entries, and the networks have {addresses} VMs; raise `net.ipv4.neigh.default.gc_thresh3`"));
        }
    }

    fn check_installation(&self, report: &mut Report) {
        for (check, feature) in [
            ("KVM", Feature::Kvm),
            ("root", Feature::Runner),
            ("virtiofs", Feature::Virtiofs),
            ("Nix", Feature::Nix),
        ] {
            report.check(
                check,
                self.hypervisor.platform.features.contains(&feature),
                Severity::Warning,
                feature.advice(),
            );
        }
        report.check(
            "guest agent",
            blixard_api::guest::executable().is_some(),
            Severity::Warning,
            "install `blixard-guest` beside blixardd",
        );
        let keyring = self.cluster.keyring.borrow().clone();
        let (has_keys, used) = self.cluster.known().look(|state| {
            (
                state.secret_values().all(|it| keyring.open(it.2).is_some()),
                features_in_use(state),
            )
        });
        report.check(
            "secrets",
            has_keys,
            Severity::Failed,
            "some cannot be decrypted; start a node that has the keys, or set the secrets again",
        );
        self.check_programs(report, &used);
        if used.contains(&"networks") {
            let tun = orchestrator_network::host::check_tun();
            report.check(
                "tun device",
                tun.is_ok(),
                Severity::Failed,
                tun.err().map(|it| it.to_string()).unwrap_or_default(),
            );
        }
        let outdated = self.hypervisor.outdated.join(". ");
        report.check(
            "hypervisor versions",
            outdated.is_empty(),
            Severity::Failed,
            outdated,
        );
    }

    /// A feature that is in use gets a check for each of its programs. The others get one warning.
    fn check_programs(&self, report: &mut Report, used: &[&str]) {
        let (mut seen, mut unavailable) = (BTreeSet::new(), Vec::new());
        for feature in Requirement::all()
            .into_iter()
            .filter(|it| it.side == Side::Node)
        {
            if !used.contains(&feature.name.as_str()) {
                unavailable.extend(feature.advice());
                continue;
            }
            for mut program in feature
                .programs
                .into_iter()
                .filter(|it| seen.insert(it.name.clone()))
            {
                if program.name == Vmm::default().program() {
                    program.name.clone_from(&self.config.qemu.program);
                }
                let advice = format!("it is not on PATH; install {}", program.describe());
                report.check(
                    &program.name,
                    program.find().is_some(),
                    Severity::Failed,
                    advice,
                );
            }
        }
        report.check(
            "other features",
            unavailable.is_empty(),
            Severity::Warning,
            unavailable.join("; "),
        );
    }
}

/// Their names in `requirements.toml`.
fn features_in_use(state: &State) -> Vec<&'static str> {
    let settings = || state.vms.values().map(|it| &it.guest.settings);
    let features = [
        ("vms", true),
        ("networks", !state.networks.is_empty()),
        ("shares", settings().any(|it| !it.shares.is_empty())),
        (
            "devices",
            state
                .health
                .abilities
                .values()
                .any(|it| !it.devices.is_empty()),
        ),
        ("runners", settings().any(|it| it.runner.is_some())),
        ("gitops", !state.automation.git.is_empty()),
        ("ceph", state.ceph.access.is_some()),
        (
            "cephfs",
            state
                .ceph
                .volumes
                .values()
                .any(|it| it.backing.class == Class::Cephfs),
        ),
        ("buckets", !state.ceph.buckets.is_empty()),
    ];
    features
        .into_iter()
        .filter_map(|(name, is_used)| is_used.then_some(name))
        .collect()
}

fn check_hardware(state: &State, report: &mut Report) {
    let models = state
        .baseline_models()
        .filter(|_| state.health.settings.cpu_model.is_none());
    let advice = format!(
        "the nodes' CPUs differ, so a VM cannot move between all of them; run `blixard cluster settings --cpu-model MODEL` with one of: {}",
        models.clone().unwrap_or_default().join(", ")
    );
    report.check("CPUs", models.is_none(), Severity::Warning, advice);
    let risks = state
        .vms
        .values()
        .filter_map(|vm| match state.fits_no_node(vm) {
            true => Some(format!(
                "VM `{}` cannot resume: no node can load its memory",
                vm.spec.name
            )),
            false => Some(format!(
                "VM `{}` may not resume after a hypervisor upgrade: {}",
                vm.spec.name,
                state.upgrade_risk(vm)?
            )),
        });
    let risks = Vec::from_iter(risks.take(NAMED_MAX)).join(". ");
    report.check(
        SUSPENDED_CHECK,
        risks.is_empty(),
        Severity::Warning,
        format!("{risks}. To shut one down cleanly, start it and run `blixard vm sleep`"),
    );
}
