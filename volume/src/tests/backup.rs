//! Copies to a second store.

mod busy;
mod damage;
mod repacked;
mod restore;

use super::collect::{collect, compact_all, fork, overwrite};
use super::snapshots::{publish, take};
use super::*;

fn back_up_as(node: &Node, target: &TestStore, options: BackupOptions) -> BackupReport {
    let (bucket, target) = (node.bucket.clone(), target.clone());
    let backup = async move { Box::pin(bucket.back_up_as(&target, &options, &|_| ())).await };
    node.world.run(backup).expect("both stores work")
}

/// The states that a backup reports.
fn failed(node: &Node, target: &TestStore) -> Vec<String> {
    let report = back_up_as(node, target, BackupOptions::default());
    report.failed.into_keys().collect()
}

fn keys_in(store: &TestStore, directory: &str) -> Vec<String> {
    let keys = store.keys().into_iter();
    keys.filter(|it| it.starts_with(directory)).collect()
}

/// The first hundred pages of `VOLUME` or `VOLUME@SNAPSHOT`, read without writing to the store.
fn content(store: &TestStore, state: &'static str) -> Result<Vec<u8>, VolumeError> {
    let node = reader(store);
    let bucket = node.bucket.clone();
    let volume = node.world.run(async move {
        match state.split_once('@') {
            Some((name, snapshot)) => {
                let found = Box::pin(bucket.open_snapshot(name, snapshot)).await?;
                found.ok_or_else(|| VolumeError::Invalid("no such snapshot".to_owned()))
            }
            None => Box::pin(bucket.open_volume(state)).await,
        }
    })?;
    node.try_read(&volume, PageRange::new(0, 100))
}

fn reader(store: &TestStore) -> Node {
    let world = TestWorld::new(99);
    let metered = Metered::new(world.clone(), store.clone());
    let bucket = world.run(Bucket::open_to_read(
        world.clone(),
        metered,
        config(PASSWORD),
    ));
    Node {
        bucket: bucket.expect("it has a keyring"),
        store: store.clone(),
        world,
    }
}

const PASSWORD: Option<&str> = Some("secret");

/// A source with the volume `a`, and an empty target.
fn stores() -> (Node, Volume<TestWorld>, TestStore) {
    let node = Node::new(1, &TestStore::default(), PASSWORD);
    let volume = node.create("a");
    (node, volume, TestStore::default())
}

fn purge(node: &Node, volume: &Volume<TestWorld>) {
    let mut change = node.change(volume, Vec::new());
    change.state = Some(VolumeState::Detached);
    let (root, bucket) = (
        node.try_publish(volume, &change).expect("detached"),
        node.bucket.clone(),
    );
    let purged = node.world.run(async move {
        Box::pin(bucket.entomb(&root.name, root.volume)).await?;
        Box::pin(bucket.bury(&root.name, &|_| ())).await
    });
    purged.expect("purged");
}

fn back_up(node: &Node, target: &TestStore) -> Result<BackupReport, VolumeError> {
    let (bucket, target) = (node.bucket.clone(), target.clone());
    node.world
        .run(async move { Box::pin(bucket.back_up(&target, &|_| ())).await })
}

#[test]
fn a_backup_is_incremental_and_never_overwrites_a_store_in_use() {
    let (source, target) = (TestStore::default(), TestStore::default());
    let node = Node::new(1, &source, Some("secret"));
    let volume = node.create("a");
    for stamp in 1..=3 {
        publish(&node, &volume, stamp, &[]);
        assert_eq!(back_up(&node, &target).unwrap().copied_objects, 1);
    }
    assert!(
        back_up(&node, &source)
            .unwrap_err()
            .to_string()
            .contains("other data")
    );
    source
        .keys()
        .iter()
        .filter(|it| it.starts_with("nbd/"))
        .for_each(|it| source.remove(it));
    assert_eq!(back_up(&node, &target).unwrap().deleted_objects, 0);

    let restored = Node::new(2, &target, Some("secret"));
    let copy = restored.open("a").unwrap();
    assert_eq!(copy.root().owner, None);
    assert!(restored.read(&copy, 0, 1) == page(3));
    restored.create("b");
    assert!(
        back_up(&node, &target)
            .unwrap_err()
            .to_string()
            .contains("a server has changed")
    );
}

#[test]
fn neither_another_store_nor_a_restored_copy_overwrites_a_backup() {
    let [source, target, drill, other] = std::array::from_fn(|_| TestStore::default());
    let node = Node::new(1, &source, None);
    node.create("a");
    back_up(&node, &target).unwrap();
    back_up(&node, &drill).unwrap();
    for store in [drill, other] {
        assert!(
            back_up(&Node::new(2, &store, None), &target)
                .unwrap_err()
                .to_string()
                .contains("another store")
        );
    }
}

#[test]
fn a_backup_follows_changes_of_membership() {
    let ((_source, node, first), target) = (groups::grouped(None), TestStore::default());
    let copied_groups = || {
        assert_eq!(back_up(&node, &target).unwrap().volumes, 2);
        let bucket = Node::new(2, &target, None).bucket;
        let all = node
            .world
            .run(async move { Box::pin(bucket.groups_after(None, 9)).await })
            .unwrap();
        Vec::from_iter(
            all.iter()
                .filter(|it| it.state == GroupState::Formed)
                .map(|it| it.id),
        )
    };
    assert_eq!(copied_groups(), [first.id]);
    groups::dissolve(&node, first.id).unwrap();
    let second = groups::form(&node, 2).unwrap();
    assert_eq!(copied_groups(), [second.id]);
    groups::dissolve(&node, second.id).unwrap();
    assert_eq!(copied_groups(), []);
}
