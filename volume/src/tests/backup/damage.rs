//! Damage in either store is reported, and healed from the other.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::*;

fn flip(store: &TestStore, key: &str) {
    let mut bytes = store.object(key).to_vec();
    bytes[5] ^= 1;
    store.set(key, bytes.into());
}

fn scrub(node: &Node, name: &'static str) -> Damage {
    let scrub = Scrub::new(&reader(&node.store).bucket);
    let name = VolumeName::parse(name).expect("valid");
    let damage = node
        .world
        .run(async move { Box::pin(scrub.volume(&name, &async |_| ())).await });
    damage.expect("the store works")
}

/// Returns the key of a segment that only the snapshot `a@old` needs.
fn snapshot_only(node: &Node, volume: &Volume<TestWorld>) -> String {
    publish(node, volume, 1, &[take(1, "old")]);
    let key = keys_in(&node.store, "nbd/a/seg/").remove(0);
    overwrite(node, volume, 12, 0);
    collect(node, volume, Deletes::Really);
    key
}

#[test]
fn a_snapshot_that_cannot_be_copied_is_reported_at_each_run_and_stops_nothing_else() {
    for harm in [flip, TestStore::remove] {
        let (node, volume, target) = stores();
        let key = snapshot_only(&node, &volume);
        harm(&node.store, &key);
        let other = node.create("b");
        for round in 0..3 {
            overwrite(&node, &other, 5, round * 5);
            collect(&node, &other, Deletes::Really);
            assert_eq!(failed(&node, &target), ["a@old"]);
        }
        assert!(content(&target, "a").unwrap() == content(&node.store, "a").unwrap());
        assert!(content(&target, "a@old").is_err_and(|it| !it.is_unreadable()));
        assert_eq!(keys_in(&target, "nbd/b/"), keys_in(&node.store, "nbd/b/"));
        assert!(scrub(&node, "a").states.keys().eq(["a@old"]));
    }
}

#[test]
fn the_copy_keeps_what_the_source_has_lost_and_heals_it() {
    for is_purged in [false, true] {
        let (node, volume, target) = stores();
        overwrite(&node, &volume, 6, 0);
        fork(&node, "vm", 1);
        let expected = content(&node.store, "vm").unwrap();
        match is_purged {
            true => purge(&node, &volume),
            false => overwrite(&node, &volume, 30, 6),
        }
        assert_eq!(failed(&node, &target), [""; 0]);
        let needed = collect::audit(&node, &node.open("vm").unwrap()).needed;
        let lost = needed.iter().find(|it| it.contains("/seg/")).unwrap();
        node.store.remove(lost);
        assert_eq!(
            failed(&node, &TestStore::default()),
            ["vm"],
            "a first backup"
        );
        for _run in 0..2 {
            assert_eq!(failed(&node, &target), ["vm"]);
            assert!(content(&target, "vm").unwrap() == expected);
        }

        let (damage, bucket, copy) = (scrub(&node, "vm"), node.bucket.clone(), target.clone());
        let healed = node.world.run(async move {
            let name = VolumeName::parse("vm")?;
            Box::pin(bucket.heal_from(&copy, &name, &damage.objects)).await
        });
        assert_eq!(healed.unwrap(), 1);
        assert_eq!(scrub(&node, "vm"), Damage::default());
        assert_eq!(failed(&node, &target), [""; 0]);
    }
}

#[test]
fn a_damaged_object_in_the_copy_is_replaced() {
    let (node, volume, target) = stores();
    overwrite(&node, &volume, 6, 0);
    assert_eq!(failed(&node, &target), [""; 0]);
    let keys = keys_in(&target, "nbd/a/");
    let keys = Vec::from_iter(keys.iter().filter(|it| !it.ends_with("/root")));
    let differing = || {
        keys.iter()
            .filter(|it| target.object(it) != node.store.object(it))
            .count()
    };
    target.set(keys[0], Bytes::new());
    target.remove(keys[1]);
    keys[2..].iter().for_each(|it| flip(&target, it));
    assert_eq!(failed(&node, &target), [""; 0]);
    assert_eq!(differing(), keys.len() - 2);
    let options = BackupOptions {
        verifies_copy: true,
        ..BackupOptions::default()
    };
    assert_eq!(back_up_as(&node, &target, options).failed, [].into());
    assert_eq!(differing(), 0);
}

#[test]
fn a_damaged_root_in_the_copy_is_replaced() {
    let (node, volume, target) = stores();
    overwrite(&node, &volume, 2, 0);
    assert_eq!(failed(&node, &target), [""; 0]);
    target.set("nbd/a/root", Bytes::new());
    assert_eq!(failed(&node, &target), [""; 0]);
    assert_eq!(
        content(&target, "a").unwrap(),
        content(&node.store, "a").unwrap()
    );
}

#[test]
fn the_owner_heals_what_it_has_cached_and_what_is_still_readable() {
    let (node, volume, _) = stores();
    node.sync(&volume, vec![data(0, &[1, 2]), data(10, &[3])]);
    let flipped = keys_in(&node.store, "nbd/a/seg/").remove(0);
    node.sync(&volume, vec![data(20, &[4, 5])]);
    let (expected, keys) = (
        content(&node.store, "a").unwrap(),
        keys_in(&node.store, "nbd/a/seg/"),
    );
    flip(&node.store, &flipped);
    node.store
        .remove(keys.iter().find(|it| **it != flipped).unwrap());
    let heal = |cached: &'static [u64]| {
        let (ours, keys, data) = (
            volume.clone(),
            BTreeSet::from_iter(keys.clone()),
            expected.clone(),
        );
        let healed = node.world.run(async move {
            let cached = async |it: &Extent| {
                let bytes = &data[usize(it.start() * PAGE)..usize(it.end() * PAGE)];
                (it.start()..it.end())
                    .all(|it| cached.contains(&it))
                    .then(|| Bytes::copy_from_slice(bytes))
            };
            Box::pin(ours.heal((&keys, 0), &MaintenanceConfig::default(), &cached)).await
        });
        node.try_publish(&volume, &node.change(&volume, Vec::new()))
            .unwrap();
        healed.unwrap().0 / PAGE
    };
    assert_eq!(heal(&[0, 1, 21]), 4);
    assert!(scrub(&node, "a").states.keys().eq(["a"]));
    assert_eq!(heal(&[20]), 1);
    assert_eq!(scrub(&node, "a"), Damage::default());
    assert!(content(&node.store, "a").unwrap() == expected);
    collect::audit(&node, &volume);
}
