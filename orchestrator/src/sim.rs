//! Deterministic, seeded simulation of a cluster in one process. The real Raft, state, scheduler, leader, agents and guards run
//! under power loss, daemon crashes and partitions, against simulated VMs and volumes that check invariants ([`stage`]).
//!
//! `BLIXARD_SEEDS=1000..2000 cargo test -p orchestrator --lib sim::` runs seeds other than the default ones.

#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "it is in nobody's hands, and all in its own"
)]

mod absence;
mod backups;
mod controllers;
mod failover;
mod functions;
mod groups;
mod host;
mod hotplug;
#[path = "../../tests/harness/src/linear.rs"]
#[expect(unreachable_pub, reason = "tests of real processes have it too")]
mod linear;
mod memory;
mod net;
mod operations;
mod outages;
mod sandboxes;
mod stage;
mod verbs;

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Request, State as Of};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};

use blixard_api::config::RaftConfig;
use blixard_api::model::{Generation, Labels, Name, NodeId, Resources, VmSpec};
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::{Instant, sleep, timeout};

use host::SimHost;
use net::{Net, Wires};
use orchestrator_cluster::raft::{Cluster, Disk, Peers, Place, Stored};
use orchestrator_node::agent::guard::{guard, lease};
use orchestrator_node::agent::{Agent, migration};
use orchestrator_node::operations::Operations;
use orchestrator_node::spares::Spares;
use orchestrator_service::controllers::leader::lead;
use orchestrator_state::scheduler;
use orchestrator_state::{Command, Phase, SCHEMA, State, Wanted};
use stage::{Here, Planted, Stage};

const NODES: u64 = 3;
const MACHINES: u64 = 4;
const STEPS: usize = 40;
/// How long the cluster may take to converge after all faults have ended.
const SETTLE_WAIT_MAX: Duration = Duration::from_secs(120);
const ASK_WAIT_MAX: Duration = Duration::from_secs(8);

/// Knuth's generator for MMIX.
#[derive(Clone, Debug)]
pub(crate) struct Chance(pub(crate) u64);

impl Chance {
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        let next = self.0.wrapping_mul(6_364_136_223_846_793_005);
        self.0 = next.wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[usize::try_from(self.below(all.len() as u64)).expect("one of them")]
    }
}

struct Node {
    disk: Disk,
    cluster: Option<Cluster>,
    /// The task that runs the node's agent, its leader loop and an API client.
    works: Option<JoinHandle<()>>,
    /// Models the guard process, which outlives the daemon.
    guard: Option<JoinHandle<()>>,
    host: Option<Rc<SimHost>>,
    operations: Operations,
    spares: Spares,
    starts: u64,
}

impl Node {
    fn new(planted: Planted) -> Self {
        Self {
            disk: match planted {
                Planted::NoFlush => Disk::that_lies(),
                _ => Disk::default(),
            },
            cluster: None,
            works: None,
            guard: None,
            host: None,
            operations: Operations::default(),
            spares: Spares::default(),
            starts: 0,
        }
    }
}

struct Play {
    net: Net,
    stage: Stage,
    planted: Planted,
    /// The three initial nodes, and one that joins and leaves.
    nodes: BTreeMap<NodeId, Node>,
    next: u64,
    /// The VMs are numbered from 0.
    machines: u64,
    chance: Chance,
}

impl Play {
    fn new(seed: u64, planted: Planted) -> Self {
        let mut chance = Chance(seed);
        // Discard the first outputs, which are similar for consecutive seeds.
        for _ in 0..8 {
            chance.below(2);
        }
        let nodes = (1..=NODES).map(|id| (NodeId(id), Node::new(planted)));
        Self {
            net: Net::default(),
            stage: Stage::new(planted, chance.clone()),
            planted,
            nodes: nodes.collect(),
            next: NODES + 1,
            machines: MACHINES,
            chance,
        }
    }

    async fn start(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).expect("one of ours");
        if node.cluster.is_some() {
            return;
        }
        node.starts += 1;
        self.stage.note(format!("node {id} starts"));
        self.stage.silence(id);
        self.stage.power_on(id);
        let dialer = Arc::new(Wires {
            net: self.net.clone(),
            from: id,
        });
        // Raft draws its election timeout from the system RNG. Allowing only one value keeps the run deterministic.
        let lot = 500 + 150 * id.0 + 7 * (node.starts % 10);
        let peers = Peers::new(Some(dialer));
        let stored = Stored::in_memory(&node.disk, id);
        let mut timeouts = RaftConfig::default();
        (timeouts.election_min_ms, timeouts.election_max_ms) = (lot, lot + 1);
        let cluster = Cluster::open(stored, peers, timeouts).await;
        let cluster = cluster.expect("its disk is whole");
        let here = Here {
            stage: self.stage.clone(),
            node: id,
        };
        node.operations = Operations::default();
        self.net
            .connect(id, answers(&cluster, &here, &node.operations));
        node.cluster = Some(cluster.clone());
        let is_guarded = node.guard.as_ref().is_some_and(|it| !it.is_finished());
        // A guard would mask the planted fencing bugs.
        let has_guard = !matches!(
            self.planted,
            Planted::NoGuard | Planted::NoFence | Planted::NoBlocklist
        );
        if has_guard && !is_guarded {
            let clock_percent = match self.planted {
                Planted::SlowClock => 33,
                _ => self.chance.one_of(&[90, 90, 100, 110]),
            };
            let host = Rc::new(SimHost::new(here.clone(), clock_percent));
            node.host = Some(Rc::clone(&host));
            node.guard = Some(tokio::task::spawn_local(async move { guard(&*host).await }));
        }
        let host = node.host.clone();
        node.spares = Spares::default();
        let handles = (node.operations.clone(), node.spares.clone());
        let (granted, mut has_lease) = tokio::sync::watch::channel(false);
        let reads_old = self.planted == Planted::OldAnswers;
        node.works = Some(tokio::task::spawn_local(async move {
            tokio::join!(
                lease::renew(&cluster, |grant| {
                    granted.send_replace(grant.is_some());
                    if let Some((host, grant)) = host.as_ref().zip(grant) {
                        host.grant(grant);
                    }
                }),
                Box::pin(use_api(&cluster, &here.stage, reads_old)),
                Box::pin(async {
                    drop(has_lease.wait_for(|it| *it).await);
                    work(&cluster, here.clone(), handles).await;
                }),
            );
        }));
    }

    /// Kills the daemon, but not its VMs. Unflushed writes are lost as in a power failure, which is harsher than a real kill.
    async fn kill(&mut self, id: NodeId) {
        self.net.disconnect(id);
        let node = self.nodes.get_mut(&id).expect("one of ours");
        node.disk = node.disk.after_a_power_cut();
        self.stage.silence(id);
        if let Some(works) = node.works.take() {
            works.abort();
            works.await.ok();
        }
        if let Some(cluster) = node.cluster.take() {
            cluster.close().await;
        }
        self.stage.note(format!("node {id} ends"));
    }

    /// Stops the daemon cleanly, as SIGTERM does.
    async fn stop(&mut self, id: NodeId, window_s: u32) {
        let cluster = self.nodes[&id].cluster.clone().expect("it runs");
        let granted = lease::begin_maintenance(&cluster, window_s).await;
        self.kill(id).await;
        if let Some((host, grant)) = self.nodes[&id].host.as_ref().zip(granted.ok()) {
            host.grant(grant);
        }
    }

    /// Lets time pass in which these nodes may be declared lost.
    async fn wait(&self, seconds: u64, absent: &[NodeId]) {
        for _ in 0..seconds {
            absent.iter().for_each(|id| self.stage.silence(*id));
            sleep(Duration::from_secs(1)).await;
        }
        absent.iter().for_each(|id| self.stage.silence(*id));
    }

    /// A node loses the cluster or its daemon. It may also lose the store, then or later.
    async fn outage(&mut self, id: NodeId) {
        self.stage.note(format!("{id} is cut off"));
        match self.chance.below(4) {
            0 => self.stop(id, 5).await,
            _ => self.net.cut(&[id]),
        }
        for _ in 0..3 {
            let without_store = (self.chance.below(2) == 0).then_some(id);
            self.stage.cut_store(without_store.as_slice());
            let seconds = self.chance.below(10);
            self.wait(seconds, &[id]).await;
        }
        self.stage.cut_store(&[]);
        self.net.cut(&[]);
        self.start(id).await;
        self.stage.note(format!("{id} is heard again"));
    }

    /// Adds an extra node, or removes it permanently.
    async fn come_or_go(&mut self) {
        let Some(node) = self.nodes.keys().copied().find(|it| it.0 > NODES) else {
            let id = NodeId(self.next);
            self.next += 1;
            self.nodes.insert(id, Node::new(self.planted));
            self.start(id).await;
            let place = Place {
                node: id,
                address: id.0.to_string(),
            };
            let by = self.able();
            let admitted = timeout(ASK_WAIT_MAX, by.admit(&place)).await;
            self.stage.note(format!(
                "{id} is let in: {:?}",
                matches!(admitted, Ok(Ok(())))
            ));
            return;
        };
        let is_draining = true;
        self.ask(Command::Drain { node, is_draining }).await;
        sleep(Duration::from_millis(self.chance.below(15_000))).await;
        if self.ask(Command::Leave { node }).await {
            sleep(Duration::from_millis(self.chance.below(3000))).await;
            self.kill(node).await;
            let left = self.nodes.remove(&node).expect("it was there");
            if let Some(guard) = left.guard {
                guard.abort();
            }
            // Its host is switched off.
            self.stage.lose(node);
        }
    }

    /// Picks a running, reachable node.
    fn able(&mut self) -> Cluster {
        let able = self.nodes.iter().filter(|(id, node)| {
            let cluster = node.cluster.as_ref();
            cluster.is_some() && !self.net.is_cut_off(**id)
        });
        let able: Vec<NodeId> = able.map(|(id, _)| *id).collect();
        let id = self.chance.one_of(&able);
        self.nodes[&id].cluster.clone().expect("it runs")
    }

    /// Submits a command through a reachable node, and returns whether it succeeded.
    async fn ask(&mut self, command: Command) -> bool {
        let cluster = self.able();
        for number in 0..self.machines {
            let vm = format!("vm-{number}").parse().expect("a name");
            if mentions(&command, &vm) {
                self.stage.wanted(&vm);
            }
        }
        let text = format!("{command:?}");
        let asked = Box::pin(cluster.ask(None, command));
        let outcome = timeout(ASK_WAIT_MAX, asked).await;
        let is_done = matches!(outcome, Ok(Ok(_)));
        let outcome = match outcome {
            Ok(Ok(_)) => "done".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        self.stage
            .note(format!("{text} by {}: {outcome}", cluster.me));
        is_done
    }

    async fn cut_power(&mut self, id: NodeId) {
        self.switch_off(id).await;
        sleep(Duration::from_millis(self.chance.below(15_000))).await;
        self.start(id).await;
    }

    async fn switch_off(&mut self, id: NodeId) {
        self.stage.note(format!("the power of {id} is cut"));
        self.kill(id).await;
        if let Some(guard) = self.nodes.get_mut(&id).and_then(|it| it.guard.take()) {
            guard.abort();
        }
        self.stage.lose(id);
    }

    async fn step(&mut self) {
        let vm: Name = format!("vm-{}", self.chance.below(self.machines))
            .parse()
            .expect("a name");
        let id = NodeId(1 + self.chance.below(NODES));
        match self.chance.below(17) {
            0..=4 => {
                let wanted = self.chance.one_of(&[
                    Wanted::Running,
                    Wanted::Running,
                    Wanted::Stopped,
                    Wanted::Asleep,
                    Wanted::Suspended,
                ]);
                let command = match self.chance.below(6) {
                    0 => Command::Restart {
                        vm,
                        at_once: false,
                        next: None,
                    },
                    _ => want(vm, wanted),
                };
                self.ask(command).await;
            }
            5..=7 => {
                let migrate = Command::Migrate {
                    vm,
                    node: id,
                    downtime_max_ms: 300,
                };
                self.ask(migrate).await;
            }
            8 => {
                let is_draining = self.chance.below(2) == 0;
                self.ask(Command::Drain {
                    node: id,
                    is_draining,
                })
                .await;
            }
            9 => {
                self.kill(id).await;
                // Usually the daemon restarts before the node is declared lost.
                let ms_max = self.chance.one_of(&[1500, 1500, 15_000]);
                let downtime = Duration::from_millis(self.chance.below(ms_max));
                sleep(downtime).await;
                self.start(id).await;
            }
            11 => self.stage.meddle(&vm),
            12 => self.stage.crash(&vm),
            15 => self.stage.power_off(&vm),
            13 => self.come_or_go().await,
            10 => self.cut_power(id).await,
            _ => {
                // Request a start first, so that the fault usually interrupts an operation.
                let wanted = Wanted::Running;
                self.ask(want(vm, wanted)).await;
                sleep(Duration::from_millis(self.chance.below(1000))).await;
                self.outage(id).await;
            }
        }
        sleep(Duration::from_millis(self.chance.below(3000))).await;
    }

    async fn set_up(&mut self) {
        let first = NodeId(1);
        self.start(first).await;
        let founder = self.nodes[&first].cluster.clone().expect("it runs");
        founder.found("1").await.expect("nobody else is there");
        founder.wait_for_a_leader().await.expect("itself");
        for id in (2..=NODES).map(NodeId) {
            self.start(id).await;
            let place = Place {
                node: id,
                address: id.0.to_string(),
            };
            founder.admit(&place).await.expect("all are there");
        }
        for number in 0..MACHINES {
            let spec = machine(number);
            self.ask(Command::Create { spec }).await;
        }
        let spec = register(0);
        let (vm, wanted) = (spec.name.clone(), Wanted::Stopped);
        self.ask(Command::Create { spec }).await;
        self.ask(want(vm, wanted)).await;
        sleep(Duration::from_secs(5)).await;
    }

    async fn run(&mut self) {
        self.set_up().await;
        for _ in 0..STEPS {
            self.step().await;
        }
        self.heal().await;
    }

    async fn heal(&mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.start(id).await;
            self.ask(Command::Drain {
                node: id,
                is_draining: false,
            })
            .await;
        }
        self.stage.note("nothing is in the way any more".to_owned());
    }

    /// How the cluster differs from its desired state, or `None` if it has converged.
    async fn missing(&self) -> Option<String> {
        let cluster = self.nodes[&NodeId(1)].cluster.as_ref().expect("all run");
        let Ok(Ok(replica)) = timeout(ASK_WAIT_MAX, cluster.current()).await else {
            return Some("the cluster does not answer".to_owned());
        };
        let vms = replica.look(|state: &State| {
            let vms = state.vms.values();
            let vms = vms.map(|vm| (vm.clone(), scheduler::plan(state, vm)));
            vms.collect::<Vec<_>>()
        });
        for (vm, plan) in vms {
            let name = &vm.spec.name;
            let runs = self.stage.runs(name);
            let is_so = match vm.wanted {
                Wanted::Running => {
                    let placed = vm.placement.map(|it| it.node);
                    vm.phase == Phase::Running && runs.iter().copied().eq(placed)
                }
                _ => !self.stage.is_there(name) && vm.placement.is_none(),
            };
            if !is_so {
                return Some(format!("{vm:?} runs on {runs:?}; {plan:?}"));
            }
        }
        self.stage
            .unsaved()
            .map(|it| format!("the writes to {it} are not saved"))
    }
}

/// Whether the command may start an instance of this VM.
fn mentions(command: &Command, name: &Name) -> bool {
    match command {
        Command::Want { vm, .. } | Command::Restart { vm, .. } | Command::Migrate { vm, .. } => {
            vm == name
        }
        Command::Drain { .. } | Command::Leave { .. } => true,
        _ => false,
    }
}

fn want(vm: Name, wanted: Wanted) -> Command {
    let at_once = false;
    Command::Want {
        vm,
        wanted,
        at_once,
    }
}

fn machine(number: u64) -> VmSpec {
    let name = format!("vm-{number}");
    let document = serde_json::json!({
        "name": name, "memory_mb": 500, "kernel": "/k", "disks": [{"name": name}],
    });
    serde_json::from_value(document).expect("a machine")
}

/// A VM that is never placed. Clients use its spec as a read/write register.
fn register(value: u64) -> VmSpec {
    let document = serde_json::json!({
        "name": "register", "kernel": "/k", "command_line": value.to_string(),
        "place": {"on": {"is": "nowhere"}},
    });
    serde_json::from_value(document).expect("a machine")
}

/// Writes and reads the register as a client of this node.
async fn use_api(cluster: &Cluster, stage: &Stage, reads_old: bool) {
    let name = register(0).name;
    for turn in cluster.me.0..u64::MAX {
        sleep(Duration::from_millis(700 + 90 * cluster.me.0)).await;
        cluster.known().look(|state| {
            let lost = state.nodes.iter().filter(|(_, it)| it.is_lost);
            lost.for_each(|(id, _)| stage.is_lost(*id));
        });
        if !cluster.known().look(|state| state.vms.contains_key(&name)) {
            continue;
        }
        let is_write = turn % 3 == 0;
        let (number, value) = stage.clients(|it| it.ask(is_write));
        if is_write {
            let spec = register(value);
            if cluster.ask(None, Command::Change { spec }).await.is_ok() {
                stage.clients(|it| it.answer(number, None));
            }
            continue;
        }
        let replica = match reads_old {
            true => Ok(cluster.known()),
            false => cluster.current().await,
        };
        if let Ok(replica) = replica {
            let read = |state: &State| state.vms[&name].spec.command_line.parse().ok();
            let read = replica.look(read);
            stage.clients(|it| it.answer(number, read));
        }
    }
}

/// Joins the cluster and runs the node's tasks, as `daemon` does.
async fn work(cluster: &Cluster, here: Here, handles: (Operations, Spares)) {
    while crate::daemon::find_leader(cluster, None).await.is_err() {}
    let join = Command::Join {
        node: here.node,
        name: format!("node-{}", here.node.0).parse().expect("a name"),
        resources: Resources {
            cpus: 8,
            memory_mb: 2000,
        },
        labels: Labels::new(),
        taints: std::collections::BTreeSet::new(),
        schema: SCHEMA,
    };
    while cluster.ask(None, join.clone()).await.is_err() {
        sleep(Duration::from_millis(100)).await;
    }
    let backups = backups::controller(cluster, &here, &handles.0);
    let controllers = controllers::run(cluster, here.clone());
    let mut agent = Agent::new(
        cluster.clone(),
        here.clone(),
        here,
        std::path::Path::new("unused"),
    );
    (agent.operations, agent.spares) = handles;
    tokio::join!(
        Box::pin(agent.run()),
        Box::pin(agent.keep_salvaging()),
        Box::pin(agent.keep_spares(1)),
        Box::pin(backups.run()),
        Box::pin(controllers),
        Box::pin(lead(cluster)),
        Box::pin(lease::end_late_maintenance(cluster))
    );
}

/// The routes that this node serves to its peers.
fn answers(cluster: &Cluster, here: &Here, operations: &Operations) -> Router {
    let ours = Router::new()
        .route("/cluster/incoming/{name}/{generation}", get(incoming))
        .route("/cluster/load", post(controllers::load))
        .route("/cluster/take/{name}/{generation}", post(take))
        .with_state((cluster.clone(), here.clone()));
    ours.merge(backups::routes(cluster, operations))
        .merge(orchestrator_server::peers::raft_routes(cluster))
}

async fn incoming(
    Of((_, here)): Of<(Cluster, Here)>,
    Path((name, _generation)): Path<(Name, u64)>,
    mut request: Request,
) -> Response {
    let (line, memory) = tokio::io::duplex(1 << 10);
    let number = here.stage.number(&name, here.node);
    tokio::spawn(async move {
        // The instance exits if its memory does not arrive.
        if here.stage.arrive((&name, here.node), memory).await.is_err() {
            here.stage.vanish((&name, here.node), number);
        }
    });
    orchestrator_server::upgrade(&mut request, line)
}

async fn take(
    Of((cluster, here)): Of<(Cluster, Here)>,
    Path((name, generation)): Path<(Name, u64)>,
) -> Response {
    match migration::take(&cluster, &here, &name, Generation(generation)).await {
        Ok(()) => axum::Json(()).into_response(),
        Err(error) => orchestrator_service::ApiError::from(error).into_response(),
    }
}

/// Runs one seed, and returns the invariant violations and the full trace.
fn play(seed: u64, planted: Planted) -> (Vec<String>, Vec<String>) {
    play_script(seed, planted, Play::run)
}

fn play_script(
    seed: u64,
    planted: Planted,
    script: impl AsyncFnOnce(&mut Play),
) -> (Vec<String>, Vec<String>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build();
    let local = LocalSet::new();
    local.block_on(&runtime.expect("a runtime"), async {
        let mut play = Play::new(seed, planted);
        let (stage, net) = (play.stage.clone(), play.net.clone());
        let writing = tokio::task::spawn_local(async move {
            for tick in 0..u64::MAX {
                stage.tick();
                stage.absences(|all| net.absent().into_iter().for_each(|it| all.observe(it)));
                if tick % 10 == 0 {
                    stage.publish();
                }
                sleep(Duration::from_millis(50)).await;
            }
        });
        script(&mut play).await;
        let began = Instant::now();
        let mut missing = play.missing().await;
        while missing.is_some() && began.elapsed() < SETTLE_WAIT_MAX {
            sleep(Duration::from_millis(500)).await;
            missing = play.missing().await;
        }
        writing.abort();
        let (mut wrong, trace) = play.stage.told();
        wrong.extend(missing.map(|it| format!("it does not settle: {it}")));
        for id in play.nodes.keys().copied().collect::<Vec<_>>() {
            play.kill(id).await;
        }
        (wrong, trace)
    })
}

fn seeds() -> Range<u64> {
    let text = std::env::var("BLIXARD_SEEDS").unwrap_or_else(|_| "0..2".to_owned());
    let (from, to) = text.split_once("..").expect("FROM..TO");
    from.parse().expect("a number")..to.parse().expect("a number")
}

/// Scripted scenarios vary little between seeds, so they use a fifth of them, and at most three.
fn script_seeds() -> impl Iterator<Item = u64> {
    seeds().take(seeds().count().div_ceil(5).min(3))
}

#[test]
fn whatever_fails_one_machine_runs_and_reads_what_it_wrote() {
    for seed in seeds() {
        let (wrong, trace) = play(seed, Planted::Nothing);
        assert!(
            wrong.is_empty(),
            "seed {seed}: {wrong:#?}\n{}",
            trace.join("\n")
        );
    }
}

fn find(planted: Planted, is_it: impl Fn(&str) -> bool) {
    let mut wrong = (0..200).flat_map(|seed| play(seed, planted).0);
    let found = wrong.any(|it| is_it(&it));
    assert!(found, "{planted:?} is not found: the simulation is blind");
}

#[test]
fn machines_that_run_on_where_nobody_hears_them_are_found() {
    find(Planted::NoGuard, |it| it.contains("runs on"));
}

#[test_attributes::tier(full, simulation)]
#[test]
fn answers_that_are_out_of_date_are_found() {
    find(Planted::OldAnswers, |it| {
        it.contains("was there before and behind")
    });
}

#[test_attributes::tier(full, simulation)]
#[test]
fn answers_before_the_disk_has_them_are_found() {
    find(Planted::NoFlush, |_| true);
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_seed_is_one_story() {
    let (_, once) = play(3, Planted::Nothing);
    let (_, again) = play(3, Planted::Nothing);
    assert_eq!(once, again);
}
