//! Boot objects: format, validity and deletion.

use super::golden::{bytes_of_hex, golden, object};
use super::*;
use crate::crypto::keys::Secret;
use crate::format::boot::{BootIndex, MapLevel};
use crate::format::compression::Compression;
use crate::format::extent::Spot;

fn extent(start: u64, pages: u64, spot: Option<Spot>) -> Extent {
    Extent {
        pages: PageRange::new(start, start + pages),
        spot,
    }
}

fn spot(segment: u8, number: u32, skip: u8) -> Spot {
    Spot {
        segment: ObjectName {
            volume: Id([1; 16]),
            epoch: Epoch(2),
            id: Id([segment; 16]),
        },
        number,
        offset: 4096,
        stored: 1000,
        codec: 1,
        skip,
        frame_pages: 32,
        hash: [segment; 16],
    }
}

fn data(seed: u8, pages: usize) -> Bytes {
    let bytes =
        (0..pages * 4096).map(|at| seed.wrapping_add(u8::try_from(at % 251).expect("small")));
    bytes.collect::<Vec<u8>>().into()
}

/// Sample extents, in order of first read.
fn laid() -> Vec<BootExtent> {
    let laid = |extent: Extent, data, said_by| BootExtent {
        extent,
        data,
        said_by,
    };
    vec![
        laid(
            extent(500, 1, Some(spot(7, 3, 4))),
            Some(data(1, 1)),
            MapLevel::Runs,
        ),
        laid(extent(10, 100, None), None, MapLevel::Runs),
        laid(
            extent(200, 1, Some(spot(8, 0, 0))),
            Some(data(2, 1)),
            MapLevel::Tail,
        ),
    ]
}

fn sealed_with(key: Option<&Secret>) -> (Bytes, ObjectRef) {
    let extents = laid().into_iter().map(|it| it.extent);
    let mut maker = BootBuilder::new(object(), key, Compression::None, Some([9; 16]), extents);
    laid().into_iter().rev().for_each(|it| maker.push([it]));
    maker.finish()
}

/// Reads an object using only its reference.
fn read(body: &[u8], object: &ObjectRef, keys: &[Secret]) -> (BootIndex, Vec<Vec<u8>>) {
    let open = |target: &Target| {
        let start = usize(u64::from(target.offset));
        let stored = &body[start..start + usize(u64::from(target.stored))];
        format::container::open(target, keys, stored).expect("opens")
    };
    let index = open(&object.target(Kind::Boot));
    let index = BootIndex::parse(object, &index).expect("parses");
    let parts = index.in_order();
    let parts = parts.iter().map(|part| open(&index.target(object, part)));
    let parts = parts.collect();
    (index, parts)
}

fn check_golden(file: &str, golden: &[u8], key: Option<&Secret>) {
    let (body, object) = sealed_with(key);
    golden::assert_golden(file, &body, golden);
    assert_eq!(golden::from_trailer(golden), object);
    let (_, parts) = read(golden, &object, key.map_or(&[], std::slice::from_ref));
    assert!(
        parts == [data(1, 1), data(2, 1)],
        "in the order of the reads"
    );
}

#[test]
fn golden_boot_object() {
    check_golden("boot-1-raw", &golden!("boot-1-raw"), None);
}

#[test]
fn golden_sealed_boot_object() {
    let key = Secret::new([13; 32]);
    let golden = golden!("boot-1-raw-sealed");
    check_golden("boot-1-raw-sealed", &golden, Some(&key));
}

#[test]
fn a_part_is_found_by_its_frame_and_stands_in_for_the_runs_of_its_map_alone() {
    let (body, object) = sealed_with(None);
    let (index, _) = read(&body, &object, &[]);
    let of = |segment, number, pages| index.find(Id([segment; 16]), number, &pages);
    assert_eq!(
        of(7, 3, 4..5).expect("there").extent.pages,
        PageRange::new(500, 501)
    );
    for (segment, number, pages) in [(7, 3, 3..5), (7, 3, 4..6), (7, 2, 4..5), (9, 3, 4..5)] {
        assert_eq!(of(segment, number, pages), None);
    }
    let map = |id: u8| ObjectRef {
        id: [id; 16],
        ..object
    };
    let everything = PageRange::new(0, 1000);
    let said = index.said_by_runs(Some(&map(9)), everything);
    assert_eq!(
        said,
        [extent(10, 100, None), extent(500, 1, Some(spot(7, 3, 4)))]
    );
    assert_eq!(index.said_by_runs(Some(&map(8)), everything), []);
    assert_eq!(index.said_by_runs(None, everything), []);
    let some = index.said_by_runs(Some(&map(9)), PageRange::new(50, 60));
    assert_eq!(some, [extent(50, 10, None)]);
}

#[test]
fn any_change_of_an_index_is_refused_or_sound() {
    let (body, object) = sealed_with(None);
    let start = usize(u64::from(object.offset));
    let index = &body[start..start + usize(u64::from(object.stored))];
    assert!(BootIndex::parse(&object, index).is_ok());
    for at in 0..index.len() {
        assert!(
            BootIndex::parse(&object, &index[..at]).is_err(),
            "cut at {at}"
        );
        for flip in [1, 0x80, 0xff] {
            let mut changed = index.to_vec();
            changed[at] ^= flip;
            if let Ok(index) = BootIndex::parse(&object, &changed) {
                for part in index.in_order() {
                    let target = index.target(&object, &part);
                    assert!(target.offset + target.stored <= object.offset);
                }
            }
        }
    }
}

/// Builds a boot object for these pages, as a detach does.
fn lay_out(node: &Node, volume: &Volume<TestWorld>, wanted: &[PageRange]) -> BootObject {
    let (volume, wanted) = (volume.clone(), wanted.to_vec());
    let laid = node.world.run(async move {
        let layout = volume.lay_out(&wanted).await?;
        let mut laid = Vec::new();
        for (extent, said_by) in &layout.extents {
            let mut data = None;
            if extent.spot.is_some() {
                for (_, source) in volume.lookup(extent.pages).await? {
                    let Source::Frame { frame, skip } = source else {
                        panic!("the extent has a frame");
                    };
                    let from = usize(u64::from(skip) * PAGE);
                    let to = from + usize(extent.pages.bytes());
                    data = Some(volume.fetch(&frame).await?.slice(from..to));
                }
            }
            laid.push(BootExtent {
                extent: *extent,
                data,
                said_by: *said_by,
            });
        }
        laid.reverse();
        let boot = volume.add_to_boot(volume.begin_boot(&layout), laid).await;
        let (body, boot) = volume.seal_boot(boot).await;
        volume.put_boot(body, &boot).await?;
        Ok::<_, VolumeError>(boot)
    });
    laid.expect("laid out")
}

/// Publishes the next cut with this boot object.
fn name_boot(
    node: &Node,
    volume: &Volume<TestWorld>,
    boot: BootObject,
    snapshots: Vec<SnapshotChange>,
) {
    let change = Publish {
        boot: Some(boot),
        snapshots,
        ..node.change(volume, Vec::new())
    };
    node.try_publish(volume, &change).expect("published");
}

struct Waking(Option<Taker>);

impl Beside for Waking {
    fn wants_boot(&self, _boot: &ObjectRef) -> bool {
        true
    }

    fn taker(&self, _root: &RootView) -> Option<Taker> {
        self.0.clone()
    }
}

/// Opens a volume and starts fetching its boot object.
fn wake(node: &Node, name: &'static str) -> Volume<TestWorld> {
    wake_for(node, name, None)
}

/// Like `wake`, but also takes ownership for `owner` if allowed.
fn wake_for(node: &Node, name: &'static str, owner: Option<u8>) -> Volume<TestWorld> {
    let taker = owner.map(|number| Taker {
        owner: Node::owner(number),
        nonce: node.nonce(),
        generation: None,
    });
    let bucket = node.bucket.clone();
    let opened = async move { bucket.open_waking(name, &Waking(taker)).await };
    let members = node.world.run(opened).expect("opens");
    members.asked().clone()
}

fn boots(store: &TestStore) -> Vec<String> {
    let mut keys = store.keys();
    keys.retain(|key| key.contains("/boot/"));
    keys
}

fn pages(start: u64, pages: u64) -> PageRange {
    PageRange::new(start, start + pages)
}

#[test]
fn what_was_laid_out_is_there_for_one_request_and_needs_no_leaf_of_the_map() {
    for password in [None, Some("geheim")] {
        let store = TestStore::default();
        let node = Node::new(1, &store, password);
        let volume = node.create("a");
        for stamp in 1..=80 {
            node.sync(&volume, vec![data_of(stamp << 20, stamp)]);
            node.compact(&volume);
        }
        let wanted = [pages(7 << 20, 1), pages(3 << 20, 1), pages(5, 100)];
        let boot = lay_out(&node, &volume, &wanted);
        name_boot(&node, &volume, boot, Vec::new());

        let there = Node::new(2, &store, password);
        let volume = wake(&there, "a");
        let before = store.counts().gets;
        for stamp in [7, 3] {
            let found = there.lookup(&volume, pages(stamp << 20, 1)).expect("known");
            let [(_, Source::Frame { frame, skip })] = &found[..] else {
                panic!("one frame: {found:?}");
            };
            let (volume, frame, skip) = (volume.clone(), frame.clone(), *skip);
            let woken = there
                .world
                .run(async move { volume.woken(&frame, skip..skip + 1).await });
            assert!(woken.is_some_and(|bytes| bytes == page(stamp)));
        }
        let zeros = there.lookup(&volume, pages(10, 50)).expect("known");
        assert_eq!(zeros, [(pages(10, 50), Source::Zero)]);
        assert_eq!(store.counts().gets, before, "all came with the open");
        assert!(
            there.read(&volume, 9 << 20, 1) == page(9),
            "the rest as ever"
        );
    }
}

fn data_of(start: u64, stamp: u64) -> PlainFrame {
    super::data(start, &[stamp])
}

/// The boot object has the same map index as the snapshot, but was built from a newer tail.
#[test]
fn a_fork_of_an_older_snapshot_reads_what_was_then_whatever_its_parent_read_first() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let parent = node.create("parent");
    for stamp in 1..=80 {
        node.sync(&parent, vec![data_of(stamp % 4, stamp)]);
        node.compact(&parent);
    }
    let map = |volume: &Volume<TestWorld>| volume.stored().root.content.map.map(|map| map.id);
    // Publish finished map edits, so that the map stays fixed from here on.
    node.sync(&parent, vec![data_of(9, 9)]);
    let change = Publish {
        snapshots: vec![SnapshotChange::Take {
            id: Id([1; 16]),
            name: "then".to_owned(),
        }],
        ..node.change(&parent, Vec::new())
    };
    node.try_publish(&parent, &change).expect("published");
    let then = map(&parent);
    node.sync(&parent, vec![data_of(0, 500), zero(2, 1)]);
    let boot = lay_out(&node, &parent, &[pages(0, 4)]);
    name_boot(&node, &parent, boot, Vec::new());
    assert_eq!(map(&parent), then, "the test is blind");

    let fork = Fork::new(
        "parent",
        Some("then".to_owned()),
        "child",
        Id([7; 16]),
        Id([8; 16]),
    );
    let (bucket, fork) = (node.bucket.clone(), fork.expect("names"));
    node.world
        .run(async move { bucket.fork(&fork).await })
        .expect("forked");
    let there = Node::new(2, &store, None);
    let child = wake(&there, "child");
    assert!(child.boot().is_some(), "it begins with its parent's");
    assert!(there.read(&child, 0, 4) == [80, 77, 78, 79].map(page).concat());
    let now = wake(&there, "parent");
    let newer = [page(500), page(77), vec![0; usize(PAGE)], page(79)];
    assert!(there.read(&now, 0, 4) == newer.concat());
    // A fork also works without the boot object.
    for key in boots(&store) {
        store.remove(&key);
    }
    let child = wake(&Node::new(3, &store, None), "child");
    assert!(there.read(&child, 0, 1) == page(80));
}

#[test]
fn new_writes_and_a_new_map_are_seen_over_what_was_laid_out() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    for stamp in 1..=80 {
        node.sync(&volume, vec![data_of(stamp % 4, stamp)]);
        node.compact(&volume);
    }
    let boot = lay_out(&node, &volume, &[pages(0, 4)]);
    let change = Publish {
        boot: Some(boot),
        state: Some(VolumeState::Detached),
        ..node.change(&volume, Vec::new())
    };
    node.try_publish(&volume, &change).expect("published");
    let there = Node::new(2, &store, None);
    let volume = wake(&there, "a");
    let (taken, nonce) = (volume.clone(), there.nonce());
    let take = async move { taken.take(&Node::owner(2), nonce, None).await };
    there.world.run(take).expect("it is nobody's");
    assert!(there.read(&volume, 0, 4) == [80, 77, 78, 79].map(page).concat());
    for stamp in 100..=200 {
        there.sync(&volume, vec![data_of(stamp % 4, stamp)]);
        assert!(there.read(&volume, stamp % 4, 1) == page(stamp));
        there.compact(&volume);
        assert!(there.read(&volume, stamp % 4, 1) == page(stamp));
    }
}

#[test]
fn the_one_before_is_deleted_by_its_owner_behind_the_publish_and_a_sweep_finds_what_is_left() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    node.sync(&volume, vec![data_of(0, 1)]);
    let first = lay_out(&node, &volume, &[pages(0, 1)]);
    name_boot(&node, &volume, first, Vec::new());
    let drop_boot = |volume: &Volume<TestWorld>| {
        let volume = volume.clone();
        if let Some(left) = volume.take_left_boot() {
            let deleted = async move { volume.delete_boot(&left).await };
            node.world.run(deleted).expect("deleted");
        }
    };
    drop_boot(&volume);
    let named = boots(&store);
    assert_eq!(named.len(), 1, "it is named");
    let second = lay_out(&node, &volume, &[pages(0, 1)]);
    assert_eq!(boots(&store).len(), 2);
    name_boot(&node, &volume, second, Vec::new());
    drop_boot(&volume);
    assert_eq!(boots(&store).len(), 1);
    assert_ne!(boots(&store), named);
    // An unpublished boot object left by a former owner.
    let named = boots(&store);
    lay_out(&node, &volume, &[pages(0, 1)]);
    let there = Node::new(2, &store, None);
    let heir = there.open("a").expect("opens");
    let (taken, nonce) = (heir.clone(), there.nonce());
    let take = async move { taken.take(&Node::owner(2), nonce, Some(Epoch(1))).await };
    there.world.run(take).expect("by force");
    there.sync(&heir, vec![data_of(0, 2)]);
    assert_eq!(boots(&store).len(), 2);
    let swept = async move { heir.sweep(Scope::All, Deletes::Really).await };
    there.world.run(swept).expect("swept");
    assert_eq!(boots(&store), named);
}

#[test]
fn one_that_was_given_up_is_taken_beside_its_map_and_one_that_is_owned_is_not() {
    let store = TestStore::default();
    let node = Node::new(1, &store, Some("geheim"));
    let volume = node.create("a");
    node.sync(&volume, vec![data_of(0, 1)]);
    let detach = Publish {
        state: Some(VolumeState::Detached),
        ..node.change(&volume, Vec::new())
    };
    let before = node.try_publish(&volume, &detach).expect("published");

    let there = Node::new(2, &store, Some("geheim"));
    let volume = wake_for(&there, "a", Some(2));
    let root = volume.root();
    assert!(volume.is_ours());
    assert_eq!(root.epoch, before.epoch.next());
    assert_eq!(root.owner, Some(Node::owner(2)));
    assert!(there.read(&volume, 0, 1) == page(1));
    there.sync(&volume, vec![data_of(0, 2)]);

    let elsewhere = Node::new(3, &store, Some("geheim"));
    let seen = wake_for(&elsewhere, "a", Some(3));
    assert!(!seen.is_ours());
    assert_eq!(seen.root().owner, Some(Node::owner(2)));
    assert!(elsewhere.read(&seen, 0, 1) == page(2));
}

#[test]
fn one_that_was_taken_and_cannot_be_read_is_given_back() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    node.sync(&volume, vec![data_of(0, 1)]);
    let detach = Publish {
        state: Some(VolumeState::Detached),
        ..node.change(&volume, Vec::new())
    };
    node.try_publish(&volume, &detach).expect("published");
    let segments = store.keys().into_iter().filter(|key| key.contains("/seg/"));
    let kept: Vec<_> = segments
        .map(|key| (key.clone(), store.object(&key)))
        .collect();
    kept.iter().for_each(|(key, _)| store.remove(key));

    let there = Node::new(2, &store, None);
    let bucket = there.bucket.clone();
    let waking = Waking(Some(Taker {
        owner: Node::owner(2),
        nonce: there.nonce(),
        generation: None,
    }));
    let opened = async move { bucket.open_waking("a", &waking).await.map(drop) };
    there.world.run(opened).expect_err("its data is gone");

    kept.into_iter()
        .for_each(|(key, body)| store.set(&key, body));
    let elsewhere = Node::new(3, &store, None);
    let volume = wake_for(&elsewhere, "a", Some(3));
    assert!(volume.is_ours(), "{:?}", volume.root());
    assert!(elsewhere.read(&volume, 0, 1) == page(1));
}
