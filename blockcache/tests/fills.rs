//! Frames that are kept together: each is found under its own key, and none with other bytes, whatever ends the server.

use std::time::Duration;

use blockcache::{Cache, CacheConfig, FillKey, Id};
use bytes::Bytes;
use futures_util::future::join;
use world::World;
use world::sim::{Crash, Sim, SimConfig, SimWorld};

const PAGE: usize = 4096;
const CHUNK_BYTES: u32 = 4 << 20;
/// Of 1 to 32 pages: several buffers, and several chunks.
const FRAMES: u32 = 200;

async fn open(world: &SimWorld) -> Cache<SimWorld> {
    open_with(world, CHUNK_BYTES).await
}

async fn open_with(world: &SimWorld, chunk_bytes: u32) -> Cache<SimWorld> {
    let config = CacheConfig {
        chunk_bytes: Some(chunk_bytes),
        index_wait: Duration::from_secs(60),
        ..CacheConfig::new("/cache", 32 * u64::from(chunk_bytes))
    };
    Cache::open(world.clone(), config).await.expect("opens")
}

fn pages(number: u32) -> u32 {
    number * 7 % 32 + 1
}

fn frame(number: u32) -> (FillKey, Bytes) {
    let key = FillKey {
        object: Id([1; 16]),
        frame: number,
    };
    let page = |page: u32| (number << 8 | page).to_le_bytes().repeat(PAGE / 4);
    (key, (0..pages(number)).flat_map(page).collect())
}

/// All together, and meanwhile every tenth by itself.
async fn keep(cache: Cache<SimWorld>) {
    let frames: Vec<_> = (0..FRAMES).map(frame).collect();
    let patience = Duration::from_secs(10);
    let alone = async {
        let mut left = patience;
        for (key, data) in frames.iter().rev().step_by(10) {
            cache.fill_within(*key, data, &mut left, || false).await;
        }
    };
    join(cache.fill_together(&frames, patience), alone).await;
}

async fn count_found(cache: &Cache<SimWorld>) -> u32 {
    let mut count = 0;
    for number in 0..FRAMES {
        let (key, wanted) = frame(number);
        let mut found = vec![0; wanted.len()];
        if cache.filled(key, 0..pages(number), &mut found).await {
            assert!(found == wanted, "frame {number}");
            count += 1;
        }
    }
    count
}

#[test]
fn frames_that_are_kept_together_are_found_one_by_one() {
    let sim = Sim::new(1, SimConfig::default());
    let host = sim.host("node");
    let found = sim.block_on(host, |world| async move {
        let cache = open(&world).await;
        keep(cache.clone()).await;
        count_found(&cache).await
    });
    assert_eq!(found.expect("no deadlock").expect("lives"), FRAMES);
    let long = sim.long_writes(host);
    assert!(long.count >= 6 && long.neighbours == 0, "{long:?}");
    sim.end();
}

#[test]
fn a_crash_amid_them_loses_some_and_changes_none() {
    let mut counts = Vec::new();
    for seed in 0..24 {
        let sim = Sim::new(seed, SimConfig::default());
        let host = sim.host("node");
        let kept = sim.block_on(host, move |world| async move {
            let cache = open(&world).await;
            world.spawn(keep(cache.clone()));
            let (last, _) = frame(u32::try_from(seed).expect("small") * 8);
            while !cache.keeps(last) {
                world.sleep(Duration::from_micros(100)).await;
            }
        });
        kept.expect("no deadlock").expect("lives");
        let crash = match seed % 2 {
            0 => Crash::Process,
            _ => Crash::Power,
        };
        sim.crash(host, crash);
        let found = sim.block_on(host, |world| async move {
            count_found(&open(&world).await).await
        });
        counts.push(found.expect("no deadlock").expect("lives"));
        sim.end();
    }
    let is_some = |count: &u32| (1..FRAMES).contains(count);
    assert!(counts.iter().any(is_some), "{counts:?}");
}

/// As in an upgrade, where fetches go on until the process ends. Every few frames take a chunk, and the next one is made.
#[test]
fn frames_that_come_around_the_close_do_not_make_the_next_start_slow() {
    const SMALL_CHUNK_BYTES: u32 = 256 << 10;
    for before in (0..FRAMES).step_by(14) {
        let sim = Sim::new(before.into(), SimConfig::default());
        let host = sim.host("node");
        let closed = sim.block_on(host, move |world| async move {
            let cache = open_with(&world, SMALL_CHUNK_BYTES).await;
            let mut patience = Duration::from_secs(10);
            for (key, data) in (0..before).map(frame) {
                assert!(cache.fill_within(key, &data, &mut patience, || false).await);
            }
            cache.close().await.expect("the log runs");
            keep(cache.clone()).await;
            world.sleep(Duration::from_secs(1)).await;
        });
        closed.expect("no deadlock").expect("lives");
        sim.crash(host, Crash::Process);
        let found = sim.block_on(host, |world| async move {
            let cache = open_with(&world, SMALL_CHUNK_BYTES).await;
            count_found(&cache).await;
            cache.stats().is_remembered
        });
        let is_remembered = found.expect("no deadlock").expect("lives");
        assert!(is_remembered, "behind {before} frames");
        sim.end();
    }
}
