//! The shards of a server share their clean data.

use futures_util::future::join_all;
use glidefs::control::{Control, FormGroupDocument, GroupRequest, MemberRequest};
use glidefs::export::context::shard_map::ShardMap;
use glidefs::switchboard::Switchboard;

use super::*;

/// One node for each of these views, with a cache of 32 MiB.
async fn server(sim: &Sim, host: &str, views: &[ShardMap]) -> Vec<Node> {
    let mut shards = Vec::new();
    for (number, view) in views.iter().enumerate() {
        let mut config = config(host, 32, 1024);
        config.cache.dir.push(format!("shard-{number}"));
        config.siblings = view.clone();
        shards.push(Node::open(sim, sim.host(host), config).await.unwrap());
    }
    shards
}

async fn stop(sim: &Sim, shards: Vec<Node>) {
    for node in shards {
        node.shard.close().await;
        sim.kill(node.world.pid());
    }
}

#[test]
fn one_disk_uses_the_cache_of_all_shards() {
    simulate(1, |sim| async move {
        let shards = server(&sim, "a", &ShardMap::new(8)).await;
        let device = shards[0].connect("db").await;
        for mib in 0..128 {
            write(&device, mib * 256..(mib + 1) * 256, 1).await;
            sim.sleep(Duration::from_millis(50)).await;
        }
        for pass in 0..2 {
            let before = fetched(&sim);
            scan(&device, 0..128).await;
            assert!(
                fetched(&sim) - before <= 128 * MIB / 20,
                "pass {pass}: {}",
                fetched(&sim) - before
            );
        }
    });
}

#[test]
fn pages_that_are_overwritten_while_they_move_to_other_shards_stay_right() {
    for seed in 0..3 {
        simulate(seed, |sim| async move {
            let shards = server(&sim, "a", &ShardMap::new(3)).await;
            let device = shards[0].fill("db", 40).await;
            shards[0].fork("db", "old").await;
            let mut versions = [1; 40 * 8];
            for version in 2..600 {
                let frame = sim.chance(|it| it.index(versions.len()));
                write(&device, frame as u64 * 32..frame as u64 * 32 + 20, version).await;
                versions[frame] = version;
                if version % 50 == 0 {
                    shards[0].drain("db").await;
                }
            }
            for (first, version) in (0..).step_by(32).zip(versions) {
                read(&device, first..first + 20, version).await;
                read(&device, first + 20..first + 32, 1).await;
            }
            scan(&shards[1].connect("old").await, 0..40).await;
        });
    }
}

/// A migration's target has prepared and connected `root`, and possibly `data` on another shard, before the owner groups them.
#[test]
fn a_promote_never_leaves_a_client_on_the_prepared_export_of_another_shard() {
    for is_split in [false, true] {
        simulate(1, |sim| async move {
            let source = start(&sim, "a", 256).await;
            let shards = server(&sim, "b", &ShardMap::new(2)).await;
            let members = ["root", "data"].map(str::to_owned).to_vec();
            for name in &members {
                drop(source.fill(name, 1).await);
            }
            seconds(&sim, 1000).await;
            shards[0].prepare("root").await.unwrap();
            let guest = shards[0].connect("root").await;
            if is_split {
                shards[1].prepare("data").await.unwrap();
            }
            let wanted = FormGroupDocument {
                name: "vm".to_owned(),
                members,
                request_id: None,
            };
            let request = |reply| Request::Group(GroupRequest::Form(wanted, reply));
            source.control.ask(request).await.unwrap();
            seconds(&sim, 30).await;
            write(&source.connect("root").await, 0..64, 2).await;
            source.drain("root").await;

            let promote = async |shard: &Node, name| {
                let how = PromoteDocument {
                    generation: Some(1),
                    ..PromoteDocument::default()
                };
                shard
                    .ask(name, |name, reply| Request::Promote(name, how, reply))
                    .await
                    .is_ok()
            };
            assert!(shards[1].prepare("data").await.is_err());
            assert!(!promote(&shards[1], "data").await);
            assert_eq!(promote(&shards[0], "root").await, !is_split);
            if !is_split {
                read(&guest, 0..64, 2).await;
                write(&guest, 0..1, 3).await;
            }
        });
    }
}

/// The bytes that forks fetch while they all read their image on a new server.
async fn boot_forks(sim: &Sim, origin: &Node, count: usize) -> u64 {
    let names = Vec::from_iter((0..count).map(|it| format!("vm-{count}-{it}")));
    for name in &names {
        origin.fork("image", name).await;
    }
    let shards = server(sim, &format!("host-{count}"), &ShardMap::new(8)).await;
    let before = fetched(sim);
    let boots = names.iter().zip(shards.iter().cycle());
    join_all(boots.map(async |(name, node)| scan(&node.connect(name).await, 0..24).await)).await;
    fetched(sim) - before
}

#[test]
fn concurrent_forks_fetch_their_image_once() {
    for has_boot_object in [false, true] {
        simulate(1, |sim| async move {
            let origin = start(&sim, "origin", 256).await;
            let device = origin.fill("image", 24).await;
            scan(&device, 0..12 * u64::from(has_boot_object)).await;
            drop(device);
            origin.detach("image").await;
            let (one, many) = (
                boot_forks(&sim, &origin, 1).await,
                boot_forks(&sim, &origin, 32).await,
            );
            assert!(
                many * 10 <= one * 11,
                "{many} against {one}; boot object: {has_boot_object}"
            );
        });
    }
}

#[test]
fn a_fork_reads_what_its_parent_wrote_on_another_shard() {
    simulate(1, |sim| async move {
        let shards = server(&sim, "a", &ShardMap::new(2)).await;
        let parent = shards[0].fill("image", 8).await;
        shards[0].fork("image", "vm").await;
        write(&parent, 0..1, 2).await;
        let (device, before) = (shards[1].connect("vm").await, fetched(&sim));
        scan(&device, 0..8).await;
        // The overwritten frame, and those in the chunk that has the unpublished write.
        assert!(
            fetched(&sim) - before < 2 * MIB,
            "{}",
            fetched(&sim) - before
        );
    });
}

#[test]
fn a_volume_that_joins_a_group_on_another_shard_stays_cached() {
    simulate(1, |sim| async move {
        let views = ShardMap::new(2);
        let shards = server(&sim, "a", &views).await;
        let _root = shards[0].fill("root", 1).await;
        drop(shards[1].fill("data", 8).await);
        let (control, requests) = Control::new();
        let board = Switchboard::new(
            shards.iter().map(|it| it.control.clone()).collect(),
            views[0].clone(),
        );
        sim.spawn(async move { board.serve(requests).await });
        let wanted = serde_json::from_value(serde_json::json!({"with": ["data"]})).unwrap();
        let regroup = |reply| MemberRequest::Regroup(wanted, reply).about("root".to_owned());
        control.ask(regroup).await.unwrap();
        seconds(&sim, 2).await;
        let device = shards[0].connect("data").await;
        assert_eq!(shards[0].misses("data", scan(&device, 0..8)).await, 0);
    });
}

#[test]
fn logs_that_were_filled_separately_serve_every_shard() {
    simulate(1, |sim| async move {
        let origin = start(&sim, "origin", 256).await;
        let _image = origin.fill("image", 12).await;
        let apart = server(&sim, "a", &[ShardMap::none(), ShardMap::none()]).await;
        scan(&apart[1].connect("image").await, 0..12).await;
        seconds(&sim, 1).await;
        stop(&sim, apart).await;

        let shards = server(&sim, "a", &ShardMap::new(2)).await;
        let (device, before) = (shards[0].connect("image").await, fetched(&sim));
        scan(&device, 0..12).await;
        // A restart loses the fill chunk that was open.
        assert!(fetched(&sim) - before <= MIB, "{}", fetched(&sim) - before);
    });
}

#[test]
fn pages_that_are_hot_for_another_shard_outlast_a_scan() {
    simulate(1, |sim| async move {
        let origin = start(&sim, "origin", 256).await;
        let _open = [origin.fill("db", 12).await, origin.fill("bulk", 160).await];
        let shards = server(&sim, "a", &ShardMap::new(2)).await;
        let device = shards[0].connect("db").await;
        for _ in 0..3 {
            scan(&device, 0..12).await;
            seconds(&sim, 1).await;
        }
        scan(&shards[1].connect("bulk").await, 0..160).await;
        assert_eq!(shards[0].misses("db", scan(&device, 0..12)).await, 0);
    });
}
