//! A lower size limit frees the space, but never at the cost of a write.

use std::time::Duration;

use blockcache::{Cache, CacheConfig, CacheVolume, Epoch, Id, Opened, PageRange, Seq};
use world::sim::{Crash, HostId, Sim, SimConfig, SimWorld};
use world::{ETag, World};

const LARGE: u32 = 128 << 10;
const SMALL: u32 = 64 << 10;

async fn open(world: SimWorld, chunk_bytes: u32) -> Cache<SimWorld> {
    let config = CacheConfig {
        chunk_bytes: Some(chunk_bytes),
        ..CacheConfig::new("/cache", 32 * u64::from(chunk_bytes))
    };
    Box::pin(Cache::open(world, config)).await.expect("opens")
}

async fn attach(cache: &Cache<SimWorld>, number: u8) -> CacheVolume<SimWorld> {
    let opened = Opened {
        id: Id([number; 16]),
        name: format!("vm{number}"),
        size_bytes: 1 << 30,
        epoch: Epoch(1),
        nonce: Id::default(),
        published: Seq(0),
    };
    cache.attach(opened).await.expect("attaches")
}

/// Wraps the large log around, and publishes everything.
async fn fill(sim: &Sim, host: HostId) -> Cache<SimWorld> {
    let cache = open(sim.process(host), LARGE).await;
    let volume = attach(&cache, 1).await;
    for round in 0..100 {
        volume
            .write(0, vec![round; 64 << 10].into())
            .await
            .expect("written");
        let seq = volume
            .cut(Id([round; 16]), ETag(String::new()), None, usize::MAX)
            .await
            .expect("cut")
            .expect("dirty")
            .seq;
        volume.published(seq, Id([round; 16]));
    }
    volume.detached().await.expect("detached");
    cache
}

async fn check_that_a_flush_survives(sim: &Sim, host: HostId, cache: Cache<SimWorld>) {
    attach(&cache, 2)
        .await
        .write(0, vec![7; 4096].into())
        .await
        .expect("written");
    cache.flush().await.expect("flushed");
    sim.crash(host, Crash::Power);
    let (cache, mut page) = (open(sim.process(host), SMALL).await, vec![0; 4096]);
    cache
        .volume(Id([2; 16]))
        .expect("known")
        .read(PageRange::new(0, 1), &mut page)
        .await
        .expect("read");
    assert_eq!(page, [7; 4096]);
    assert!(cache.volumes().iter().all(|it| it.damage.is_none()));
}

fn fits(sim: &Sim, host: HostId) -> bool {
    sim.files(host)
        .iter()
        .all(|(_, bytes)| *bytes <= 32 * u64::from(SMALL))
}

#[test]
fn an_idle_cache_shrinks_through_a_power_cut_and_keeps_its_id() {
    for seed in 0..60 {
        let scenario = async move |sim: Sim| {
            let host = sim.host("node");
            let id = fill(&sim, host).await.id();
            assert!(!fits(&sim, host));
            sim.crash(host, Crash::Power);
            let world = sim.process(host);
            world
                .clone()
                .spawn(async { drop(open(world, SMALL).await) });
            sim.sleep(Duration::from_micros(500 * seed)).await;
            sim.crash(host, Crash::Power);

            let cache = open(sim.process(host), SMALL).await;
            assert!(fits(&sim, host), "seed {seed}");
            assert_eq!(cache.id(), id);
            Box::pin(check_that_a_flush_survives(&sim, host, cache)).await;
        };
        Sim::simulate(seed, SimConfig::default(), scenario).expect("ends");
    }
}

#[test]
fn a_cache_with_unpublished_writes_keeps_its_size() {
    let scenario = async |sim: Sim| {
        let host = sim.host("node");
        Box::pin(check_that_a_flush_survives(
            &sim,
            host,
            fill(&sim, host).await,
        ))
        .await;
        assert!(!fits(&sim, host));
    };
    Sim::simulate(1, SimConfig::default(), scenario).expect("ends");
}
