//! Image changes, the end of a replica, and ACME orders.

use serde_json::{Value, json};

use super::{Log, name};
use crate::{Phase, SCHEMA, State, Wanted};

/// One node, and versions 1 and 2 of the container image `app`.
fn cluster() -> Log {
    let mut log = Log {
        state: State::default(),
        at_ms: 1000,
    };
    log.apply(json!({"join": {"node": 1, "name": "n1", "resources": {"cpus": 64, "memory_mb": 65536}, "schema": SCHEMA}}));
    let part = json!({"size_bytes": 4096, "sha256": ""});
    for id in ["a1", "a2"] {
        log.apply(json!({"image": {"add": {"id": id, "name": "app", "version": 0, "is_ready": false, "created_ms": 0,
            "command_line": blixard_api::image::COMMAND_LINE, "parts": {"disk": part, "kernel": part}}}}));
        log.apply(json!({"image": {"ready": {"id": id}}}));
    }
    log
}

impl Log {
    fn report(&mut self, vm: &str, found: &str) {
        self.apply(
            json!({"report": {"vm": vm, "generation": self.generation(vm), "found": found}}),
        );
    }

    fn start(&mut self, vm: &str) {
        self.reconcile();
        self.apply(json!({"claim_disk": {"vm": vm, "generation": self.generation(vm), "disk": vm, "is_claimed": true}}));
        self.report(vm, "running");
    }

    fn roll(&mut self) {
        for _ in 0..4 {
            self.state
                .rollout_commands(self.at_ms)
                .iter()
                .for_each(|it| self.apply(json!(it)));
        }
    }

    /// Starts the replica that a new template gets.
    fn deploy(&mut self, image: &str) -> String {
        self.apply(json!({"deployment": {"put": {"name": "web", "template": {"image": image, "health": {"port": 80}}}}}));
        self.roll();
        let vm = self
            .state
            .vms
            .values()
            .find(|it| it.phase == Phase::Waiting)
            .unwrap()
            .spec
            .name
            .to_string();
        self.start(&vm);
        vm
    }

    fn pass_check(&mut self, vm: &str) {
        self.apply(
            json!({"guest": {"vm": vm, "generation": self.generation(vm), "report": "ready"}}),
        );
        self.roll();
    }
}

fn define(image: &str, how: &Value) -> Value {
    json!({"define": {"vm": {"name": "db", "image": image, "disks": [{"name": "data"}]}, "how": how}})
}

#[test]
fn a_root_disk_is_replaced_only_after_its_guest_has_stopped() {
    let mut log = cluster();
    log.apply(define("app:1", &json!("create")));
    log.start("db");
    assert!(log.attempt(define("app:2", &json!("change"))).is_err());
    log.apply(define("app:2", &json!({"restart": {"at_once": false}})));
    assert_eq!(
        (log.export("db"), log.restorable().len()),
        ("db".to_owned(), 0)
    );
    log.report("db", "stopped");
    let vm = &log.state.vms[&name("db")];
    assert_eq!(
        (vm.images[&name("db")].as_str(), Vec::from_iter(&vm.made)),
        ("a2", vec![&name("data")])
    );
    assert_ne!(log.export("db"), "db");
    assert_eq!(
        (log.export("data"), log.restorable().len()),
        ("data".to_owned(), 1)
    );
}

#[test]
fn an_image_without_a_version_moves_only_on_request() {
    let mut log = cluster();
    log.apply(define("app:1", &json!("create")));
    log.start("db");
    for (follows, expected) in [(false, "image:app:1"), (true, "image:app:2")] {
        let mut definition = serde_json::from_value(json!({"name": "db", "image": "app"})).unwrap();
        log.state.pin_image(&mut definition, follows);
        assert_eq!(definition.spec.disks[0].from.as_deref(), Some(expected));
    }
}

#[test]
fn a_retired_replica_shuts_down_before_its_deletion_unless_it_hangs() {
    for hangs in [false, true] {
        let mut log = cluster();
        let old = log.deploy("app:1");
        log.pass_check(&old);
        let new = log.deploy("app:2");
        log.pass_check(&new);
        log.at_ms += 5000;
        log.roll();
        assert_eq!(log.state.vms[&name(&old)].wanted, Wanted::Stopped);
        match hangs {
            true => log.at_ms += 90_000,
            false => log.report(&old, "stopped"),
        }
        log.roll();
        assert_eq!(log.state.vms[&name(&old)].wanted, Wanted::Deleted);
    }
}

#[test]
fn a_crash_loop_rolls_back_with_its_output() {
    let mut log = cluster();
    let old = log.deploy("app:1");
    log.pass_check(&old);
    let new = log.deploy("app:2");
    let workload =
        json!({"state": "crash_loop", "exit_code": 3, "last_output": ["no URL", "exiting"]});
    log.apply(json!({"live": {"workload": {"vm": new, "generation": log.generation(&new), "workload": workload}}}));
    log.roll();
    let status = log
        .state
        .deployment_status(&log.state.deployments[&name("web")]);
    assert!(
        status
            .why
            .unwrap()
            .ends_with("crash loop with exit code 3: no URL | exiting")
    );
    assert!(log.state.vms[&name(&old)].is_ready());
}

#[test]
fn a_certificate_has_one_order_at_a_time_and_stays_in_its_namespace() {
    let mut log = cluster();
    log.apply(json!({"tenancy": {"put_namespace": {"name": "lab"}}}));
    log.apply(
        json!({"route": {"put_service": {"name": "web", "selector": {"a": "b"}, "port": 80}}}),
    );
    let route = |name: &str, port: u16| json!({"route": {"put_ingress": {"name": name, "host": "a.test", "service": "web", "acme": true, "listen": port}}});
    log.apply(route("first", 443));
    let order = json!({"certificate": {"order": {"id": "default/a.test"}}});
    log.apply(order.clone());
    let issued = |order: u64| json!({"certificate": {"issued": {"id": "default/a.test", "order": order, "directory": "", "tls": {"certificate": "", "key": ""}}}});
    let crashed = issued(log.state.revision);
    assert!(log.attempt(order.clone()).is_err());
    log.at_ms += 120_000;
    log.apply(order);
    let current = issued(log.state.revision);
    assert!(log.attempt(crashed).is_err());
    log.apply(current);
    assert!(log.attempt(route("lab__other", 9443)).is_err());
    // Up to schema 12, namespaces could share a host on different ports.
    log.state.schema = 12;
    for (name, port) in [("first", 443), ("second", 8443), ("lab__other", 9443)] {
        log.apply(route(name, port));
    }
    assert_eq!(
        ["first", "second", "lab__other"].map(|it| log.state.ingresses[&name(it)].tls.is_some()),
        [true, true, false]
    );
}
