//! Modified, truncated or swapped objects must yield either the original data or an error that names the object
//! (promise 5).

use super::collect::{EVERYTHING, compact_all};
use super::*;
use crate::format::name::object_key;

/// Creates a volume with a map and a tail of several segments. Also returns its first pages.
fn prepared(password: Option<&str>) -> (TestStore, Node, Vec<u8>) {
    let store = TestStore::default();
    let node = Node::new(1, &store, password);
    let volume = node.create("a");
    for number in 0..34_u64 {
        node.sync(
            &volume,
            vec![data(number, &[number]), data(number + 100, &[number])],
        );
    }
    node.compact(&volume);
    node.sync(&volume, vec![data(34, &[34]), data(3, &[1_003])]);
    let expected = node.read(&volume, 0, 36);
    (store, node, expected)
}

/// Reads the volume with empty caches.
fn read_cold(node: &Node) -> Result<Vec<u8>, VolumeError> {
    let mut node = node.clone();
    node.bucket = node.bucket.clone().with_nodes_bytes(1 << 20);
    let volume = node.open("a")?;
    node.try_read(&volume, PageRange::new(0, 36))
}

fn assert_named(outcome: Result<Vec<u8>, VolumeError>, expected: &[u8], key: &str, how: &str) {
    match outcome {
        Ok(bytes) => assert!(bytes == expected, "{key} {how}: other data"),
        Err(VolumeError::Damaged { key: named, .. } | VolumeError::Missing { key: named, .. }) => {
            assert_eq!(named, key, "{how}");
        }
        Err(VolumeError::Newer { key: named, .. }) => assert_eq!(named, key, "{how}"),
        Err(error) => panic!("{key} {how}: {error:?}"),
    }
}

#[test]
fn a_changed_byte_anywhere_is_noticed_or_harmless() {
    for password in [None, Some("x")] {
        let (store, node, expected) = prepared(password);
        let mut noticed = 0;
        for key in store
            .keys()
            .into_iter()
            .filter(|key| key.starts_with("nbd/"))
        {
            let good = store.object(&key);
            // Corrupt every byte of small objects, and a sample of large ones.
            for at in (0..good.len()).step_by(1 + good.len() / 97) {
                let mut bad = good.to_vec();
                bad[at] ^= 0x10;
                store.set(&key, bad.into());
                let outcome = read_cold(&node);
                noticed += usize::from(outcome.is_err());
                if outcome.is_err() && key.ends_with("/root") && (10..16).contains(&at) {
                    // A corrupt root header gives a different error, which still names the object.
                    assert!(outcome.expect_err("bad").to_string().contains(&key));
                    continue;
                }
                assert_named(outcome, &expected, &key, &format!("byte {at}"));
            }
            store.set(&key, good);
        }
        assert!(noticed > 1_000, "only {noticed} changes were noticed");
        assert!(read_cold(&node).expect("sound again") == expected);
    }
}

#[test]
fn an_object_that_is_cut_or_missing_is_named() {
    let some = Some("x");
    for (password, flaw) in [
        (None, None),
        (some, None),
        (some, Some(Flaw::RefusesBeyond)),
    ] {
        let (store, node, expected) = prepared(password);
        if let Some(flaw) = flaw {
            store.flawed(flaw);
        }
        let keys = store.keys();
        for key in keys
            .iter()
            .filter(|key| key.starts_with("nbd/a/") && !key.ends_with("root"))
        {
            let good = store.object(key);
            for len in [0, 1, good.len() / 2, good.len() - 129, good.len() - 1] {
                store.set(key, good.slice(..len));
                assert_named(read_cold(&node), &expected, key, &format!("cut to {len}"));
            }
            store.remove(key);
            assert_named(read_cold(&node), &expected, key, "missing");
            store.set(key, good);
        }
    }
}

#[test]
fn swapped_objects_are_named() {
    for password in [None, Some("x")] {
        let (store, node, expected) = prepared(password);
        let keys: Vec<String> = store.keys();
        let keys: Vec<&String> = keys
            .iter()
            .filter(|key| key.starts_with("nbd/a/"))
            .collect();
        for pair in keys.windows(2) {
            let bodies = [store.object(pair[0]), store.object(pair[1])];
            store.set(pair[0], bodies[1].clone());
            store.set(pair[1], bodies[0].clone());
            let outcome = read_cold(&node);
            match outcome {
                Ok(bytes) => assert!(bytes == expected, "{pair:?}: other data"),
                Err(VolumeError::Damaged { key, .. }) => {
                    assert!(pair.contains(&&key), "{pair:?}: named {key}");
                }
                Err(error) => panic!("{pair:?}: {error:?}"),
            }
            store.set(pair[0], bodies[0].clone());
            store.set(pair[1], bodies[1].clone());
        }
    }
}

#[test]
fn a_root_of_another_volume_is_refused() {
    for password in [None, Some("x")] {
        let (store, node, _) = prepared(password);
        node.create("b");
        store.set("nbd/a/root", store.object("nbd/b/root"));
        let error = read_cold(&node).expect_err("not its own").to_string();
        assert!(
            error.contains("nbd/a/root") && error.contains("another volume"),
            "{error}"
        );
    }
}

#[test]
fn nothing_in_an_encrypted_store_shows_the_data() {
    let store = TestStore::default();
    let node = Node::new(1, &store, Some("x"));
    let volume = node.create("a");
    let secret = b"attack at dawn. ".repeat(256);
    let frame = PlainFrame {
        pages: PageRange::new(0, 1),
        content: FrameContent::Data(secret.clone().into()),
    };
    node.sync(&volume, vec![frame]);
    for key in store.keys() {
        let found = store
            .object(&key)
            .windows(16)
            .any(|bytes| bytes == &secret[..16]);
        assert!(!found, "{key} shows the data");
    }
    assert!(node.read(&volume, 0, 1) == secret);
}

/// Failed merges must not stop syncs, or new data would exist only on this node.
#[test]
fn a_part_of_the_map_that_is_lost_keeps_nothing_else_from_being_published() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    let stamps: Vec<u64> = (0..20).collect();
    node.sync(&volume, vec![data(0, &stamps)]);
    compact_all(&node, &volume);
    node.sync(&volume, vec![data(30, &[1])]);
    let parts = {
        let state = volume.inner.state.borrow();
        let run = state.map.runs.last().expect("the first was folded");
        run.parts[0].directory.name()
    };
    store.remove(&object_key("a", "map", parts.epoch, parts.id));
    let epoch = volume.root().epoch;
    let node = Node::new(2, &store, None);
    let volume = node.open("a").expect("opens");
    volume.resume(&Node::owner(1), epoch).expect("still ours");
    for round in 0..150 {
        let stamps: Vec<u64> = (0..20).map(|page| round * 100 + page).collect();
        let published = node.sync(&volume, vec![data(40 + round % 7, &stamps)]);
        assert_eq!(published.state, VolumeState::Open);
        let again = volume.clone();
        let compacted = async move { again.compact_beyond(EVERYTHING).await };
        // Compaction keeps reporting the missing object.
        drop(node.world.run(compacted));
    }
    let runs = volume.inner.state.borrow().map.runs.len();
    assert!(runs < 10, "{runs} runs");
    let last = node.read(&volume, 40 + 149 % 7, 20);
    assert_eq!(last[..4096], page(149 * 100));
    node.try_read(&volume, PageRange::new(0, 1))
        .expect_err("what is lost is lost");
}

/// Otherwise one lost segment would prevent reclaiming space from all others.
#[test]
fn a_segment_that_is_lost_keeps_no_other_from_being_repacked() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    for start in (0..100).step_by(10) {
        node.sync(&volume, vec![data(start, &[start, start + 1])]);
    }
    compact_all(&node, &volume);
    let halves = (0..100).step_by(10).map(|start| data(start, &[7]));
    node.sync(&volume, halves.collect());
    compact_all(&node, &volume);
    node.sync(&volume, vec![data(200, &[1])]);
    let first = {
        let keys = store.keys().into_iter();
        let mut segments = keys.filter(|key| key.starts_with("nbd/a/seg/"));
        segments.next().expect("segments")
    };
    store.remove(&first);
    let again = volume.clone();
    let repacked = async move { again.repack(&MaintenanceConfig::default().thorough()).await };
    let error = node.world.run(repacked).expect_err("one is lost");
    assert!(error.is_missing(), "{error}");
    assert_eq!(
        volume.inner.state.borrow().edits.len(),
        1,
        "the others moved"
    );
    node.sync(&volume, vec![data(201, &[1])]);
    let readable = (0..100).step_by(10).filter(|start| {
        let second = PageRange::new(*start + 1, *start + 2);
        let read = node.try_read(&volume, second);
        read.is_ok_and(|read| read == page(*start + 1))
    });
    assert_eq!(readable.count(), 9);
}
