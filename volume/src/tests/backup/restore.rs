//! Restores from a copy, also of what the source has deleted.

use std::time::Duration;

use world::{UnixTime, World};

use super::*;

const DAY: Duration = Duration::from_secs(86_400);

fn restore(
    node: &Node,
    copy: &TestStore,
    (state, until): (&'static str, Option<UnixTime>),
    name: &'static str,
) -> Result<Vec<u8>, VolumeError> {
    let (copy, bucket) = (reader(copy).bucket, node.bucket.clone());
    node.world.run(async move {
        let source = Box::pin(Repair::open_copy(&copy, state, until)).await?;
        Box::pin(source.copy_into(&bucket, name, &|_| ())).await
    })?;
    content(&node.store, name)
}

fn wait(node: &Node, time: Duration) {
    let world = node.world.clone();
    node.world.run(async move { world.sleep(time).await });
}

#[test]
fn a_purged_volume_is_restored_until_its_time_is_over() {
    let (node, volume, target) = stores();
    publish(&node, &volume, 1, &[take(1, "first")]);
    overwrite(&node, &volume, 6, 0);
    let (first, older) = (
        content(&node.store, "a@first").unwrap(),
        content(&node.store, "a").unwrap(),
    );
    let options = BackupOptions {
        keep_deleted: Some(3 * DAY),
        ..BackupOptions::default()
    };
    back_up_as(&node, &target, options);
    let then = Some(node.world.unix_time());
    wait(&node, DAY);
    overwrite(&node, &volume, 12, 6);
    collect(&node, &volume, Deletes::Really);
    let last = content(&node.store, "a").unwrap();
    assert_eq!(failed(&node, &target), [""; 0]);
    wait(&node, DAY);
    purge(&node, &volume);
    assert_eq!(failed(&node, &target), [""; 0]);

    assert!(restore(&node, &target, ("a", then), "older").unwrap() == older);
    assert!(restore(&node, &target, ("a@first", None), "first").unwrap() == first);
    wait(&node, 2 * DAY);
    assert_eq!(failed(&node, &target), [""; 0]);
    let expired = restore(&node, &target, ("a", then), "expired").unwrap_err();
    assert!(matches!(expired, VolumeError::Invalid(_)), "{expired}");
    assert!(restore(&node, &target, ("a", None), "last").unwrap() == last);
    let taken = restore(&node, &target, ("a", None), "last").unwrap_err();
    assert!(matches!(taken, VolumeError::Exists { .. }), "{taken}");
    wait(&node, DAY);
    assert_eq!(failed(&node, &target), [""; 0]);
    assert_eq!(keys_in(&target, "nbd/a/"), ["nbd/a/root"]);
    assert_eq!(keys_in(&target, "backup-history/"), [""; 0]);
}

#[test]
fn a_restore_is_whole_or_absent_and_can_be_repeated_after_a_failure_at_any_write() {
    let (node, volume, target) = stores();
    overwrite(&node, &volume, 6, 0);
    fork(&node, "vm", 1);
    let expected = content(&node.store, "vm").unwrap();
    assert_eq!(failed(&node, &target), [""; 0]);
    for operation in ["create", "replace"] {
        for done in 0..100 {
            let live = Node::new(done + 5, &TestStore::default(), PASSWORD);
            let faults = vec![Fault::None; usize(done)].into_iter();
            live.store.fail(
                operation,
                faults.chain([Fault::Before(StoreErrorKind::Refused)]),
            );
            let first = restore(&live, &target, ("vm", None), "vm");
            live.store.heal();
            if let Ok(first) = first {
                assert!(done > 1 && first == expected);
                break;
            }
            live.open("vm").unwrap_err();
            let second = TestStore::default();
            assert_eq!(
                back_up_as(&live, &second, BackupOptions::default()).volumes,
                0
            );
            assert!(keys_in(&second, "nbd/vm/root").is_empty());
            assert!(restore(&live, &target, ("vm", None), "vm").unwrap() == expected);
        }
    }
    keys_in(&target, "nbd/a/seg/")
        .iter()
        .for_each(|it| target.remove(it));
    restore(&node, &target, ("vm", None), "damaged").unwrap_err();
    assert!(keys_in(&node.store, "nbd/damaged/").len() <= 1);
    assert!(
        !node
            .open("damaged")
            .is_ok_and(|it| it.root().state != VolumeState::Deleted)
    );
}

#[test]
fn a_backup_that_fails_at_any_write_leaves_the_previous_state_or_the_new_one() {
    for operation in ["create", "replace", "delete"] {
        for done in 0..12 {
            let (node, volume, target) = stores();
            overwrite(&node, &volume, 4, 0);
            let older = content(&node.store, "a").unwrap();
            assert_eq!(failed(&node, &target), [""; 0]);
            overwrite(&node, &volume, 8, 4);
            collect(&node, &volume, Deletes::Really);
            let newer = content(&node.store, "a").unwrap();
            let faults = vec![Fault::None; done].into_iter();
            target.fail(
                operation,
                faults.chain([Fault::After(StoreErrorKind::Refused)]),
            );
            drop(back_up(&node, &target));
            target.heal();
            assert!([&older, &newer].contains(&&content(&target, "a").unwrap()));
            assert_eq!(failed(&node, &target), [""; 0]);
            assert!(content(&target, "a").unwrap() == newer);
            assert_eq!(keys_in(&target, "nbd/"), keys_in(&node.store, "nbd/"));
        }
    }
}
