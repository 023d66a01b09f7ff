//! Each operation with several steps is completed or undone after a crash at any of them (protocol rule 50).
//!
//! Every request to the store takes the same time, and the crash moves through the operation in shorter steps than that.

mod spares;

use std::collections::BTreeSet;

use blixard_api::definition::VmDefinition;
use blixard_api::image::Part;
use blixard_api::model::DiskSpec;
use orchestrator_node::agent::{StepError, images};
use orchestrator_node::operations::{Fork, Task};
use orchestrator_node::storage::{Storage as _, is_automatic};
use orchestrator_state::{OperationKind, Role, Vm, VolumeChange};
use serde_json::{from_value, json};

use super::*;

const STEP: Duration = Duration::from_millis(9);
/// The snapshot that exists before the operation.
const BASE: &str = "base";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Fork,
    Sandbox,
    Snapshot,
    Checkpoint,
    DeleteSnapshot,
    Rollback,
    Attach,
    Import,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Daemon,
    /// The node stays off until another one has taken over.
    Power,
}

pub(super) fn name(text: &str) -> Name {
    text.parse().unwrap()
}

pub(super) async fn state(play: &mut Play) -> State {
    loop {
        if let Ok(replica) = play.able().current().await {
            return replica.look(State::clone);
        }
    }
}

/// Waits until no operation is left, and every VM is where it should be.
pub(super) async fn settle(play: &mut Play) -> State {
    let began = Instant::now();
    loop {
        sleep(Duration::from_millis(500)).await;
        let (missing, state) = (play.missing().await, state(play).await);
        if missing.is_none()
            && state.operations.is_empty()
            && state.volume_locks.is_empty()
            && state.vms.values().all(|it| it.wanted != Wanted::Deleted)
        {
            return state;
        }
        assert!(
            began.elapsed() < SETTLE_WAIT_MAX,
            "{missing:?} {:?} {:?}",
            state.operations,
            state.volume_locks
        );
    }
}

async fn run(play: &Play, node: NodeId, vm: &Name, task: Task) {
    let node = &play.nodes[&node];
    // The simulated store refuses some drains.
    for _ in 0..20 {
        match node
            .operations
            .run(node.cluster.as_ref().unwrap(), vm, task.clone(), None)
            .await
        {
            Err(StepError::Disk(error)) if !error.is_final => {}
            outcome => return drop(outcome.unwrap()),
        }
    }
    panic!("{task:?} never succeeded");
}

/// Creates a VM with two disks and a checkpoint. Returns it with the node that gets the operation.
async fn prepare(play: &mut Play, kind: Kind, key: &str) -> (Vm, NodeId) {
    let spec: VmSpec = from_value(json!({"name": key, "memory_mb": 64, "kernel": "/k", "disks": [{"name": key}, {"name": format!("{key}-mirror")}]})).unwrap();
    let key = spec.name.clone();
    assert!(play.ask(Command::Create { spec }).await);
    let node = settle(play).await.vms[&key].placement.unwrap().node;
    if matches!(
        kind,
        Kind::Fork | Kind::Sandbox | Kind::Rollback | Kind::DeleteSnapshot
    ) {
        run(
            play,
            node,
            &key,
            Task::Snapshot {
                name: BASE.to_owned(),
                with_memory: kind != Kind::DeleteSnapshot,
            },
        )
        .await;
        sleep(Duration::from_secs(1)).await;
    }
    if kind == Kind::Rollback {
        assert!(play.ask(want(key.clone(), Wanted::Stopped)).await);
    }
    (settle(play).await.vms[&key].clone(), node)
}

/// Leaves the disk of a deleted VM.
pub(super) async fn create_volume(play: &mut Play, name: &Name) {
    let spec = from_value(
        json!({"name": name, "memory_mb": 64, "kernel": "/k", "disks": [{"name": name}]}),
    )
    .unwrap();
    assert!(play.ask(Command::Create { spec }).await);
    settle(play).await;
    assert!(
        play.ask(Command::Volume(VolumeChange::Keep { name: name.clone() }))
            .await
    );
    assert!(play.ask(want(name.clone(), Wanted::Deleted)).await);
    settle(play).await;
}

async fn import(
    cluster: Cluster,
    operations: Operations,
    here: Here,
    id: Name,
) -> Result<(), StepError> {
    let image = json!({"id": id, "name": id, "version": 1, "is_ready": false, "created_ms": 0, "command_line": "", "parts": {}});
    let store = async {
        for name in [Part::Disk, Part::Kernel].map(|it| it.volume(&id)) {
            here.make(&DiskSpec {
                name,
                size_gb: 1.0,
                from: None,
                limits: None,
            })
            .await?;
            sleep(2 * STEP).await;
        }
        Ok::<_, StepError>(())
    };
    images::add(&cluster, &operations, from_value(image).unwrap(), store).await
}

/// Starts the operation as the service does. What it creates is named `new`.
fn start(
    play: &Play,
    kind: Kind,
    vm: &Vm,
    node: NodeId,
    new: &Name,
) -> JoinHandle<Result<(), StepError>> {
    let (cluster, operations) = (
        play.nodes[&node].cluster.clone().unwrap(),
        play.nodes[&node].operations.clone(),
    );
    let (here, key, new) = (
        Here {
            stage: play.stage.clone(),
            node,
        },
        vm.spec.name.clone(),
        new.clone(),
    );
    let fork = |role| {
        Task::Fork(Box::new(Fork {
            source: key.clone(),
            snapshot: Some(BASE.to_owned()),
            with_memory: true,
            role,
        }))
    };
    let (subject, task) = match kind {
        Kind::Fork => (new, fork(None)),
        Kind::Sandbox => {
            let definition = Box::new(vm.definition().fork(&new, Some(BASE)).unwrap());
            (new, fork(Some((definition, Role::Sandbox(Box::default())))))
        }
        Kind::Snapshot | Kind::Checkpoint => (
            key.clone(),
            Task::Snapshot {
                name: new.to_string(),
                with_memory: kind == Kind::Checkpoint,
            },
        ),
        Kind::DeleteSnapshot => (
            key.clone(),
            Task::DeleteSnapshot {
                name: BASE.to_owned(),
                disks: vm.existing_disks().cloned().collect(),
            },
        ),
        Kind::Rollback => (
            key.clone(),
            Task::RollBack {
                snapshot: BASE.to_owned(),
            },
        ),
        Kind::Attach => {
            let (old, mut next): (_, Box<VmDefinition>) =
                (Box::new(vm.definition()), Box::new(vm.definition()));
            next.spec
                .disks
                .push(from_value(json!({"name": new})).unwrap());
            (
                key.clone(),
                Task::ChangeDisk {
                    disk: new,
                    old,
                    next,
                },
            )
        }
        Kind::Import => return tokio::task::spawn_local(import(cluster, operations, here, new)),
    };
    tokio::task::spawn_local(async move {
        operations
            .run(&cluster, &subject, task, None)
            .await
            .map(drop)
    })
}

/// Returns whether the operation took effect, and fails if only a part of it did.
fn check(play: &Play, state: &State, kind: Kind, before: &Vm, new: &Name) -> bool {
    let (key, store) = (&before.spec.name, play.stage.inventory());
    let (vm, disks) = (
        &state.vms[key],
        [key.clone(), name(&format!("{key}-mirror"))],
    );
    let volumes = BTreeSet::from_iter(store.keys().filter(|it| it.as_str().contains(new.as_str())));
    let has_snapshot = |volume: &Name, snapshot: &str| {
        store
            .get(volume)
            .is_some_and(|it| it.iter().any(|it| it == snapshot))
    };
    match kind {
        Kind::Fork | Kind::Sandbox => {
            let is_done = state.vms.contains_key(new);
            assert_eq!(volumes.len(), if is_done { 3 } else { 0 }, "{volumes:?}");
            is_done
        }
        Kind::Snapshot | Kind::Checkpoint => {
            let is_done = state.snapshot_of(vm, new.as_str()).is_some();
            assert_eq!(
                disks.each_ref().map(|it| has_snapshot(it, new.as_str())),
                [is_done; 2]
            );
            let [first, second] = disks
                .each_ref()
                .map(|it| play.stage.counter(it, Some(new.as_str())));
            assert_eq!(first, second, "the snapshots are from different instants");
            let has_memory = is_done && kind == Kind::Checkpoint;
            assert_eq!(state.checkpoint(key, new.as_str()).is_some(), has_memory);
            assert_eq!(
                (
                    store.contains_key(&key.of_memory()),
                    has_snapshot(&key.of_memory(), new.as_str())
                ),
                (has_memory, has_memory)
            );
            is_done
        }
        Kind::DeleteSnapshot => {
            let is_done = state.snapshot_of(vm, BASE).is_none();
            assert!(disks.iter().all(|it| has_snapshot(it, BASE) != is_done));
            is_done
        }
        Kind::Rollback => {
            let is_done = vm.wanted == Wanted::Running;
            assert_eq!(vm.guest.rollback, None);
            for disk in &disks {
                let kept = store[disk].iter().filter(|it| is_automatic(it));
                assert_eq!(kept.count(), usize::from(is_done), "{store:?}");
            }
            let [first, second] = disks.each_ref().map(|it| play.stage.counter(it, None));
            assert_eq!(first, second, "only one disk was rolled back");
            is_done
        }
        Kind::Attach => {
            assert_eq!(play.stage.plugged_disks(key), Some(vm.spec.disks.len()));
            vm.spec.disks.len() > before.spec.disks.len()
        }
        Kind::Import => {
            let image = state.image(new);
            assert!(image.is_none_or(|it| it.is_ready), "{image:?}");
            assert_eq!(
                volumes.len(),
                if image.is_some() { 2 } else { 0 },
                "{volumes:?}"
            );
            image.is_some()
        }
    }
}

/// Repeats the operation, with the fault one step later each time, until the operation finishes first.
fn interrupt_every_step(kind: Kind, fault: Fault) {
    let (wrong, _) = play_script(0, Planted::Nothing, async |play| {
        play.stage.set_latency(Some(10));
        play.set_up().await;
        let mut undone = 0;
        for round in 0..200 {
            let (key, new) = (format!("old{round}x"), name(&format!("new{round}x")));
            if kind == Kind::Attach {
                create_volume(play, &new).await;
            }
            let (vm, node) = prepare(play, kind, &key).await;
            let request = start(play, kind, &vm, node, &new);
            sleep(STEP * round).await;
            request.abort();
            match fault {
                Fault::Daemon => play.kill(node).await,
                Fault::Power => {
                    play.switch_off(node).await;
                    play.wait(30, &[node]).await;
                }
            }
            play.start(node).await;
            let is_acknowledged = match request.await {
                // The simulated store refuses some drains.
                Ok(Err(error)) if error.to_string().contains("does not take it now") => false,
                Ok(outcome) => outcome.map(|()| true).unwrap(),
                Err(_aborted) => false,
            };
            let state = settle(play).await;
            eprintln!("{kind:?} after {:?}", STEP * round);
            let is_done = check(play, &state, kind, &vm, &new);
            undone += usize::from(!is_done);
            if is_acknowledged {
                assert!(is_done && undone > 0);
                return;
            }
            for vm in [vm.spec.name, new]
                .into_iter()
                .filter(|it| state.vms.contains_key(it))
            {
                assert!(play.ask(want(vm, Wanted::Deleted)).await);
            }
        }
        panic!("the operation never finished");
    });
    assert_eq!(wrong, [""; 0]);
}

#[test]
fn a_rollback_that_races_the_deletion_of_its_snapshot_leaves_the_vm_able_to_start() {
    let (wrong, _) = play_script(0, Planted::Nothing, async |play| {
        play.stage.set_latency(Some(10));
        play.set_up().await;
        let mut outcomes = BTreeSet::new();
        for round in 0..24_u32 {
            let key = name(&format!("old{round}x"));
            let (vm, node) = prepare(play, Kind::DeleteSnapshot, key.as_str()).await;
            assert!(play.ask(want(key.clone(), Wanted::Stopped)).await);
            settle(play).await;
            let other = *play.nodes.keys().find(|it| **it != node).unwrap();
            let mut order = [(Kind::DeleteSnapshot, node), (Kind::Rollback, other)];
            order.rotate_left(round as usize % 2);
            let first = start(play, order[0].0, &vm, order[0].1, &key);
            sleep(STEP * (round / 2)).await;
            let second = start(play, order[1].0, &vm, order[1].1, &key);
            drop((first.await.unwrap(), second.await.unwrap()));
            let state = settle(play).await;
            assert_eq!(state.vms[&key].guest.rollback, None);
            outcomes.insert(state.vms[&key].wanted == Wanted::Running);
            assert!(play.ask(want(key, Wanted::Deleted)).await);
        }
        assert_eq!(outcomes.len(), 2, "one of the two always came first");
    });
    assert_eq!(wrong, [""; 0]);
}

#[test]
fn a_snapshot_of_a_stopped_vm_survives_a_change_of_labels_and_is_not_torn_by_a_start() {
    let (wrong, _) = play_script(0, Planted::Nothing, async |play| {
        play.stage.set_latency(Some(10));
        play.set_up().await;
        for round in 0..12_u32 {
            let (key, new) = (name(&format!("old{round}x")), name(&format!("new{round}x")));
            let (vm, node) = prepare(play, Kind::Snapshot, key.as_str()).await;
            assert!(play.ask(want(key.clone(), Wanted::Stopped)).await);
            settle(play).await;
            let is_start = round % 2 == 1;
            let snapshot = start(play, Kind::Snapshot, &vm, node, &new);
            sleep(STEP * (round / 2)).await;
            let mut spec = vm.spec.clone();
            spec.labels.insert(name("tier"), name("db"));
            assert!(play.ask(Command::Change { spec }).await);
            assert!(!is_start || play.ask(want(key.clone(), Wanted::Running)).await);
            let outcome = snapshot.await.unwrap();
            assert!(is_start || outcome.is_ok(), "round {round}: {outcome:?}");
            let state = settle(play).await;
            let is_done = check(play, &state, Kind::Snapshot, &vm, &new);
            assert_eq!(is_done, outcome.is_ok());
            assert!(play.ask(want(key, Wanted::Deleted)).await);
        }
    });
    assert_eq!(wrong, [""; 0]);
}

#[test]
fn a_vm_that_is_deleted_during_a_fork_leaves_no_temporary_snapshot() {
    let (wrong, _) = play_script(0, Planted::Nothing, async |play| {
        play.set_up().await;
        for (key, wanted) in [("running", Wanted::Running), ("stopped", Wanted::Stopped)] {
            // This takes the snapshot `BASE`, which must stay.
            let (vm, node) = prepare(play, Kind::DeleteSnapshot, key).await;
            let (key, temporary) = (&vm.spec.name, "temporary".to_owned());
            let disks = Vec::from_iter(vm.existing_disks().cloned());
            let cluster = play.nodes[&node].cluster.clone().unwrap();
            let mut recorder = play.nodes[&node].operations.recorder(&cluster);
            let kind = OperationKind::TemporarySnapshot {
                vm: key.clone(),
                name: temporary.clone(),
                volumes: disks.iter().cloned().map(Into::into).collect(),
            };
            recorder.begin(kind).await.unwrap();
            let task = Task::Snapshot {
                name: temporary,
                with_memory: false,
            };
            run(play, node, key, task).await;
            assert!(
                play.ask(Command::Volume(VolumeChange::Keep {
                    name: disks[1].clone()
                }))
                .await
            );
            for wanted in [wanted, Wanted::Deleted] {
                assert!(play.ask(want(key.clone(), wanted)).await);
                play.wait(60, &[]).await;
            }
            assert!(!state(play).await.vms.contains_key(key));
            drop(recorder);
            let state = settle(play).await;
            assert!(state.archive.has_backup(BASE) && !state.archive.has_backup("temporary"));
            let store = play.stage.inventory();
            for disk in &disks {
                assert_eq!(store[disk], [BASE], "{disk}");
            }
        }
    });
    assert_eq!(wrong, [""; 0]);
}

macro_rules! interrupted {
    ($($module:ident: $kind:ident),*) => {$(
        mod $module {
            use super::*;

            #[test_attributes::tier(standard)]
#[test]
fn survives_a_crash_of_the_daemon_at_every_step() {
                interrupt_every_step(Kind::$kind, Fault::Daemon);
            }

            #[test_attributes::tier(full, simulation)]
            #[test]
            fn survives_the_loss_of_its_node_at_every_step() {
                interrupt_every_step(Kind::$kind, Fault::Power);
            }
        }
    )*};
}

interrupted!(fork: Fork, sandbox: Sandbox, snapshot: Snapshot, checkpoint: Checkpoint, delete_snapshot: DeleteSnapshot, rollback: Rollback, attach: Attach, import: Import);
