//! A fleet over months: nightly images, short-lived forks, sleeping VMs, and databases with rotating snapshots and restores.
//! A day lasts ten minutes of simulated time.

use std::collections::{BTreeSet, VecDeque};

use glidefs_volume::{Bucket, Metered};
use world::store::Part;
use world::{ETag, Listed, Object, Store, StoreError};

use super::freeing_space::{requests, stored_bytes};
use super::shared_cache::{small_config, small_node};
use super::*;

const DAY: Duration = Duration::from_secs(600);
const IMAGE_PAGES: u64 = 256;
const DATABASE_PAGES: u64 = 2048;
/// The unit of a write.
const BLOCK_PAGES: u64 = 16;
const SNAPSHOTS_KEPT: usize = 7;
const SLEEPING_VMS: usize = 200;
const DATABASES: usize = 4;
/// Forks that exist at the same time.
const JOBS_AT_ONCE: usize = 16;

/// The number of the write that each block has.
type Content = BTreeMap<u64, u64>;

struct Fleet {
    node: Node,
    /// What each volume and `VOLUME@SNAPSHOT` must read.
    states: RefCell<BTreeMap<String, Content>>,
    writes: Cell<u64>,
    /// One more than the number of each volume's restores in place.
    restores: RefCell<BTreeMap<String, u32>>,
}

fn block(write: u64) -> Vec<u8> {
    write
        .to_le_bytes()
        .repeat(usize::try_from(BLOCK_PAGES * PAGE / 8).unwrap())
}

impl Fleet {
    fn draw(&self, below: u64) -> u64 {
        self.node.sim.chance(|it| it.between(0, below - 1))
    }

    async fn write(&self, name: &str, blocks: impl Iterator<Item = u64>) -> Device {
        let device = self.node.connect_as(name, &self.guest(name)).await.unwrap();
        for at in blocks {
            self.writes.update(|it| it + 1);
            let write = self.writes.get();
            device
                .write(at * BLOCK_PAGES * PAGE, block(write).into(), Fua::No)
                .await
                .unwrap();
            self.states
                .borrow_mut()
                .entry(name.to_owned())
                .or_default()
                .insert(at, write);
        }
        self.node.drain(name).await;
        device
    }

    /// A restore needs a new guest.
    fn guest(&self, name: &str) -> Peer {
        let pid = self.restores.borrow().get(name).copied().unwrap_or(1);
        Peer::Process { pid, uid: 0 }
    }

    fn copy(&self, from: &str, to: &str) {
        let content = self.states.borrow()[from].clone();
        self.states.borrow_mut().insert(to.to_owned(), content);
    }

    async fn fork(&self, source: &str, name: &str) {
        let (parent, snapshot) = source
            .split_once('@')
            .map_or((source, None), |it| (it.0, Some(it.1)));
        let wanted = MakeForkDocument {
            name: name.to_owned(),
            snapshot: snapshot.map(str::to_owned),
            ..MakeForkDocument::default()
        };
        self.node.try_fork(parent, wanted).await.unwrap();
        self.copy(source, name);
    }

    async fn purge(&self, name: &str) {
        assert_eq!(purge(&self.node, name, None).await.unwrap().error, None);
        self.states
            .borrow_mut()
            .retain(|it, _| it.split('@').next() != Some(name));
    }

    /// One job in 16 writes to its disk.
    async fn job(&self, image: &str, name: String) {
        self.fork(image, &name).await;
        if self.draw(16) == 0 {
            self.write(&name, 0..2).await;
        }
        self.purge(&name).await;
    }

    /// Reads every state on a node with an empty cache.
    async fn verify(&self, host: &str) {
        let (node, states) = (
            small_node(&self.node.sim, host).await,
            self.states.borrow().clone(),
        );
        for (name, content) in states {
            let name = if name.contains('@') {
                name
            } else {
                format!("{name}@HEAD")
            };
            let device = node.connect(&name).await.unwrap();
            for (at, write) in content {
                let read = device
                    .read(at * BLOCK_PAGES * PAGE, BLOCK_PAGES * PAGE)
                    .await
                    .unwrap();
                assert!(read == block(write), "block {at} of {name}");
            }
        }
    }

    fn readable_bytes(&self) -> u64 {
        let states = self.states.borrow();
        let writes = BTreeSet::from_iter(states.values().flat_map(BTreeMap::values));
        writes.len() as u64 * BLOCK_PAGES * PAGE
    }
}

struct Database {
    name: String,
    device: Option<Device>,
    snapshots: VecDeque<String>,
}

impl Database {
    /// Overwrites about a tenth, and is restored every 20 days or so: in place, or as CSI does, into a fork.
    async fn day(&mut self, fleet: &Fleet, day: usize) {
        let blocks = DATABASE_PAGES / BLOCK_PAGES;
        if fleet.draw(20) == 0
            && let Some(snapshot) = self.snapshots.front().cloned()
        {
            self.device = None;
            let source = format!("{}@{snapshot}", self.name);
            if fleet.draw(2) == 0 {
                let before = format!("before-{day}");
                let wanted = RestoreDocument {
                    snapshot,
                    before: Some(before.clone()),
                    request_id: None,
                };
                fleet.node.restore(&self.name, wanted).await.unwrap();
                fleet.copy(&self.name, &format!("{}@{before}", self.name));
                fleet.copy(&source, &self.name);
                self.snapshots.push_back(before);
                *fleet
                    .restores
                    .borrow_mut()
                    .entry(self.name.clone())
                    .or_insert(1) += 1;
            } else {
                let name = format!("db-{:08x}", fleet.draw(1 << 32));
                fleet.fork(&source, &name).await;
                fleet.purge(&std::mem::replace(&mut self.name, name)).await;
                self.snapshots.clear();
            }
        }
        let written = (0..blocks / 10).map(|_| fleet.draw(blocks));
        self.device = Some(fleet.write(&self.name, written).await);
        let snapshot = format!("day-{day}");
        fleet.node.snapshot(&self.name, &snapshot).await;
        fleet.copy(&self.name, &format!("{}@{snapshot}", self.name));
        self.snapshots.push_back(snapshot);
        while self.snapshots.len() > SNAPSHOTS_KEPT {
            let old = self.snapshots.pop_front().unwrap();
            fleet.node.delete_snapshot(&self.name, &old).await.unwrap();
            fleet
                .states
                .borrow_mut()
                .remove(&format!("{}@{old}", self.name));
        }
    }
}

/// The backup copy, in a directory of the same store.
#[derive(Clone, Debug)]
struct Copy(world::sim::SimStore);

const COPY: &str = "copy/";

impl Store for Copy {
    async fn get(&self, key: &str, part: Part) -> Result<Object, StoreError> {
        self.0.get(&format!("{COPY}{key}"), part).await
    }

    async fn create(&self, key: &str, body: Bytes) -> Result<ETag, StoreError> {
        self.0.create(&format!("{COPY}{key}"), body).await
    }

    async fn replace(&self, key: &str, seen: &ETag, body: Bytes) -> Result<ETag, StoreError> {
        self.0.replace(&format!("{COPY}{key}"), seen, body).await
    }

    async fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        count_max: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        let after = after.map(|it| format!("{COPY}{it}"));
        let mut page = self
            .0
            .list(&format!("{COPY}{prefix}"), after.as_deref(), count_max)
            .await?;
        page.iter_mut()
            .for_each(|it| it.key = it.key.split_off(COPY.len()));
        Ok(page)
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.0.delete(&format!("{COPY}{key}")).await
    }
}

/// The figures at the end of a month.
#[derive(Clone, Copy, Debug)]
struct Month {
    stored_percent: u64,
    /// Of a listing, a `gc run` and an unchanged backup.
    requests: [u64; 3],
}

async fn measure(fleet: &Fleet) -> Month {
    let (node, sim) = (&fleet.node, &fleet.node.sim);
    let counted = async |work: std::pin::Pin<Box<dyn Future<Output = ()> + '_>>| {
        sim.sleep(DAY).await;
        let before = requests(sim);
        work.await;
        requests(sim) - before
    };
    let collect = async || assert_eq!(gc(node, GcDocument::default()).await.error, None);
    collect().await;
    let copied = sim
        .objects()
        .into_iter()
        .filter(|it| it.0.starts_with(COPY));
    let stored = stored_bytes(sim) - copied.map(|it| it.1.len() as u64).sum::<u64>();
    let list = async {
        let mut after = Some(String::new());
        while let Some(name) = after {
            let page = node.ask(&name, |name, reply| {
                Request::ListStored(name, Vec::new(), reply)
            });
            after = page.await.unwrap().get(199).map(|it| it.name.clone());
        }
    };
    let world = sim.process(sim.host("backup"));
    let store = Metered::new(world.clone(), world.store());
    let bucket = Bucket::open(world.clone(), store, small_config("backup").bucket)
        .await
        .unwrap();
    let back_up = async || {
        let report = Box::pin(bucket.back_up(&Copy(world.store()), &|_| ()))
            .await
            .unwrap();
        assert!(report.failed.is_empty(), "{report:?}");
    };
    let (listing, collection) = (
        counted(Box::pin(list)).await,
        counted(Box::pin(collect())).await,
    );
    back_up().await;
    Month {
        stored_percent: stored * 100 / fleet.readable_bytes(),
        requests: [listing, collection, counted(Box::pin(back_up())).await],
    }
}

async fn run(sim: Sim, months: usize, jobs_per_day: usize, scale: u64) -> Vec<Month> {
    let mut config = small_config("a");
    let tidy = &mut config.exports.sync.tidy;
    for minimum in [
        &mut tidy.waste_bytes,
        &mut tidy.hidden_bytes,
        &mut tidy.dead_bytes,
    ] {
        *minimum /= scale;
    }
    let node = start_with(&sim, sim.host("a"), config).await;
    let fleet = Fleet {
        node,
        states: RefCell::default(),
        writes: Cell::default(),
        restores: RefCell::default(),
    };
    let (mut databases, mut sleeping, mut figures) = (Vec::new(), VecDeque::new(), Vec::new());
    for name in (0..DATABASES).map(|it| format!("db-{it}")) {
        let device = Some(fleet.write(&name, 0..DATABASE_PAGES / BLOCK_PAGES).await);
        databases.push(Database {
            name,
            device,
            snapshots: VecDeque::new(),
        });
    }
    for day in 0..months * 30 {
        let image = format!("image-{day}");
        fleet.write(&image, 0..IMAGE_PAGES / BLOCK_PAGES).await;
        if day >= 2 {
            fleet.purge(&format!("image-{}", day - 2)).await;
        }
        let jobs = futures_util::stream::iter(0..jobs_per_day);
        let job = |_| Box::pin(fleet.job(&image, format!("job-{:012x}", fleet.draw(1 << 48))));
        futures_util::StreamExt::for_each_concurrent(jobs, JOBS_AT_ONCE, job).await;
        for number in 0..SLEEPING_VMS / 20 {
            let name = format!("vm-{day}-{number}");
            fleet.fork(&image, &name).await;
            fleet.write(&name, 0..2).await;
            sleeping.push_back(name);
            if sleeping.len() > SLEEPING_VMS {
                fleet.purge(&sleeping.pop_front().unwrap()).await;
            }
        }
        for database in &mut databases {
            Box::pin(database.day(&fleet, day)).await;
        }
        sim.sleep(DAY).await;
        if day % 30 == 29 {
            figures.push(Box::pin(measure(&fleet)).await);
        }
    }
    Box::pin(fleet.verify("reader")).await;
    figures
}

/// Each volume stands for one that is `scale` times as large, so the minimums of automatic collection shrink by that.
fn stores_little(seed: u64, months: usize, jobs_per_day: usize, scale: u64) -> Vec<Month> {
    let config = SimConfig {
        steps_max: 2_000_000_000,
        time_max: Duration::from_secs(30 * 24 * 3600),
        ..SimConfig::default()
    };
    let run = Sim::simulate(seed, config, |sim| run(sim, months, jobs_per_day, scale));
    let figures = run.unwrap_or_else(|stuck| panic!("{stuck}")).0;
    eprintln!("{figures:?}");
    assert!(
        figures.iter().all(|it| it.stored_percent <= 130),
        "{figures:#?}"
    );
    figures
}

/// A thousand tombstones cost one LIST, so this needs about 200 live volumes for 100,000 forks.
fn requests_grow_little(figures: &[Month]) {
    let mut pairs = figures[0]
        .requests
        .into_iter()
        .zip(figures[figures.len() - 1].requests);
    assert!(
        pairs.all(|(first, last)| last * 2 <= first * 3),
        "{figures:#?}"
    );
}

#[test]
fn two_months_cost_no_more_than_one() {
    for scale in [1, 1024] {
        requests_grow_little(&stores_little(1, 2, 20, scale));
    }
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_year_with_100_000_forks_costs_little_more_than_a_month() {
    requests_grow_little(&stores_little(2, 12, 278, 1));
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_year_of_large_volumes_stores_little_more_than_they_read() {
    stores_little(2, 12, 278, 1024);
}
