//! A backup run lists one whole backup of each VM and volume, wherever a fault interrupts it (protocol rule 43).

use std::collections::BTreeSet;

use axum::Json;
use blixard_api::operations::BackupRun;
use blixard_api::recovery::{RecoveryPoint, Source};
use blixard_api::resources::Snapshot;
use blixard_api::volume::SnapshotAction;
use orchestrator_node::snapshots::Snapshots;
use orchestrator_node::storage::Storage as _;
use orchestrator_service::ApiError;
use orchestrator_service::controllers::backups::{Backend as BackupBackend, Backups, VmBackup};
use orchestrator_state::{AutomationChange, Change, Kind};
use serde_json::{from_value, json};

use super::operations::{create_volume, name, settle, state};
use super::*;

/// Shorter than a request to the simulated store.
const STEP: Duration = Duration::from_millis(9);
const COPY_TIME: Duration = Duration::from_millis(20);

pub(super) struct Backend {
    cluster: Cluster,
    here: Here,
}

impl BackupBackend for Backend {
    async fn is_fenced(&self) -> bool {
        false
    }

    async fn snapshots(
        &self,
        volume: &Name,
        action: &SnapshotAction,
    ) -> Result<Vec<Snapshot>, ApiError> {
        let snapshots = Snapshots {
            cluster: &self.cluster,
            disks: &self.here,
        };
        match action {
            SnapshotAction::Create(name) => self.here.take_snapshot(volume, name).await?,
            SnapshotAction::Delete(name) => snapshots.remove(volume, name).await?,
            _ => {}
        }
        Ok(self.here.list_snapshots(volume).await?)
    }

    async fn copy(&self, target: &str, _keep_deleted_days: Option<u16>) -> Result<u64, ApiError> {
        sleep(COPY_TIME).await;
        (target != "/broken")
            .then_some(1)
            .ok_or_else(|| ApiError::internal("the copy failed"))
    }

    fn has_nix_cache(&self) -> bool {
        false
    }
}

pub(super) fn controller(
    cluster: &Cluster,
    here: &Here,
    operations: &Operations,
) -> Backups<Backend, Here> {
    Backups {
        cluster: cluster.clone(),
        operations: operations.clone(),
        disks: here.clone(),
        backend: Backend {
            cluster: cluster.clone(),
            here: here.clone(),
        },
    }
}

pub(super) fn routes(cluster: &Cluster, operations: &Operations) -> Router {
    let back_up = async |Of((cluster, operations)): Of<(Cluster, Operations)>,
                         Json(request): Json<VmBackup>| {
        request.run(&cluster, &operations).await.map(Json)
    };
    Router::new()
        .route("/cluster/backup", post(back_up))
        .with_state((cluster.clone(), operations.clone()))
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Steward,
    /// The daemon on the node of the running VM.
    Agent,
    /// That node stays off until the VM has failed over.
    Power,
    Migration,
    Stop,
}

async fn submit(play: &mut Play, change: AutomationChange) {
    play.able()
        .submit(None, Change::Automation(change))
        .await
        .unwrap();
}

/// A running and a stopped VM with two disks each, a volume, and a policy that keeps two backups of them and has them.
async fn prepare(play: &mut Play, copy_to: &str) {
    play.stage.set_latency(Some(10));
    play.set_up().await;
    for number in 0..MACHINES {
        assert!(play.ask(want(machine(number).name, Wanted::Deleted)).await);
    }
    play.machines = 0;
    create_volume(play, &name("data")).await;
    for key in ["db", "idle"] {
        let spec = from_value(
            json!({"name": key, "memory_mb": 64, "kernel": "/k", "disks": [{"name": key}, {"name": format!("{key}-mirror")}]}),
        );
        assert!(
            play.ask(Command::Create {
                spec: spec.unwrap()
            })
            .await
        );
    }
    settle(play).await;
    assert!(play.ask(want(name("idle"), Wanted::Stopped)).await);
    settle(play).await;
    let policy =
        from_value(json!({"name": "all", "schedule": "0 0 29 2 *", "keep": 2, "copy_to": copy_to}));
    submit(play, AutomationChange::PutBackup(policy.unwrap())).await;
    for _ in 0..2 {
        begin(play).await;
        finish(play).await;
    }
}

/// Returns as soon as the steward has recorded the run.
async fn begin(play: &mut Play) -> NodeId {
    submit(play, AutomationChange::Trigger(Kind::Backup, name("all"))).await;
    loop {
        let mut clusters = play.nodes.values().filter_map(|it| it.cluster.as_ref());
        if let Some(steward) = clusters
            .find(|it| it.is_steward() && it.known().look(|state| !state.archive.runs.is_empty()))
        {
            return steward.me;
        }
        sleep(Duration::from_millis(1)).await;
    }
}

async fn finish(play: &mut Play) -> BackupRun {
    let began = Instant::now();
    while !state(play).await.archive.runs.is_empty() {
        assert!(began.elapsed() < SETTLE_WAIT_MAX, "the run does not end");
        sleep(Duration::from_millis(100)).await;
    }
    settle(play).await.automation.backups[&name("all")]
        .last
        .clone()
        .unwrap()
}

/// The listed backups. Fails unless each has its snapshot on all of its disks, from one instant.
async fn whole_backups(play: &mut Play) -> Vec<RecoveryPoint> {
    let state = state(play).await;
    let mut points = state.recovery_points();
    points.retain(|it| it.source == Source::Backup);
    for point in &points {
        let snapshot = state.saved(point.id).unwrap().1;
        let counters = BTreeSet::from_iter(
            point
                .disks
                .iter()
                .map(|it| play.stage.counter(it, snapshot)),
        );
        assert!(
            counters.len() == 1 && !counters.contains(&None),
            "{point:?} has {counters:?}"
        );
        assert_eq!(
            point.disks.len(),
            if point.is_vm { 2 } else { 1 },
            "{point:?}"
        );
    }
    points
}

fn ids(points: &[RecoveryPoint], subject: &str) -> Vec<u64> {
    points
        .iter()
        .filter(|it| it.name.as_str() == subject)
        .map(|it| it.id)
        .collect()
}

async fn inject(play: &mut Play, fault: Fault, steward: NodeId, home: NodeId) {
    let node = match fault {
        Fault::Steward => steward,
        _ => home,
    };
    match fault {
        Fault::Steward | Fault::Agent => play.kill(node).await,
        Fault::Power => {
            play.switch_off(node).await;
            play.wait(30, &[node]).await;
        }
        Fault::Migration => {
            let node = NodeId(home.0 % NODES + 1);
            assert!(
                play.ask(Command::Migrate {
                    vm: name("db"),
                    node,
                    downtime_max_ms: 300
                })
                .await
            );
        }
        Fault::Stop => assert!(play.ask(want(name("db"), Wanted::Stopped)).await),
    }
    whole_backups(play).await;
    play.start(node).await;
}

/// Repeats the run, with the fault one step later each time, until the run finishes first.
fn interrupt_every_step(fault: Fault) {
    let (wrong, _) = play_script(0, Planted::Nothing, async |play| {
        prepare(play, "/second").await;
        for round in 0..200 {
            assert!(play.ask(want(name("db"), Wanted::Running)).await);
            let home = settle(play).await.vms[&name("db")].placement.unwrap().node;
            let before = whole_backups(play).await;
            let steward = begin(play).await;
            sleep(STEP * round).await;
            let known = play.nodes[&steward].cluster.as_ref().unwrap().known();
            if known.look(|state| state.archive.runs.is_empty()) {
                return assert!(round > 10, "the run took only {round} steps");
            }
            eprintln!("{fault:?} after {:?}", STEP * round);
            inject(play, fault, steward, home).await;
            let run = finish(play).await;
            assert_eq!((run.error, run.snapshots), (None, 5));
            let (after, store) = (whole_backups(play).await, play.stage.inventory());
            for subject in ["db", "idle", "data"] {
                let (before, after) = (ids(&before, subject), ids(&after, subject));
                assert!(
                    after.len() == 2 && after[0] == before[1],
                    "{subject}: {before:?}, then {after:?}"
                );
            }
            for disk in after.iter().flat_map(|it| &it.disks) {
                let backups = store[disk].iter().filter(|it| it.starts_with("backup."));
                assert_eq!(backups.count(), 2, "{store:?}");
            }
        }
        panic!("the run never finished");
    });
    assert_eq!(wrong, [""; 0]);
}

#[test_attributes::tier(standard)]
#[test]
fn a_run_survives_a_crash_of_the_steward_at_every_step() {
    interrupt_every_step(Fault::Steward);
}

#[test_attributes::tier(standard)]
#[test]
fn a_run_survives_a_crash_of_a_vms_daemon_at_every_step() {
    interrupt_every_step(Fault::Agent);
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_run_survives_a_failover_a_migration_and_a_stop_at_every_step() {
    for fault in [Fault::Power, Fault::Migration, Fault::Stop] {
        interrupt_every_step(fault);
    }
}

#[test]
fn a_failed_copy_and_a_node_without_the_store_stop_no_other_backup() {
    let (wrong, _) = play_script(0, Planted::Nothing, async |play| {
        prepare(play, "/broken").await;
        let before = whole_backups(play).await;
        let steward = play
            .nodes
            .values()
            .flat_map(|it| &it.cluster)
            .find(|it| it.is_steward())
            .unwrap()
            .me;
        let node = NodeId(steward.0 % NODES + 1);
        play.ask(Command::Migrate {
            vm: name("db"),
            node,
            downtime_max_ms: 300,
        })
        .await;
        assert_eq!(
            settle(play).await.vms[&name("db")].placement.unwrap().node,
            node
        );
        begin(play).await;
        play.stage.cut_store(&[node]);
        while ids(&whole_backups(play).await, "data")[0] == ids(&before, "data")[0] {
            sleep(STEP).await;
        }
        let after = whole_backups(play).await;
        assert_eq!(ids(&after, "db"), ids(&before, "db"));
        play.stage.cut_store(&[]);
        assert!(finish(play).await.error.is_some());
        let after = whole_backups(play).await;
        assert_eq!(ids(&after, "idle")[0], ids(&before, "idle")[1]);
    });
    assert_eq!(wrong, [""; 0]);
}
