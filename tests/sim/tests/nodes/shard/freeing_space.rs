//! The store keeps only what someone can read, and frees the rest even when it is full.

use glidefs::control::{PlacementRequest, SpaceDocument};

use super::shared_cache::{MIB, fill, small_node};
use super::*;

pub(super) fn stored_bytes(sim: &Sim) -> u64 {
    sim.objects().values().map(|it| it.len() as u64).sum()
}

pub(super) fn requests(sim: &Sim) -> u64 {
    let it = sim.store_stats();
    it.gets + it.creates + it.replaces + it.lists + it.deletes
}

async fn space(node: &Node, name: &str) -> SpaceDocument {
    let request = |name, reply| Request::Placement(PlacementRequest::Space(name, reply));
    node.ask(name, request).await.unwrap()
}

async fn has_content(node: &Node, name: &str, mib: u64, wanted: u8) {
    let device = node.connect(name).await.unwrap();
    for at in 0..mib {
        assert!(
            device.read(at * MIB, MIB).await.unwrap() == vec![wanted; 1 << 20],
            "{name} at {at} MiB"
        );
    }
}

/// `small` has 2 MiB of `vm`, and `large` has 8 MiB that overwrote them. Nothing else needs the last 16 MiB.
async fn two_forks(sim: &Sim) -> Node {
    let node = small_node(sim, "a").await;
    for (mib, stamp, fork) in [(2, 1, "small"), (8, 2, "large")] {
        drop(fill(&node, "vm", mib, stamp).await);
        gc(&node, GcDocument::default()).await;
        node.fork("vm", fork).await;
    }
    drop(fill(&node, "vm", 16, 3).await);
    node
}

#[test]
fn a_purged_volume_keeps_only_what_each_fork_needs() {
    simulate(1, |sim| async move {
        let node = two_forks(&sim).await;
        purge(&node, "vm", None).await.unwrap();
        assert_eq!(stored_bytes(&sim) / MIB, 10);
        let (parent, fork) = (space(&node, "vm").await, space(&node, "small").await);
        let held = parent.forks.iter().map(|it| it.held_bytes).sum::<u64>();
        assert_eq!(
            held + parent.shared_bytes + parent.garbage_bytes,
            parent.stored_bytes
        );
        assert_eq!(fork.purged_ancestors[0].own_bytes, parent.stored_bytes);
        assert_eq!(node.snapshots("vm").await, [""; 0]);
        has_content(&small_node(&sim, "b").await, "small", 2, 1).await;
        purge(&node, "large", None).await.unwrap();
        assert_eq!(stored_bytes(&sim) / MIB, 2);
        has_content(&small_node(&sim, "c").await, "small", 2, 1).await;
    });
}

#[test]
fn a_crash_in_a_purge_loses_nothing_and_another_node_completes_it() {
    for step in 0..24 {
        simulate(step, |sim| async move {
            let (other, node) = (small_node(&sim, "b").await, two_forks(&sim).await);
            let how = DeleteQuery {
                purge: true,
                ..DeleteQuery::default()
            };
            node.ask("vm", |name, reply| Request::Purge(name, how, reply))
                .await
                .unwrap();
            let end = requests(&sim) + step;
            sim.until(|| requests(&sim) >= end).await;
            node.kill();
            gc(&other, GcDocument::default()).await;
            assert_eq!(stored_bytes(&sim) / MIB, 10, "after step {step}");
            has_content(&other, "small", 2, 1).await;
            has_content(&other, "large", 8, 2).await;
        });
    }
}

#[test]
fn a_fork_releases_a_parent_that_it_has_overwritten() {
    simulate(1, |sim| async move {
        let node = small_node(&sim, "a").await;
        drop(fill(&node, "vm", 16, 1).await);
        node.fork("vm", "restored").await;
        purge(&node, "vm", None).await.unwrap();
        let _device = fill(&node, "restored", 2, 2).await;
        let collected = gc(&node, GcDocument::default()).await.exports;
        assert!(
            collected.iter().all(|it| it.flattened_bytes == 0),
            "{collected:?}"
        );
        fill(&node, "restored", 12, 2).await;
        gc(&node, GcDocument::default()).await;
        assert_eq!(stored_bytes(&sim) / MIB, 16);
        assert_eq!(
            sim.keys()
                .iter()
                .filter(|it| it.starts_with("nbd/vm/"))
                .count(),
            1
        );
        let reader = small_node(&sim, "b")
            .await
            .connect("restored@HEAD")
            .await
            .unwrap();
        assert_eq!(
            [stamp(&reader, 0).await, stamp(&reader, 15 * 256).await],
            [2, 1]
        );
    });
}

#[test]
fn repacking_leaves_the_segments_of_a_fork_in_place() {
    simulate(1, |sim| async move {
        let node = small_node(&sim, "a").await;
        let device = fill(&node, "vm", 16, 1).await;
        node.fork("vm", "fork").await;
        for at in 0..16 {
            device.zero(at * MIB, MIB / 2, Fua::No).await.unwrap();
        }
        node.drain("vm").await;
        gc(&node, GcDocument::default()).await;
        assert_eq!(stored_bytes(&sim) / MIB, 16);
        purge(&node, "fork", None).await.unwrap();
        gc(&node, GcDocument::default()).await;
        assert_eq!(stored_bytes(&sim) / MIB, 8);
    });
}

/// `vm` has 12 MiB that the store has no room for, and a snapshot that holds 16 MiB.
async fn full_store(sim: &Sim) -> (Node, Device) {
    let node = small_node(sim, "a").await;
    let device = fill(&node, "vm", 16, 1).await;
    node.snapshot("vm", "old").await;
    fill(&node, "vm", 16, 2).await;
    gc(&node, GcDocument::default()).await;
    sim.set_store_quota(Some(stored_bytes(sim) + 4 * MIB));
    for at in 0..12 {
        device
            .write(at * MIB, vec![3; 1 << 20].into(), Fua::No)
            .await
            .unwrap();
    }
    node.try_drain("vm").await.unwrap_err();
    (node, device)
}

#[test]
fn deleting_a_snapshot_frees_a_full_store_also_across_a_crash() {
    for step in 0..8 {
        simulate(step, |sim| async move {
            let (mut node, device) = full_store(&sim).await;
            device.flush().await.unwrap();
            if step > 0 {
                let end = requests(&sim) + step;
                let deleting = Box::pin(node.delete_snapshot("vm", "old"));
                world::race::race(deleting, sim.until(|| requests(&sim) >= end)).await;
                let host = node.world.host();
                node.kill();
                node = start_with(&sim, host, shared_cache::small_config("a")).await;
                drop(node.connect("vm").await.unwrap());
            }
            let deleted = node.delete_snapshot("vm", "old").await;
            assert!(
                matches!(deleted, Ok(()) | Err(ControlErrorKind::NotFound)),
                "{deleted:?}"
            );
            gc(&node, GcDocument::default()).await;
            node.drain("vm").await;
            has_content(&small_node(&sim, "b").await, "vm@HEAD", 12, 3).await;
        });
    }
}

#[test]
fn a_volume_that_cannot_be_drained_is_purged_if_the_loss_is_accepted() {
    simulate(1, |sim| async move {
        let (node, device) = full_store(&sim).await;
        drop(device);
        purge(&node, "vm", None).await.unwrap_err();
        let how = DeleteQuery {
            accept_loss: true,
            ..DeleteQuery::default()
        };
        node.fork_live("vm", "fork").await;
        purge_as(&node, "vm", how.clone()).await.unwrap_err();
        node.try_delete("fork", true).await.unwrap();
        purge_as(&node, "vm", how).await.unwrap();
        assert_eq!(stored_bytes(&sim) / MIB, 0);
    });
}

#[test]
fn a_volume_with_the_most_snapshots_can_be_restored() {
    simulate(1, |sim| async move {
        let node = small_node(&sim, "a").await;
        for number in 0..128 {
            write(&node.connect("vm").await.unwrap(), 0, number + 1).await;
            node.snapshot("vm", &format!("s{number}")).await;
        }
        let wanted = RestoreDocument {
            snapshot: "s6".to_owned(),
            before: None,
            request_id: None,
        };
        node.restore("vm", wanted).await.unwrap();
        assert_eq!(stamp(&node.connect("vm@HEAD").await.unwrap(), 0).await, 7);
        assert_eq!(node.snapshots("vm").await.len(), 129);
    });
}

#[test]
fn purging_a_fork_does_not_read_its_siblings() {
    let cost = |siblings| {
        simulate(1, move |sim| async move {
            let node = small_node(&sim, "a").await;
            drop(fill(&node, "image", 1, 1).await);
            for number in 0..siblings {
                node.fork("image", &format!("fork-{number}")).await;
            }
            let mut costs = Vec::new();
            for name in ["fork-0", "image", "fork-1"] {
                let before = requests(&sim);
                purge(&node, name, None).await.unwrap();
                costs.push(requests(&sim) - before);
            }
            [costs[0], costs[2]]
        })
    };
    assert_eq!(cost(10_000), cost(50));
}
