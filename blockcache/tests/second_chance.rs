//! Tests that published pages in use survive log wraparound, at a bounded cost.

use std::ops::Range;
use std::time::Duration;

use blockcache::{Cache, CacheConfig, CacheVolume, Epoch, Id, Opened, PageRange, Seq};
use bytes::Bytes;
use world::sim::{Crash, DiskFaults, HostId, Odds, Sim, SimConfig, SimWorld};
use world::{ETag, World};

const PAGE: usize = 4096;
const CHUNK_PAGES: u64 = 64;
const CHUNKS: u64 = 64;
/// Written once: a third of the log.
const COLD: Range<u64> = 0..CHUNKS * CHUNK_PAGES / 3;
/// Written again and again.
const HOT: Range<u64> = 10_000..10_032;

fn config() -> CacheConfig {
    let chunk_bytes = CHUNK_PAGES * PAGE as u64;
    CacheConfig {
        chunk_bytes: Some(u32::try_from(chunk_bytes).expect("small")),
        index_wait: Duration::from_secs(60),
        ..CacheConfig::new("/cache", CHUNKS * chunk_bytes)
    }
}

fn on<F: Future<Output = ()> + 'static>(sim: &Sim, host: HostId, main: impl FnOnce(SimWorld) -> F) {
    let done = sim.block_on(host, main);
    done.expect("nobody waits for ever").expect("lives");
}

fn once<F: Future<Output = ()> + 'static>(main: impl FnOnce(SimWorld) -> F) {
    let sim = Sim::new(1, SimConfig::default());
    on(&sim, sim.host("node"), main);
    sim.end();
}

fn content(pages: Range<u64>) -> Vec<u8> {
    let page = |number: u64| number.to_le_bytes().repeat(PAGE / 8);
    pages.flat_map(page).collect()
}

struct Guest {
    world: SimWorld,
    cache: Cache<SimWorld>,
    volume: CacheVolume<SimWorld>,
}

impl Guest {
    async fn open(world: SimWorld) -> Self {
        let cache = Cache::open(world.clone(), config()).await.expect("opens");
        let opened = Opened {
            id: Id([1; 16]),
            name: "vm".into(),
            size_bytes: 1 << 30,
            epoch: Epoch(1),
            nonce: Id([1; 16]),
            published: Seq(0),
        };
        let volume = cache.attach(opened).await.expect("attaches");
        Self {
            world,
            cache,
            volume,
        }
    }

    /// Writes and publishes the pages.
    async fn write(&self, pages: Range<u64>) {
        for start in pages.clone().step_by(32) {
            let data = Bytes::from(content(start..pages.end.min(start + 32)));
            let written = self.volume.write(start * PAGE as u64, data);
            written.await.expect("room");
            self.publish().await;
        }
    }

    async fn publish(&self) {
        let nonce = Id(self.world.random_id());
        let cut = self.volume.cut(nonce, ETag("v".into()), None, usize::MAX);
        let seq = cut.await.expect("sound").expect("dirty").seq;
        self.volume.published(seq, nonce);
    }

    /// Counts the pages that miss the cache, and verifies the others.
    async fn misses(&self, pages: Range<u64>) -> u64 {
        let expected = content(pages.clone());
        let mut out = expected.clone();
        let read = self
            .volume
            .read(PageRange::new(pages.start, pages.end), &mut out);
        let missing = read.await.expect("readable");
        assert!(out == expected, "pages {pages:?} are not what was written");
        missing.iter().map(|it| it.pages.pages()).sum()
    }

    /// Overwrites the hot pages until the log has wrapped three times, reading `read` meanwhile.
    async fn churn(&self, read: Range<u64>) {
        while self.cache.stats().evictions < 3 * CHUNKS {
            for _ in 0..16 {
                self.write(HOT).await;
                self.world.sleep(Duration::from_millis(100)).await;
            }
            self.misses(read.clone()).await;
        }
    }
}

#[test]
fn what_is_read_stays_and_is_there_after_a_power_cut() {
    let sim = Sim::new(1, SimConfig::default());
    let host = sim.host("node");
    on(&sim, host, |world| async move {
        let guest = Guest::open(world).await;
        guest.write(COLD).await;
        guest.churn(COLD).await;
        assert_eq!(guest.misses(COLD).await, 0);
        let copied = guest.cache.stats().copied_pages;
        assert!(copied <= 5 * COLD.end, "once in a turn: {copied}");
        guest.cache.flush().await.expect("sound");
    });
    sim.crash(host, Crash::Power);
    on(&sim, host, |world| async move {
        let guest = Guest::open(world).await;
        assert_eq!(guest.misses(COLD).await, 0);
        assert_eq!(guest.cache.stats().dirty_bytes, 0, "a copy is no write");
    });
    sim.end();
}

#[test]
fn what_nobody_reads_goes_and_costs_no_write() {
    once(|world| async move {
        let guest = Guest::open(world).await;
        guest.write(COLD).await;
        guest.churn(HOT).await;
        // The last cold pages are the exception: they share a chunk with pages that are read.
        assert!(guest.cache.stats().copied_pages < 4 * CHUNK_PAGES);
        assert!(guest.misses(COLD).await > COLD.end - CHUNK_PAGES);
    });
}

#[test]
fn a_log_that_is_mostly_live_is_not_copied_in_circles() {
    once(|world| async move {
        let guest = Guest::open(world).await;
        for start in (0..3 * CHUNKS * CHUNK_PAGES).step_by(256) {
            guest.write(start..start + 256).await;
            guest.misses(start..start + 256).await;
        }
        assert_eq!(guest.cache.stats().copied_pages, 0);
    });
}

#[test]
fn a_reader_alone_wears_no_disk_out() {
    once(|world| async move {
        let guest = Guest::open(world.clone()).await;
        guest.write(COLD).await;
        guest.churn(COLD).await;
        let mut copied = Vec::new();
        for _ in 0..10 {
            guest.misses(COLD).await;
            world.sleep(Duration::from_secs(10)).await;
            copied.push(guest.cache.stats().copied_pages);
        }
        assert_eq!(copied[0], copied[9]);
    });
}

/// A copy of the base page would outlive the newer sectors and be read in their place (rule 1).
#[test]
fn a_page_with_newer_sectors_is_not_copied() {
    once(|world| async move {
        let guest = Guest::open(world).await;
        guest.write(COLD).await;
        let sector = guest.volume.write(0, Bytes::from(vec![7; 512]));
        sector.await.expect("room");
        guest.churn(1..COLD.end).await;
        assert_eq!(guest.misses(0..COLD.end).await, 1);
    });
}

#[test]
fn a_page_that_has_decayed_is_not_copied() {
    let sim = Sim::new(1, SimConfig::default());
    let (host, inside) = (sim.host("node"), sim.clone());
    on(&sim, host, move |world| async move {
        let guest = Guest::open(world).await;
        guest.write(COLD).await;
        let log = std::path::Path::new("/cache/log");
        let holds_it = |at: &u64| {
            let mut seen = vec![0; PAGE];
            inside.read_file(host, log, *at, &mut seen);
            seen == content(5..6)
        };
        let at = (0..CHUNKS * CHUNK_PAGES)
            .map(|page| page * PAGE as u64)
            .find(holds_it);
        inside.flip_bit(host, log, at.expect("it was written"), 3);
        guest.churn(6..COLD.end).await;
        assert_eq!(guest.misses(5..6).await, 1);
    });
    sim.end();
}

/// The disk fails when all client writes are flushed and only copies are in flight.
#[test]
fn a_disk_that_fails_under_copies_loses_nothing() {
    let (write_fails, persist_fails) = (
        DiskFaults {
            write_full: Odds::ALWAYS,
            ..DiskFaults::default()
        },
        DiskFaults {
            persist_error: Odds::ALWAYS,
            ..DiskFaults::default()
        },
    );
    for (seed, faults) in (0..6).zip([write_fails, persist_fails].into_iter().cycle()) {
        let sim = Sim::new(seed, SimConfig::default());
        let (host, inside) = (sim.host("node"), sim.clone());
        on(&sim, host, move |world| async move {
            let guest = Guest::open(world.clone()).await;
            guest.write(COLD).await;
            guest.misses(COLD).await;
            while guest.cache.stats().copied_pages == 0 {
                guest.write(HOT).await;
            }
            world.sleep(Duration::from_millis(1)).await;
            guest.cache.flush().await.expect("sound");
            inside.set_disk_faults(host, faults);
            while guest.cache.check().is_ok() {
                world.sleep(Duration::from_micros(10)).await;
            }
            inside.set_disk_faults(host, DiskFaults::default());
            guest.misses(COLD).await;
            world.sleep(Duration::from_secs(1)).await;
        });
        sim.crash(host, Crash::Process);
        on(&sim, host, |world| async move {
            Guest::open(world).await.misses(COLD).await;
        });
        sim.end();
    }
}
