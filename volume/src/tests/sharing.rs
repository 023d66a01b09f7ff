//! What a volume shares with its snapshots.

use super::collect::{audit, compact_all};
use super::snapshots::take;
use super::*;

fn change_snapshots(node: &Node, volume: &Volume<TestWorld>, snapshot: SnapshotChange) {
    let mut change = node.change(volume, Vec::new());
    change.snapshots = vec![snapshot];
    node.try_publish(volume, &change).expect("published");
}

/// Overwrites the first `pages` of each of eight segments, and publishes the merged map.
fn write(node: &Node, volume: &Volume<TestWorld>, pages: u64, stamp: u64) {
    for segment in 0..8 {
        let stamps = Vec::from_iter((0..pages).map(|page| stamp * 1000 + segment * 16 + page));
        node.sync(volume, vec![data(segment * 16, &stamps)]);
    }
    compact_all(node, volume);
    node.sync(volume, vec![data(200, &[stamp])]);
}

fn repack(node: &Node, volume: &Volume<TestWorld>) -> u64 {
    let volume = volume.clone();
    let done = async move {
        volume
            .repack(&MaintenanceConfig::default().thorough())
            .await
    };
    node.world.run(done).expect("repacked").moved_bytes
}

#[test]
fn segments_that_a_snapshot_reads_are_repacked_only_after_its_deletion() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    write(&node, &volume, 16, 1);
    change_snapshots(&node, &volume, take(1, "whole"));
    write(&node, &volume, 10, 2);
    change_snapshots(&node, &volume, take(2, "later"));
    let tidy = MaintenanceConfig::default().thorough();
    assert!(volume.has_heavy_maintenance(&tidy));
    assert_eq!(repack(&node, &volume), 0);
    assert!(!volume.is_wasteful(&tidy), "every publish would look again");

    // `later` holds the segments too, but nobody reads their overwritten pages.
    let id = Id([1; 16]);
    change_snapshots(&node, &volume, SnapshotChange::Drop { id });
    let before = node.read(&volume, 0, 128);
    assert!(repack(&node, &volume) > 0);
    node.sync(&volume, vec![data(200, &[3])]);
    assert_eq!(node.read(&volume, 0, 128), before);
    audit(&node, &volume);
}

#[test]
fn states_share_a_range_of_the_map_only_if_they_read_the_same_there() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    let (mut shared, mut apart) = (0, 0);
    for window in 0..8 {
        let pages = (0..40).map(|it| data(window * 100 + it * 2, &[window * 100 + it]));
        node.sync(&volume, pages.collect());
        compact_all(&node, &volume);
    }
    for round in 0..24 {
        let old = node.open("a").expect("opened");
        let changed = round * 137 % 800;
        let frame = match round % 3 {
            0 => zero(changed, 3),
            _ => data(changed, &[5000 + round]),
        };
        node.sync(&volume, vec![frame]);
        if round % 2 == 0 {
            compact_all(&node, &volume);
            node.sync(&volume, vec![data(900, &[round])]);
        }
        let new = node.open("a").expect("opened");
        for start in (0..800).step_by(100) {
            let (a, b) = (old.clone(), new.clone());
            let pages = PageRange::new(start, start + 100);
            let is_shared = node.world.run(async move { a.shares_map(&b, pages).await });
            if is_shared.expect("compared") {
                assert!(node.read(&old, start, 100) == node.read(&new, start, 100));
                shared += 1;
            } else {
                apart += 1;
            }
        }
    }
    // The twelve rounds without a merge share seven ranges each. A merge keeps some leaves.
    assert!(shared > 12 * 7 && apart >= 24, "{shared} and {apart}");
}
