//! A failover finds all disks of a VM at one instant (protocol rule 48).

use super::*;
use orchestrator_node::storage::Storage;

fn losses(seed: u64, planted: Planted) -> Vec<String> {
    play_script(seed, planted, async |play| {
        play.stage.set_latency(Some(20));
        play.set_up().await;
        let (mut spec, name) = (machine(100), machine(100).name);
        spec.disks
            .push(serde_json::from_str(r#"{"name": "table-mirror"}"#).unwrap());
        spec.memory_mb = 64;
        assert!(play.ask(Command::Create { spec }).await);
        for _ in 0..3 {
            play.wait(20, &[]).await;
            sleep(Duration::from_millis(play.chance.below(3000))).await;
            let node = play.stage.runs(&name)[0];
            // Only one disk's sync is due before the node is cut off.
            Here {
                stage: play.stage.clone(),
                node,
            }
            .drain(&name)
            .await
            .ok();
            play.net.cut(&[node]);
            play.stage.cut_store(&[node]);
            play.wait(45, &[node]).await;
            assert!(
                matches!(play.stage.runs(&name)[..], [now] if now != node),
                "seed {seed}"
            );
            play.net.cut(&[]);
            play.stage.cut_store(&[]);
        }
    })
    .0
}

#[test]
fn a_failover_finds_all_disks_at_one_instant() {
    for seed in script_seeds() {
        assert_eq!(losses(seed, Planted::Nothing), [""; 0], "seed {seed}");
    }
}

#[test_attributes::tier(full, simulation)]
#[test]
fn disks_that_are_published_apart_are_found() {
    assert!(
        losses(0, Planted::NoGroups)
            .iter()
            .any(|it| it.contains("different instants"))
    );
}
