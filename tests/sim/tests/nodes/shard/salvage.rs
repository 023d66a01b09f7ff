//! A fenced node reports all of its unpublished writes, because an orchestrator saves only those that it is told of.

use glidefs::control::Control;
use glidefs::export::context::shard_map::ShardMap;
use glidefs::switchboard::Switchboard;

use super::regroup::regroup;
use super::*;

#[test]
fn an_earlier_volume_of_the_same_name_does_not_hide_unpublished_writes() {
    // The seed decides the order of the two volumes' IDs.
    for seed in 0..8 {
        simulate(seed, |sim| async move {
            let (a, b) = (start(&sim, "a").await, start(&sim, "b").await);
            write(&a.connect("vm").await.expect("created"), 0, 1).await;
            a.drain("vm").await;
            b.force("vm").await;
            purge(&b, "vm", None).await.expect("purged");
            a.kill();

            let a = start(&sim, "a").await;
            a.put("vm", 1.0).await.expect("created anew");
            let device = a.connect("vm").await.expect("opened");
            write(&device, 0, 2).await;
            device.flush().await.expect("flushed");
            a.kill();
            b.force("vm").await;

            let a = start(&sim, "a").await;
            a.try_drain("vm").await.expect_err("fenced");
            let (listed, salvage) = (a.control.ask(Request::List).await, a.salvage().await);
            let ([listed], [salvage]) = (&listed.expect("listed")[..], &salvage[..]) else {
                panic!("seed {seed}: expected one export and one salvage");
            };
            assert_eq!(listed.volume, salvage.id, "seed {seed}");
            assert!(listed.has_unpublished(), "seed {seed}");
        });
    }
}

#[test]
fn every_member_has_salvage_as_soon_as_its_group_is_fenced() {
    const MEMBERS: [&str; 3] = ["log", "table", "index"];
    for seed in 0..8 {
        simulate(seed, |sim| async move {
            let (a, b) = (start(&sim, "a").await, start(&sim, "b").await);
            let mut devices = Vec::new();
            for name in MEMBERS {
                devices.push(a.connect(name).await.expect("created"));
            }
            regroup(&a, &MEMBERS).await.expect("grouped");
            sim.set_store_outage(Some(a.world.host()), true);
            for device in &devices {
                write(device, 0, 1).await;
            }
            b.force("log").await;
            sim.set_store_outage(Some(a.world.host()), false);

            while a.get("log").await.role != "fenced" {
                sim.sleep(Duration::from_micros(100)).await;
            }
            // Without clients, the fenced exports close.
            if seed % 2 == 1 {
                devices.clear();
            }
            let salvage = a.salvage().await;
            assert_eq!(salvage.len(), MEMBERS.len(), "seed {seed}: {salvage:?}");
            for member in &salvage {
                let data = a.salvage_data(&member.id, 0, 4096).await;
                assert_eq!(data.expect("read"), page(1));
            }
        });
    }
}

/// The two shards of the server `a`, and its control API.
async fn two_shards(sim: &Sim) -> (Vec<Node>, Control) {
    let (views, mut shards) = (ShardMap::new(2), Vec::new());
    for (number, view) in views.iter().enumerate() {
        let mut config = config(None);
        config.cache.dir.push(format!("shard-{number}"));
        config.siblings = view.clone();
        shards.push(start_with(sim, sim.host("a"), config).await);
    }
    let controls = shards.iter().map(|it| it.control.clone()).collect();
    let board = Switchboard::new(controls, views[0].clone());
    let (control, requests) = Control::new();
    sim.spawn(async move { board.serve(requests).await });
    (shards, control)
}

const DISKS: [&str; 2] = ["root", "data"];

/// Another node takes both disks and groups them. It keeps them while the returned client is connected.
async fn take_as_group(sim: &Sim) -> Device {
    let b = start(sim, "b").await;
    for name in DISKS {
        b.force(name).await;
    }
    regroup(&b, &DISKS).await.expect("grouped");
    b.connect("root").await.expect("opened")
}

/// `root` is released on the first shard and `data` is open on the second, when another node takes both. Returns the old
/// client of `data` and the new one of `root`.
async fn group_elsewhere(sim: &Sim, shards: &[Node], is_dirty: bool) -> (Device, Device) {
    drop(shards[0].connect("root").await.expect("created"));
    let release = |name, reply| Request::Delete(name, DeleteQuery::default(), reply);
    shards[0].ask("root", release).await.expect("released");
    let guest = shards[1].connect("data").await.expect("created");
    sim.set_store_outage(Some(shards[1].world.host()), true);
    if is_dirty {
        write(&guest, 0, 1).await;
    }
    let successor = take_as_group(sim).await;
    sim.set_store_outage(Some(shards[1].world.host()), false);
    (guest, successor)
}

async fn discard(server: &Control, name: &str) {
    let how = DeleteQuery {
        accept_loss: true,
        ..DeleteQuery::default()
    };
    let deleted = server.ask(|reply| Request::Delete(name.into(), how, reply));
    deleted.await.expect("deleted");
}

/// Opens `root`, and with it the group, on the first shard. Returns whether it is open.
async fn open_group(shard: &Node, way: &str) -> bool {
    let prepare = |name, reply| Request::Prepare(name, PrepareDocument::default(), reply);
    let how = PromoteDocument {
        force: true,
        expected_epoch: Some(shard.get("root").await.epoch),
        ..PromoteDocument::default()
    };
    let promote = |name, reply| Request::Promote(name, how, reply);
    match way {
        "connect" => shard.connect("root").await.is_ok(),
        "prepare" => shard.ask("root", prepare).await.is_ok(),
        _ => shard.ask("root", promote).await.is_ok(),
    }
}

#[test]
fn salvage_can_be_found_and_dropped_after_its_volume_joins_a_group_of_another_shard() {
    for way in ["connect", "prepare", "promote"] {
        // After a minute, the second shard has noticed by itself that it is fenced.
        for (seed, pause) in (0..4).zip([0, 60].into_iter().cycle()) {
            simulate(seed, move |sim| async move {
                let (shards, a) = two_shards(&sim).await;
                let (guest, _successor) = group_elsewhere(&sim, &shards, true).await;
                drop(guest);
                sim.sleep(Duration::from_secs(pause)).await;
                let was_opened = open_group(&shards[0], way).await;

                let drained = a.ask(|reply| Request::Drain("data".into(), reply)).await;
                let salvage = a.ask(Request::Salvage).await.expect("listed");
                assert_eq!(salvage.len(), 1, "{way}, seed {seed}: {drained:?}");
                let data = a.ask(|it| Request::SalvageData(salvage[0].id.clone(), 0, 4096, it));
                assert_eq!(data.await.expect("read"), page(1));

                discard(&a, "data").await;
                let salvage = a.ask(Request::Salvage).await.expect("listed");
                assert!(salvage.is_empty(), "{way}, seed {seed}: {salvage:?}");
                assert!(!was_opened, "{way}, seed {seed}: salvage closes a group");
                assert!(open_group(&shards[0], way).await, "{way}, seed {seed}");
            });
        }
    }
}

#[test]
fn a_member_that_moves_to_another_shard_accepts_no_more_writes_on_the_old_one() {
    for (seed, way) in (0..).zip(["connect", "prepare", "promote"]) {
        simulate(seed, move |sim| async move {
            let (shards, a) = two_shards(&sim).await;
            let (guest, _successor) = group_elsewhere(&sim, &shards, false).await;
            assert!(open_group(&shards[0], way).await, "{way}");
            let written = guest.write(0, page(1), Fua::No).await;
            assert!(written.is_err(), "{way}");
            assert!(a.ask(Request::Salvage).await.expect("listed").is_empty());
        });
    }
}

/// As an orchestrator does on a node that returns: it drains every disk, and then saves and drops their salvage.
#[test]
fn a_restarted_server_drops_the_salvage_of_disks_that_were_grouped_meanwhile() {
    for seed in 0..8 {
        simulate(seed, |sim| async move {
            let (shards, _) = two_shards(&sim).await;
            for (shard, name) in shards.iter().zip(DISKS) {
                let device = shard.connect(name).await.expect("created");
                write(&device, 0, 1).await;
                device.flush().await.expect("flushed");
            }
            shards.into_iter().for_each(Node::kill);
            let _successor = take_as_group(&sim).await;

            let (_shards, a) = two_shards(&sim).await;
            for name in DISKS {
                let drained = a.ask(|reply| Request::Drain(name.into(), reply)).await;
                let error = drained.expect_err("fenced");
                assert_eq!(error.kind, ControlErrorKind::Conflict, "{error:?}");
            }
            let salvage = a.ask(Request::Salvage).await.expect("listed");
            assert_eq!(salvage.len(), DISKS.len(), "seed {seed}: {salvage:?}");
            for name in DISKS {
                discard(&a, name).await;
            }
            let salvage = a.ask(Request::Salvage).await.expect("listed");
            assert!(salvage.is_empty(), "seed {seed}: {salvage:?}");
        });
    }
}
