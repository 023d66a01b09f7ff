//! Damage to a volume whose snapshots have been repacked.

use super::*;

const STATES: [&str; 4] = ["a", "a@s1", "a@s2", "a@s3"];

/// Each snapshot follows an overwrite of some pages. The first reads a fifth of the first segment.
fn rotate(node: &Node, volume: &Volume<TestWorld>) {
    let write = |start: u64, pages: u64, round: u64| {
        let stamps = Vec::from_iter((0..pages).map(|it| round * 100 + it));
        node.sync(volume, vec![data(start, &stamps)]);
    };
    write(1, 30, 0);
    write(1, 24, 1);
    for round in 1..=3_u8 {
        write(u64::from(round) * 3, 3, u64::from(round) + 1);
        publish(
            node,
            volume,
            round.into(),
            &[take(round, &format!("s{round}"))],
        );
    }
}

/// As `gc run` does it, without a new cut.
fn repack(node: &Node, volume: &Volume<TestWorld>) {
    let (volume, nonces) = (volume.clone(), [(); 2].map(|()| node.nonce()));
    let done = node.world.run(async move {
        let config = MaintenanceConfig::default().thorough();
        volume.compact_beyond(config.patience()).await?;
        let mut victims = 0;
        for nonce in nonces {
            let change = Publish::of_cut(nonce, volume.root().cut);
            volume.install(volume.publish(&change).await?);
            victims += Box::pin(volume.repack_snapshots()).await?.victims;
        }
        assert!(victims > 0);
        volume.collect_thoroughly(&config, Deletes::Really).await
    });
    assert!(done.expect("repacked").deleted_objects > 0);
}

fn remove_index(store: &TestStore, content: &format::root::Content) {
    let map = content.map.expect("it has a map").name();
    store.remove(&format::name::object_key("a", "map", map.epoch, map.id));
}

#[test]
fn the_copy_keeps_its_version_of_a_snapshot_whose_new_map_is_lost() {
    let (node, volume, target) = stores();
    rotate(&node, &volume);
    let before = STATES.map(|it| content(&node.store, it).unwrap());
    assert_eq!(failed(&node, &target), [""; 0]);
    repack(&node, &volume);
    assert!(STATES.map(|it| content(&node.store, it).unwrap()) == before);
    remove_index(&node.store, &volume.stored().root.snapshots[0].content);
    for _ in 0..2 {
        assert_eq!(failed(&node, &target), ["a@s1"]);
        assert!(STATES.map(|it| content(&target, it).unwrap()) == before);
    }
}

#[test]
fn a_rebuilt_map_has_no_data_of_older_snapshots() {
    for seed in 0..8 {
        let node = Node::new(seed, &TestStore::default(), PASSWORD);
        let volume = node.create("a");
        rotate(&node, &volume);
        repack(&node, &volume);
        let before = content(&node.store, "a").unwrap();
        remove_index(&node.store, &volume.stored().root.content);
        let bucket = Node::new(seed + 100, &node.store, PASSWORD).bucket;
        let repaired = node.world.run(async move {
            let source = Box::pin(Repair::open(&bucket, "a", false)).await?;
            Box::pin(source.copy_into(&bucket, "b", &|_| ())).await
        });
        assert_eq!(repaired.unwrap().lost_bytes, 0);
        assert!(content(&node.store, "b").unwrap() == before, "seed {seed}");
    }
}
