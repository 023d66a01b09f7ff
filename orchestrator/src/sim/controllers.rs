//! The trash, GitOps and the autoscaler continue their work on the next leader, and only there.

use std::cell::{Cell, RefCell};

use axum::Json;
use blixard_api::operations::{GitStatus, GitSync};
use orchestrator_cluster::trigger::{self, Trigger};
use orchestrator_service::controllers::autoscaler::{Autoscaler, Meter, NodeLoad};
use orchestrator_service::controllers::gitops::{Backend, GitOps};
use orchestrator_service::controllers::trash::Trash;
use orchestrator_state::{AutomationChange, Change, Kind};
use serde_json::{Value, from_value, json};

use super::operations::{name, settle, state};
use super::*;

const SYNC_TIME: Duration = Duration::from_secs(5);

// A simulation has one thread.
thread_local! {
    /// The concurrent requests that each node has for the service `web`.
    static REQUESTS: Cell<u32> = const { Cell::new(0) };
    /// The node of each sync that ran to its end.
    static SYNCS: RefCell<Vec<NodeId>> = const { RefCell::new(Vec::new()) };
    static CLUSTERS: RefCell<BTreeMap<NodeId, Cluster>> = const { RefCell::new(BTreeMap::new()) };
}

/// The simulated store's name for a disk in the trash.
pub(super) fn export(node: NodeId, disk: &Name) -> Name {
    if !disk.as_str().starts_with("archive.") {
        return disk.clone();
    }
    CLUSTERS.with_borrow(|all| all[&node].known().look(|state| state.export(disk)))
}

#[derive(Clone)]
struct Outside(NodeId);

impl Meter for Outside {
    async fn local_load(&self) -> NodeLoad {
        load().await.0
    }
}

pub(super) async fn load() -> Json<NodeLoad> {
    Json(from_value(json!({"requests": {"web": REQUESTS.get()}, "cpu": {}})).unwrap())
}

impl Backend for Outside {
    async fn sync(&self, status: GitStatus) -> GitSync {
        sleep(SYNC_TIME).await;
        SYNCS.with_borrow_mut(|it| it.push(self.0));
        status.sync
    }
}

pub(super) async fn run(cluster: &Cluster, disks: Here) {
    CLUSTERS.with_borrow_mut(|all| all.insert(cluster.me, cluster.clone()));
    let (cluster, outside) = (|| cluster.clone(), Outside(cluster.me));
    let trash = Trash {
        cluster: cluster(),
        disks,
    };
    let gitops = GitOps {
        cluster: cluster(),
        backend: outside.clone(),
    };
    let traffic = orchestrator_service::Traffic::default();
    let autoscaler = Autoscaler {
        cluster: cluster(),
        traffic,
        meter: outside,
    };
    tokio::join!(
        Box::pin(trash.run()),
        Box::pin(gitops.run()),
        Box::pin(autoscaler.run())
    );
}

fn scenario(script: impl AsyncFnOnce(&mut Play)) {
    let (wrong, _) = play_script(0, Planted::Nothing, async |play| {
        play.set_up().await;
        settle(play).await;
        script(play).await;
    });
    assert_eq!(wrong, [""; 0]);
}

async fn submit(play: &mut Play, change: Value) {
    let change: Change = from_value(change).unwrap();
    play.able().submit(None, change).await.unwrap();
}

async fn eventually(play: &mut Play, condition: impl Fn(&State) -> bool) {
    let began = Instant::now();
    while !condition(&state(play).await) {
        assert!(began.elapsed() < SETTLE_WAIT_MAX);
        sleep(Duration::from_millis(50)).await;
    }
}

fn find(play: &Play, role: impl Fn(&Cluster) -> bool) -> NodeId {
    let mut clusters = play.nodes.values().flat_map(|it| &it.cluster);
    clusters.find(|it| role(it)).unwrap().me
}

#[test]
fn the_next_steward_finishes_a_purge() {
    scenario(async |play| {
        play.stage.set_latency(Some(200));
        let disk = machine(0).disks[0].name.clone();
        assert!(play.ask(want(machine(0).name, Wanted::Running)).await);
        let mut settings = settle(play).await.health.settings;
        settings.trash_s = 20;
        submit(play, json!({"health": {"configure": settings}})).await;
        let deleted = Instant::now();
        assert!(play.ask(want(machine(0).name, Wanted::Deleted)).await);
        play.machines = 0;
        let is_expired = |it: &State| {
            let mut held = it.archive.held.values();
            held.any(|it| matches!(it.retention, orchestrator_state::Retention::Expired { .. }))
        };
        eventually(play, is_expired).await;
        assert!(deleted.elapsed() >= Duration::from_secs(20));
        assert!(play.stage.inventory().contains_key(&disk));
        let steward = find(play, Cluster::is_steward);
        play.kill(steward).await;
        eventually(play, |it| it.archive.held.is_empty()).await;
        assert!(!play.stage.inventory().contains_key(&disk));
        play.start(steward).await;
    });
}

#[test]
fn a_leader_that_crashes_during_a_sync_leaves_it_to_the_next() {
    scenario(async |play| {
        let source = json!({"name": "app", "url": "https://example.com/app", "interval_s": 3600});
        submit(play, json!({"operations": {"put_git": source}})).await;
        sleep(2 * SYNC_TIME).await;
        let leader = find(play, Cluster::is_leader);
        assert_eq!(SYNCS.take(), [leader]);
        submit(
            play,
            json!(Change::from(AutomationChange::Trigger(
                Kind::Gitops,
                name("app")
            ))),
        )
        .await;
        sleep(SYNC_TIME / 2).await;
        play.kill(leader).await;
        eventually(play, |it| {
            it.automation
                .git
                .values()
                .all(|it| it.sync.handled == it.requested)
        })
        .await;
        play.start(leader).await;
        sleep(2 * SYNC_TIME).await;
        assert_eq!(SYNCS.take(), [find(play, Cluster::is_leader)]);
    });
}

#[test]
fn a_new_steward_scales_down_only_after_a_whole_window() {
    scenario(async |play| {
        let template = json!({"kernel": "/k", "memory_mb": 64, "disks": [{"name": "web"}], "labels": {"app": "web"}, "health": {"port": 80}});
        let autoscale = json!({"max": 5, "requests": 10, "scale_down_after_s": 30});
        let web = json!({"name": "web", "template": template, "autoscale": autoscale});
        submit(play, json!({"deployment": {"put": web}})).await;
        let service =
            json!({"name": "web", "selector": {"app": "web"}, "port": 80, "listen": 8080});
        submit(play, json!({"route": {"put_service": service}})).await;
        let replicas = |it: &State| it.deployments[&name("web")].spec.replicas;
        REQUESTS.set(10);
        eventually(play, |it| replicas(it) == 3).await;
        REQUESTS.set(0);
        sleep(Duration::from_secs(20)).await;
        let (steward, crashed) = (find(play, Cluster::is_steward), Instant::now());
        play.kill(steward).await;
        play.wait(3, &[steward]).await;
        play.start(steward).await;
        eventually(play, |it| replicas(it) == 1).await;
        assert!(crashed.elapsed() >= Duration::from_secs(30));
    });
}

#[test]
fn an_idle_controller_waits_for_a_change_and_a_slow_pass_is_reported() {
    scenario(async |play| {
        let cluster = play.able();
        let mut trigger = Trigger::new(&cluster, "test", Duration::from_millis(1));
        trigger.next().await;
        assert_eq!(trigger::stuck(&cluster), []);
        let time = Duration::from_secs(121);
        sleep(time).await;
        assert_eq!(trigger::stuck(&cluster), [("test", time)]);
        // The simulated clients change the state about once a second.
        trigger.next().await;
        let revision = || cluster.known().look(|state| state.revision);
        for _ in 0..10 {
            let before = revision();
            trigger.idle_if(true);
            trigger.next().await;
            assert!(revision() > before && trigger::stuck(&cluster).is_empty());
        }
    });
}
