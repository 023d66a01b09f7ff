//! Small cuts that the root carries (rule 51).

use super::collect::{audit, collect, compact_all, fork, sweep, take};
use super::*;

/// Publishes as the server does: with one PUT, and then moves full segments out.
fn sync_inline(node: &Node, volume: &Volume<TestWorld>, frames: Vec<PlainFrame>) {
    volume.allow_inline(true);
    let (sealing, spilling) = (volume.clone(), volume.clone());
    let segment = node
        .world
        .run(async move { sealing.seal_inline(frames).await });
    node.try_publish(volume, &node.change(volume, vec![segment]))
        .expect("published");
    node.world
        .run(async move { spilling.spill_full().await })
        .expect("spilled");
}

fn format_of(store: &TestStore) -> u8 {
    store.object("nbd/a/root")[8]
}

/// What a node without any cache reads.
fn elsewhere(store: &TestStore, name: &'static str, pages: u64) -> Vec<u8> {
    let node = Node::new(99, store, Some("geheim"));
    node.read(&node.open(name).expect("opens"), 0, pages)
}

fn started() -> (TestStore, Node, Volume<TestWorld>) {
    let store = TestStore::default();
    let node = Node::new(1, &store, Some("geheim"));
    let volume = node.create("a");
    sync_inline(&node, &volume, vec![data(0, &[1, 2])]);
    (store, node, volume)
}

#[test]
fn a_small_cut_costs_one_put_and_is_read_with_the_root() {
    let (store, node, volume) = started();
    let before = store.counts();
    sync_inline(&node, &volume, vec![zero(0, 1), data(2, &[3])]);
    assert_eq!(store.counts().puts - before.puts, 1);
    let opened = node.open("a").expect("opens");
    assert!(node.read(&opened, 0, 3) == [vec![0; 4096], page(2), page(3)].concat());
    assert_eq!(store.counts().gets - before.gets, 1);
    let root = store.object("nbd/a/root");
    assert!(
        !root.windows(64).any(|it| *it == page(3)[..64]),
        "the root has no plaintext"
    );
}

#[test]
fn a_disk_that_writes_16_kib_per_sync_stays_below_one_and_a_quarter_puts() {
    let (store, node, volume) = started();
    let before = store.counts().puts;
    for cut in 0..200 {
        sync_inline(
            &node,
            &volume,
            vec![data(cut * 4, &[0, 1, 2, 3].map(|it| cut * 4 + it))],
        );
        node.compact(&volume);
    }
    assert!(store.counts().puts - before <= 250);
    assert!(elsewhere(&store, "a", 800) == (0..800).flat_map(page).collect::<Vec<_>>());
}

#[test]
fn a_release_a_snapshot_or_a_large_cut_leaves_the_released_format() {
    let ways: [fn(&Node, &Volume<TestWorld>, &mut Publish); 4] = [
        |_, _, change| change.state = Some(VolumeState::Detached),
        |_, _, change| {
            change.snapshots = vec![SnapshotChange::Take {
                id: Id([1; 16]),
                name: "s".to_owned(),
            }];
        },
        |node, volume, change| change.segments = vec![node.upload(volume, vec![data(9, &[9])])],
        |_, volume, _| volume.allow_inline(false),
    ];
    for way in ways {
        let (store, node, volume) = started();
        assert_eq!(format_of(&store), 4);
        let mut change = node.change(&volume, Vec::new());
        way(&node, &volume, &mut change);
        node.try_publish(&volume, &change).expect("published");
        assert_eq!(format_of(&store), 1);
        assert!(elsewhere(&store, "a", 2) == [page(1), page(2)].concat());
    }
}

#[test]
fn a_fork_keeps_the_inline_data_that_its_parent_replaces() {
    let (store, node, parent) = started();
    fork(&node, "child", 1);
    sync_inline(&node, &parent, vec![data(0, &[5, 6])]);
    compact_all(&node, &parent);
    collect(&node, &parent, Deletes::Really);
    assert!(elsewhere(&store, "child", 2) == [page(1), page(2)].concat());
    let child = node.own("child");
    node.sync(&child, vec![data(1, &[7])]);
    compact_all(&node, &child);
    audit(&node, &child);
    assert!(elsewhere(&store, "child", 2) == [page(1), page(7)].concat());
    assert!(elsewhere(&store, "a", 2) == [page(5), page(6)].concat());
}

#[test]
fn random_cuts_takeovers_and_collections_keep_every_page() {
    const PAGES: u64 = 96;
    for seed in 0..6 {
        let (store, mut node, mut volume) = started();
        let mut expected = [page(1), page(2), vec![0; usize((PAGES - 2) * PAGE)]].concat();
        let dice = TestWorld::new(seed);
        let below = |end: u64| u64::from(dice.random_id()[0]) % end;
        for step in 10..130 {
            let (start, pages) = (below(PAGES - 8), 1 + below(8));
            let written = &mut expected[usize(start * PAGE)..usize((start + pages) * PAGE)];
            let stamps = Vec::from_iter((0..pages).map(|it| step * 10 + it));
            match below(24) {
                0 => compact_all(&node, &volume),
                1 => drop(collect(&node, &volume, Deletes::Really)),
                2 => drop(sweep(&node, &volume, Scope::All)),
                3 => {
                    let epoch = volume.root().epoch;
                    node = Node::new(seed * 1000 + step, &store, Some("geheim"));
                    volume = node.open("a").expect("opens");
                    take(&node, &volume, 1, Some(epoch));
                }
                4 | 5 => {
                    written.fill(0);
                    sync_inline(&node, &volume, vec![zero(start, pages)]);
                }
                kind => {
                    written.copy_from_slice(
                        &stamps.iter().flat_map(|it| page(*it)).collect::<Vec<_>>(),
                    );
                    if kind == 6 {
                        node.sync(&volume, vec![data(start, &stamps)]);
                    } else {
                        sync_inline(&node, &volume, vec![data(start, &stamps)]);
                    }
                }
            }
            if step % 8 == 1 {
                assert!(
                    node.read(&volume, 0, PAGES) == expected,
                    "seed {seed}, step {step}"
                );
                assert!(
                    elsewhere(&store, "a", PAGES) == expected,
                    "seed {seed}, step {step}"
                );
            }
        }
        audit(&node, &volume);
    }
}
