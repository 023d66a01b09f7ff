//! Space comes back while a volume is detached, and that never keeps a node from opening it (rule 46).

use glidefs::control::PlacementRequest;

use super::shared_cache::{MIB, fill, small_node};
use super::*;

fn stored_mib(sim: &Sim) -> usize {
    sim.objects().values().map(Bytes::len).sum::<usize>() >> 20
}

async fn detach(node: &Node, name: &str) -> ExportDocument {
    node.ask(name, |name, reply| {
        Request::Placement(PlacementRequest::Detach(name, reply))
    })
    .await
    .unwrap()
}

/// Leaves the first quarter of each of 32 MiB, so that no segment is entirely dead.
async fn trim(node: &Node) {
    let device = fill(node, "vm", 32, 1).await;
    for at in 0..32 {
        device
            .zero(at * MIB + MIB / 4, MIB / 4 * 3, Fua::No)
            .await
            .unwrap();
    }
    drop(device);
    detach(node, "vm").await;
}

async fn trim_and_sleep(sim: &Sim) -> Node {
    let node = small_node(sim, "a").await;
    trim(&node).await;
    node
}

async fn after_changes(sim: &Sim, count: u64) {
    let changes =
        || sim.store_stats().creates + sim.store_stats().replaces + sim.store_stats().deletes;
    let end = changes() + count;
    while changes() < end {
        sim.sleep(Duration::from_millis(1)).await;
    }
}

async fn wakes_intact(node: &Node) {
    let device = node.connect("vm").await.unwrap();
    write(&device, 1, 2).await;
    node.drain("vm").await;
    node.sim.sleep(Duration::from_secs(60)).await;
    for at in 0..32 {
        assert_eq!(
            [
                stamp(&device, at * 256).await,
                stamp(&device, at * 256 + 64).await
            ],
            [1, 0]
        );
    }
}

#[test]
fn trimmed_data_leaves_the_store_after_the_detach() {
    simulate(1, |sim| async move {
        let node = trim_and_sleep(&sim).await;
        assert_eq!(stored_mib(&sim), 32);
        sim.sleep(Duration::from_secs(120)).await;
        assert_eq!(stored_mib(&sim), 8);
        assert_eq!(gc(&node, GcDocument::default()).await.exports, []);
        wakes_intact(&node).await;
    });
}

#[test]
fn a_volume_without_garbage_is_left_alone() {
    simulate(1, |sim| async move {
        let node = small_node(&sim, "a").await;
        drop(fill(&node, "vm", 80, 1).await);
        let epoch = detach(&node, "vm").await.epoch;
        sim.sleep(Duration::from_secs(120)).await;
        assert_eq!(node.get("vm").await.epoch, epoch);
    });
}

#[test]
fn a_wake_or_a_crash_at_any_step_loses_nothing() {
    for step in 0..24 {
        simulate(step, |sim| async move {
            let other = small_node(&sim, "b").await;
            let node = trim_and_sleep(&sim).await;
            after_changes(&sim, step / 2).await;
            if step % 2 == 0 {
                node.kill();
                gc(&other, GcDocument::default()).await;
                assert!(
                    stored_mib(&sim) < 10,
                    "{} MiB after step {step}",
                    stored_mib(&sim)
                );
            }
            wakes_intact(&other).await;
        });
    }
}

#[test]
fn each_snapshot_and_fork_is_charged_with_what_only_it_holds() {
    simulate(1, |sim| async move {
        let node = small_node(&sim, "a").await;
        let device = fill(&node, "vm", 1, 1).await;
        node.snapshot("vm", "alone").await;
        let overwrite = async |mib, stamp| {
            // The collector keeps overwritten data for every cut up to the one at which the map was merged.
            fill(&node, "vm", mib, stamp).await;
            gc(&node, GcDocument::default()).await;
            write(&device, 9999, stamp).await;
        };
        overwrite(2, 2).await;
        node.fork("vm", "child").await;
        overwrite(3, 3).await;
        node.snapshot("vm", "first").await;
        node.snapshot("vm", "second").await;
        fill(&node, "vm", 4, 4).await;
        fill(&node, "child", 5, 5).await;

        let space = node
            .ask("vm", |name, reply| {
                Request::Placement(PlacementRequest::Space(name, reply))
            })
            .await
            .unwrap();
        let holders = space
            .snapshots
            .iter()
            .chain(&space.forks)
            .map(|it| (&*it.name, it.held_bytes / MIB, it.own_bytes / MIB));
        assert_eq!(
            Vec::from_iter(holders),
            [
                ("alone", 1, 0),
                ("first", 0, 0),
                ("second", 0, 0),
                ("child", 2, 5)
            ]
        );
        assert_eq!(
            [space.current_bytes, space.shared_bytes, space.garbage_bytes].map(|it| it / MIB),
            [4, 3, 0]
        );
    });
}

#[test]
fn data_that_a_fork_holds_is_not_stored_a_second_time() {
    simulate(1, |sim| async move {
        trim_and_sleep(&sim).await.fork("vm", "child").await;
        sim.sleep(Duration::from_secs(120)).await;
        assert_eq!(stored_mib(&sim), 32);
    });
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_purge_at_any_step_succeeds_and_leaves_nothing() {
    for step in 0..12 {
        simulate(step, |sim| async move {
            let node = trim_and_sleep(&sim).await;
            after_changes(&sim, step).await;
            purge(&node, "vm", None).await.unwrap();
            sim.sleep(Duration::from_secs(120)).await;
            assert_eq!(stored_mib(&sim), 0, "step {step}");
        });
    }
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_restore_or_a_new_group_at_any_step_succeeds() {
    for step in 0..24 {
        simulate(step, |sim| async move {
            let node = small_node(&sim, "a").await;
            node.put("log", 1.0).await.unwrap();
            node.put("vm", 1.0).await.unwrap();
            node.snapshot("vm", "empty").await;
            trim(&node).await;
            after_changes(&sim, step / 2).await;
            if step % 2 == 0 {
                let wanted = RestoreDocument {
                    snapshot: "empty".to_owned(),
                    before: None,
                    request_id: None,
                };
                node.restore("vm", wanted).await.unwrap();
                assert_eq!(
                    stamp(&small_node(&sim, "b").await.connect("vm").await.unwrap(), 0).await,
                    0
                );
            } else {
                regroup::regroup(&node, &["vm", "log"]).await.unwrap();
                wakes_intact(&node).await;
            }
        });
    }
}
