//! The scrub finds damage in the store, and the owner heals it from its cache.

use std::cell::RefCell;

use glidefs::control::{PlacementRequest, ScrubDocument};
use glidefs::scrub::{self, ScrubSchedule};
use glidefs_volume::{Bucket, Metered, Repair};
use world::sim::{Corruption, SimWorld};

use super::*;

const DAY: Duration = Duration::from_secs(86_400);
const BYTES_PER_S: u64 = 64 << 10;

fn segments(sim: &Sim, name: &str) -> Vec<String> {
    let directory = format!("nbd/{name}/seg/");
    let keys = sim.keys().into_iter();
    keys.filter(|it| it.starts_with(&directory)).collect()
}

/// Starts a process that scrubs, and returns the status that it last saw.
async fn scrubber(sim: &Sim, host: &str) -> (SimWorld, Rc<RefCell<ScrubDocument>>) {
    let (world, status) = (
        sim.process(sim.host(host)),
        Rc::<RefCell<ScrubDocument>>::default(),
    );
    let store = Metered::new(world.clone(), world.store());
    let bucket = Bucket::open(world.clone(), store, config(None).bucket);
    let (bucket, shown) = (Box::pin(bucket).await.unwrap(), Rc::clone(&status));
    world.spawn(async move {
        let show = |it: &ScrubDocument| drop(shown.replace(it.clone()));
        Box::pin(scrub::run(
            &bucket,
            ScrubSchedule::new(DAY / 2, BYTES_PER_S),
            &show,
        ))
        .await;
    });
    (world, status)
}

async fn heal(node: &Node, name: &str, objects: &[String]) {
    let wanted = serde_json::from_value(serde_json::json!({ "objects": objects })).unwrap();
    let request = |name, reply| Request::Placement(PlacementRequest::Heal(name, wanted, reply));
    node.ask(name, request).await.unwrap();
}

#[test]
fn another_server_finishes_a_scrub_and_a_repair_clears_its_finding() {
    simulate(1, |sim| async move {
        let (node, mut devices) = (start(&sim, "a").await, Vec::new());
        for name in ["one", "two", "zeta"] {
            devices.push(node.connect(name).await.unwrap());
            for page_no in 0..10 {
                write(devices.last().unwrap(), page_no, 1).await;
                node.drain(name).await;
            }
        }
        let lost = segments(&sim, "zeta");
        assert!(sim.corrupt(&lost[0], &Corruption::Truncate { len: 3 }));
        let (first, seen) = scrubber(&sim, "b").await;
        sim.sleep(Duration::from_secs(5)).await;
        let (_second, status) = scrubber(&sim, "c").await;
        sim.sleep(Duration::from_secs(65)).await;
        let (after, read_bytes) = (seen.borrow().after.clone(), seen.borrow().read_bytes);
        assert!(
            read_bytes > 0 && after.is_some_and(|it| it != "zeta"),
            "the rate is limited"
        );
        sim.kill(first.pid());
        sim.sleep(Duration::from_secs(1800)).await;
        let found = status.borrow().clone();
        assert!(found.damaged.keys().eq(["zeta"]), "{found:?}");
        assert!(found.after.is_none() && found.started_ms == seen.borrow().started_ms);

        heal(&node, "zeta", &lost).await;
        sim.sleep(Duration::from_secs(7200)).await;
        assert_eq!(status.borrow().damaged, [].into());
        assert_eq!(status.borrow().finished_ms, found.finished_ms);
        sim.sleep(DAY / 2).await;
        assert!(status.borrow().finished_ms > found.finished_ms);
    });
}

#[test]
fn healing_publishes_no_newer_write_and_survives_a_crash_at_any_step() {
    for fuse in 0..30 {
        simulate(fuse, |sim| async move {
            let (host, mut settings) = (sim.host("a"), config(None));
            settings.exports.sync.delay = DAY;
            let node = start_with(&sim, host, settings).await;
            let device = node.connect("db").await.unwrap();
            for page_no in 0..4 {
                write(&device, page_no, 1).await;
            }
            node.drain("db").await;
            write(&device, 0, 2).await;
            let (objects, control) = (segments(&sim, "db"), node.control.clone());
            sim.crash_after(host, fuse, Crash::Process);
            sim.spawn(async move {
                let wanted = serde_json::from_value(serde_json::json!({ "objects": objects }));
                let heal = |reply| PlacementRequest::Heal("db".to_owned(), wanted.unwrap(), reply);
                drop(control.ask(|reply| Request::Placement(heal(reply))).await);
            });
            sim.sleep(Duration::from_secs(10)).await;
            sim.crash(host, Crash::Process);

            let other = start(&sim, "b").await;
            let (device, cut) = (
                other.connect("db").await.unwrap(),
                other.get("db").await.published_seq,
            );
            let stamps = device.read(0, 4 * PAGE).await.unwrap();
            let stamps = Vec::from_iter(stamps.chunks(4096).map(|it| it[0]));
            assert_eq!(
                stamps,
                [if cut > 4 { 2 } else { 1 }, 1, 1, 1],
                "fuse {fuse}"
            );
        });
    }
}

#[test]
fn the_volume_of_an_interrupted_repair_can_only_be_purged() {
    simulate(1, |sim| async move {
        let node = start(&sim, "a").await;
        write(&node.connect("db").await.unwrap(), 0, 1).await;
        node.drain("db").await;
        let world = sim.process(sim.host("b"));
        let store = Metered::new(world.clone(), world.store());
        let bucket = Box::pin(Bucket::open(world.clone(), store, config(None).bucket));
        let bucket = bucket.await.unwrap();
        world.spawn(async move {
            let repair = Box::pin(Repair::open(&bucket, "db", false)).await.unwrap();
            drop(Box::pin(repair.copy_to("copy", &|_| ())).await);
        });
        while !sim.keys().iter().any(|it| it == "nbd/copy/root") {
            sim.sleep(Duration::from_millis(1)).await;
        }
        sim.kill(world.pid());

        let refusal = node.connect("copy").await.map(drop).unwrap_err();
        assert!(refusal.to_string().contains("is incomplete"), "{refusal}");
        let fork = serde_json::from_value(serde_json::json!({"name": "child"})).unwrap();
        let forked = node.ask("copy", |name, reply| Request::Fork(name, fork, reply));
        assert!(forked.await.unwrap_err().message.contains("is incomplete"));
        purge(&node, "copy", None).await.unwrap();
        assert_eq!(node.get("copy").await.role, "deleted");
    });
}
