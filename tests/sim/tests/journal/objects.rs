//! The journal of `store` durability (rule 52).

use std::time::Duration;

use futures_util::future::join_all;
use glidefs::control::{
    DurabilityLevel, EndGroupQuery, FormatsDocument, GroupRequest, PlacementRequest,
    PromoteDocument, Request,
};
use glidefs::export::journal::JournalConfig;
use glidefs_nbd::device::{BlockDevice, Fua};
use world::race::race;
use world::sim::{Crash, Sim};

use super::{Device, MINUTE, Node, commits, content, simulate};

const SECOND: Duration = Duration::from_secs(1);

async fn node(sim: &Sim, name: &str) -> Node {
    Node::start(sim, name, &JournalConfig::default()).await
}

/// A node whose journal has the last write, of 2.
async fn journaling(sim: &Sim) -> (Node, Device) {
    let owner = node(sim, "owner").await;
    let data = owner.connect("data").await;
    owner.set(DurabilityLevel::Store).await;
    assert!(commits(sim, &data, 1).await);
    sim.sleep(MINUTE).await;
    assert!(commits(sim, &data, 2).await);
    assert_eq!((format(sim), batches(sim).len()), (5, 1));
    (owner, data)
}

fn format(sim: &Sim) -> u8 {
    sim.object("nbd/data/root").unwrap()[8]
}

fn keys(sim: &Sim) -> Vec<String> {
    sim.keys()
        .into_iter()
        .filter(|it| it.starts_with("journal/"))
        .collect()
}

/// Leaves out markers and fences.
fn batches(sim: &Sim) -> Vec<String> {
    keys(sim)
        .into_iter()
        .filter(|it| sim.object(it).unwrap().len() > 16)
        .collect()
}

async fn first_byte(node: &Node) -> u8 {
    content(&[node.connect("data").await]).await[0]
}

async fn level(node: &Node, name: &str) -> DurabilityLevel {
    let request = |reply| {
        Request::Placement(PlacementRequest::DurabilityLevel(
            name.to_owned(),
            None,
            reply,
        ))
    };
    node.control.ask(request).await.unwrap().durability
}

#[test]
fn a_flush_is_one_small_write_and_concurrent_ones_do_not_wait_for_each_other() {
    simulate(1, async |sim, _| {
        let (_owner, data) = journaling(&sim).await;
        let before = sim.store_stats();
        for _ in 0..5 {
            data.write(0, vec![3; 4096].into(), Fua::Yes).await.unwrap();
        }
        let after = sim.store_stats();
        assert_eq!(
            (after.creates, after.replaces),
            (before.creates + 5, before.replaces)
        );
        assert!(after.bytes_in - before.bytes_in < 5 * 4500);

        let staggered = (0..16u32).map(async |page| {
            sim.sleep(Duration::from_micros(1) * page).await;
            data.write(u64::from(page) * 4096, vec![7; 4096].into(), Fua::Yes)
                .await
                .unwrap();
        });
        Box::pin(join_all(staggered)).await;
        assert!(sim.store_stats().creates - after.creates <= 16);
        sim.sleep(MINUTE).await;
        assert_eq!(batches(&sim), [""; 0]);
    });
}

#[test]
fn a_paused_writer_acknowledges_nothing_after_a_takeover_and_its_cleanup() {
    for seed in 0..8 {
        simulate(seed, async |sim, _| {
            let (owner, data) = journaling(&sim).await;
            sim.pause(owner.host);
            let next = node(&sim, "next").await;
            next.take_over(1).await.unwrap();
            assert!(commits(&sim, &next.connect("data").await, 3).await);
            next.detach("data").await;
            sim.sleep(60 * MINUTE).await;
            assert_eq!(batches(&sim), [""; 0]);

            let flush = commits(&sim, &data, 4);
            sim.resume(owner.host);
            assert!(!flush.await);
            assert_eq!(first_byte(&next).await, 3);
        });
    }
}

#[test]
fn a_takeover_overtakes_a_writer_that_never_pauses() {
    for seed in 0..12 {
        simulate(seed, async |sim, _| {
            let (_owner, data) = journaling(&sim).await;
            let next = node(&sim, "next").await;
            let writers = join_all((0..8).map(async |sector| {
                let mut acknowledged = 0;
                for byte in 1..=u8::MAX {
                    let write =
                        Box::pin(data.write(sector * 512, vec![byte; 512].into(), Fua::Yes));
                    if write.await.is_err() {
                        break;
                    }
                    acknowledged = byte;
                }
                acknowledged
            }));
            let (acknowledged, taken) =
                Box::pin(futures_util::future::join(writers, next.take_over(1))).await;
            taken.unwrap();
            let found = content(&[next.connect("data").await]).await;
            for (acknowledged, found) in acknowledged.into_iter().zip(found) {
                assert!(acknowledged <= found && acknowledged < u8::MAX);
            }
        });
    }
}

#[test]
fn a_takeover_succeeds_if_the_owner_deletes_its_journal_meanwhile() {
    for (seed, reads) in (0..4).flat_map(|seed| (1..=3).map(move |reads| (seed, reads))) {
        simulate(seed, async move |sim, _| {
            let next = node(&sim, "next").await;
            let (owner, _data) = journaling(&sim).await;
            let paused_at = sim.store_stats().gets + reads;
            let drain = async {
                while sim.store_stats().gets < paused_at {
                    sim.sleep(Duration::from_micros(10)).await;
                }
                sim.pause(next.host);
                let request = |reply| Request::Drain("data".to_owned(), reply);
                // It fails if the takeover has come first.
                drop(owner.control.ask(request).await);
                sim.sleep(SECOND).await;
                sim.resume(next.host);
            };
            let (taken, ()) = Box::pin(futures_util::future::join(next.take_over(1), drain)).await;
            taken.unwrap();
            assert_eq!(first_byte(&next).await, 2);
        });
    }
}

#[test]
fn a_takeover_without_the_whole_journal_needs_consent() {
    for damage in ["no url", "emptied", "flipped", "gap", "long gap"] {
        simulate(2, async move |sim, _| {
            let (owner, data) = journaling(&sim).await;
            for byte in 3..16 {
                data.write(0, vec![byte; 512].into(), Fua::Yes)
                    .await
                    .unwrap();
            }
            sim.crash(owner.host, Crash::Power);
            let first = &batches(&sim)[0];
            match damage {
                "emptied" => assert!(keys(&sim).iter().all(|key| sim.delete_object(key))),
                "flipped" => {
                    assert!(
                        sim.corrupt(first, &world::sim::Corruption::FlipBit { at: 90, bit: 1 })
                    );
                }
                "long gap" => assert!(batches(&sim)[..10].iter().all(|key| sim.delete_object(key))),
                "gap" => assert!(sim.delete_object(first)),
                _ => {}
            }
            let next =
                Node::start_with(&sim, "next", &JournalConfig::default(), damage != "no url").await;
            for generation in 1..=2 {
                let refusal = next.take_over(generation).await.expect_err(damage).message;
                assert!(refusal.contains("--without-journal"), "{damage}: {refusal}");
            }
            let how = PromoteDocument {
                generation: Some(3),
                ..PromoteDocument::default()
            };
            let request = |reply| {
                Request::Placement(PlacementRequest::PromoteWithoutJournal(
                    "data".to_owned(),
                    how,
                    reply,
                ))
            };
            next.control.ask(request).await.unwrap();
            assert_eq!(first_byte(&next).await, 1, "{damage}");
        });
    }
}

#[test]
fn a_drain_and_a_detach_leave_the_released_format_and_no_journal() {
    simulate(1, async |sim, _| {
        let (owner, data) = journaling(&sim).await;
        owner
            .control
            .ask(|reply| Request::Drain("data".to_owned(), reply))
            .await
            .unwrap();
        assert_eq!(format(&sim), 4);
        sim.sleep(MINUTE).await;
        assert_eq!((format(&sim), keys(&sim)), (4, vec![]));
        assert!(commits(&sim, &data, 3).await);
        sim.sleep(MINUTE).await;
        assert_eq!(format(&sim), 5);
        drop(data);
        owner.detach("data").await;
        assert_eq!((format(&sim), keys(&sim)), (4, vec![]));
    });
}

#[test]
fn a_placed_export_has_no_journal_until_every_node_can_replay_it() {
    simulate(1, async |sim, _| {
        let owner = node(&sim, "owner").await;
        owner.create(&sim, &["data"]).await;
        owner.take_over(1).await.unwrap();
        owner.set(DurabilityLevel::Store).await;
        let data = owner.connect("data").await;
        for root in [4, 5] {
            let formats: FormatsDocument =
                serde_json::from_value(serde_json::json!({ "root": root })).unwrap();
            owner
                .control
                .ask(|reply| Request::Placement(PlacementRequest::AllowFormats(formats, reply)))
                .await
                .unwrap();
            assert!(commits(&sim, &data, root).await);
            sim.sleep(MINUTE).await;
            assert_eq!(format(&sim), root);
        }
    });
}

#[test]
fn bulk_writes_bypass_the_journal_and_later_flushes_still_hold() {
    for seed in 0..8 {
        simulate(seed, async |sim, _| {
            let (owner, data) = journaling(&sim).await;
            data.write(0, vec![3; 24 << 20].into(), Fua::No)
                .await
                .unwrap();
            assert!(commits(&sim, &data, 4).await);
            let journaled: usize = batches(&sim)
                .iter()
                .map(|it| sim.object(it).unwrap().len())
                .sum();
            assert!(journaled < 12 << 20, "{journaled}");
            assert!(commits(&sim, &data, 5).await);
            sim.crash(owner.host, Crash::Power);
            let next = node(&sim, "next").await;
            next.take_over(1).await.unwrap();
            let found = next.connect("data").await.read(0, 24 << 20).await.unwrap();
            assert!(found[..512] == [5; 512] && found[512..].iter().all(|it| *it == 3));
        });
    }
}

#[test]
fn a_restart_under_another_host_name_keeps_the_writes_and_records_the_name() {
    simulate(1, async |sim, _| {
        let (owner, data) = journaling(&sim).await;
        data.write(0, vec![3; 512].into(), Fua::No).await.unwrap();
        sim.crash(owner.host, Crash::Process);
        let renamed = node(&sim, "owner/new").await;
        assert_eq!(first_byte(&renamed).await, 3);
        let root = |reply| Request::Placement(PlacementRequest::Root("data".to_owned(), reply));
        assert_eq!(
            renamed.control.ask(root).await.unwrap().owner_host.unwrap(),
            "owner/new"
        );
    });
}

#[test]
fn a_request_without_a_response_is_repeated_early() {
    simulate(1, async |sim, _| {
        let (_owner, data) = journaling(&sim).await;
        sim.set_store_silence(Some(30 * SECOND));
        sim.set_store_outage(None, true);
        let mut flush = Box::pin(commits(&sim, &data, 3));
        race(&mut flush, sim.sleep(Duration::from_millis(20))).await;
        sim.set_store_silence(None);
        sim.set_store_outage(None, false);
        let began = sim.now();
        assert!(flush.await);
        assert!(sim.now() - began < SECOND);
    });
}

#[test]
fn a_member_that_leaves_a_group_has_its_own_durability() {
    simulate(1, async |sim, _| {
        let (owner, data) = journaling(&sim).await;
        drop(data);
        owner.create(&sim, &["data", "wal"]).await;
        let wal = owner.connect("wal").await;
        assert!(commits(&sim, &wal, 1).await);
        sim.sleep(MINUTE).await;
        assert_eq!(level(&owner, "wal").await, DurabilityLevel::Store);
        drop(wal);
        let end = |reply| {
            Request::Group(GroupRequest::End(
                "db".to_owned(),
                EndGroupQuery::default(),
                reply,
            ))
        };
        owner.control.ask(end).await.unwrap();
        sim.sleep(MINUTE).await;
        let _devices = (owner.connect("data").await, owner.connect("wal").await);
        assert_eq!(level(&owner, "data").await, DurabilityLevel::Store);
        assert_eq!(level(&owner, "wal").await, DurabilityLevel::Local);
    });
}
