//! A guest that goes to sleep on one node and wakes on another: what it read first is there at once, for few requests, and
//! is never anything but what the volume holds. In the simulated world: the real shard, simulated disks, store and clocks.

#[path = "driver/node.rs"]
mod node;

use std::time::Duration;

use blockcache::CacheConfig;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use glidefs::control::{
    ControlError, ControlErrorKind, ExportDocument, IoDocument, MakeForkDocument, PrepareDocument,
    PromoteDocument, Request, TakeSnapshotDocument, WarmState, WarmUpDocument,
};
use glidefs_nbd::device::{Access, BlockDevice, Fua};
use world::sim::{Corruption, Sim, SimConfig, Spread, StoreStats};

use node::{Device, Node, PAGE, VM, simulate};

const VOLUME_BYTES: u64 = 1 << 30;
const NAME: &str = "vm";
/// Of one frame.
const RUN: u64 = 32;
/// Longer than the grace time, and whatever a detach does.
const ASLEEP: Duration = Duration::from_secs(60);

async fn start(sim: &Sim, host: &str) -> Node {
    start_sealed(sim, host, Some("x")).await
}

async fn start_sealed(sim: &Sim, host: &str, password: Option<&str>) -> Node {
    let mut config = node::config(host, password, VOLUME_BYTES);
    // The map is folded early, so that a look-up has leaves to read.
    config.exports.sync.tidy.tail_segments = 2;
    let node = Node::open(sim, sim.host(host), config).await;
    node.expect("the shard opens")
}

impl Node {
    async fn connect(&self) -> Device {
        self.connect_as(NAME, &VM).await.expect("connects")
    }

    async fn get(&self) -> ExportDocument {
        self.ask(NAME, Request::Get).await.expect("known")
    }

    async fn drain(&self) -> ExportDocument {
        self.ask(NAME, Request::Drain).await.expect("drained")
    }

    /// By force.
    async fn take_over(&self, drained: &ExportDocument) -> Device {
        let how = PromoteDocument {
            force: true,
            expected_epoch: Some(drained.epoch),
            ..PromoteDocument::default()
        };
        let promoted = self.ask(NAME, |name, reply| Request::Promote(name, how, reply));
        promoted.await.expect("promoted");
        self.connect().await
    }

    async fn io(&self) -> IoDocument {
        self.get().await.io
    }

    async fn warm(&self, wanted: WarmUpDocument) -> Result<ExportDocument, ControlError> {
        self.ask(NAME, |name, reply| Request::Warm(name, wanted, reply))
            .await
    }

    /// Once nothing more comes: why something is left out.
    async fn left_out(&self) -> Option<String> {
        for _ in 0..100_000 {
            let warm = self.get().await.warm.expect("somebody asked");
            if warm.state != WarmState::Running {
                assert_eq!(warm.state == WarmState::Done, warm.note.is_none());
                return warm.note;
            }
            self.sim.sleep(Duration::from_millis(10)).await;
        }
        panic!("it warms up for ever");
    }

    /// Once all has come: the bytes that were fetched for it.
    async fn warmed(&self) -> u64 {
        assert_eq!(self.left_out().await, None);
        self.io().await.warmed_bytes
    }

    /// The guest ends, and the volume is given up.
    async fn sleep(&self, device: Device) {
        drop(device);
        self.sim.sleep(ASLEEP).await;
        assert_eq!(self.get().await.role, "closed");
    }
}

/// Pages that do not compress, and that say which they are.
fn pages(first: u64, count: u64, version: u64) -> Bytes {
    let mut bytes = Vec::new();
    for page_no in first..first + count {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&page_no.to_le_bytes());
        hasher.update(&version.to_le_bytes());
        let mut page = [0; 4096];
        hasher.finalize_xof().fill(&mut page);
        bytes.extend_from_slice(&page);
    }
    bytes.into()
}

async fn write(device: &Device, first: u64, count: u64, version: u64) {
    let data = pages(first, count, version);
    let written = device.write(first * PAGE, data, Fua::No).await;
    written.expect("written");
}

async fn holds(device: &Device, first: u64, count: u64, version: u64) -> bool {
    let bytes = device.read(first * PAGE, count * PAGE).await;
    bytes.expect("read") == pages(first, count, version)
}

/// 64 MiB, in eight stretches that lie 128 MiB apart.
async fn install(device: &Device) {
    for run in 0..512 {
        write(device, image_page(run), RUN, 1).await;
    }
}

fn image_page(run: u64) -> u64 {
    run / 64 * (32 << 10) + run % 64 * RUN
}

/// What a guest reads as it begins: here and there, some pages each, in no order of address.
fn first_reads() -> impl Iterator<Item = (u64, u64)> {
    (0..200_u64).map(|n| {
        let run = n * 197 % 512;
        (image_page(run) + n % 5, 4 + n % 13)
    })
}

fn first_pages() -> u64 {
    first_reads().map(|(_, count)| count).sum()
}

async fn boot(device: &Device) {
    for (first, count) in first_reads() {
        assert!(holds(device, first, count, 1).await, "page {first}");
    }
}

/// What was asked of the store since.
fn since(sim: &Sim, before: &StoreStats) -> StoreStats {
    let now = sim.store_stats();
    StoreStats {
        gets: now.gets - before.gets,
        creates: now.creates - before.creates,
        replaces: now.replaces - before.replaces,
        lists: now.lists - before.lists,
        deletes: now.deletes - before.deletes,
        bytes_in: now.bytes_in - before.bytes_in,
        bytes_out: now.bytes_out - before.bytes_out,
        asked_to_wait: None,
    }
}

fn boots(sim: &Sim) -> Vec<String> {
    let keys = sim.objects().into_keys();
    keys.filter(|key| key.contains("/boot/")).collect()
}

/// A volume that was installed on `a`, and began there once.
async fn asleep(sim: &Sim, a: &Node) {
    let device = a.connect().await;
    install(&device).await;
    a.sleep(device).await;
    let device = a.connect().await;
    boot(&device).await;
    a.sleep(device).await;
    assert_eq!(boots(sim).len(), 1);
}

#[test]
fn a_guest_wakes_elsewhere_with_what_it_reads_first_for_a_few_requests() {
    for (seed, password) in [(1, Some("x")), (2, None)] {
        simulate(seed, |sim| async move {
            let a = start_sealed(&sim, "a", password).await;
            asleep(&sim, &a).await;
            let b = start_sealed(&sim, "b", password).await;
            let before = sim.store_stats();
            let device = b.connect().await;
            boot(&device).await;
            let asked = since(&sim, &before);
            let bytes = first_pages() * PAGE;
            assert!(asked.bytes_out * 10 <= bytes * 12, "{asked:?} for {bytes}");
            assert!(asked.gets <= 12, "{asked:?}");
            // And then it is here.
            sim.sleep(Duration::from_secs(2)).await;
            assert_eq!(b.io().await.woken_bytes, bytes);
            sim.set_store_outage(None, true);
            boot(&device).await;
            sim.set_store_outage(None, false);
        });
    }
}

/// 40 ms there and back, whatever the size. Some requests take longer by chance, so the fastest of a few wakes counts.
#[test]
fn a_guest_that_wakes_waits_for_three_round_trips_and_then_for_none() {
    let trip = Duration::from_millis(40);
    let wakes = (20..24).map(|seed| {
        let mut config = SimConfig::default();
        config.delays.store = Spread::micros(20_000, 20_000);
        let run = Sim::simulate(seed, config, |sim| async move {
            let a = start(&sim, "a").await;
            asleep(&sim, &a).await;
            let b = start(&sim, "b").await;
            let asked = sim.now();
            let device = b.connect().await;
            let opened = sim.now();
            let (first, count) = first_reads().next().expect("some");
            assert!(holds(&device, first, count, 1).await);
            let began = sim.now();
            boot(&device).await;
            let times = [asked, opened, began, sim.now()];
            [1, 2, 3].map(|at| times[at].since(times[at - 1]))
        });
        run.unwrap_or_else(|stuck| panic!("{stuck}")).0
    });
    let wakes: Vec<[Duration; 3]> = wakes.collect();
    println!("opened, read first, read all: {wakes:?}");
    let fastest = |at: usize| wakes.iter().map(|times| times[at]).min().expect("some");
    // The root; its map, and beside it the boot object; the root again, to own it.
    assert!(fastest(0) < trip * 4, "{wakes:?}");
    assert!(fastest(1) < trip / 2, "{wakes:?}");
    // Two hundred reads, each of which waited for one otherwise.
    assert!(fastest(2) < trip * 20, "{wakes:?}");
}

#[test]
fn nothing_is_laid_out_again_where_the_guest_reads_what_it_read_before() {
    simulate(3, |sim| async move {
        let a = start(&sim, "a").await;
        asleep(&sim, &a).await;
        let laid = boots(&sim);
        let b = start(&sim, "b").await;
        let device = b.connect().await;
        boot(&device).await;
        sim.sleep(Duration::from_secs(5)).await;
        let before = sim.store_stats();
        b.sleep(device).await;
        let asked = since(&sim, &before);
        // The root, and nothing else.
        assert_eq!((asked.creates, asked.replaces), (0, 1), "{asked:?}");
        assert_eq!(boots(&sim), laid);
        // Somebody who has a look does not change it either.
        let device = a.connect().await;
        assert!(holds(&device, image_page(500), 1, 1).await);
        write(&device, 7, 1, 2).await;
        a.sleep(device).await;
        assert_eq!(boots(&sim), laid);
    });
}

#[test]
fn what_was_written_since_is_what_the_guest_reads_and_what_is_laid_out_next() {
    simulate(4, |sim| async move {
        let a = start(&sim, "a").await;
        asleep(&sim, &a).await;
        let laid = boots(&sim);
        let b = start(&sim, "b").await;
        let device = b.connect().await;
        let reads: Vec<(u64, u64)> = first_reads().collect();
        for (number, (first, count)) in reads.iter().enumerate() {
            // Over what comes in at the same time.
            if number % 3 == 0 {
                write(&device, *first, 1, 2).await;
            }
            assert!(holds(&device, *first, 1, if number % 3 == 0 { 2 } else { 1 }).await);
            assert!(holds(&device, first + 1, count - 1, 1).await);
        }
        b.sleep(device).await;
        let newer = boots(&sim);
        assert!(newer.len() == 1 && newer != laid, "{newer:?}");
        let c = start(&sim, "c").await;
        let before = sim.store_stats();
        let device = c.connect().await;
        for (number, (first, count)) in reads.iter().enumerate() {
            assert!(holds(&device, *first, 1, if number % 3 == 0 { 2 } else { 1 }).await);
            assert!(holds(&device, first + 1, count - 1, 1).await);
        }
        let asked = since(&sim, &before);
        let bytes = first_pages() * PAGE;
        assert!(asked.bytes_out * 10 <= bytes * 12, "{asked:?} for {bytes}");
    });
}

/// It finds the boot object of two owners ago, and a tail that is newer.
#[test]
fn whoever_takes_over_from_the_dead_reads_what_they_published() {
    simulate(16, |sim| async move {
        let a = start(&sim, "a").await;
        asleep(&sim, &a).await;
        let b = start(&sim, "b").await;
        let device = b.connect().await;
        let written = || first_reads().step_by(2);
        for (first, _) in written() {
            write(&device, first, 2, 2).await;
        }
        let drained = b.drain().await;
        b.kill();
        let device = start(&sim, "c").await.take_over(&drained).await;
        for (first, count) in written() {
            assert!(holds(&device, first, 2, 2).await, "page {first}");
            assert!(holds(&device, first + 2, count - 2, 1).await);
        }
        for (first, count) in first_reads().skip(1).step_by(2) {
            assert!(holds(&device, first, count, 1).await, "page {first}");
        }
    });
}

/// A guest that has begun on `a` for the first time, and runs.
async fn running(a: &Node) -> Device {
    let device = a.connect().await;
    install(&device).await;
    a.sleep(device).await;
    let device = a.connect().await;
    boot(&device).await;
    device
}

#[test]
fn a_guest_that_was_drained_begins_warm_after_its_node_has_died() {
    simulate(30, |sim| async move {
        let a = start(&sim, "a").await;
        let _device = running(&a).await;
        let fork = MakeForkDocument {
            name: "fork".to_owned(),
            ..MakeForkDocument::default()
        };
        let forked = a.ask(NAME, |name, reply| Request::Fork(name, fork, reply));
        forked.await.expect("forked");
        a.ask(NAME, Request::DrainOnly).await.expect("drained");
        assert_eq!(boots(&sim).len(), 0, "those two are to be quick");
        let drained = a.drain().await;
        a.kill();
        let (b, before) = (start(&sim, "b").await, sim.store_stats());
        boot(&b.take_over(&drained).await).await;
        // Two hundred without it.
        let asked = since(&sim, &before);
        assert!(asked.gets <= 30, "{asked:?}");
    });
}

#[test]
fn further_drains_and_the_detach_lay_out_only_what_is_news() {
    simulate(31, |sim| async move {
        let a = start(&sim, "a").await;
        let device = running(&a).await;
        a.drain().await;
        let (first, before) = (boots(&sim), sim.store_stats());
        assert!(holds(&device, image_page(1) + 30, 1, 1).await);
        a.drain().await;
        let asked = since(&sim, &before);
        assert_eq!((asked.creates, asked.replaces), (0, 0), "{asked:?}");
        for run in 0..128 {
            assert!(holds(&device, image_page(run), RUN, 1).await);
        }
        a.drain().await;
        sim.sleep(Duration::from_secs(1)).await;
        let second = boots(&sim);
        assert!(second.len() == 1 && second != first, "{second:?}");
        a.sleep(device).await;
        assert_eq!(boots(&sim), second);
        // It has the frames whole of which the first had a part.
        let device = start(&sim, "b").await.connect().await;
        sim.sleep(Duration::from_secs(2)).await;
        sim.set_store_outage(None, true);
        for run in 0..128 {
            assert!(holds(&device, image_page(run), RUN, 1).await);
        }
    });
}

#[test]
fn a_drain_does_not_fail_or_wait_long_for_a_boot_object_that_the_store_does_not_take() {
    simulate(32, |sim| async move {
        let a = start(&sim, "a").await;
        let _device = running(&a).await;
        sim.set_store_outage(None, true);
        let began = sim.now();
        a.drain().await;
        let between = sim.now();
        a.drain().await;
        assert!(between.since(began) < Duration::from_millis(3100));
        assert!(sim.now().since(between) < Duration::from_millis(100));
        sim.sleep(Duration::from_secs(600)).await;
        sim.set_store_outage(None, false);
        a.drain().await;
        assert_eq!(boots(&sim).len(), 1, "it is tried again");
    });
}

#[test]
fn a_guest_that_moves_does_not_wait_for_what_a_drain_has_laid_out() {
    simulate(34, |sim| async move {
        let (a, b) = (start(&sim, "a").await, start(&sim, "b").await);
        let _device = running(&a).await;
        let cold = PrepareDocument {
            warm_bytes: Some(0),
        };
        let prepared = b.ask(NAME, |name, reply| Request::Prepare(name, cold, reply));
        prepared.await.expect("prepared");
        let drained = a.drain().await;
        let before = sim.store_stats();
        b.take_over(&drained).await;
        sim.sleep(Duration::from_secs(2)).await;
        let asked = since(&sim, &before);
        assert!(asked.bytes_out < first_pages() * PAGE / 4, "{asked:?}");
    });
}

/// Bytes of now under the name of an older frame would be what a fork of the snapshot reads.
#[test]
fn what_a_guest_writes_during_a_drain_is_not_laid_out_as_what_it_held_before() {
    for is_published_meanwhile in [false, true] {
        let mut config = SimConfig::default();
        // To lay out takes longer than a publish.
        config.delays.disk = Spread::micros(10_000, 10_000);
        let run = Sim::simulate(33, config, |sim| async move {
            let a = start(&sim, "a").await;
            let device = running(&a).await;
            let wanted = TakeSnapshotDocument {
                name: Some("before".to_owned()),
                request_id: None,
            };
            let taken = a.ask(NAME, |name, to| Request::TakeSnapshot(name, wanted, to));
            taken.await.expect("taken");
            sim.sleep(Duration::from_secs(2)).await;
            let guest = async {
                sim.sleep(Duration::from_millis(30)).await;
                let last = first_reads().skip(180);
                join_all(last.map(|(first, _)| write(&device, first, 1, 2))).await;
                if is_published_meanwhile {
                    a.drain().await;
                }
            };
            join(a.drain(), guest).await;
            assert_eq!(boots(&sim).len(), 1);
            let wanted = MakeForkDocument {
                name: "fork".to_owned(),
                snapshot: Some("before".to_owned()),
                ..MakeForkDocument::default()
            };
            let b = start(&sim, "b").await;
            let forked = b.ask(NAME, |name, reply| Request::Fork(name, wanted, reply));
            forked.await.expect("forked");
            boot(&b.connect_as("fork", &VM).await.expect("connects")).await;
            let fork = b.ask("fork", Request::Get).await.expect("known");
            assert!(fork.io.woken_bytes > 0, "it began with the boot object");
        });
        run.unwrap_or_else(|stuck| panic!("{stuck}"));
    }
}

#[test]
fn a_guest_that_wakes_where_it_fell_asleep_asks_for_none_of_it() {
    simulate(5, |sim| async move {
        let a = start(&sim, "a").await;
        asleep(&sim, &a).await;
        let before = sim.store_stats();
        let device = a.connect().await;
        boot(&device).await;
        let asked = since(&sim, &before);
        assert!(asked.bytes_out < 100 * PAGE, "{asked:?}");
        assert_eq!(a.io().await.woken_bytes, 0);
    });
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_damaged_or_lost_boot_object_costs_requests_and_never_data() {
    for seed in 6..14 {
        simulate(seed, |sim| async move {
            let a = start(&sim, "a").await;
            asleep(&sim, &a).await;
            let key = boots(&sim).remove(0);
            let len = sim.object(&key).expect("there").len() as u64;
            let flip = |at| Corruption::FlipBit { at, bit: 3 };
            match seed {
                6 => assert!(sim.delete_object(&key)),
                7 => assert!(sim.corrupt(&key, &Corruption::Truncate { len: 100 })),
                // The index, and then what lies before it.
                8 => assert!(sim.corrupt(&key, &flip(len - 200))),
                _ => {
                    for at in (seed..len / 2).step_by(9973) {
                        assert!(sim.corrupt(&key, &flip(at)));
                    }
                }
            }
            let b = start(&sim, "b").await;
            let device = b.connect().await;
            boot(&device).await;
            // It is made anew.
            b.sleep(device).await;
            let c = start(&sim, "c").await;
            let before = sim.store_stats();
            boot(&c.connect().await).await;
            let asked = since(&sim, &before);
            // And some leaves, where the map was changed by the same publish.
            assert!(asked.gets <= 24, "{asked:?}");
        });
    }
}

#[test]
fn what_a_backup_read_is_not_fetched_for_the_guest_for_ever() {
    simulate(17, |sim| async move {
        let a = start(&sim, "a").await;
        let device = a.connect().await;
        install(&device).await;
        a.sleep(device).await;
        let device = a.connect().await;
        boot(&device).await;
        for run in 0..128 {
            assert!(holds(&device, image_page(run), RUN, 1).await);
        }
        a.sleep(device).await;
        let device = a.connect().await;
        boot(&device).await;
        a.sleep(device).await;
        let b = start(&sim, "b").await;
        let before = sim.store_stats();
        let device = b.connect().await;
        boot(&device).await;
        sim.sleep(Duration::from_secs(2)).await;
        let (asked, bytes) = (since(&sim, &before), first_pages() * PAGE);
        assert!(asked.bytes_out * 10 <= bytes * 12, "{asked:?} for {bytes}");
    });
}

#[test]
fn forks_of_a_template_begin_with_what_it_read_first() {
    simulate(14, |sim| async move {
        let a = start(&sim, "a").await;
        asleep(&sim, &a).await;
        let laid = boots(&sim);
        let b = start(&sim, "b").await;
        let wanted = MakeForkDocument {
            name: "fork".to_owned(),
            ..MakeForkDocument::default()
        };
        let forked = b.ask(NAME, |name, reply| Request::Fork(name, wanted, reply));
        forked.await.expect("forked");
        let before = sim.store_stats();
        let device = b.connect_as("fork", &VM).await.expect("connects");
        boot(&device).await;
        let asked = since(&sim, &before);
        assert!(asked.gets <= 14, "{asked:?}");
        write(&device, first_reads().next().expect("some").0, 1, 2).await;
        drop(device);
        sim.sleep(ASLEEP).await;
        // Its own, and its parent's is not touched.
        let both = boots(&sim);
        assert_eq!(both.len(), 2);
        assert!(both.contains(&laid[0]), "{both:?}");
    });
}

/// Whoever serves the export, and whatever may be done with it.
#[test]
fn an_operator_warms_up_what_is_open_here() {
    simulate(15, |sim| async move {
        let a = start(&sim, "a").await;
        let device = a.connect().await;
        install(&device).await;
        a.sleep(device).await;
        let b = start(&sim, "b").await;
        let owner = b.connect().await;
        let refused = a.warm(WarmUpDocument::default()).await;
        let refused = refused.expect_err("another node has it");
        assert_eq!(refused.kind, ControlErrorKind::Conflict, "{refused}");
        assert_eq!(owner.access(), Access::ReadWrite);
        let range = |from: u64, to: u64| WarmUpDocument {
            from: Some(from * PAGE),
            to: Some(to * PAGE),
            bytes: None,
        };
        for wrong in [range(5, 5), range(0, VOLUME_BYTES / PAGE + 1)] {
            let refused = b.warm(wrong).await.expect_err("no range");
            assert_eq!(refused.kind, ControlErrorKind::Invalid, "{refused}");
        }
        b.warm(range(0, 4 * RUN)).await.expect("begun");
        assert_eq!(b.warmed().await, 4 * RUN * PAGE);
        let reader = start(&sim, "c").await;
        let read_only = reader.connect().await;
        assert_eq!(read_only.access(), Access::ReadOnly);
        reader.warm(range(0, 2 * RUN)).await.expect("begun");
        assert_eq!(reader.warmed().await, 2 * RUN * PAGE);
        let heir = start(&sim, "d").await;
        let wanted = PrepareDocument {
            warm_bytes: Some(0),
        };
        let prepared = heir.ask(NAME, |name, reply| Request::Prepare(name, wanted, reply));
        prepared.await.expect("prepared");
        heir.warmed().await;
        heir.warm(range(RUN, 2 * RUN)).await.expect("begun");
        assert_eq!(heir.warmed().await, RUN * PAGE);
        sim.set_store_outage(None, true);
        assert!(holds(&owner, 0, 4 * RUN, 1).await);
        assert!(holds(&read_only, 0, 2 * RUN, 1).await);
        sim.set_store_outage(None, false);
        // What was written here is here.
        write(&owner, 40 * RUN, RUN, 2).await;
        b.warm(range(40 * RUN, 41 * RUN)).await.expect("begun");
        assert_eq!(b.warmed().await, 4 * RUN * PAGE);
    });
}

#[test]
fn a_warm_up_opens_what_is_closed_and_keeps_it_open_until_all_is_there() {
    simulate(18, |sim| async move {
        let a = start(&sim, "a").await;
        let device = a.connect().await;
        install(&device).await;
        a.sleep(device).await;
        let mut config = node::config("b", Some("x"), VOLUME_BYTES);
        config.exports.grace = Duration::from_millis(100);
        let b = Node::open(&sim, sim.host("b"), config).await;
        let b = b.expect("the shard opens");
        let beyond = WarmUpDocument {
            to: Some(VOLUME_BYTES + PAGE),
            ..WarmUpDocument::default()
        };
        b.warm(beyond).await.expect_err("it is not that large");
        assert_eq!(b.get().await.role, "closed");
        let asked = sim.now();
        b.warm(WarmUpDocument::default()).await.expect("begun");
        assert_eq!(b.warmed().await, 512 * RUN * PAGE);
        assert!(sim.now().since(asked) > Duration::from_millis(200));
        sim.sleep(ASLEEP).await;
        assert_eq!(b.get().await.role, "closed");
        let device = b.connect().await;
        sim.set_store_outage(None, true);
        boot(&device).await;
    });
}

#[test]
fn a_warm_up_says_what_it_left_out() {
    simulate(19, |sim| async move {
        let a = start(&sim, "a").await;
        let device = a.connect().await;
        install(&device).await;
        a.sleep(device).await;
        let mut config = node::config("b", Some("x"), VOLUME_BYTES);
        config.cache.size_bytes_max = 96 << 20;
        let b = Node::open(&sim, sim.host("b"), config).await;
        let b = b.expect("the shard opens");
        b.warm(WarmUpDocument::default()).await.expect("begun");
        let why = b.left_out().await.expect("it is larger than that");
        assert!(why.contains("half the cache"), "{why}");
        sim.sleep(ASLEEP).await;

        let c = start(&sim, "c").await;
        let _device = c.connect().await;
        let lost = sim.keys().into_iter().find(|key| key.contains("/seg/"));
        assert!(sim.delete_object(&lost.expect("there are segments")));
        c.warm(WarmUpDocument::default()).await.expect("begun");
        let why = c.left_out().await.expect("a segment is lost");
        assert!(why.contains("cannot read from the store"), "{why}");
    });
}

/// Eight files of 1.5 MiB, each amid other data and each read in order. Returns their bytes.
async fn load_files(device: &Device) -> u64 {
    let (files, reads, count) = (8, 24, 16);
    for file in 0..files {
        for read in 0..reads {
            let first = image_page(file * 64 + 8) + read * count;
            assert!(holds(device, first, count, 1).await, "page {first}");
        }
    }
    files * reads * count * PAGE
}

/// A node that has nothing of a guest that has loaded those files elsewhere.
async fn away_from_files(sim: &Sim) -> Node {
    let a = start(sim, "a").await;
    let device = a.connect().await;
    install(&device).await;
    a.sleep(device).await;
    let device = a.connect().await;
    load_files(&device).await;
    a.sleep(device).await;
    start(sim, "b").await
}

#[test]
fn what_a_guest_reads_first_in_order_is_not_read_ahead_and_all_else_is() {
    simulate(30, |sim| async move {
        let b = away_from_files(&sim).await;
        let before = sim.store_stats();
        let device = b.connect().await;
        // While the boot object comes, and once it is here.
        for _ in 0..2 {
            let bytes = load_files(&device).await;
            sim.sleep(Duration::from_secs(2)).await;
            let (asked, io) = (since(&sim, &before), b.io().await);
            assert_eq!((io.woken_bytes, io.ahead_bytes), (bytes, 0), "{asked:?}");
            assert!(asked.bytes_out * 10 <= bytes * 12, "{asked:?} for {bytes}");
        }
        // A copy goes through the first file, of 12 runs.
        for run in 0..64 {
            assert!(holds(&device, image_page(run), RUN, 1).await);
        }
        sim.sleep(Duration::from_secs(2)).await;
        let ahead = b.io().await.ahead_bytes / (RUN * PAGE);
        assert!((32..=52).contains(&ahead), "{ahead} runs");
    });
}

#[test]
fn what_the_boot_object_has_brought_does_not_wait_for_the_rest_of_its_frame() {
    simulate(31, |sim| async move {
        let a = start(&sim, "a").await;
        asleep(&sim, &a).await;
        let b = start(&sim, "b").await;
        let device = b.connect().await;
        boot(&device).await;
        // For the map of the first frame.
        assert!(holds(&device, 3 * RUN - 1, 1, 1).await);
        sim.sleep(Duration::from_secs(2)).await;
        sim.set_store_silence(Some(Duration::from_secs(30)));
        let hit = async {
            sim.sleep(Duration::from_secs(1)).await;
            sim.set_store_silence(None);
            let began = sim.now();
            assert!(holds(&device, 0, 4, 1).await);
            sim.now().since(began)
        };
        let (is_read, took) = Box::pin(join(holds(&device, RUN - 1, 1, 1), hit)).await;
        assert!(is_read && took < Duration::from_millis(50), "{took:?}");
    });
}

#[test]
fn a_warm_up_does_not_fetch_what_the_boot_object_has_brought() {
    simulate(35, |sim| async move {
        let b = away_from_files(&sim).await;
        let _device = b.connect().await;
        sim.sleep(Duration::from_secs(2)).await;
        let first_stretch = WarmUpDocument {
            to: Some(64 * RUN * PAGE),
            ..WarmUpDocument::default()
        };
        b.warm(first_stretch).await.expect("begun");
        assert_eq!(b.warmed().await, (64 - 12) * RUN * PAGE);
    });
}

#[test]
fn a_live_fork_is_not_read_ahead_where_its_parent_was_not() {
    simulate(36, |sim| async move {
        let b = away_from_files(&sim).await;
        let parent = b.connect().await;
        sim.sleep(Duration::from_secs(2)).await;
        write(&parent, 0, 1, 2).await;
        let wanted = MakeForkDocument {
            name: "fork".to_owned(),
            ..MakeForkDocument::default()
        };
        let forked = b.ask(NAME, |name, reply| Request::Fork(name, wanted, reply));
        forked.await.expect("forked");
        let fork = b.connect_as("fork", &VM).await.expect("connects");
        sim.sleep(Duration::from_secs(20)).await;
        load_files(&fork).await;
        sim.sleep(Duration::from_secs(2)).await;
        let fork = b.ask("fork", Request::Get).await.expect("known");
        assert_eq!(fork.io.ahead_bytes, 0);
    });
}

/// Between two stretches of the image.
const ELSEWHERE: u64 = 104_000;

/// So many writes of 1 MiB there, all at once.
async fn flood(device: &Device, count: u64) {
    join_all((0..count).map(|n| write(device, ELSEWHERE + n * 256, 256, 1))).await;
}

#[test]
fn writers_that_wait_for_room_delay_a_wake_and_do_not_end_it() {
    let mut config = SimConfig::default();
    config.delays.disk = Spread::micros(10_000, 10_000);
    let run = Sim::simulate(37, config, |sim| async move {
        asleep(&sim, &start(&sim, "a").await).await;
        let b = start(&sim, "b").await;
        let device = b.connect().await;
        flood(&device, 48).await;
        sim.sleep(Duration::from_secs(20)).await;
        assert_eq!(b.io().await.woken_bytes, first_pages() * PAGE);
    });
    run.unwrap_or_else(|stuck| panic!("{stuck}"));
}

#[test]
fn what_the_cache_has_left_of_the_first_reads_does_not_replace_a_better_boot_object() {
    simulate(38, |sim| async move {
        asleep(&sim, &start(&sim, "a").await).await;
        let laid = boots(&sim);
        let mut small = node::config("b", Some("x"), VOLUME_BYTES);
        small.cache = CacheConfig::new("/cache", 32 << 20);
        small.cache.chunk_bytes = Some(1 << 20);
        let b = Node::open(&sim, sim.host("b"), small).await.expect("opens");
        let device = b.connect().await;
        boot(&device).await;
        flood(&device, 96).await;
        let (before, (first, count)) = (sim.store_stats(), first_reads().last().expect("some"));
        assert!(holds(&device, first, count, 1).await);
        assert!(since(&sim, &before).gets > 0, "it was evicted");
        // A superblock.
        write(&device, 0, 1, 2).await;
        b.sleep(device).await;
        assert_eq!(boots(&sim), laid);
    });
}

#[test]
fn a_boot_object_is_made_anew_for_a_new_map_and_then_stays() {
    simulate(39, |sim| async move {
        let a = start(&sim, "a").await;
        asleep(&sim, &a).await;
        let mut laid = vec![boots(&sim)];
        for writes in [16, 0, 0, 0] {
            let device = a.connect().await;
            boot(&device).await;
            flood(&device, writes).await;
            a.sleep(device).await;
            laid.push(boots(&sim));
        }
        assert!(laid[0] != laid[3] && laid[3] == laid[4], "{laid:?}");
    });
}

async fn published_fork(node: &Node, name: &str) {
    let wanted = MakeForkDocument {
        name: name.to_owned(),
        wait: Some(glidefs::control::ForkWait::Published),
        ..MakeForkDocument::default()
    };
    let forked = node.ask(NAME, |name, reply| Request::Fork(name, wanted, reply));
    forked.await.expect("forked");
}

#[test]
fn forks_that_begin_together_fetch_one_boot_object() {
    simulate(50, |sim| async move {
        let a = start(&sim, "a").await;
        asleep(&sim, &a).await;
        let names: Vec<_> = (0..8).map(|number| format!("fork-{number}")).collect();
        for name in &names {
            published_fork(&a, name).await;
        }
        let b = start(&sim, "b").await;
        let before = sim.store_stats();
        let begin =
            async |name: &String| boot(&b.connect_as(name, &VM).await.expect("connects")).await;
        join_all(names.iter().map(begin)).await;
        let asked = since(&sim, &before);
        assert!(asked.bytes_out < 2 * first_pages() * PAGE, "{asked:?}");
    });
}

#[test]
fn what_a_fork_read_in_the_log_of_its_parent_is_in_its_boot_object() {
    simulate(51, |sim| async move {
        let a = start(&sim, "a").await;
        let parent = a.connect().await;
        install(&parent).await;
        published_fork(&a, "fork").await;
        let before = sim.store_stats();
        boot(&a.connect_as("fork", &VM).await.expect("connects")).await;
        let asked = since(&sim, &before);
        assert!(asked.bytes_out < first_pages() * PAGE / 8, "{asked:?}");
        sim.sleep(ASLEEP).await;
        let b = start(&sim, "b").await;
        let before = sim.store_stats();
        boot(&b.connect_as("fork", &VM).await.expect("connects")).await;
        let asked = since(&sim, &before);
        assert!(asked.gets <= 30, "{asked:?}");
    });
}

/// In simulated time, of which a request takes 4 to 80 ms.
#[test]
fn a_warm_up_of_scattered_pages_asks_for_many_at_a_time() {
    let mut times = [52, 53, 54, 55, 56].map(|seed| {
        simulate(seed, |sim| async move {
            let a = start(&sim, "a").await;
            let device = a.connect().await;
            for page in 0..60 {
                write(&device, page * 2, 1, 1).await;
                a.drain().await;
            }
            a.sleep(device).await;
            let b = start(&sim, "b").await;
            let device = b.connect().await;
            assert!(holds(&device, 0, 1, 1).await);
            let (began, before) = (sim.now(), sim.store_stats());
            let wanted = WarmUpDocument {
                from: Some(0),
                to: Some(120 * PAGE),
                bytes: None,
            };
            b.warm(wanted).await.expect("begun");
            b.warmed().await;
            let (took, gets) = (sim.now() - began, since(&sim, &before).gets);
            assert!(gets >= 50, "{gets} GETs");
            took
        })
    });
    times.sort();
    assert!(times[2] < Duration::from_millis(700), "{times:?}");
}
