//! Failover policies, the trash, backups and wrong clocks in the state machine.

mod applications;
mod backups;
mod rollbacks;
mod upgrades;

use blixard_api::recovery::Source;
use serde_json::{Value, json};

use crate::scheduler::reconcile::{evacuations, missing};
use crate::*;

/// A cluster of two nodes.
struct Log {
    state: State,
    at_ms: u64,
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

impl Log {
    fn new() -> Self {
        let mut log = Self {
            state: State::default(),
            at_ms: 1000,
        };
        for node in [1, 2] {
            log.apply(json!({"join": {"node": node, "name": format!("n{node}"), "resources": {"cpus": 64, "memory_mb": 65536}, "schema": 10}}));
        }
        log
    }

    #[expect(clippy::needless_pass_by_value, reason = "callers write literals")]
    fn attempt(&mut self, command: Value) -> Result<(), String> {
        let entry = json!({"at_ms": self.at_ms, "command": command});
        let outcome = self
            .state
            .apply_entry(&serde_json::from_value(entry).unwrap());
        assert_eq!(
            serde_json::from_str::<State>(&json!(self.state).to_string()).unwrap(),
            self.state
        );
        outcome.map(drop).map_err(|it| it.to_string())
    }

    #[track_caller]
    fn apply(&mut self, command: Value) {
        self.attempt(command).unwrap();
    }

    /// Commits the leader's decisions until it has no more.
    fn reconcile(&mut self) {
        for _ in 0..4 {
            let evacuations = evacuations(&self.state).map(|it| json!(Change::from(it)));
            let commands =
                Vec::from_iter(evacuations.chain(missing(&self.state).iter().map(|it| json!(it))));
            commands.into_iter().for_each(|it| self.apply(it));
        }
    }

    fn placement(&self, vm: &str) -> Option<(u64, u64)> {
        self.state.vms[&name(vm)]
            .placement
            .map(|it| (it.node.0, it.generation.0))
    }

    fn node(&self, vm: &str) -> Option<u64> {
        self.placement(vm).map(|it| it.0)
    }

    fn generation(&self, vm: &str) -> u64 {
        self.placement(vm).unwrap().1
    }

    /// Boots a VM on node 1.
    fn boot(&mut self, vm: &str, failover: &str) {
        self.apply(json!({"define": {"vm": {"name": vm, "disks": [{"name": vm}], "failover": failover}, "how": "create"}}));
        self.apply(json!({"place": {"vm": vm, "node": 1}}));
        let generation = self.generation(vm);
        self.apply(json!({"claim_disk": {"vm": vm, "generation": generation, "disk": vm, "is_claimed": true}}));
        self.apply(json!({"report": {"vm": vm, "generation": generation, "found": "running"}}));
    }

    fn hear(&mut self, is_lost: bool) {
        self.apply(json!({"hear": {"node": 1, "is_lost": is_lost}}));
        self.reconcile();
    }

    fn takeover(&mut self, step: &str, vm: &str) {
        self.apply(json!({"failover": {step: {"vm": vm, "generation": self.generation(vm)}}}));
    }

    /// Returns the ID of the item in the trash.
    fn delete(&mut self, vm: &str) -> u64 {
        self.apply(json!({"want": {"vm": vm, "wanted": "deleted"}}));
        self.reconcile();
        self.apply(json!({"archive": {"retire_vm": {"vm": vm, "generation": self.generation(vm), "disks": [vm]}}}));
        self.state.revision
    }

    fn purge(&mut self, id: u64, has_backups: bool) {
        self.apply(json!({"archive": {"expire": {"id": id, "with_backups": false}}}));
        let generation = self.state.archive.held[&id].generation;
        self.apply(json!({"archive": {"purged": {"id": id, "generation": generation, "has_backups": has_backups}}}));
    }

    /// Returns the backup's ID.
    fn back_up(&mut self, vm: &str) -> u64 {
        let saved = self
            .state
            .save_vm(&self.state.vms[&name(vm)], &[name(vm)], self.at_ms);
        self.apply(json!({"archive": {"backed_up": {"snapshot": "backup.nightly.20260101-030000", "saved": saved}}}));
        self.state.revision
    }

    fn restore(&mut self, id: u64, name: Option<&str>) -> Result<(), String> {
        self.attempt(json!({"archive": {"restore": {"id": id, "how": {"name": name}}}}))
    }

    fn export(&self, disk: &str) -> String {
        self.state.export(&name(disk)).to_string()
    }

    fn restorable(&self) -> Vec<(u64, Source)> {
        let points = self.state.recovery_points().into_iter();
        points
            .filter(|it| it.is_restorable)
            .map(|it| (it.id, it.source))
            .collect()
    }
}

#[test]
fn only_an_auto_vm_fails_over_by_itself() {
    let mut log = Log::new();
    let policies = ["auto", "lossless", "manual"];
    policies.iter().for_each(|it| log.boot(it, it));
    log.hear(true);
    assert_eq!(policies.map(|it| log.node(it)), [Some(2), None, None]);
    let refusal =
        log.attempt(json!({"failover": {"request": {"vm": "manual", "accept_loss": false}}}));
    assert!(refusal.unwrap_err().contains("--accept-loss"));
    log.apply(json!({"failover": {"request": {"vm": "manual", "accept_loss": true}}}));
    log.reconcile();
    assert_eq!(policies.map(|it| log.node(it)), [Some(2), None, Some(2)]);
    let refusal = log.attempt(json!({"leave": {"node": 1}}));
    assert!(refusal.unwrap_err().contains("lossless"));
}

#[test]
fn a_node_takes_its_vms_back_until_their_disks_are_fenced() {
    let mut log = Log::new();
    let vms = ["placed", "begun", "fenced"];
    vms.iter().for_each(|it| log.boot(it, "auto"));
    let before = log.placement("placed");
    log.hear(true);
    log.takeover("begin", "begun");
    log.takeover("begin", "fenced");
    log.takeover("fenced", "fenced");
    let fence = log.generation("begun");
    log.hear(false);
    assert_eq!(vms.map(|it| log.node(it)), [Some(1), Some(1), Some(2)]);
    assert_eq!(
        log.placement("placed"),
        before,
        "its instance keeps running"
    );
    assert!(
        log.generation("begun") > fence,
        "a fence in flight would win"
    );
}

#[test]
fn an_awaited_node_keeps_its_vms_until_the_wait_ends() {
    let mut log = Log::new();
    log.boot("db", "auto");
    for is_awaited in [true, false] {
        log.apply(json!({"health": {"await": {"node": 1, "is_awaited": is_awaited}}}));
        log.hear(true);
        assert_eq!(log.node("db"), (!is_awaited).then_some(2));
    }
}

#[test]
fn a_failed_cache_evicts_its_vms_and_gets_no_new_ones() {
    let mut log = Log::new();
    log.boot("db", "auto");
    log.apply(json!({"health": {"report": {"node": 1, "conditions": {"cache_failed": "EIO"}}}}));
    log.apply(json!({"create": {"spec": {"name": "new", "disks": [{"name": "new"}]}}}));
    log.reconcile();
    assert_eq!([log.node("db"), log.node("new")], [Some(2); 2]);
    assert_eq!(log.state.steward(NodeId(1)), NodeId(2));
}

#[test]
fn writes_that_a_failover_left_behind_are_shown_until_they_are_restored() {
    let mut log = Log::new();
    log.boot("db", "auto");
    log.hear(true);
    log.takeover("begin", "db");
    let id = log.state.revision;
    log.takeover("fenced", "db");
    assert!(
        log.restore(id, Some("old"))
            .unwrap_err()
            .contains("still on n1")
    );
    log.hear(false);
    assert!(
        log.attempt(json!({"leave": {"node": 1}}))
            .unwrap_err()
            .contains("salvage dismiss db")
    );
    log.apply(json!({"archive": {"salvaged": {"id": id, "bytes": 4096}}}));
    log.apply(json!({"archive": {"salvage_dropped": id}}));
    log.apply(json!({"archive": {"age": {"seconds": 1}}}));
    log.apply(json!({"archive": {"age": {"seconds": 1_000_000}}}));
    assert!(log.state.due_trash().is_empty());
    assert!(log.state.salvage_notes().any(|it| it.1.contains("4 KiB")));
    log.restore(id, Some("old")).unwrap();
    assert_eq!(log.state.salvage_notes().count(), 0);
    assert_eq!(log.export("db"), "db");
    assert!(log.export("old").starts_with("db."));
}

#[test]
fn a_deleted_name_is_free_at_once_and_its_data_can_be_restored() {
    let mut log = Log::new();
    log.boot("db", "auto");
    let id = log.delete("db");
    log.boot("db", "auto");
    let second = log.export("db");
    assert_ne!(second, "db");
    assert!(log.restore(id, None).unwrap_err().contains("db"));
    log.restore(id, Some("old")).unwrap();
    assert_eq!([log.export("old"), log.export("db")], ["db", &second]);
    assert_eq!(log.restorable(), []);
}

#[test]
fn the_trash_ages_only_by_elapsed_time() {
    let mut log = Log::new();
    log.boot("db", "auto");
    let id = log.delete("db");
    log.at_ms += 1 << 40;
    for seconds in [86_400, 86_399, 1] {
        assert!(log.state.due_trash().is_empty());
        log.apply(json!({"archive": {"age": {"seconds": seconds}}}));
    }
    assert_eq!(log.state.due_trash(), [id]);
    log.purge(id, false);
    assert_eq!(log.state.archive, Box::default());
}

#[test]
fn a_backup_outlives_its_vm_and_the_trash() {
    let mut log = Log::new();
    log.boot("db", "manual");
    let (definition, backup) = (log.state.vms[&name("db")].definition(), log.back_up("db"));
    let id = log.delete("db");
    log.purge(id, true);
    assert_eq!(log.restorable(), [(backup, Source::Backup)]);
    log.restore(backup, None).unwrap();
    assert_eq!(log.state.vms[&name("db")].definition(), definition);
    assert_ne!(log.export("db"), "db", "the restored disk is a fork");
    assert_eq!(log.restorable(), [(backup, Source::Backup)]);
}

#[test]
fn a_clock_that_was_ahead_leaves_no_time_in_the_future() {
    let (mut log, future_ms) = (Log::new(), 4_000_000_000_000);
    log.boot("db", "auto");
    log.at_ms = future_ms;
    log.apply(json!({"operations": {"put_backup": {"name": "nightly", "schedule": "0 3 * * *", "keep": 7}}}));
    log.apply(json!({"operations": {"backup_ran": ["nightly", {"started_ms": future_ms, "handled": 0, "snapshots": 1, "copied_bytes": 0}]}}));
    log.at_ms = 2000;
    assert!(log.state.is_ahead_of(2000));
    log.apply(json!("rewind"));
    assert!(!log.state.is_ahead_of(2000));
    assert!(
        !json!(log.state.automation)
            .to_string()
            .contains(&future_ms.to_string())
    );
}

#[test]
fn deleting_and_restoring_a_vm_bypasses_no_policy_and_keeps_its_salvage() {
    let mut log = Log::new();
    log.boot("db", "lossless");
    log.boot("web", "auto");
    log.hear(true);
    log.apply(json!({"want": {"vm": "db", "wanted": "deleted"}}));
    log.reconcile();
    assert_eq!(log.node("db"), None);
    log.apply(json!({"archive": {"purge_vm": "db"}}));
    log.reconcile();
    assert_eq!(log.node("db"), Some(2));

    log.takeover("begin", "web");
    log.takeover("fenced", "web");
    let id = log.delete("web");
    assert_eq!(log.state.salvage_notes().count(), 0);
    log.restore(id, Some("back")).unwrap();
    assert_eq!(
        Vec::from_iter(log.state.salvage_notes().map(|it| it.0.as_str())),
        ["back"]
    );
}

#[test]
fn an_abandoned_volume_keeps_its_class_only_for_the_purge() {
    for backing in [
        json!({"class": "replicated", "pool": blixard_api::storage::STORE_POOL}),
        json!({"class": "rbd", "pool": "fast"}),
    ] {
        let mut log = Log {
            state: State::default(),
            at_ms: 1000,
        };
        log.apply(json!({"join": {"node": 1, "name": "n1", "resources": {"cpus": 1, "memory_mb": 1024}, "schema": SCHEMA}}));
        log.apply(json!({"volume": {"lock": {"name": "copy", "node": 1, "token": "t", "access": "detached"}}}));
        let generation = log.state.generation;
        log.apply(json!({"ceph": {"assign": {"name": "copy", "generation": generation, "backing": backing}}}));
        log.apply(json!({"usage": {"creating": {"volume": "copy", "generation": generation}}}));
        log.apply(
            json!({"volume": {"unlock": {"name": "copy", "token": "t", "outcome": "unchanged"}}}),
        );
        assert_eq!(json!(log.state.abandoned_volumes), json!({"copy": backing}));
        assert_eq!(log.state.chosen_backing(&name("copy")), None);
    }
}
