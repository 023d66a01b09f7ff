//! Simulations of `ceph` and `store` durability (rules 32 and 52).

#![cfg(test)]

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use blockcache::CacheConfig;
use glidefs::control::{
    Control, ControlError, DurabilityLevel, DurabilityMode, FormGroupDocument, GroupRequest,
    PlacementRequest, PromoteDocument, Request,
};
use glidefs::export::connection::Connection;
use glidefs::export::journal::JournalConfig;
use glidefs::shard::{Shard, ShardConfig};
use glidefs_nbd::device::{BlockDevice, Exports, Fua};
use glidefs_volume::{BucketConfig, Compression, KeyringCost};
use test_sim::ceph::{Health, SimCeph};
use world::race::{First, race};
use world::sim::{Crash, HostId, Odds, Sim, SimConfig, SimWorld, StoreFaults};
use world::{Peer, World};

#[path = "journal/objects.rs"]
mod objects;

const SECTORS: usize = 128;
const MINUTE: Duration = Duration::from_secs(60);

type Device = Rc<Connection<SimWorld>>;

struct Node {
    host: HostId,
    world: SimWorld,
    shard: Rc<Shard<SimWorld>>,
    control: Control,
}

impl Node {
    /// Half of the seeds use `journal.url`.
    async fn start(sim: &Sim, name: &str, journal: &JournalConfig) -> Self {
        Box::pin(Self::start_with(sim, name, journal, sim.seed() % 4 >= 2)).await
    }

    async fn start_with(sim: &Sim, name: &str, journal: &JournalConfig, has_url: bool) -> Self {
        let bucket = BucketConfig {
            password: Some("secret".to_owned()),
            cost: KeyringCost::LEAST,
            ..BucketConfig::new(Compression::Lz4)
        };
        let mut config = ShardConfig::new(CacheConfig::new("/cache", 256 << 20), bucket, name);
        config.exports.create_bytes = Some(64 << 20);
        config.exports.sync.delay = Duration::from_secs(2);
        // `HOST/ALIAS` is that host under another name.
        let host = sim.host(name.split('/').next().unwrap());
        let world = sim.process(host);
        let shard = Rc::new(
            Box::pin(Shard::open_with_journal_bucket(
                world.clone(),
                world.store(),
                config,
                journal.clone(),
                has_url.then(|| world.store()),
            ))
            .await
            .unwrap(),
        );
        let ((control, requests), serving) = (Control::new(), Rc::clone(&shard));
        world.spawn(async move { serving.serve_control(requests).await });
        Self {
            host,
            world,
            shard,
            control,
        }
    }

    async fn connect(&self, name: &str) -> Device {
        self.shard
            .exports()
            .connect(name, &Peer::Process { pid: 7, uid: 0 })
            .await
            .unwrap()
    }

    /// Several volumes become a group.
    async fn create(&self, sim: &Sim, names: &[&str]) {
        for name in names {
            drop(self.connect(name).await);
            self.detach(name).await;
        }
        if names.len() > 1 {
            let group = FormGroupDocument {
                name: "db".to_owned(),
                members: names.iter().map(|it| (*it).to_owned()).collect(),
                request_id: None,
            };
            self.control
                .ask(|reply| Request::Group(GroupRequest::Form(group, reply)))
                .await
                .unwrap();
            sim.sleep(MINUTE).await;
        }
    }

    async fn take_over(&self, generation: u64) -> Result<(), ControlError> {
        let how = PromoteDocument {
            generation: Some(generation),
            ..PromoteDocument::default()
        };
        self.control
            .ask(|reply| Request::Promote("data".to_owned(), how, reply))
            .await
            .map(drop)
    }

    async fn set(&self, mode: DurabilityLevel) {
        self.control
            .ask(|reply| {
                Request::Placement(PlacementRequest::DurabilityLevel(
                    "data".to_owned(),
                    Some(mode),
                    reply,
                ))
            })
            .await
            .unwrap();
    }

    async fn detach(&self, name: &str) {
        self.control
            .ask(|reply| Request::Placement(PlacementRequest::Detach(name.to_owned(), reply)))
            .await
            .unwrap();
    }
}

fn using(ceph: &Rc<SimCeph>) -> JournalConfig {
    let mut config = JournalConfig::default();
    config.store = Some(ceph.clone());
    config
}

fn simulate<T: 'static>(
    seed: u64,
    scenario: impl AsyncFnOnce(Sim, Rc<SimCeph>) -> T + 'static,
) -> T {
    let run = Sim::simulate(seed, SimConfig::default(), |sim| {
        Box::pin(async move { Box::pin(scenario(sim.clone(), SimCeph::new(&sim))).await })
    });
    run.unwrap_or_else(|stuck| panic!("seed {seed}: {stuck}")).0
}

/// One byte for each sector of each device.
async fn content(devices: &[Device]) -> Vec<u8> {
    let mut content = Vec::new();
    for device in devices {
        content.extend(
            device
                .read(0, SECTORS as u64 * 512)
                .await
                .unwrap()
                .iter()
                .step_by(512),
        );
    }
    content
}

/// Whether a FUA write is acknowledged within a minute.
async fn commits(sim: &Sim, device: &Device, byte: u8) -> bool {
    matches!(
        race(
            Box::pin(device.write(0, vec![byte; 512].into(), Fua::Yes)),
            sim.sleep(MINUTE)
        )
        .await,
        First::Left(Ok(()))
    )
}

/// Writes until it fails. `states` holds the content at the last acknowledged flush, and after each write since.
async fn guest(
    sim: Sim,
    devices: Vec<Device>,
    states: Rc<RefCell<Vec<Vec<u8>>>>,
    flushes: Rc<Cell<u32>>,
) {
    for byte in (1..=u8::MAX).cycle() {
        let (member, start, len, zeroes, fua) = sim.chance(|it| {
            (
                it.index(devices.len()),
                it.index(SECTORS - 24),
                1 + it.index(24),
                it.one_in(5),
                it.one_in(6),
            )
        });
        let mut next = states.borrow().last().unwrap().clone();
        next[member * SECTORS + start..][..len].fill(if zeroes { 0 } else { byte });
        states.borrow_mut().push(next.clone());
        let (device, at, flag) = (
            &devices[member],
            start as u64 * 512,
            if fua { Fua::Yes } else { Fua::No },
        );
        let written = match zeroes {
            true => device.zero(at, len as u64 * 512, flag).await,
            false => device.write(at, vec![byte; len * 512].into(), flag).await,
        };
        let flush = sim.chance(|it| it.one_in(4));
        if written.is_err() || flush && device.flush().await.is_err() {
            return;
        }
        if fua || flush {
            states.replace(vec![next]);
            flushes.update(|it| it + 1);
        }
        sim.sleep(Duration::from_millis(sim.chance(|it| it.below(30))))
            .await;
    }
}

/// Takes the volume with a new node. The first attempt may die at any point.
async fn fail_over(sim: &Sim, config: &JournalConfig, round: u64) -> Node {
    if sim.chance(|it| it.one_in(3)) {
        let doomed = Node::start(sim, &format!("doomed-{round}"), config).await;
        race(
            doomed.take_over(2 * round),
            sim.sleep(Duration::from_millis(sim.chance(|it| it.below(600)))),
        )
        .await;
        sim.crash(doomed.host, Crash::Power);
    }
    let node = Node::start(sim, &format!("node-{round}"), config).await;
    for _ in 0..20 {
        if node.take_over(2 * round + 1).await.is_ok() {
            return node;
        }
    }
    panic!("seed {}: the takeover keeps failing", sim.seed());
}

fn inject_store_faults(sim: &Sim, is_on: bool) {
    let odds = if is_on { Odds::one_in(40) } else { Odds::NEVER };
    sim.set_store_faults(StoreFaults {
        lost_request: odds,
        lost_answer: odds,
        late: odds,
        repeated: odds,
        ..StoreFaults::default()
    });
}

/// Whether each failover finds the content of one moment at or after the last flush. Odd seeds use a group.
fn survives(seed: u64, mode: DurabilityLevel, plant: fn(&mut JournalConfig)) -> bool {
    simulate(seed, async move |sim, ceph| {
        let mut config = using(&ceph);
        plant(&mut config);
        let names = &["data", "wal"][..=usize::from(seed % 2 == 1)];
        let mut node = Node::start(&sim, "first", &config).await;
        node.create(&sim, names).await;
        node.set(mode).await;
        let (states, flushes) = (
            Rc::new(RefCell::new(vec![vec![0; SECTORS * names.len()]])),
            Rc::new(Cell::new(0)),
        );
        let mut may_be_torn = false;
        for round in 1..=6 {
            let mut devices = Vec::new();
            for name in names {
                devices.push(node.connect(name).await);
            }
            let found = content(&devices).await;
            if !may_be_torn && !states.borrow().contains(&found) {
                return false;
            }
            for device in &devices {
                device.flush().await.unwrap();
            }
            states.replace(vec![found]);
            inject_store_faults(&sim, mode == DurabilityLevel::Store && seed % 3 == 2);
            node.world.spawn(guest(
                sim.clone(),
                devices,
                Rc::clone(&states),
                Rc::clone(&flushes),
            ));
            for _ in 0..3 {
                ceph.health.set(
                    [
                        Health::Up,
                        Health::Up,
                        Health::Up,
                        Health::Flaky,
                        Health::Down,
                    ][sim.chance(|it| it.index(5))],
                );
                sim.set_store_outage(None, sim.chance(|it| it.one_in(6)));
                sim.sleep(Duration::from_millis(sim.chance(|it| it.below(2_000))))
                    .await;
            }
            sim.set_store_outage(None, false);
            inject_store_faults(&sim, false);
            let (old, fault) = (node, sim.chance(|it| it.below(3)));
            // The local log may keep a part of an unacknowledged write.
            may_be_torn = fault == 0;
            if fault < 2 {
                sim.crash(old.host, Crash::Power);
            }
            if fault == 0 {
                node = Node::start(&sim, &sim.host_name(old.host), &config).await;
                continue;
            }
            ceph.health.set(Health::Flaky);
            node = fail_over(&sim, &config, round).await;
            sim.sleep(Duration::from_millis(sim.chance(|it| it.below(500))))
                .await;
            sim.crash(old.host, Crash::Power);
        }
        assert!(flushes.get() > 0);
        true
    })
}

#[test]
fn flushed_writes_survive_lost_and_fenced_nodes() {
    for seed in 0..40 {
        assert!(survives(seed, DurabilityLevel::Ceph, |_| ()), "seed {seed}");
    }
}

#[test]
fn flushed_writes_survive_in_the_store_without_ceph() {
    for seed in 0..24 {
        assert!(
            survives(seed, DurabilityLevel::Store, |it| it.store = None),
            "seed {seed}"
        );
    }
}

#[test]
fn flushed_writes_survive_in_the_store_without_a_journal() {
    for seed in 0..24 {
        assert!(
            survives(seed, DurabilityLevel::Store, |it| it.avoids_objects = true),
            "seed {seed}"
        );
    }
}

#[test]
fn without_a_journal_a_small_flush_writes_only_the_root_and_concurrent_ones_share_it() {
    simulate(1, async |sim, _| {
        let mut config = JournalConfig::default();
        config.avoids_objects = true;
        let node = Node::start(&sim, "a", &config).await;
        let data = node.connect("data").await;
        node.set(DurabilityLevel::Store).await;
        let requests = || {
            let it = sim.store_stats();
            it.gets + it.creates + it.replaces + it.lists + it.deletes
        };
        sim.sleep(MINUTE).await;
        let before = requests();
        for byte in 1..=5 {
            assert!(commits(&sim, &data, byte).await);
        }
        assert_eq!(requests(), before + 5);
        let writes =
            (0..16).map(|page| Box::pin(data.write(page * 4096, vec![7; 4096].into(), Fua::Yes)));
        assert!(
            futures_util::future::join_all(writes)
                .await
                .iter()
                .all(Result::is_ok)
        );
        assert!(requests() <= before + 7);

        sim.set_store_outage(None, true);
        assert!(!commits(&sim, &data, 9).await);
        assert!(data.write(4096, vec![8; 512].into(), Fua::No).await.is_ok());
        assert_eq!(data.read(4096, 512).await.unwrap()[0], 8);
        sim.set_store_outage(None, false);
        node.set(DurabilityLevel::Local).await;
        sim.set_store_outage(None, true);
        assert!(commits(&sim, &data, 10).await);
    });
}

#[test]
fn a_switch_during_a_sync_holds_after_a_restart_without_the_store() {
    for delay_ms in (2000..2100).step_by(10) {
        simulate(1, async move |sim, _| {
            let node = Node::start(&sim, "a", &JournalConfig::default()).await;
            let data = node.connect("data").await;
            data.write(0, vec![1; 1 << 20].into(), Fua::Yes)
                .await
                .unwrap();
            sim.sleep(Duration::from_millis(delay_ms)).await;
            node.set(DurabilityLevel::Store).await;
            sim.set_store_outage(None, true);
            sim.crash(node.host, Crash::Process);
            let node = Node::start(&sim, "a", &JournalConfig::default()).await;
            assert!(
                !commits(&sim, &node.connect("data").await, 2).await,
                "after {delay_ms} ms"
            );
        });
    }
}

#[test]
fn a_switch_completes_while_the_journal_starts() {
    let levels = [DurabilityLevel::Local, DurabilityLevel::Store];
    for (level, delay_ms) in (0..300)
        .step_by(20)
        .flat_map(|ms| levels.map(|it| (it, ms)))
    {
        simulate(delay_ms, async move |sim, ceph| {
            let node = Node::start(&sim, "a", &using(&ceph)).await;
            drop(node.connect("data").await);
            node.set(DurabilityLevel::Ceph).await;
            node.detach("data").await;
            let data = node.connect("data").await;
            sim.sleep(Duration::from_millis(delay_ms)).await;
            let switch = race(Box::pin(node.set(level)), sim.sleep(MINUTE)).await;
            assert!(matches!(switch, First::Left(())), "after {delay_ms} ms");
            sim.set_store_outage(None, true);
            assert_eq!(
                commits(&sim, &data, 1).await,
                level == DurabilityLevel::Local
            );
        });
    }
}

#[test]
fn local_durability_loses_them() {
    assert!((0..10).any(|seed| !survives(seed, DurabilityLevel::Local, |_| ())));
}

#[cfg(feature = "planted")]
#[test]
fn a_takeover_without_a_fence_is_caught() {
    for level in [DurabilityLevel::Ceph, DurabilityLevel::Store] {
        assert!(
            (0..40).any(|seed| !survives(seed, level, |it| it.skips_fence = true)),
            "{level:?}"
        );
    }
}

#[test]
fn the_simulated_pool_keeps_the_contract() {
    simulate(1, async |_, ceph| world::contract::journal(&*ceph).await);
}

#[test]
fn a_flush_needs_ceph_or_the_store_even_after_a_restart() {
    simulate(1, async |sim, ceph| {
        let node = Node::start(&sim, "a", &using(&ceph)).await;
        let (data, other) = (node.connect("data").await, node.connect("other").await);
        node.set(DurabilityLevel::Ceph).await;
        for (health, is_store_down, expected) in [
            (Health::Up, true, true),
            (Health::Down, false, true),
            (Health::Down, true, false),
        ] {
            ceph.health.set(health);
            sim.set_store_outage(None, is_store_down);
            assert_eq!(commits(&sim, &data, 1).await, expected);
            assert!(commits(&sim, &other, 1).await);
        }
        sim.crash(node.host, Crash::Process);
        let node = Node::start(&sim, "a", &JournalConfig::default()).await;
        assert!(!commits(&sim, &node.connect("data").await, 2).await);
        assert!(commits(&sim, &node.connect("other").await, 2).await);
    });
}

#[test]
fn only_a_node_with_the_journal_takes_over() {
    simulate(1, async |sim, ceph| {
        let owner = Node::start(&sim, "a", &using(&ceph)).await;
        let data = owner.connect("data").await;
        owner.set(DurabilityLevel::Ceph).await;
        let plain = Node::start(&sim, "b", &JournalConfig::default()).await;
        assert!(
            plain
                .take_over(1)
                .await
                .unwrap_err()
                .message
                .contains("ceph.pool")
        );
        let stranger = Node::start(&sim, "c", &using(&SimCeph::new(&sim))).await;
        assert!(
            stranger
                .take_over(1)
                .await
                .unwrap_err()
                .message
                .contains("another Ceph cluster")
        );
        assert!(commits(&sim, &data, 1).await);
        let format = || sim.object("nbd/data/root").unwrap()[8];
        assert_eq!(format(), 3);
        owner.set(DurabilityLevel::Local).await;
        assert_eq!(format(), 1);
        plain.take_over(1).await.unwrap();
        assert_eq!(content(&[plain.connect("data").await]).await[0], 1);
    });
}

#[test]
fn the_journal_is_trimmed_after_a_publish_and_deleted_at_a_detach() {
    simulate(1, async |sim, ceph| {
        let mut config = using(&ceph);
        config.default = DurabilityMode::Ceph;
        let node = Node::start(&sim, "a", &config).await;
        let data = node.connect("data").await;
        sim.sleep(MINUTE).await;
        for _ in 0..4 {
            data.write(0, vec![1; 10 << 20].into(), Fua::No)
                .await
                .unwrap();
        }
        data.flush().await.unwrap();
        assert!(ceph.sizes().iter().sum::<usize>() > 10 << 20);
        sim.sleep(MINUTE).await;
        assert_eq!(ceph.sizes(), [0; 8]);
        drop(data);
        node.detach("data").await;
        assert!(ceph.sizes().is_empty());
    });
}

#[test]
fn a_lost_journal_object_is_not_replayed_as_empty() {
    simulate(1, async |sim, ceph| {
        let owner = Node::start(&sim, "a", &using(&ceph)).await;
        let data = owner.connect("data").await;
        owner.set(DurabilityLevel::Ceph).await;
        sim.sleep(MINUTE).await;
        assert!(commits(&sim, &data, 1).await);
        sim.crash(owner.host, Crash::Power);
        ceph.lose_object();
        let next = Node::start(&sim, "b", &using(&ceph)).await;
        for generation in 1..=2 {
            assert!(
                next.take_over(generation)
                    .await
                    .unwrap_err()
                    .message
                    .contains("journal.")
            );
        }
    });
}
