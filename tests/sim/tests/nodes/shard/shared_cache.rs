//! What stays in a cache that is smaller than the data, and what reading the rest costs.

use super::*;

pub(super) const MIB: u64 = 1 << 20;

/// A node with a cache of 64 MiB. It does not compress, so stored sizes are predictable.
pub(super) fn small_config(host: &str) -> ShardConfig {
    let mut config = node::config(host, None, 1 << 30);
    config.cache = CacheConfig {
        chunk_bytes: Some(1 << 20),
        ..CacheConfig::new("/cache", 64 * MIB)
    };
    config.bucket.compression = glidefs_volume::Compression::None;
    config
}

pub(super) async fn small_node(sim: &Sim, host: &str) -> Node {
    start_with(sim, sim.host(host), small_config(host)).await
}

pub(super) async fn fill(node: &Node, name: &str, mib: u64, stamp: u8) -> Device {
    let device = node.connect(name).await.unwrap();
    for at in 0..mib {
        device
            .write(at * MIB, vec![stamp; 1 << 20].into(), Fua::No)
            .await
            .unwrap();
    }
    node.drain(name).await;
    device
}

/// Reads the first `mib`, and returns the pages that missed the cache.
async fn scan(node: &Node, name: &str, mib: u64) -> u64 {
    let device = node.connect(name).await.unwrap();
    let before = node.get(name).await.io.miss_pages;
    for at in 0..mib {
        assert!(device.read(at * MIB, MIB).await.unwrap() == vec![1; 1 << 20]);
    }
    node.get(name).await.io.miss_pages - before
}

#[test_attributes::tier(full, simulation)]
#[test]
fn no_neighbour_flushes_a_working_set() {
    (0..3).for_each(beside_a_neighbour);
}

fn beside_a_neighbour(seed: u64) {
    simulate(seed, |sim| async move {
        let (owner, node) = (small_node(&sim, "a").await, small_node(&sim, "b").await);
        let _open = [
            fill(&owner, "fetched", 6, 1).await,
            fill(&node, "written", 6, 1).await,
        ];
        let misses = async || {
            [
                scan(&node, "fetched", 6).await,
                scan(&node, "written", 6).await,
            ]
        };
        assert!(matches!(misses().await, [(1..), 0]));
        sim.sleep(Duration::from_secs(1)).await;
        assert_eq!(misses().await, [0, 0], "cached frames count as hits");

        let neighbour = fill(&node, "neighbour", 192, 1).await;
        assert_eq!(misses().await, [0, 0], "after a bulk write");
        scan(&node, "neighbour", 192).await;
        assert_eq!(misses().await, [0, 0], "after a scan");
        for at in 0..3 * 192 {
            neighbour.read(at / 3 * MIB, MIB).await.unwrap();
        }
        assert_eq!(
            misses().await,
            [0, 0],
            "after a scan that reads everything three times"
        );
    });
}

#[test]
fn scattered_hot_pages_stay_although_their_frames_do_not_fit() {
    simulate(1, |sim| async move {
        let owner = small_node(&sim, "a").await;
        let written = fill(&owner, "db", 192, 1).await;
        let node = small_node(&sim, "b").await;
        let device = node.connect("db").await.unwrap();
        for expected in [1536, 0] {
            let before = node.get("db").await.io.miss_pages;
            for frame in (0..1536).map(|it| it * 577 % 1536) {
                assert_eq!(stamp(&device, frame * 32 + frame % 31).await, 1);
            }
            assert_eq!(node.get("db").await.io.miss_pages - before, expected);
        }
        drop(written);
    });
}

#[test]
fn an_aged_volume_is_read_in_few_requests_and_gc_restores_its_locality() {
    simulate(1, |sim| async move {
        let node = small_node(&sim, "a").await;
        let device = fill(&node, "db", 32, 1).await;
        let cold_gets = async |host| {
            let (reader, before) = (small_node(&sim, host).await, sim.store_stats().gets);
            scan(&reader, "db", 32).await;
            sim.store_stats().gets - before
        };
        let fresh = cold_gets("b").await;
        for sync in 0..60 {
            for number in sync * 40..(sync + 1) * 40 {
                write(&device, number * 5063 % 8192, 1).await;
            }
            node.drain("db").await;
        }
        let aged = cold_gets("c").await;
        let run = async || {
            gc(
                &node,
                GcDocument {
                    export: Some("db".to_owned()),
                    ..GcDocument::default()
                },
            )
            .await
            .exports[0]
                .repacked_bytes
        };
        let (first_run, second_run) = (run().await, run().await);
        assert!(
            first_run < 33 * MIB && second_run == 0,
            "{first_run}, then {second_run} bytes"
        );
        let collected = cold_gets("d").await;
        assert!(
            aged < 10 * fresh && collected < 2 * fresh,
            "{fresh}, {aged}, {collected}"
        );
    });
}
