//! A disk that is attached to a running VM, through a lost quorum and a failover (protocol rule 44).

use super::*;
use orchestrator_node::storage::Storage as _;
use orchestrator_state::{LiveChange, VolumeChange};

/// Leaves a volume that a later placement than that of any running VM has opened.
async fn used_volume(play: &mut Play) -> VmSpec {
    let (spec, name) = (machine(100), machine(100).name);
    assert!(play.ask(Command::Create { spec: spec.clone() }).await);
    play.wait(10, &[]).await;
    assert!(
        play.ask(Command::Volume(VolumeChange::Keep { name: name.clone() }))
            .await
    );
    assert!(play.ask(want(name, Wanted::Deleted)).await);
    play.wait(15, &[]).await;
    spec
}

/// The guard keeps the VM running only if the store confirms each disk at its own generation.
async fn run_without_quorum(play: &mut Play, vm: &Name, node: NodeId) {
    let others = Vec::from_iter(outages::ALL.into_iter().filter(|it| *it != node));
    for id in &others {
        play.kill(*id).await;
    }
    play.wait(20, &outages::ALL).await;
    assert_eq!(play.stage.runs(vm), [node]);
    for id in others {
        play.start(id).await;
    }
}

#[test]
fn an_attached_disk_is_confirmed_without_a_quorum_and_fenced_by_a_failover() {
    for seed in script_seeds() {
        let (wrong, _) = play_script(seed, Planted::Nothing, async |play| {
            play.stage.set_latency(Some(20));
            play.set_up().await;
            play.wait(10, &[]).await;
            let (disk, name) = (used_volume(play).await.disks.remove(0), machine(0).name);
            let cluster = play.able();
            let (mut vm, (node, generation)) = cluster.known().look(|state| {
                (
                    Box::new(state.vms[&name].definition()),
                    state.vms[&name].runs_at().unwrap(),
                )
            });
            let here = Here {
                stage: play.stage.clone(),
                node,
            };
            vm.spec.disks.push(disk.clone());
            cluster
                .submit(None, LiveChange::Disks { vm, generation })
                .await
                .unwrap();
            let opened_by = cluster
                .known()
                .look(|state| state.disk_generation(&disk.name, generation));
            here.open(&disk.name, generation).await.unwrap_err();
            here.open(&disk.name, opened_by).await.unwrap();
            play.wait(3, &[]).await;

            if seed % 2 == 0 {
                return run_without_quorum(play, &name, node).await;
            }
            play.net.cut(&[node]);
            play.wait(40, &[node]).await;
            assert!(
                matches!(play.stage.runs(&name)[..], [now] if now != node),
                "seed {seed}"
            );
            here.open(&disk.name, opened_by).await.unwrap_err();
            play.net.cut(&[]);
        });
        assert_eq!(wrong, [""; 0], "seed {seed}");
    }
}
