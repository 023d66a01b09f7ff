//! Garbage collection: which objects are deleted and which are retained.

use std::time::Duration;

use futures_util::FutureExt;
use world::World;

use super::*;
use crate::format::name::object_key;
use crate::format::pin::Pin;
use crate::map::compact::{CompactionThresholds, Hidden};

pub(super) const EVERYTHING: CompactionThresholds = CompactionThresholds {
    tail_segments: 1,
    tail_extents: 1,
    level_runs: 1,
    hidden: Hidden {
        bytes: 20_000,
        ..Hidden::UNBOUNDED
    },
};

pub(super) fn compact_all(node: &Node, volume: &Volume<TestWorld>) {
    let volume = volume.clone();
    let done = async move { volume.compact_beyond(EVERYTHING).await };
    node.world.run(done).expect("compacted");
}

pub(super) fn collect(node: &Node, volume: &Volume<TestWorld>, deletes: Deletes) -> Collected {
    let volume = volume.clone();
    let done = async move { volume.collect(&MaintenanceConfig::default(), deletes).await };
    node.world.run(done).expect("collected")
}

pub(super) fn sweep(node: &Node, volume: &Volume<TestWorld>, scope: Scope) -> Swept {
    let volume = volume.clone();
    let done = async move { volume.sweep(scope, Deletes::Really).await };
    node.world.run(done).expect("swept")
}

pub(super) fn audit(node: &Node, volume: &Volume<TestWorld>) -> Audit {
    let volume = volume.clone();
    let audit = node.world.run(async move { volume.audit().await });
    let audit = audit.expect("audited");
    assert_eq!(audit.mistakes, Vec::<String>::new());
    audit
}

pub(super) fn take(node: &Node, volume: &Volume<TestWorld>, owner: u8, force: Option<Epoch>) {
    let (volume, nonce) = (volume.clone(), node.nonce());
    let take = async move { volume.take(&Node::owner(owner), nonce, force).await };
    node.world.run(take).expect("taken");
}

pub(super) fn fork(node: &Node, child: &'static str, number: u8) {
    let fork = Fork::new("a", None, child, Id([number; 16]), Id([!number; 16]));
    let (bucket, fork) = (node.bucket.clone(), fork.expect("names"));
    let made = node.world.run(async move { bucket.fork(&fork).await });
    made.expect("forked");
}

fn sleep(node: &Node, seconds: u64) {
    let world = node.world.clone();
    node.world
        .run(async move { world.sleep(Duration::from_secs(seconds)).await });
}

/// Counts the objects deleted by a maintenance pass without repacking.
fn tidied(node: &Node, volume: &Volume<TestWorld>) -> u64 {
    let tidy = MaintenanceConfig {
        dead_objects: 1,
        waste_bytes: u64::MAX,
        ..MaintenanceConfig::default()
    };
    let volume = volume.clone();
    let tidied = node.world.run(async move { volume.tidy(&tidy).await });
    tidied.expect("tidied").collected.deleted_objects
}

/// Polls `work` `steps` times, runs `other`, then finishes `work`. Returns `None` if `work` finished early.
fn overtaken<T>(work: impl Future<Output = T>, steps: usize, other: impl FnOnce()) -> Option<T> {
    let mut work = Box::pin(work);
    let mut step = || (&mut work).now_or_never();
    if (0..steps).any(|_| step().is_some()) {
        return None;
    }
    other();
    Some((0..100_000).find_map(|_| step()).expect("it ends"))
}

fn stored(store: &TestStore) -> usize {
    let keys = store.keys().into_iter();
    let own = keys.filter(|key| key.starts_with("nbd/a/"));
    own.map(|key| store.object(&key).len()).sum()
}

/// Writes the same few pages again and again.
pub(super) fn overwrite(node: &Node, volume: &Volume<TestWorld>, rounds: u64, from: u64) {
    for round in from..from + rounds {
        let start = round * 7 % 50;
        let stamps: Vec<u64> = (0..20).map(|page| round * 100 + page).collect();
        node.sync(volume, vec![data(start, &stamps)]);
        compact_all(node, volume);
    }
}

#[test]
fn space_comes_back_and_what_is_needed_stays() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    let (mut peak, mut moved) = (0, 0);
    for round in 0..30 {
        overwrite(&node, &volume, 20, round * 20);
        // This sync publishes the compaction. The next publishes the repack.
        node.sync(&volume, vec![data(3, &[round])]);
        let again = volume.clone();
        let repacked = async move { again.repack(&MaintenanceConfig::default().thorough()).await };
        moved += node.world.run(repacked).expect("repacked").moved_bytes;
        node.sync(&volume, vec![data(4, &[round])]);
        let seen = collect(&node, &volume, Deletes::Not);
        let keys = store.keys().len();
        let done = collect(&node, &volume, Deletes::Really);
        assert_eq!(seen, done);
        assert_eq!(
            store.keys().len() as u64 + done.deleted_objects,
            keys as u64,
            "as many as it says"
        );
        peak = peak.max(stored(&store));
        let audit = audit(&node, &volume);
        let there: BTreeSet<String> = store.keys().into_iter().collect();
        assert!(audit.needed.is_subset(&there));
    }
    assert!(!volume.inner.state.borrow().map.ledger.chunks.is_empty());
    assert!(moved > 0);
    // 70 pages of 4 KiB that do not compress are live. A pass moves 64 at most.
    assert!(peak < 4 * 70 * 4096, "{peak} bytes for 70 pages");
}

#[test]
fn a_fork_keeps_what_it_needs_and_nothing_newer() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    overwrite(&node, &volume, 30, 0);
    let before = node.read(&volume, 0, 70);
    fork(&node, "child", 7);
    overwrite(&node, &volume, 300, 30);
    let first = collect(&node, &volume, Deletes::Really);
    assert!(
        first.held_objects > 0 && first.deleted_objects > first.held_objects,
        "{first:?}"
    );
    let child = node.open("child").expect("opens");
    assert!(node.read(&child, 0, 70) == before);
    // A child's pin is obsolete once another volume has its name.
    store.remove("nbd/child/root");
    node.create("child");
    let second = collect(&node, &volume, Deletes::Really);
    assert_eq!(
        second.deleted_objects, 0,
        "what was learned of a pin is kept"
    );
    let volume = node.open("a").expect("opens");
    take(&node, &volume, 1, None);
    let third = collect(&node, &volume, Deletes::Really);
    assert!(third.blocked_by.is_some(), "{third:?}");
    let fourth = collect(&node, &volume, Deletes::Really);
    assert_eq!((fourth.blocked_by, fourth.held_objects), (None, 0));
    assert!(fourth.deleted_objects > 0);
    audit(&node, &volume);
}

#[test]
fn a_pin_without_a_child_blocks_until_its_child_is_burned() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    overwrite(&node, &volume, 100, 0);
    let pin = Pin {
        child: [5; 16],
        name: "late".to_owned(),
        cut: None,
        over: None,
        reader: None,
    };
    store.set(&pin.key("a"), Bytes::from(pin.encode(None)));
    let blocked_by = |volume: &Volume<TestWorld>| {
        let collected = collect(&node, volume, Deletes::Really);
        assert_eq!(collected.deleted_objects, 0);
        collected.blocked_by.expect("blocked")
    };
    assert_eq!(blocked_by(&volume), pin.key("a"));
    assert!(!store.keys().contains(&"nbd/late/root".to_owned()));
    sleep(&node, 3600);
    // The volume need not stay open for the whole wait.
    let volume = node.own("a");
    let blocked = || blocked_by(&volume);
    // Successive passes block the fork's name, remove its pin and free the data.
    blocked();
    assert!(store.keys().contains(&"nbd/late/root".to_owned()));
    blocked();
    assert!(!store.keys().contains(&pin.key("a")));
    let collected = collect(&node, &volume, Deletes::Really);
    assert!(collected.deleted_objects > 0);
    let late = Fork::new("a", None, "late", Id([5; 16]), Id([6; 16])).expect("names");
    let bucket = node.bucket.clone();
    let late = node.world.run(async move { bucket.fork(&late).await });
    late.expect_err("its child is burned");
}

#[test]
fn what_a_fork_needs_stays_while_its_root_is_lost() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    overwrite(&node, &volume, 30, 0);
    let before = node.read(&volume, 0, 70);
    fork(&node, "child", 7);
    let child = node.own("child");
    node.sync(&child, vec![data(100, &[1])]);
    overwrite(&node, &volume, 100, 30);
    let root = store.object("nbd/child/root");
    store.remove("nbd/child/root");
    // The new owner knows of the fork only through its pin.
    let volume = node.open("a").expect("opens");
    take(&node, &volume, 2, Some(volume.root().epoch));
    for _ in 0..4 {
        let collected = collect(&node, &volume, Deletes::Really);
        assert_eq!(collected.deleted_objects, 0);
        assert!(collected.blocked_by.is_some());
        sleep(&node, 7200);
    }
    store.set("nbd/child/root", root);
    let child = node.open("child").expect("it is back");
    assert!(node.read(&child, 0, 70) == before);
}

#[test]
fn a_sweep_goes_on_behind_what_it_lists_at_a_time() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    overwrite(&node, &volume, 20, 0);
    // An orphan from a past epoch, at an arbitrary position in the listing.
    let left = node.upload(&volume, vec![data(3, &[9_999])]);
    let key = object_key("a", "seg", Epoch(1), Id(left.reference.id));
    let there = Node::new(2, &store, None);
    let taker = there.open("a").expect("opens");
    take(&there, &taker, 2, Some(Epoch(1)));
    let look = |count: usize, deletes: Deletes| {
        let volume = taker.clone();
        let done = async move { volume.sweep_by(Scope::All, deletes, count).await };
        there.world.run(done).expect("swept")
    };
    let at_once = look(1 << 20, Deletes::Not);
    assert!(at_once.listed_objects > 10);
    assert_eq!(look(2, Deletes::Not), at_once);
    look(2, Deletes::Really);
    assert!(!store.keys().contains(&key));
}

#[test]
fn what_is_under_way_is_not_swept_and_what_the_dead_left_is() {
    let store = TestStore::default();
    let node = Node::new(1, &store, Some("x"));
    let volume = node.create("a");
    overwrite(&node, &volume, 40, 0);
    let upload = node.upload(&volume, vec![data(3, &[9_999])]);
    let key = object_key("a", "seg", Epoch(1), Id(upload.reference.id));
    let is_there = || store.keys().contains(&key);
    sweep(&node, &volume, Scope::All);
    assert!(is_there(), "it may be published yet");
    // Another node may sweep, but cannot tell that the object is an orphan.
    let there = Node::new(2, &store, Some("x"));
    sweep(&there, &there.open("a").expect("opens"), Scope::All);
    assert!(is_there());
    // After a crash, the same owner cannot tell either until its first publish.
    let again = node.open("a").expect("opens");
    again.resume(&Node::owner(1), Epoch(1)).expect("ours");
    sweep(&node, &again, Scope::All);
    assert!(is_there());
    assert_eq!(
        collect(&node, &again, Deletes::Really),
        Collected::default()
    );
    node.sync(&again, vec![data(4, &[1])]);
    sweep(&node, &again, Scope::Epoch(Epoch(1)));
    assert!(!is_there());
    // Any node may delete orphans of a past epoch.
    let upload = node.upload(&again, vec![data(3, &[9_999])]);
    let key = object_key("a", "seg", Epoch(1), Id(upload.reference.id));
    let taker = there.open("a").expect("opens");
    take(&there, &taker, 2, Some(Epoch(1)));
    let third = Node::new(3, &store, Some("x"));
    sweep(&third, &third.open("a").expect("opens"), Scope::All);
    assert!(!store.keys().contains(&key));
    audit(&there, &taker);
    assert!(there.read(&taker, 4, 1) == page(1));
}

#[test]
fn a_volume_restored_over_a_lost_map_is_never_swept() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    overwrite(&node, &volume, 40, 0);
    let mut change = node.change(&volume, Vec::new());
    let id = Id([1; 16]);
    let name = "s".to_owned();
    change.snapshots = vec![SnapshotChange::Take { id, name }];
    node.try_publish(&volume, &change).expect("published");
    let before = node.read(&volume, 0, 70);
    overwrite(&node, &volume, 40, 40);
    let mut detach = node.change(&volume, Vec::new());
    detach.state = Some(VolumeState::Detached);
    node.try_publish(&volume, &detach).expect("detached");
    let map = volume
        .inner
        .state
        .borrow()
        .stored
        .root
        .content
        .map
        .expect("a map");
    store.remove(&object_key("a", "map", Epoch(map.epoch), Id(map.id)));
    let wanted = Restore {
        snapshot: "s".to_owned(),
        id: Id([2; 16]),
        before: "lost".to_owned(),
    };
    let bucket = node.bucket.clone();
    let restored = node
        .world
        .run(async move { Box::pin(bucket.restore("a", &wanted)).await });
    restored.expect("restored");
    let volume = node.open("a").expect("opens");
    take(&node, &volume, 1, None);
    assert!(node.read(&volume, 0, 70) == before);
    let swept = sweep(&node, &volume, Scope::All);
    assert_eq!(swept.kept_all, Some(KeptAll::HasGaps));
    assert_eq!(swept.deleted_objects, 0);
    overwrite(&node, &volume, 40, 80);
    collect(&node, &volume, Deletes::Really);
    audit(&node, &volume);
}

#[test]
fn what_a_reader_reads_stays_until_it_lets_go_or_is_gone_for_days() {
    let store = TestStore::default();
    let node = Node::new(1, &store, Some("x"));
    let volume = node.create("a");
    overwrite(&node, &volume, 30, 0);
    let there = Node::new(2, &store, Some("x"));
    let late = there.open("a").expect("opens");
    let before = node.read(&volume, 0, 70);
    let pin_of = |volume: &Volume<TestWorld>| {
        let volume = volume.clone();
        let pinned = async move { volume.pin_to_read("host-2").await };
        there.world.run(pinned).expect("the store answers")
    };
    let reader = there.open("a").expect("opens");
    let pin = pin_of(&reader).expect("nothing has changed");
    overwrite(&node, &volume, 300, 30);
    collect(&node, &volume, Deletes::Really);
    assert!(there.read(&reader, 0, 70) == before);
    assert!(pin_of(&late).is_none(), "what it read is not held");
    let lets_go = async move { pin.release().await };
    there.world.run(lets_go).expect("released");
    overwrite(&node, &volume, 40, 330);
    let free = collect(&node, &volume, Deletes::Really);
    assert_eq!((free.held_objects, free.blocked_by), (0, None));

    let reader = there.open("a").expect("opens");
    let forgotten = pin_of(&reader).expect("nothing has changed");
    overwrite(&node, &volume, 40, 370);
    assert!(collect(&node, &volume, Deletes::Really).held_objects > 0);
    sleep(&node, 8 * 24 * 3600);
    assert_eq!(collect(&node, &volume, Deletes::Really).held_objects, 0);
    drop(forgotten);
    audit(&node, &volume);
}

#[test]
fn a_reader_is_held_though_the_owner_publishes_between_its_look_and_its_pin() {
    let store = TestStore::default();
    let node = Node::new(1, &store, Some("x"));
    let volume = node.create("a");
    overwrite(&node, &volume, 30, 0);
    // Publish the compaction, so that the map stays fixed from here on.
    node.sync(&volume, vec![data(2, &[1002])]);
    let there = Node::new(2, &store, Some("x"));
    let reader = there.open("a").expect("opens");
    let before = there.read(&reader, 0, 70);
    node.sync(&volume, vec![data(3, &[1003])]);
    let pinned = reader.clone();
    let pinned = async move { pinned.pin_to_read("host-2").await };
    let pinned = there.world.run(pinned).expect("the store answers");
    let pin = pinned.expect("the root names all that it did, and more");
    overwrite(&node, &volume, 300, 30);
    assert!(collect(&node, &volume, Deletes::Really).held_objects > 0);
    let fresh = Node::new(3, &store, Some("x"));
    assert!(fresh.read(&fresh.open("a").expect("opens"), 0, 70) != before);
    assert!(there.read(&reader, 0, 70) == before);
    drop(pin);
}

#[test]
fn a_list_of_pins_that_does_not_show_what_was_just_put_is_not_believed() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    overwrite(&node, &volume, 30, 0);
    let before = node.read(&volume, 0, 70);
    fork(&node, "child", 7);
    overwrite(&node, &volume, 100, 30);
    store.flawed(Flaw::ListsLate);
    let collected = collect(&node, &volume, Deletes::Really);
    assert_eq!(collected.deleted_objects, 0);
    assert!(
        collected
            .blocked_by
            .is_some_and(|key| key.contains("/pins/~"))
    );
    store.sound();
    assert!(node.read(&node.open("child").expect("opens"), 0, 70) == before);
    assert!(collect(&node, &volume, Deletes::Really).deleted_objects > 0);
    assert!(
        !store.keys().iter().any(|key| key.contains('~')),
        "no marker stays"
    );
    assert!(node.read(&node.open("child").expect("opens"), 0, 70) == before);
}

fn discard(node: &Node, volume: &Volume<TestWorld>) {
    let volume = volume.clone();
    let done = async move { volume.discard_fresh().await };
    node.world.run(done).expect("discarded");
}

/// The root that takes effect references a different map index than the retry planned.
#[test]
fn what_a_publish_named_whose_answer_was_lost_is_not_discarded() {
    use StoreErrorKind::{Retry, Unknown};
    for is_detach in [false, true] {
        let store = TestStore::default();
        let node = Node::new(1, &store, None);
        let volume = node.create("a");
        overwrite(&node, &volume, 30, 0);
        let before = node.read(&volume, 0, 70);
        assert!(volume.has_edits(), "the publish carries work on the map");
        let mut change = node.change(&volume, Vec::new());
        change.state = is_detach.then_some(VolumeState::Detached);
        store.fail("replace", [Fault::After(Unknown)]);
        store.fail("get", vec![Fault::Before(Retry); 5]);
        node.try_publish(&volume, &change).expect_err("an outage");
        store.heal();
        node.try_publish(&volume, &change).expect("it has landed");
        if !is_detach {
            let mut detach = node.change(&volume, Vec::new());
            detach.state = Some(VolumeState::Detached);
            node.try_publish(&volume, &detach).expect("detached");
        }
        discard(&node, &volume);
        let again = node.open("a").expect("opens");
        assert!(node.read(&again, 0, 70) == before);
        let audit = audit(&node, &again);
        let there: BTreeSet<String> = store.keys().into_iter().collect();
        assert!(audit.needed.is_subset(&there));
    }
}

#[test]
fn a_publish_changes_the_version_by_which_readers_look_again() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    let before = volume.version();
    node.sync(&volume, vec![data(3, &[1])]);
    assert!(volume.version() > before);
}

#[test]
fn a_blocked_round_or_a_look_does_not_hide_what_could_be_deleted() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    overwrite(&node, &volume, 100, 0);
    let dead = collect(&node, &volume, Deletes::Not);
    assert!(dead.deleted_objects > 0);
    assert!(tidied(&node, &volume) > 0);
}

#[test]
fn what_a_snapshot_or_a_fork_held_goes_behind_it_without_more_garbage() {
    for is_fork in [false, true] {
        let store = TestStore::default();
        let node = Node::new(1, &store, None);
        let volume = node.create("a");
        let change = |snapshot| {
            let mut change = node.change(&volume, Vec::new());
            change.snapshots = vec![snapshot];
            node.try_publish(&volume, &change).expect("published");
        };
        let (id, name) = (Id([1; 16]), "s".to_owned());
        overwrite(&node, &volume, 30, 0);
        match is_fork {
            true => fork(&node, "child", 7),
            false => change(SnapshotChange::Take { id, name }),
        }
        overwrite(&node, &volume, 100, 30);
        node.sync(&volume, vec![data(100, &[1])]);
        assert!(collect(&node, &volume, Deletes::Really).held_objects > 1);
        let lists = store.counts().lists;
        assert_eq!((tidied(&node, &volume), store.counts().lists), (0, lists));
        if is_fork {
            let pins = store.keys().into_iter();
            let pins = pins.filter(|key| key.starts_with("nbd/a/pins/"));
            pins.for_each(|key| store.remove(&key));
            sleep(&node, 6 * 3600);
        } else {
            change(SnapshotChange::Drop { id });
        }
        assert!(tidied(&node, &volume) > 1);
    }
}

#[test]
fn what_dies_during_a_round_is_a_reason_for_the_next() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    overwrite(&node, &volume, 30, 0);
    let tidy = MaintenanceConfig::default();
    let round = volume.collect(&tidy, Deletes::Really);
    let round = overtaken(round, 1, || overwrite(&node, &volume, 30, 30));
    round.expect("it takes requests").expect("collected");
    assert!(tidied(&node, &volume) > 1);
}

#[test]
fn a_pin_that_cannot_be_read_leaves_no_marker_behind() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    overwrite(&node, &volume, 30, 0);
    store.set("nbd/a/pins/00", Bytes::from_static(b"no pin"));
    let round = async move {
        volume
            .collect(&MaintenanceConfig::default(), Deletes::Really)
            .await
    };
    node.world
        .run(round)
        .expect_err("what it holds is not known");
    assert!(!store.keys().iter().any(|key| key.contains('~')));
}

/// A killed process's in-flight publish takes effect during its successor's sweep.
#[test]
fn a_sweep_spares_what_a_publish_names_that_lands_late() {
    for steps in 0..1000 {
        let store = TestStore::default();
        let node = Node::new(1, &store, None);
        let volume = node.create("a");
        node.sync(&volume, vec![data(0, &[1])]);
        let again = node.open("a").expect("opens");
        again.resume(&Node::owner(1), Epoch(1)).expect("ours");
        let late = node.change(&volume, vec![node.upload(&volume, vec![data(1, &[2])])]);
        store.flawed(Flaw::AnswersLate);
        let swept = overtaken(again.sweep(Scope::All, Deletes::Really), steps, || {
            node.try_publish(&volume, &late).expect("it lands");
            let mut next = node.change(&again, Vec::new());
            next.ours = vec![late.nonce, next.nonce];
            drop(node.try_publish(&again, &next));
        });
        if swept.is_none() {
            return assert!(steps > 3, "it was overtaken at each of its requests");
        }
        let there = Node::new(2, &store, None);
        let read = there.read(&there.open("a").expect("opens"), 1, 1);
        assert!(read == page(2), "behind {steps} steps");
    }
    panic!("a sweep ends");
}

/// A chunk of the ledger is gone, or does not decode.
#[test]
fn a_lost_part_of_the_ledger_costs_space_and_nothing_else() {
    for is_damaged in [false, true] {
        let store = TestStore::default();
        let node = Node::new(1, &store, None);
        let volume = node.create("a");
        overwrite(&node, &volume, 60, 0);
        node.sync(&volume, vec![data(3, &[1])]);
        let chunks = volume.inner.state.borrow().map.ledger.chunks.clone();
        assert!(!chunks.is_empty());
        for chunk in chunks {
            let object = chunk.object.name();
            let key = object_key("a", "map", object.epoch, object.id);
            assert!(store.keys().contains(&key));
            if is_damaged {
                store.set(&key, Bytes::from_static(b"not a chunk"));
            } else {
                store.remove(&key);
            }
        }
        let mut snapshot = node.change(&volume, Vec::new());
        snapshot.snapshots = vec![SnapshotChange::Take {
            id: Id([9; 16]),
            name: "s".to_owned(),
        }];
        node.try_publish(&volume, &snapshot).expect("published");
        let before = node.read(&volume, 0, 70);
        overwrite(&node, &volume, 60, 60);
        let after = node.read(&volume, 0, 70);
        assert!(volume.inner.state.borrow().map.ledger.has_gaps);
        collect(&node, &volume, Deletes::Really);
        let swept = sweep(&node, &volume, Scope::All);
        assert_eq!(swept.kept_all, Some(KeptAll::HasGaps));
        let again = volume.clone();
        let repacked = async move { again.repack(&MaintenanceConfig::default().thorough()).await };
        node.world.run(repacked).expect("repacked");
        node.sync(&volume, vec![data(69, &[1])]);
        collect(&node, &volume, Deletes::Really);
        assert!(node.read(&volume, 0, 69) == after[..69 * 4096]);
        let mut detach = node.change(&volume, Vec::new());
        detach.state = Some(VolumeState::Detached);
        node.try_publish(&volume, &detach).expect("detached");
        let restore = Restore {
            snapshot: "s".to_owned(),
            id: Id([8; 16]),
            before: "before".to_owned(),
        };
        let bucket = node.bucket.clone();
        let restored = node
            .world
            .run(async move { Box::pin(bucket.restore("a", &restore)).await });
        restored.expect("restored");
        let restored = node.open("a").expect("opens");
        assert!(node.read(&restored, 0, 70) == before);
        take(&node, &restored, 1, None);
        overwrite(&node, &restored, 30, 200);
        collect(&node, &restored, Deletes::Really);
        assert!(node.read(&node.open("a").expect("opens"), 0, 70) == node.read(&restored, 0, 70));
    }
}
