//! What a rollback restores, and what it must leave alone.

use serde_json::{Value, json};

use super::{Log, name};
use crate::{SCHEMA, SnapshotPlan, State};

const VM: &str = "lab__db";

/// The stopped VM has the volume `data`, and the snapshot `v1`.
fn snapshotted(mut settings: Value) -> Log {
    let mut log = Log {
        state: State::default(),
        at_ms: 1000,
    };
    log.apply(json!({"join": {"node": 1, "name": "n1", "resources": {"cpus": 64, "memory_mb": 65536}, "schema": SCHEMA}}));
    log.apply(
        json!({"tenancy": {"put_namespace": {"name": "lab", "quota": {"storage_mb": 20 << 10}}}}),
    );
    (settings["name"], settings["disks"]) = (
        json!(VM),
        json!([{"name": VM, "size_gb": 1}, {"name": "lab__data", "size_gb": 4}]),
    );
    log.apply(json!({"define": {"vm": {"name": VM, "disks": settings["disks"]}, "how": "create"}}));
    log.run_and_stop();
    log.apply(json!({"define": {"vm": settings, "how": "change"}}));
    let saved = log
        .state
        .save_vm(&log.state.vms[&name(VM)], &[name(VM), name("lab__data")], 0);
    log.apply(json!({"snapshot": {"add": {"name": "v1", "saved": saved}}}));
    log
}

impl Log {
    fn run_and_stop(&mut self) {
        self.apply(json!({"place": {"vm": VM, "node": 1}}));
        for phase in ["running", "stopped"] {
            self.apply(json!({"want": {"vm": VM, "wanted": phase}}));
            self.apply(
                json!({"report": {"vm": VM, "generation": self.generation(VM), "found": phase}}),
            );
        }
    }

    fn detach_and_set_lossless(&mut self) {
        self.apply(json!({"define": {"vm": {"name": VM, "disks": [{"name": VM, "size_gb": 1}], "failover": "lossless"}, "how": "change"}}));
    }

    fn plan(&self) -> Box<SnapshotPlan> {
        self.state
            .plan_snapshot(&self.state.vms[&name(VM)], "v1", None)
            .unwrap()
    }

    fn roll_back(&mut self) {
        self.apply(json!({"snapshot": {"restore": {"plan": self.plan(), "memory": null}}}));
    }
}

#[test]
fn an_unfinished_rollback_keeps_the_vm_from_starting() {
    let mut log = snapshotted(json!({}));
    log.apply(json!({"snapshot": {"begin": {"vm": VM, "name": "v1"}}}));
    log.apply(json!({"want": {"vm": VM, "wanted": "running"}}));
    log.reconcile();
    assert_eq!(log.node(VM), None);
    log.roll_back();
    log.reconcile();
    assert_eq!(log.node(VM), Some(1));
}

#[test]
fn a_rollback_brings_back_neither_a_policy_nor_a_host_directory() {
    let mut log = snapshotted(json!({"shares": [{"source": "/srv", "target": "/srv"}]}));
    assert_eq!(log.plan().vm.settings.shares.len(), 1);
    log.detach_and_set_lossless();
    let settings = log.plan().vm.settings;
    assert_eq!(
        (json!(settings.failover), settings.shares.len()),
        (json!("lossless"), 0)
    );
}

#[test]
fn a_rollback_replaces_only_its_own_earlier_copy() {
    let mut log = snapshotted(json!({}));
    log.detach_and_set_lossless();
    for replaced in [vec![], vec![name("lab__data-2")]] {
        assert_eq!(
            log.plan().replaced_copies(&log.state.vms[&name(VM)]),
            replaced
        );
        log.roll_back();
        log.run_and_stop();
    }
}

#[test]
fn a_purged_volume_counts_while_a_snapshot_keeps_it() {
    let mut log = snapshotted(json!({}));
    log.detach_and_set_lossless();
    log.apply(json!({"volume": {"lock": {"name": "lab__data", "node": 1, "token": "t", "access": "detached"}}}));
    log.apply(json!({"archive": {"retire_volume": {"name": "lab__data", "generation": log.state.generation, "purge": true}}}));
    let (id, generation) = (log.state.revision, log.state.generation);
    assert_eq!(log.state.usage(&name("lab")).storage_mb, Some(5 << 10));
    log.apply(json!({"archive": {"forget_backup": {"snapshot": "v1", "export": VM}}}));
    assert_eq!(log.state.usage(&name("lab")).storage_mb, Some(1 << 10));
    // A purge that still saw the snapshot must look again.
    log.attempt(
        json!({"archive": {"purged": {"id": id, "generation": generation, "has_backups": true}}}),
    )
    .unwrap_err();
}

#[test]
fn a_half_deleted_snapshot_is_not_restored_with_the_current_definition() {
    let mut log = snapshotted(json!({}));
    let kind = json!({"snapshot": {"vm": VM, "name": "v1", "volumes": [VM, "lab__data"]}});
    log.apply(json!({"operation": {"begin": {"id": "delete", "node": 1, "kind": kind}}}));
    log.apply(json!({"archive": {"forget_backup": {"snapshot": "v1", "export": VM}}}));
    let vm = &log.state.vms[&name(VM)];
    for fork in [None, Some(&name("lab__copy"))] {
        assert_eq!(
            log.state.plan_snapshot(vm, "v1", fork).unwrap_err(),
            crate::ResourceError::Busy(name(VM), "snapshot".to_owned()).into()
        );
    }
}

#[test]
fn a_rollback_keeps_a_change_that_was_made_after_its_plan() {
    let mut log = snapshotted(json!({"shares": [{"source": "/srv", "target": "/srv"}]}));
    let plan = log.plan();
    log.apply(json!({"snapshot": {"begin": {"vm": VM, "name": "v1"}}}));
    let changed = json!({"name": VM, "disks": plan.vm.spec.disks, "labels": {"tier": "db"}, "failover": "lossless"});
    log.apply(json!({"define": {"vm": changed, "how": "change"}}));
    log.apply(json!({"snapshot": {"restore": {"plan": plan, "memory": null}}}));
    let vm = log.state.vms[&name(VM)].definition();
    assert_eq!(json!(vm.spec.labels), json!({"tier": "db"}));
    assert_eq!(json!(vm.settings.failover), json!("lossless"));
    assert_eq!(vm.settings.shares.len(), 0);
}
