//! Cold starts, store outages and each kind of fencing, with VMs of each policy (protocol rule 42).

use blixard_api::failover::ClusterSettings;
use serde_json::{Value, json};

use super::absence::COLD_START_WAIT_S;
use super::outages::ALL;
use super::*;
use orchestrator_state::{FailoverChange, HealthChange};

const AUTO: u64 = 0;
const LOSSLESS: u64 = MACHINES;
const RBD: u64 = MACHINES + 1;
const RUNNER: u64 = MACHINES + 2;

impl Play {
    async fn ask_json(&mut self, command: Value) {
        let parsed = serde_json::from_value(command.clone()).expect("a command");
        assert!(self.ask(parsed).await, "{command}");
    }

    /// Adds a `lossless` VM, one on RBD and one under a runner.
    async fn set_up_all_kinds(&mut self) {
        self.set_up().await;
        let (cluster, mut settings) = (self.able(), ClusterSettings::default());
        settings.cold_start_wait_s = match self.planted {
            Planted::NoColdStartWait => 0,
            _ => COLD_START_WAIT_S,
        };
        let configured = cluster
            .submit(None, HealthChange::Configure(settings))
            .await;
        configured.expect("all nodes run");
        for node in ALL {
            let platform = json!({"architecture": "x86_64", "hypervisors": ["qemu", "crosvm"], "features": ["kvm", "runner", "user-network", "vsock"]});
            self.ask_json(json!({"advertise": {"node": node, "platform": platform}}))
                .await;
        }
        let rbd = machine(RBD).name;
        self.stage.add_rbd(&rbd);
        self.ask_json(json!({"volume": {"lock": {"name": rbd, "node": 1, "token": "t", "access": "detached"}}})).await;
        let generation = cluster
            .current()
            .await
            .expect("all nodes run")
            .look(|it| it.volume_locks[&rbd].generation);
        self.ask_json(json!({"ceph": {"assign": {"name": rbd, "generation": generation, "backing": {"class": "rbd"}}}})).await;
        self.ask_json(json!({"volume": {"unlock": {"name": rbd, "token": "t", "outcome": {"exists": {"size_gb": 1.0}}}}})).await;
        self.stage.forbid_loss(&machine(LOSSLESS).name);
        let policy = match self.planted {
            Planted::IgnoredPolicy => "auto",
            _ => "lossless",
        };
        for (number, key, value) in [
            (LOSSLESS, "failover", policy),
            (RBD, "failover", "lossless"),
            (RUNNER, "hypervisor", "crosvm"),
        ] {
            let mut vm = json!(machine(number));
            (vm["memory_mb"], vm[key]) = (json!(200), json!(value));
            self.ask_json(json!({"define": {"vm": vm, "how": "create"}}))
                .await;
        }
        self.machines = RUNNER + 1;
    }

    /// All nodes lose their power, and `late` starts this many seconds after the others.
    async fn cold_start(&mut self, late: NodeId, seconds: u64) {
        let all = Vec::from_iter(self.nodes.keys().copied());
        self.stage
            .absences(|it| all.iter().for_each(|id| it.cold_start(*id)));
        // The guests keep writing, but their writes are not published.
        self.stage.cut_store(&all);
        for id in &all {
            self.kill(*id).await;
        }
        self.wait(1, &all).await;
        for id in &all {
            self.switch_off(*id).await;
        }
        self.stage.cut_store(&[]);
        for id in all.into_iter().filter(|it| *it != late) {
            self.start(id).await;
        }
        self.wait(seconds, &[late]).await;
        self.start(late).await;
    }

    /// The store is down for all nodes. `node` is cut off meanwhile, and the store returns `lag_s` after it.
    async fn partition_without_store(&mut self, node: NodeId, seconds: u64, lag_s: u64) {
        self.stage
            .note(format!("the store is down, and {node} is cut off"));
        self.stage
            .cut_store(&Vec::from_iter(self.nodes.keys().copied()));
        self.wait(2, &[]).await;
        self.net.cut(&[node]);
        self.wait(seconds, &[node]).await;
        self.net.cut(&[]);
        self.wait(lag_s, &[]).await;
        self.stage.cut_store(&[]);
        self.stage.note("the store is back".to_owned());
    }

    /// `node` reaches neither the cluster nor the store.
    async fn isolate(&mut self, node: NodeId, seconds: u64) {
        self.net.cut(&[node]);
        self.stage.cut_store(&[node]);
        self.wait(seconds, &[node]).await;
    }

    fn reconnect(&self) {
        self.net.cut(&[]);
        self.stage.cut_store(&[]);
    }

    fn nodes_of(&self, number: u64) -> Vec<NodeId> {
        self.stage.runs(&machine(number).name)
    }

    fn has_noted(&self, text: &str) -> bool {
        self.stage.told().1.iter().any(|it| it.contains(text))
    }
}

/// Runs a script with the node of this VM, and returns the violations.
fn violations(
    planted: Planted,
    number: u64,
    script: impl AsyncFn(&mut Play, NodeId),
) -> Vec<String> {
    let outcomes = script_seeds().map(|seed| {
        play_script(seed, planted, async |play| {
            play.stage.set_latency(Some(20));
            play.set_up_all_kinds().await;
            play.wait(10, &[]).await;
            let node = play.nodes_of(number)[0];
            script(play, node).await;
        })
    });
    outcomes.flat_map(|(wrong, _)| wrong).collect()
}

fn check(number: u64, script: impl AsyncFn(&mut Play, NodeId)) {
    assert_eq!(violations(Planted::Nothing, number, script), [""; 0]);
}

fn has(violations: &[String], text: &str) -> bool {
    violations.iter().any(|it| it.contains(text))
}

#[test]
fn writes_are_lost_only_if_their_node_stays_away_beyond_the_policy() {
    for seed in seeds() {
        let (wrong, trace) = play_script(seed, Planted::Nothing, async |play| {
            play.set_up_all_kinds().await;
            for _ in 0..STEPS / 2 {
                let node = play.chance.one_of(&ALL);
                let (seconds, lag_s) = (play.chance.below(20), play.chance.below(15));
                match play.chance.below(8) {
                    0 => play.cold_start(node, seconds * 4).await,
                    1 => play.partition_without_store(node, seconds, lag_s).await,
                    _ => play.step().await,
                }
            }
            play.heal().await;
        });
        assert!(
            wrong.is_empty(),
            "seed {seed}: {wrong:#?}\n{}",
            trace.join("\n")
        );
    }
}

#[test]
fn a_node_that_boots_late_after_a_power_cut_keeps_its_vms() {
    let script = async |play: &mut Play, node| play.cold_start(node, 30).await;
    check(AUTO, script);
    assert!(has(
        &violations(Planted::NoColdStartWait, AUTO, script),
        "loses"
    ));
}

#[test]
fn a_node_that_outlasts_the_cold_start_wait_saves_its_writes() {
    check(AUTO, async |play, node| {
        play.cold_start(node, u64::from(COLD_START_WAIT_S) + 20)
            .await;
        assert!(matches!(play.nodes_of(AUTO)[..], [now] if now != node));
        play.wait(15, &[]).await;
        assert!(play.has_noted(&format!("the writes to vm-0 on {node} are saved")));
    });
}

#[test]
fn a_partition_during_a_store_outage_reboots_no_vm() {
    check(AUTO, async |play, node| {
        let name = machine(AUTO).name;
        let instance = play.stage.number(&name, node);
        play.partition_without_store(node, 15, 10).await;
        play.wait(15, &[]).await;
        assert_eq!(play.nodes_of(AUTO), [node]);
        assert_eq!(play.stage.number(&name, node), instance);
    });
}

#[test]
fn a_lossless_vm_waits_for_its_node() {
    let script = async |play: &mut Play, node| {
        play.isolate(node, 40).await;
        play.reconnect();
    };
    check(LOSSLESS, script);
    assert!(has(
        &violations(Planted::IgnoredPolicy, LOSSLESS, script),
        "loses"
    ));
}

#[test]
fn a_lossless_vm_fails_over_once_the_loss_is_accepted() {
    let wrong = violations(Planted::Nothing, LOSSLESS, async |play, node| {
        play.isolate(node, 15).await;
        for accept_loss in [false, true] {
            assert_eq!(play.nodes_of(LOSSLESS), []);
            let request = FailoverChange::Request {
                vm: machine(LOSSLESS).name,
                accept_loss,
            };
            assert_eq!(play.able().submit(None, request).await.is_ok(), accept_loss);
            play.wait(15, &[node]).await;
        }
        assert!(matches!(play.nodes_of(LOSSLESS)[..], [now] if now != node));
        play.reconnect();
    });
    assert!(
        !wrong.is_empty() && wrong.iter().all(|it| it.contains("vm-4 loses")),
        "{wrong:?}"
    );
}

/// Without a guard the old instance keeps running, and writes as soon as it reaches Ceph again.
#[test]
fn the_blocklist_stops_a_client_that_ceph_has_forgotten() {
    let script = async |play: &mut Play, node| {
        play.isolate(node, 30).await;
        play.stage.cut_store(&[]);
        play.wait(3, &[node]).await;
        play.reconnect();
    };
    let wrong = violations(Planted::NoGuard, RBD, script);
    assert!(has(&wrong, "vm-5 runs on"));
    assert!(wrong.iter().all(|it| it.contains("runs on")), "{wrong:?}");
    assert!(has(
        &violations(Planted::NoBlocklist, RBD, script),
        "overwrites"
    ));
}

#[test]
fn a_runner_is_frozen_before_its_successor_starts() {
    let script = async |play: &mut Play, node| {
        play.isolate(node, 30).await;
        assert!(play.nodes_of(RUNNER).iter().any(|it| *it != node));
        play.reconnect();
        play.wait(15, &[]).await;
        assert_eq!(play.stage.number(&machine(RUNNER).name, node), None);
    };
    check(RUNNER, script);
    assert!(has(
        &violations(Planted::NoGuard, RUNNER, script),
        "vm-6 runs on"
    ));
}
