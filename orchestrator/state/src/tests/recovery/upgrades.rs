//! CPUs, machine types and function snapshots on nodes that differ.

use super::*;

impl Log {
    fn describe(&mut self, node: u64, has: &[&str], lacks: &[&str], machine_types: &[&str]) {
        let abilities = json!({
            "cpu": {"vendor": "AuthenticAMD", "features": has}, "missing_features": lacks, "cpu_models": ["EPYC"],
            "machine_types": machine_types, "deprecated_machine_types": machine_types[..machine_types.len() - 1],
        });
        self.apply(json!({"health": {"describe": {"node": node, "abilities": abilities}}}));
    }

    /// Returns the machine type and the CPU model.
    fn boot_with_hardware(&mut self, vm: &str) -> [String; 2] {
        self.boot(vm, "auto");
        let default = json!({"machine_type": "pc-q35-7.2", "cpu_model": "host", "firmware": "bios", "has_cloud_init_drive": false});
        let hardware = self.state.boot_hardware(
            &self.state.vms[&name(vm)],
            serde_json::from_value(default).unwrap(),
        );
        self.apply(json!({"guest": {"vm": vm, "generation": self.generation(vm), "report": {"booting": hardware}}}));
        [hardware.machine_type, hardware.cpu_model]
    }

    /// Fails with the scheduler's reason.
    fn migrate(&mut self, vm: &str) -> Result<(), String> {
        let why = scheduler::why_not(&self.state, &self.state.vms[&name(vm)], NodeId(2));
        let migrated =
            self.attempt(json!({"migrate": {"vm": vm, "node": 2, "downtime_max_ms": 300}}));
        migrated.map_err(|_stale| why.unwrap().to_string())
    }
}

#[test]
fn a_vm_migrates_only_to_a_cpu_with_the_features_that_it_has_seen() {
    let mut log = Log::new();
    log.describe(1, &["avx2", "avx512f"], &[], &["pc-q35-7.2"]);
    log.describe(2, &["avx2"], &["avx512f"], &["pc-q35-7.2"]);
    log.boot_with_hardware("fast");
    assert!(log.migrate("fast").unwrap_err().contains("avx512f"));
    assert_eq!(log.state.baseline_models().unwrap(), ["EPYC"]);

    log.apply(json!({"health": {"configure": {"cpu_model": "EPYC"}}}));
    assert_eq!(log.boot_with_hardware("portable"), ["pc-q35-7.2", "EPYC"]);
    log.migrate("portable").unwrap();
}

#[test]
fn a_deprecated_machine_type_gives_way_to_the_newest_that_all_nodes_have() {
    let mut log = Log::new();
    log.describe(
        1,
        &[],
        &[],
        &["pc-q35-7.2", "pc-q35-9.2", "pc-q35-10.0", "pc-q35-11.1"],
    );
    assert_eq!(
        log.boot_with_hardware("early")[0],
        "pc-q35-7.2",
        "node 2 has not reported"
    );
    log.describe(2, &[], &[], &["pc-q35-9.2", "pc-q35-10.0"]);
    assert_eq!(log.boot_with_hardware("late")[0], "pc-q35-10.0");
    assert!(log.migrate("early").unwrap_err().contains("pc-q35-7.2"));
    log.migrate("late").unwrap();
}

#[test]
fn a_function_that_no_node_can_restore_is_rebuilt_once() {
    let mut log = Log::new();
    let advertise = |node, platform| json!({"grant": {"advertise": {"node": node, "host": {"platform": platform, "devices": {}}}}});
    let version = json!({"id": "v1", "number": 1, "created_ms": 0, "platform": "old", "cpus": 1, "memory_mb": 128, "timeout_s": 5, "digest": "d"});
    log.apply(json!({"function": {"begin": {"name": "f", "id": "v1", "node": 1}}}));
    log.apply(json!({"function": {"publish": {"spec": {"name": "f", "runtime": "nix"}, "version": version, "percent": 100}}}));
    let due = |log: &Log| [1, 2].map(|it| log.state.to_rebuild(NodeId(it)).len());
    log.apply(advertise(1, "new"));
    log.apply(advertise(2, "old"));
    assert_eq!(due(&log), [0, 0]);
    log.apply(advertise(2, "new"));
    assert_eq!(due(&log), [1, 0]);
    log.apply(json!({"function": {"begin": {"name": "f", "id": "v2", "node": 1}}}));
    log.apply(json!({"rebuilt": {"old": "v1", "id": "v2", "platform": "new"}}));
    assert_eq!(due(&log), [0, 0]);
    assert_eq!(log.state.functions.garbage, [name("v1")].into());
}

#[test]
fn only_a_guest_that_has_not_continued_after_its_handover_counts_as_rebooted() {
    let mut log = Log::new();
    for node in [1, 2] {
        log.apply(json!({"join": {"node": node, "name": format!("n{node}"), "resources": {"cpus": 64, "memory_mb": 65536}, "schema": 13}}));
    }
    let arrivals = [false, true].map(|is_lost| {
        let vm = format!("lost-{is_lost}");
        log.boot(&vm, "auto");
        log.apply(json!({"migrate": {"vm": vm, "node": 2, "downtime_max_ms": 300}}));
        let generation = log.state.vms[&name(&vm)].moving.unwrap().to.generation;
        for step in [Moving::Ready, Moving::HandOver] {
            log.apply(json!({"moving": {"vm": vm, "generation": generation, "step": step}}));
        }
        assert_eq!(
            log.state.vms[&name(&vm)].guest.arrival,
            Some(Arrival::Pending)
        );
        if is_lost {
            log.apply(json!({"live": {"rebooted": {"vm": vm, "generation": generation}}}));
        }
        log.apply(json!({"report": {"vm": vm, "generation": generation, "found": "running"}}));
        log.state.vms[&name(&vm)].guest.arrival == Some(Arrival::Rebooted(generation))
    });
    assert_eq!(arrivals, [false, true]);
    assert_eq!(log.state.vms[&name("lost-false")].guest.arrival, None);
}
