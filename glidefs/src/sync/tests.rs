//! Tests a group's sync task in the simulation, with a real log, real volumes and store outages.

use blockcache::{Cache, CacheConfig, Epoch, Opened, Seq};
use bytes::Bytes;
use glidefs_volume::{
    BucketConfig, Compression, Form, Limits, Owner, Publish, RootView, VolumeState,
};
use world::Peer;
use world::sim::{Crash, HostId, Sim, SimConfig, SimWorld};
use world::sync::Semaphore;

use super::*;
use crate::export::Parts;
use crate::export::clients::Sharing;
use crate::export::context::ExportConfig;
use crate::export::context::lazy_bucket::LazyBucket;
use crate::export::context::shard_map::ShardMap;
use crate::export::context::upload_limiter::UploadLimiter;
use crate::export::meter::Meters;
use crate::export::read::fetch_scheduler::FetchScheduler;
use crate::export::read::fork_base::Lineage;

const NAMES: [&str; 3] = ["db-data", "db-index", "db-log"];
const VOLUME_BYTES: u64 = 1 << 20;
const PAGE: usize = 4096;

fn sim(seed: u64) -> (Sim, HostId) {
    let config = SimConfig {
        time_max: Duration::from_secs(3600),
        trace_lines_max: 30,
        ..SimConfig::default()
    };
    let sim = Sim::new(seed, config);
    let host = sim.host("node");
    (sim, host)
}

fn on<T, F>(sim: &Sim, host: HostId, main: impl FnOnce(SimWorld) -> F) -> T
where
    T: 'static,
    F: Future<Output = T> + 'static,
{
    let done = sim.block_on(host, main);
    done.expect("nobody waits for ever").expect("lives")
}

fn config() -> ExportConfig {
    ExportConfig {
        create_bytes: None,
        sharing: Sharing::OneClient,
        grace: Duration::from_secs(900),
        read_wait: Duration::from_secs(900),
        guest_users_from: None,
        limits: Limits::default(),
        sync: SyncConfig::default(),
        #[cfg(feature = "planted")]
        trust_any_nonce: false,
        #[cfg(feature = "planted")]
        forgets_intents: false,
        #[cfg(feature = "planted")]
        takes_unasked: false,
        #[cfg(feature = "planted")]
        ignores_generation: false,
        #[cfg(feature = "planted")]
        keeps_rewritten: false,
        #[cfg(feature = "planted")]
        snapshots_of_any_cut: false,
        #[cfg(feature = "planted")]
        forks_of_any_cut: false,
    }
}

async fn context(world: &SimWorld) -> Rc<ShardContext<SimWorld>> {
    let cache = Cache::open(world.clone(), CacheConfig::new("/cache", 256 << 20)).await;
    let cache = cache.expect("opens");
    let bucket = BucketConfig::new(Compression::Lz4);
    let config = config();
    Rc::new(ShardContext {
        regroups: crate::export::context::regroups::Regroups::open(
            world.clone(),
            "/cache".as_ref(),
        )
        .await
        .expect("opens")
        .0
        .into(),
        readers: crate::export::read::read_only::Readers::new(),
        urgency: Default::default(),
        sync_options: Default::default(),
        journal_bucket: None,
        placed_root_format: Default::default(),
        journal: Default::default(),
        replaying: Semaphore::new(1),
        owner: Owner {
            cache: cache.id(),
            host: "node".into(),
        },
        uploads: UploadLimiter::new(
            config.sync.uploads_total_min,
            config.sync.uploads_total_max,
            3200 << 10,
        ),
        light_tidying: Semaphore::new(1),
        reclaiming: Semaphore::new(1),
        recoveries: Default::default(),
        start_sync: start,
        packing: Semaphore::new(4),
        cuts: Default::default(),
        inlining: Default::default(),
        tidying: Semaphore::new(1),
        turns: FetchScheduler::new(),

        retaining: Semaphore::new(1),
        residency: crate::export::prefetch::residency::Residency::default(),
        warming: Semaphore::new(crate::export::prefetch::warm_up::READS_MAX),
        closing: Cell::new(false),
        keeps_maps_offline: Cell::new(true),
        clients_come_until: world.now(),
        lazy_bucket: LazyBucket::new(world.clone(), world.store(), bucket),
        world: world.clone(),
        cache,
        meters: Meters::default(),
        repeats: Default::default(),
        operations: Default::default(),
        lineage: Rc::new(Lineage::default()),
        siblings: ShardMap::none(),
        config,
    })
}

/// An empty publish for a volume without writes.
fn change(nonce: Id) -> Publish {
    Publish {
        nonce,
        ours: vec![nonce],
        cut: Seq(0),
        segments: Vec::new(),
        size_bytes: None,
        state: None,
        snapshots: Vec::new(),
        data_key: None,
        limits: None,
        generation: None,
        boot: None,
    }
}

/// Creates detached volumes and forms a group of them.
async fn form(context: &ShardContext<SimWorld>) {
    let bucket = context.lazy_bucket.bucket().await.expect("a store");
    for name in NAMES {
        let nonce = Id(context.world.random_id());
        let created = bucket.create(name, VOLUME_BYTES, &context.owner, nonce);
        let volume = Box::pin(created).await.expect("created");
        let nonce = Id(context.world.random_id());
        let detach = Publish {
            state: Some(VolumeState::Detached),
            ..change(nonce)
        };
        let published = Box::pin(volume.publish(&detach)).await.expect("detached");
        volume.install(published);
    }
    let names = NAMES.map(str::to_owned);
    let form = Form::new("db", Id(context.world.random_id()), &names).expect("a group");
    Box::pin(bucket.form(&form)).await.expect("formed");
}

async fn members(context: &ShardContext<SimWorld>) -> Members<SimWorld> {
    let bucket = context.lazy_bucket.bucket().await.expect("a store");
    let opened = Box::pin(bucket.open_members(NAMES[2])).await;
    opened.expect("opened")
}

async fn roots(context: &ShardContext<SimWorld>) -> Vec<RootView> {
    let members = members(context).await;
    members.volumes().iter().map(Volume::root).collect()
}

fn export(
    context: &ShardContext<SimWorld>,
    local: CacheVolume<SimWorld>,
    volume: Option<Volume<SimWorld>>,
) -> Rc<Export<SimWorld>> {
    let name = local.state().expect("known").name;
    Export::new(Parts {
        world: context.world.clone(),
        cache: context.cache.clone(),
        role: Role::ReadWrite,
        meter: context.meters.of(&name),
        name,
        size_bytes: VOLUME_BYTES,
        local: Some(local),
        volume,
        base: None,
        turns: Rc::clone(&context.turns),
        siblings: context.siblings.clone(),
        lineage: Rc::clone(&context.lineage),
        read_wait: context.config.read_wait,
        limits: context.config.limits,
    })
}

/// Takes ownership of the group and starts its task, with the exports in a different order than the group's.
async fn open(context: &Rc<ShardContext<SimWorld>>) -> Vec<Rc<Export<SimWorld>>> {
    let members = members(context).await;
    let nonce = Id(context.world.random_id());
    let roots = Box::pin(members.take(&context.owner, nonce, None, None)).await;
    let mut exports = Vec::new();
    for (root, volume) in roots.expect("free").into_iter().zip(members.volumes()) {
        let opened = Opened {
            id: root.volume,
            name: root.name,
            size_bytes: root.size_bytes,
            epoch: root.epoch,
            nonce: root.nonce,
            published: root.cut,
        };
        let local = Box::pin(context.cache.attach(opened))
            .await
            .expect("attached");
        exports.push(export(context, local, Some(volume.clone())));
    }
    exports.reverse();
    start(context, &exports);
    exports.reverse();
    exports
}

async fn write(export: &Export<SimWorld>, number: u64, stamp: u8) {
    let data = Bytes::from(vec![stamp; PAGE]);
    let local = export.local().expect("it takes writes");
    local.write(number * PAGE as u64, data).await.expect("room");
}

fn cuts(roots: &[RootView]) -> Vec<Seq> {
    roots.iter().map(|root| root.cut).collect()
}

fn lasts(exports: &[Rc<Export<SimWorld>>]) -> Vec<Seq> {
    let states = exports.iter().filter_map(|it| it.local_state());
    states.map(|state| state.last).collect()
}

fn has_ended(exports: &[Rc<Export<SimWorld>>], role: Role) -> bool {
    exports.iter().all(|it| it.role() == role)
}

#[test]
fn members_are_published_by_one_swap_and_given_up_together() {
    let (sim, host) = sim(1);
    on(&sim, host, |world| async move {
        let context = context(&world).await;
        form(&context).await;
        let exports = open(&context).await;
        write(&exports[0], 0, 1).await;
        write(&exports[2], 0, 2).await;
        write(&exports[2], 9, 3).await;
        // Draining one member drains them all.
        exports[0].drain().await.expect("drained");
        let published = roots(&context).await;
        assert_eq!(cuts(&published), [Seq(1), Seq(0), Seq(2)]);
        let first = &published[0];
        let is_one = |it: &RootView| it.nonce == first.nonce && it.etag == first.etag;
        assert!(published.iter().all(is_one), "{published:?}");
        for export in &exports {
            let state = export.local_state().expect("attached");
            assert_eq!((state.published, state.nonce), (state.last, first.nonce));
        }
        // A client of one member keeps all of them from detaching.
        let guest = Peer::Process { pid: 7, uid: 0 };
        exports[1].clients.join(&guest);
        exports[0].orders.leave();
        world.sleep(Duration::from_secs(60)).await;
        assert!(has_ended(&exports, Role::ReadWrite));
        exports[1].clients.leave(&guest, world.now());
        exports[1].orders.wake.notify_one();
        world.sleep(Duration::from_secs(60)).await;
        assert!(has_ended(&exports, Role::Closed));
        let left = roots(&context).await;
        let is_left = |it: &RootView| it.state == VolumeState::Detached && it.owner.is_none();
        assert!(left.iter().all(is_left), "{left:?}");
        assert!(context.cache.volumes().iter().all(|local| !local.attached));
    });
    sim.end();
}

#[test]
fn what_was_written_in_an_outage_is_published_of_all_members_at_one_moment() {
    let (sim, host) = sim(2);
    let inside = sim.clone();
    on(&sim, host, move |world| async move {
        let context = context(&world).await;
        form(&context).await;
        let exports = open(&context).await;
        for (round, export) in (1..).zip(&exports) {
            write(export, 0, round).await;
        }
        inside.set_store_outage(None, true);
        exports[1].drain().await.expect_err("the store is away");
        // These writes are newer than the cut that failed to upload, so the next cut replaces it.
        for (round, export) in (10..).zip(&exports) {
            write(export, 0, round).await;
            write(export, 5, round).await;
        }
        inside.set_store_outage(None, false);
        world.sleep(Duration::from_secs(120)).await;
        assert_eq!(cuts(&roots(&context).await), lasts(&exports));
        assert!(exports.iter().all(|it| it.meter().io.get().sync_errors > 0));
    });
    sim.end();
}

#[test]
fn the_force_of_one_ends_all_members() {
    let (sim, host) = sim(3);
    on(&sim, host, |world| async move {
        let context = context(&world).await;
        form(&context).await;
        let exports = open(&context).await;
        let members = members(&context).await;
        let other = Owner {
            cache: Id([9; 16]),
            host: "other".into(),
        };
        let epoch: Epoch = members.asked().root().epoch;
        let taken = members.take(&other, Id([8; 16]), Some(epoch), None);
        Box::pin(taken).await.expect("taken");
        write(&exports[0], 0, 1).await;
        exports[0].drain().await.expect_err("fenced");
        world.sleep(Duration::from_secs(10)).await;
        assert!(has_ended(&exports, Role::Fenced));
        // A restart during an outage must not resume any of them.
        assert!(context.cache.volumes().iter().all(|local| !local.attached));
    });
    sim.end();
}

/// Rule 14: the log records the group's members. A member that is resumed alone anyway never publishes alone.
#[test]
fn a_start_in_an_outage_goes_on_with_all_members_and_never_with_one() {
    let (sim, host) = sim(4);
    on(&sim, host, |world| async move {
        let context = context(&world).await;
        form(&context).await;
        let exports = open(&context).await;
        for export in &exports {
            write(export, 0, 1).await;
        }
        exports[0].drain().await.expect("drained");
        write(&exports[0], 1, 2).await;
        write(&exports[2], 1, 3).await;
        context.cache.flush().await.expect("sound");
    });
    sim.crash(host, Crash::Power);
    let inside = sim.clone();
    on(&sim, host, move |world| async move {
        inside.set_store_outage(None, true);
        let context = context(&world).await;
        let held = |name: &str| {
            let mut known = context.cache.volumes().into_iter();
            let local = known.find(|local| local.name == name)?;
            context.cache.volume(local.id)
        };
        let alone = held(NAMES[0]).expect("in the log");
        let together = context.cache.together_with(alone.id());
        assert_eq!(together.len(), NAMES.len());
        // Resume one member as if the group were unknown.
        let one = export(&context, alone, None);
        start(&context, &[Rc::clone(&one)]);
        write(&one, 2, 4).await;
        inside.set_store_outage(None, false);
        world.sleep(Duration::from_secs(120)).await;
        assert_eq!(one.role(), Role::Closed);
        let wanted = context.lineage.take_wanted();
        assert_eq!(wanted.as_deref(), Some(NAMES[0]), "opened with the others");
        assert_eq!(cuts(&roots(&context).await), [Seq(1); 3]);
        let all = together.iter().filter_map(|id| context.cache.volume(*id));
        let all: Vec<_> = all.map(|local| export(&context, local, None)).collect();
        inside.set_store_outage(None, true);
        start(&context, &all);
        write(&all[1], 2, 5).await;
        inside.set_store_outage(None, false);
        world.sleep(Duration::from_secs(120)).await;
        assert!(has_ended(&all, Role::ReadWrite));
        let is_clean = |it: &Rc<Export<SimWorld>>| {
            let state = it.local_state().expect("attached");
            state.published == state.last
        };
        assert!(all.iter().all(is_clean));
        let total: u64 = roots(&context).await.iter().map(|root| root.cut.0).sum();
        assert_eq!(total, 3 + 2 + 2);
    });
    sim.end();
}

/// Rule 14: a member that was resumed alone is fenced if another node owns its group, and no restart resumes it.
#[test]
fn what_was_resumed_alone_ends_fenced_where_another_node_has_its_group() {
    let (sim, host) = sim(5);
    on(&sim, host, |world| async move {
        let context = context(&world).await;
        form(&context).await;
        let exports = open(&context).await;
        write(&exports[0], 0, 1).await;
        exports[0].drain().await.expect("drained");
        context.cache.flush().await.expect("sound");
    });
    sim.crash(host, Crash::Power);
    let inside = sim.clone();
    on(&sim, host, move |world| async move {
        let context = context(&world).await;
        let members = members(&context).await;
        let other = Owner {
            cache: Id([9; 16]),
            host: "other".into(),
        };
        let epoch: Epoch = members.asked().root().epoch;
        let taken = members.take(&other, Id([8; 16]), Some(epoch), None);
        Box::pin(taken).await.expect("taken");
        inside.set_store_outage(None, true);
        let mut known = context.cache.volumes().into_iter();
        let known = known.find(|local| local.name == NAMES[0]);
        let held = known.and_then(|local| context.cache.volume(local.id));
        let held = held.expect("in the log");
        let one = export(&context, held, None);
        start(&context, &[Rc::clone(&one)]);
        inside.set_store_outage(None, false);
        world.sleep(Duration::from_secs(120)).await;
        assert_eq!(one.role(), Role::Fenced);
        let local = one.local_state().expect("known");
        assert!(!local.attached, "{local:?}");
        assert_eq!(context.lineage.take_wanted(), None);
    });
    sim.end();
}

/// A resize from a killed process takes effect after the next process has read the root. Repeating the request must
/// then succeed instead of syncing forever.
#[test]
fn a_growth_that_landed_late_is_followed_and_may_be_asked_for_again() {
    let (sim, host) = sim(6);
    on(&sim, host, |world| async move {
        let context = context(&world).await;
        form(&context).await;
        let exports = open(&context).await;
        let before = members(&context).await;
        let epochs: Vec<Epoch> = before.volumes().iter().map(|it| it.root().epoch).collect();
        let roots = before.resume(&context.owner, &epochs).expect("its own");
        let nonce = Id(world.random_id());
        let locals = exports.iter().filter_map(|it| it.local().cloned());
        let intent = blockcache::NewIntent {
            nonce,
            replaces: roots[0].etag.clone(),
            unsent: None,
        };
        let locals: Vec<_> = locals.collect();
        let intended = context.cache.intend_together(&locals, &intent);
        intended.await.expect("durable");
        let grown = |size_bytes| Publish {
            size_bytes,
            ..change(nonce)
        };
        let changes = [Some(2 * VOLUME_BYTES), None, None].map(grown);
        let landed = Box::pin(before.publish(&changes)).await;
        landed.expect("nobody else has published");
        write(&exports[0], 0, 1).await;
        exports[0].drain().await.expect("drained");
        assert_eq!(exports[0].size_bytes(), 2 * VOLUME_BYTES);
        exports[0].orders.grow(2 * VOLUME_BYTES);
        world.sleep(Duration::from_secs(60)).await;
        assert!(has_ended(&exports, Role::ReadWrite));
        assert_eq!(exports[0].orders.may_have(), 0);
    });
    sim.end();
}
