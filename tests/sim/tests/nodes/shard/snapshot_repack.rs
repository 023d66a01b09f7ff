//! `gc run` frees the data that snapshots hold but do not read.

use std::collections::BTreeSet;

use world::Store;

use super::freeing_space::{requests, stored_bytes};
use super::shared_cache::{small_config, small_node};
use super::*;

const BLOCK: u64 = 8 * PAGE;
const BLOCKS: usize = 64;
const SNAPSHOTS_KEPT: u8 = 4;

/// The day on which each block was written.
type Content = [u8; BLOCKS];

/// What each export must read.
#[derive(Default)]
struct States(BTreeMap<String, Content>);

impl States {
    /// Writes all blocks on day 1, and an eighth on later days. A day ends with a snapshot.
    async fn run(&mut self, node: &Node, name: &str, days: std::ops::RangeInclusive<u8>) {
        let (device, head) = (node.connect(name).await.unwrap(), format!("{name}@HEAD"));
        for day in days {
            let content = self.0.entry(head.clone()).or_insert([0; BLOCKS]);
            for (at, written) in (0..).zip(content.iter_mut()) {
                if day == 1 || node.sim.chance(|it| it.below(8)) == 0 {
                    let data = vec![day; usize::try_from(BLOCK).unwrap()];
                    device
                        .write(at * BLOCK, data.into(), Fua::No)
                        .await
                        .unwrap();
                    *written = day;
                }
            }
            node.snapshot(name, &format!("day-{day}")).await;
            self.copy(&head, &format!("{name}@day-{day}"));
            let old = format!("day-{}", day.saturating_sub(SNAPSHOTS_KEPT));
            if self.0.remove(&format!("{name}@{old}")).is_some() {
                node.delete_snapshot(name, &old).await.unwrap();
            }
        }
    }

    fn copy(&mut self, from: &str, to: &str) {
        self.0.insert(to.to_owned(), self.0[from]);
    }

    fn stored_percent(&self, sim: &Sim) -> u64 {
        let blocks = BTreeSet::from_iter(self.0.values().flat_map(|it| it.iter().enumerate()));
        stored_bytes(sim) * 100 / (blocks.len() as u64 * BLOCK)
    }

    async fn verify(&self, sim: &Sim, host: &str) {
        let node = small_node(sim, host).await;
        for (name, content) in &self.0 {
            reads(&node.connect(name).await.unwrap(), content).await;
        }
        stop(&node).await;
    }
}

/// As the daemon does. Closing releases the readers' pins.
async fn stop(node: &Node) {
    node.shard.shutdown(Drain::Everything).await;
    node.shard.close().await;
}

async fn reads(device: &Device, content: &Content) {
    for (at, day) in (0..).zip(content) {
        let read = device.read(at * BLOCK, BLOCK).await.unwrap();
        assert!(read.iter().all(|it| it == day), "block {at}");
    }
}

async fn collect(node: &Node, name: &str) {
    drop(node.connect(name).await.unwrap());
    assert_eq!(gc(node, GcDocument::default()).await.error, None);
}

async fn fork_snapshot(node: &Node, states: &mut States, snapshot: &str, name: &str) {
    let wanted = MakeForkDocument {
        name: name.to_owned(),
        snapshot: Some(snapshot.to_owned()),
        ..MakeForkDocument::default()
    };
    node.try_fork("db", wanted).await.unwrap();
    states.copy(&format!("db@{snapshot}"), &format!("{name}@HEAD"));
}

#[test]
fn a_crash_at_any_step_loses_nothing_and_the_next_run_frees_the_space() {
    for seed in 0..30 {
        simulate(seed, |sim| async move {
            let (node, mut states) = (small_node(&sim, "a").await, States::default());
            states.run(&node, "db", 1..=12).await;
            assert!(states.stored_percent(&sim) > 140);
            let end = requests(&sim) + seed * 6;
            let run = Box::pin(gc(&node, GcDocument::default()));
            world::race::race(run, sim.until(|| requests(&sim) >= end)).await;
            let host = node.world.host();
            node.kill();
            states.verify(&sim, "b").await;
            let node = start_with(&sim, host, small_config("a")).await;
            collect(&node, "db").await;
            let percent = states.stored_percent(&sim);
            assert!(percent <= 115, "{percent}");
            states.verify(&sim, "c").await;
        });
    }
}

#[test]
fn a_fork_or_reader_that_begins_at_any_step_outlasts_its_snapshot() {
    for seed in 0..30 {
        simulate(seed, |sim| async move {
            let (node, other) = (small_node(&sim, "a").await, small_node(&sim, "b").await);
            let mut states = States::default();
            states.run(&node, "db", 1..=12).await;
            let (end, read) = (requests(&sim) + seed * 6, states.0["db@day-9"]);
            let meanwhile = Box::pin(async {
                sim.until(|| requests(&sim) >= end).await;
                fork_snapshot(&other, &mut states, "day-10", "fork").await;
                other.connect("db@day-9").await.unwrap()
            });
            let runs = Box::pin(async {
                while requests(&sim) < end + 100 {
                    collect(&node, "db").await;
                }
            });
            let (reader, ()) = join(meanwhile, runs).await;
            states.run(&node, "db", 13..=20).await;
            collect(&node, "db").await;
            reads(&reader, &read).await;
            states.verify(&sim, "c").await;
        });
    }
}

#[test]
fn a_repacked_snapshot_is_restored_and_repacked_again() {
    for seed in 0..4 {
        simulate(seed, |sim| async move {
            let (node, mut states) = (small_node(&sim, "a").await, States::default());
            states.run(&node, "db", 1..=12).await;
            collect(&node, "db").await;
            let wanted = RestoreDocument {
                snapshot: "day-10".to_owned(),
                before: Some("before".to_owned()),
                request_id: None,
            };
            node.restore("db", wanted).await.unwrap();
            states.copy("db@HEAD", "db@before");
            states.copy("db@day-10", "db@HEAD");
            stop(&node).await;
            let node = small_node(&sim, "b").await;
            for (days, reader) in [(13..=14, "c"), (15..=24, "d")] {
                states.run(&node, "db", days).await;
                collect(&node, "db").await;
                let percent = states.stored_percent(&sim);
                assert!(percent <= 115, "{percent}");
                states.verify(&sim, reader).await;
            }
        });
    }
}

/// `restored` is a fork of the purged `db`, and has run for eight days since.
async fn restored_into_a_fork(sim: &Sim) -> (Node, States) {
    let (node, mut states) = (small_node(sim, "a").await, States::default());
    states.run(&node, "db", 1..=12).await;
    fork_snapshot(&node, &mut states, "day-12", "restored").await;
    purge(&node, "db", None).await.unwrap();
    states.0.retain(|name, _| !name.starts_with("db@"));
    states.run(&node, "restored", 13..=20).await;
    (node, states)
}

#[test]
fn a_fork_with_snapshots_releases_its_purged_parent_in_one_run() {
    simulate(1, |sim| async move {
        let (node, states) = Box::pin(restored_into_a_fork(&sim)).await;
        collect(&node, "restored").await;
        let mut keys = sim.keys().into_iter();
        assert!(keys.all(|it| !it.starts_with("nbd/db/seg/")));
        let percent = states.stored_percent(&sim);
        assert!(percent <= 115, "{percent}");
        states.verify(&sim, "b").await;
    });
}

#[test]
fn a_parent_that_a_reader_has_kept_is_released_after_a_restart() {
    simulate(1, |sim| async move {
        let (node, states) = Box::pin(restored_into_a_fork(&sim)).await;
        let reader = node.connect("restored@day-17").await.unwrap();
        collect(&node, "restored").await;
        reads(&reader, &states.0["restored@day-17"]).await;
        drop(reader);
        stop(&node).await;
        let has_parent = || sim.keys().iter().any(|it| it.starts_with("nbd/db/seg/"));
        assert!(has_parent());
        collect(&small_node(&sim, "b").await, "restored").await;
        assert!(!has_parent());
        states.verify(&sim, "c").await;
    });
}

/// As with read-only credentials.
#[test]
fn a_reader_without_a_pin_follows_its_snapshot() {
    simulate(1, |sim| async move {
        let (node, other) = (small_node(&sim, "a").await, small_node(&sim, "b").await);
        let mut states = States::default();
        states.run(&node, "db", 1..=12).await;
        let reader = other.connect("db@day-9").await.unwrap();
        for key in sim.keys().iter().filter(|it| it.contains("/pins/")) {
            other.world.store().delete(key).await.unwrap();
        }
        collect(&node, "db").await;
        assert!(states.stored_percent(&sim) <= 115);
        reads(&reader, &states.0["db@day-9"]).await;
    });
}
