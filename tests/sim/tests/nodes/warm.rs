//! A disk is warm wherever it runs: its hot set, the handover of a group, and the cache that shards share.

#[path = "warm/handover.rs"]
mod handover;
#[path = "warm/hot_set.rs"]
mod hot_set;
#[path = "driver/node.rs"]
#[expect(dead_code, reason = "these tests kill no node by its handle")]
mod node;
#[path = "warm/shards.rs"]
mod shards;
#[path = "warm/whole.rs"]
mod whole;

use std::ops::Range;
use std::time::Duration;

use blockcache::CacheConfig;
use bytes::Bytes;
use glidefs::control::{
    CachedDocument, ControlError, ExportDocument, MakeForkDocument, PlacementRequest,
    PrepareDocument, PromoteDocument, Request, WarmState,
};
use glidefs::shard::ShardConfig;
use glidefs_nbd::device::{BlockDevice, Fua};
use world::sim::Sim;

use node::{Device, Node, PAGE, VM, simulate};

const MIB: u64 = 1 << 20;
const FRAME: u64 = 32 * PAGE;

/// Does not compress, so stored sizes are predictable.
fn config(host: &str, cache_mib: u64, volume_mib: u64) -> ShardConfig {
    let mut config = node::config(host, Some("x"), volume_mib * MIB);
    config.cache = CacheConfig {
        chunk_bytes: Some(1 << 20),
        ..CacheConfig::new("/cache", cache_mib * MIB)
    };
    config.bucket.compression = glidefs_volume::Compression::None;
    config
}

async fn start(sim: &Sim, host: &str, cache_mib: u64) -> Node {
    let opened = Node::open(sim, sim.host(host), config(host, cache_mib, 1024));
    opened.await.unwrap()
}

/// Pages that start with their address and version.
fn data(pages: Range<u64>, version: u64) -> Bytes {
    let mut bytes = Vec::new();
    for page in pages {
        bytes.extend([page, version].map(u64::to_le_bytes).concat());
        bytes.resize(bytes.len() + 4096 - 16, 1);
    }
    bytes.into()
}

async fn write(device: &Device, pages: Range<u64>, version: u64) {
    let written = device.write(pages.start * PAGE, data(pages, version), Fua::No);
    written.await.unwrap();
}

async fn read(device: &Device, pages: Range<u64>, version: u64) {
    let bytes = device.read(pages.start * PAGE, (pages.end - pages.start) * PAGE);
    assert!(
        bytes.await.unwrap() == data(pages.clone(), version),
        "{pages:?}"
    );
}

/// Reads these MiB of version 1 in order.
async fn scan(device: &Device, mibs: Range<u64>) {
    for mib in mibs {
        read(device, mib * 256..(mib + 1) * 256, 1).await;
    }
}

/// The bytes that the store has sent.
fn fetched(sim: &Sim) -> u64 {
    sim.store_stats().bytes_out
}

async fn seconds(sim: &Sim, count: u64) {
    sim.sleep(Duration::from_secs(count)).await;
}

impl Node {
    async fn connect(&self, name: &str) -> Device {
        self.connect_as(name, &VM).await.unwrap()
    }

    async fn get(&self, name: &str) -> ExportDocument {
        self.ask(name, Request::Get).await.unwrap()
    }

    async fn drain(&self, name: &str) {
        self.ask(name, Request::Drain).await.unwrap();
    }

    async fn detach(&self, name: &str) {
        let request = |name, reply| Request::Placement(PlacementRequest::Detach(name, reply));
        self.ask(name, request).await.unwrap();
    }

    async fn cached(&self, name: &str) -> CachedDocument {
        let request = |name, reply| Request::Placement(PlacementRequest::Cached(name, reply));
        self.ask(name, request).await.unwrap()
    }

    /// Writes version 1 of the first MiB, and publishes it.
    async fn fill(&self, name: &str, mib: u64) -> Device {
        let device = self.connect(name).await;
        for at in 0..mib {
            write(&device, at * 256..(at + 1) * 256, 1).await;
        }
        self.drain(name).await;
        device
    }

    async fn fork(&self, parent: &str, name: &str) {
        let wanted = MakeForkDocument {
            name: name.to_owned(),
            snapshot: None,
            request_id: None,
            wait: None,
        };
        let forked = self.ask(parent, |name, reply| Request::Fork(name, wanted, reply));
        forked.await.unwrap();
    }

    /// Returns once the warm-up has ended.
    async fn prepare(&self, name: &str) -> Result<(), ControlError> {
        let request = |name, reply| Request::Prepare(name, PrepareDocument::default(), reply);
        self.ask(name, request).await?;
        while self.get(name).await.warm.unwrap().state == WarmState::Running {
            seconds(&self.sim, 1).await;
        }
        assert_eq!(self.get(name).await.warm.unwrap().note, None);
        Ok(())
    }

    async fn promote(&self, name: &str, generation: u64) {
        let how = PromoteDocument {
            generation: Some(generation),
            ..PromoteDocument::default()
        };
        let promoted = self.ask(name, |name, reply| Request::Promote(name, how, reply));
        promoted.await.unwrap();
    }

    /// The pages that miss the cache while `reads` runs.
    async fn misses(&self, name: &str, reads: impl Future<Output = ()>) -> u64 {
        let before = self.get(name).await.io.miss_pages;
        Box::pin(reads).await;
        self.get(name).await.io.miss_pages - before
    }
}
