//! Opens a volume: reads its root from the store, chooses a plan ([`decide`]) and executes it.
//!
//! Crash safety depends on the order. Stale records are dropped before the volume is attached in the log. The intent to
//! take ownership is durable before the compare-and-swap. The new epoch is durable in the log before the first write is
//! acknowledged. If a crash leaves a root that names this cache as owner, the next open takes ownership again.
//!
//! A group's members are opened together (rule 30): each step completes for all members before the next begins, and one
//! compare-and-swap takes them all. A standalone volume is a group of one.

pub(crate) mod confirm;
pub(crate) mod decide;
pub(crate) mod history;
pub(crate) mod options;
pub(crate) mod other_shards;
pub(crate) mod refusals;
mod snapshot;
mod waking;

use std::rc::Rc;

use blockcache::{CacheError, CacheVolume, Epoch, Id, LocalVolume, Opened};
use futures_util::future::join_all;
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{Members, Owner, RootView, Volume, VolumeError};
use world::World;

use super::context::ShardContext;
use super::context::lazy_bucket::Asked;
use super::context::shard_map::Claim;
use super::document::owner_text;
use super::group::Scope;
use super::group::bind;
use super::prefetch::boot;
use super::read::fork_base::Base;
use super::read::read_only::{self, Reading};
use super::{Export, Parts, Role, journal};
use decide::{Joint, Ours, Plan, Records, Refusal, Seen, decide, join};
use options::{OpenOptions, Purpose};
use refusals::{check_named, check_no_lost_fork, refused, unavailable, unfit_text};
use waking::Waking;

/// Attempts to open a volume whose root keeps changing concurrently.
const OPEN_ATTEMPTS_MAX: u32 = 4;
/// The owner keeps writing during a prepare, and every few publishes of a large group change a map.
const PREPARE_ATTEMPTS_MAX: u32 = 32;

/// The result of an open.
pub(super) enum Opening<W: World> {
    /// All members of the group, starting with the requested one.
    Opened(Vec<Rc<Export<W>>>),
    /// Nothing was opened: the caller must first lock all these member names. Includes the store's response, for the
    /// retry.
    Needs(Vec<String>, Box<Asked<Members<W>>>),
}

/// How an attempt ended.
enum Attempted<W: World> {
    /// In any order.
    Opened(Vec<Rc<Export<W>>>),
    /// The root changed concurrently and must be reread.
    Raced,
}

impl<W: World> ShardContext<W> {
    /// Opens a volume and the rest of its group, read-write if possible, and starts their sync task. The caller has
    /// locked the names in `together` and ensured capacity for them. `asked` is a fresh store response to reuse, if
    /// there is one.
    pub(super) async fn open(
        self: &Rc<Self>,
        name: &str,
        options: OpenOptions,
        together: &[String],
        mut asked: Option<Asked<Members<W>>>,
    ) -> Result<Opening<W>, ConnectError> {
        // An unpublished fork exists only in the log.
        if let Some(local) = self.pending_fork(name) {
            let fork = self.open_fork(local, options)?;
            return Ok(Opening::Opened(vec![fork]));
        }
        check_no_lost_fork(name, &self.cache.volumes_named(name))?;
        let attempts = if options.purpose == Purpose::Prepare {
            PREPARE_ATTEMPTS_MAX
        } else {
            OPEN_ATTEMPTS_MAX
        };
        for _attempt in 0..attempts {
            let beside = Waking::new(self, name, options);
            let asked = match asked.take() {
                Some(asked) => asked,
                None if let Err(error) = self.reaches_store_for(name).await => error.into(),
                // The guest is paused and not booting. Its maps load while the volumes are taken.
                None if options.prepared && options.purpose == Purpose::Promote => {
                    Box::pin(self.lazy_bucket.ask_roots(name, options.group)).await
                }
                None => Box::pin(self.lazy_bucket.ask_all(name, &beside)).await,
            };
            let names = self.names_of(name, &asked.seen, asked.volume.as_ref());
            if names.iter().any(|it| !together.contains(it)) {
                return Ok(Opening::Needs(names, Box::new(asked)));
            }
            #[cfg(feature = "planted")]
            let options = self.unasked(options, &asked.seen);
            let attempted = Box::pin(self.perform(name, options, asked)).await?;
            if let Attempted::Opened(mut exports) = attempted {
                exports.sort_by_key(|export| export.name() != name);
                bind(&exports);
                exports.iter().for_each(|export| boot::start(self, export));
                if exports.iter().all(|it| it.role() == Role::ReadWrite) {
                    (self.start_sync)(self, &exports);
                }
                return Ok(Opening::Opened(exports));
            }
        }
        let text = format!("`{name}`: its root keeps being modified concurrently; try again");
        Err(ConnectError::Unavailable(text))
    }

    /// The log's volume with this name. If there are several, prefers the one that `root` belongs to.
    pub(crate) fn local_volume(&self, name: &str, root: Option<&RootView>) -> Option<LocalVolume> {
        self.local_volumes(name, root).into_iter().next()
    }

    /// All the log's volumes with this name, starting with the one that `root` belongs to.
    pub(crate) fn local_volumes(&self, name: &str, root: Option<&RootView>) -> Vec<LocalVolume> {
        let mut found = self.cache.volumes_named(name);
        let id = root.map(|root| root.volume);
        // A damaged log may know a volume by its id alone.
        found.extend(
            id.and_then(|id| self.cache.volume(id)?.state())
                .filter(|it| it.name != name),
        );
        found.sort_by_key(|local| (Some(local.id) != id, !local.attached));
        found
    }

    /// The log's state of the fork with this name, if it is waiting to be published.
    pub(crate) fn pending_fork(&self, name: &str) -> Option<LocalVolume> {
        self.cache
            .volumes_named(name)
            .into_iter()
            .find(|local| local.base.is_some() && local.attached)
    }

    /// Opens a fork that exists only in the log. Its sync task publishes it.
    fn open_fork(
        self: &Rc<Self>,
        local: LocalVolume,
        options: OpenOptions,
    ) -> Result<Rc<Export<W>>, ConnectError> {
        let gone =
            || ConnectError::Unavailable(format!("`{}` no longer exists on this node", local.name));
        options
            .floor
            .check(&local.name, local.epoch, local.published)?;
        if let Some(damage) = &local.damage {
            return Err(ConnectError::Refused(format!(
                "`{0}` is an unpublished fork, and writes to it are missing from this node's cache ({damage}); it stays closed until you accept their loss: `glidefs export accept-loss {0} --kept-seq {1}` keeps the earlier writes, `glidefs export delete {0} --accept-loss` deletes the fork",
                local.name, local.kept
            )));
        }
        let held = self.cache.volume(local.id).ok_or_else(gone)?;
        let base = Base::new(local.id, local.base.clone().ok_or_else(gone)?);
        self.lineage.add(&base);
        if let Some(parent) = self.lineage.writer(base.of.parent) {
            base.find(&parent);
        }
        let export = Export::new(Parts {
            world: self.world.clone(),
            cache: self.cache.clone(),
            role: Role::ReadWrite,
            meter: self.meters.of(&local.name),
            name: local.name,
            size_bytes: local.size_bytes,
            local: Some(held),
            volume: None,
            base: Some(base),
            turns: Rc::clone(&self.turns),
            siblings: self.siblings.clone(),
            lineage: Rc::clone(&self.lineage),
            read_wait: self.config.read_wait,
            limits: self.config.limits,
        });
        export.working_set.begin();
        (self.start_sync)(self, std::slice::from_ref(&export));
        Ok(export)
    }

    /// Decides how the volume would be opened now, without side effects.
    pub(crate) fn plan(&self, name: &str, options: OpenOptions, seen: &Seen) -> Plan {
        let root = match seen {
            Seen::Root(root) => Some(root),
            Seen::Absent | Seen::Unreachable(_) | Seen::Unreadable(_) => None,
        };
        if let Some(fork) = self.pending_fork(name) {
            return match fork.damage {
                Some(what) => Plan::Refuse(Refusal::Damaged(what)),
                None => Plan::ResumeUnasked,
            };
        }
        let local = self.local_volume(name, root);
        #[cfg(feature = "planted")]
        let local = local.map(|local| self.planted(local, root));
        let ours = Ours {
            cache: self.owner.cache,
            local: local.as_ref(),
            create_bytes: options.create_bytes,
            over_deleted: options.over_deleted,
        };
        let plan = decide(seen, ours);
        let is_reader = options.purpose == Purpose::Serve && self.lazy_bucket.is_read_only();
        if is_reader && matches!(plan, Plan::Take { .. }) {
            return Plan::ReadOnly;
        }
        let (Plan::ReadOnly, Some(force), Some(root)) = (&plan, options.force, root) else {
            return plan;
        };
        if root.epoch != force {
            return plan;
        }
        // A forced open treats the volume as if its owner had released it.
        let unowned = RootView {
            owner: None,
            ..root.clone()
        };
        decide(&Seen::Root(unowned), ours)
    }

    #[cfg(feature = "planted")]
    fn unasked(&self, options: OpenOptions, seen: &Seen) -> OpenOptions {
        let Seen::Root(root) = seen else {
            return options;
        };
        let takes = self.config.takes_unasked && options.purpose == Purpose::Promote;
        let force = options.force.or(takes.then_some(root.epoch));
        let newest = options.generation.map(|_| root.generation + 1);
        let generation = match self.config.ignores_generation {
            true => newest,
            false => options.generation,
        };
        OpenOptions {
            force,
            generation,
            ..options
        }
    }

    #[cfg(feature = "planted")]
    fn planted(&self, local: LocalVolume, root: Option<&RootView>) -> LocalVolume {
        let nonce = root
            .filter(|_| self.config.trust_any_nonce)
            .map(|r| r.nonce);
        let forgets = self.config.forgets_intents;
        LocalVolume {
            nonce: nonce.unwrap_or(local.nonce),
            intents: if forgets { Vec::new() } else { local.intents },
            ..local
        }
    }

    /// Makes one attempt to open. All members' roots are from the same point in time.
    async fn perform(
        &self,
        name: &str,
        options: OpenOptions,
        asked: Asked<Members<W>>,
    ) -> Result<Attempted<W>, ConnectError> {
        let Some(members) = asked.volume else {
            return self.perform_unseen(name, options, &asked.seen).await;
        };
        let root = members.asked().root();
        if members.asked().is_ours() {
            return self.took(members.volumes(), vec![root], None).await;
        }
        // Check before dropping records or taking ownership.
        options.floor.check(name, root.epoch, root.cut)?;
        let options = options.placed_on(&root)?;
        for volume in members.volumes() {
            let root = volume.root();
            self.learn(&root).await?;
            // Keep an unpublished fork that has the same name as another member. Opening the group fails instead.
            if self.pending_fork(&root.name).is_none() {
                self.retire_namesakes(&root).await?;
            }
        }
        let plans = self.plans(&members, options);
        if let [Plan::Create { size_bytes }] = plans.as_slice() {
            return self.create(name, *size_bytes).await;
        }
        self.strand(&members, &plans).await?;
        let (mut joint, records) = join(plans).map_err(|unfit| unfit_text(&members, unfit))?;
        // Others find this server by the root's host, which only a take changes.
        if root.owner.is_some_and(|it| it.host != self.owner.host) {
            joint = joint.max(Joint::Take);
        }
        if joint <= Joint::Take && Box::pin(journal::is_log_behind(self, &members)).await {
            tracing::warn!(
                export = name,
                "the cache has lost flushed writes; replaying the journal"
            );
            for local in members
                .volumes()
                .iter()
                .filter_map(|it| self.local_of(&it.root()))
            {
                self.forget(&local).await?;
            }
            return Ok(Attempted::Raced);
        }
        if !matches!(joint, Joint::Take) {
            let loaded = Box::pin(members.load_maps()).await;
            loaded.map_err(|error| unavailable(name, &error))?;
        }
        let names = members.volumes().iter().map(|it| it.root().name);
        let claim = (options.prepared || matches!(joint, Joint::Take))
            .then(|| self.siblings.claim(names.collect()))
            .transpose()?;
        match joint {
            Joint::ReadOnly => self.read_only(members, claim).await,
            Joint::Damaged => Ok(Attempted::Opened(self.damaged(&members, &records))),
            Joint::Resume => self.resume(&members, &records).await,
            // If the log has writes that survived an accepted loss, take ownership instead. Otherwise they would stay
            // unpublished, and readers would not see them.
            Joint::Take if options.purpose == Purpose::Prepare && !self.is_ahead(&members) => {
                self.read_only(members, claim).await
            }
            Joint::Take => {
                let is_known = |it: &Volume<W>| self.cache.volume(it.root().volume).is_some();
                self.check_log(name, members.volumes().iter().all(is_known))?;
                Box::pin(other_shards::check(self, &members)).await?;
                self.take(&members, &records, options).await
            }
        }
    }

    /// Handles an open when the root is absent, unreachable or unreadable.
    async fn perform_unseen(
        &self,
        name: &str,
        options: OpenOptions,
        seen: &Seen,
    ) -> Result<Attempted<W>, ConnectError> {
        let plan = self.plan(name, options, seen);
        let local = self.local_volume(name, None);
        // While the store is unreachable, check the epoch and cut that the log recorded.
        if let (Seen::Unreachable(_), Some(local)) = (seen, &local) {
            options.floor.check(name, local.epoch, local.published)?;
        }
        match (plan, local) {
            (Plan::Refuse(refusal), _) => Err(refused(name, refusal)),
            (Plan::Create { size_bytes }, _) => self.create(name, size_bytes).await,
            (Plan::ResumeUnasked, Some(local)) => Ok(self.resume_unasked(&local)),
            (plan, local) => unreachable!("{plan:?} without a root, and local {local:?}"),
        }
    }

    /// The plan for each member. Forcing a takeover of the requested member forces it for all.
    fn plans(&self, members: &Members<W>, options: OpenOptions) -> Vec<Plan> {
        let is_forced = options.force == Some(members.asked().root().epoch);
        let plans = members.volumes().iter().map(|volume| {
            let root = volume.root();
            let force = is_forced.then_some(root.epoch);
            let name = root.name.clone();
            self.plan(&name, OpenOptions { force, ..options }, &Seen::Root(root))
        });
        plans.collect()
    }

    /// Whether the log has writes to any member that are newer than its root's cut.
    pub(super) fn is_ahead(&self, members: &Members<W>) -> bool {
        let mut roots = members.volumes().iter().map(Volume::root);
        roots.any(|root| self.local_of(&root).is_some_and(|it| it.last > root.cut))
    }

    /// The log's state of the volume that `root` belongs to.
    fn local_of(&self, root: &RootView) -> Option<LocalVolume> {
        let found = self.local_volume(&root.name, Some(root));
        found.filter(|local| local.id == root.volume)
    }

    async fn create(&self, name: &str, size_bytes: u64) -> Result<Attempted<W>, ConnectError> {
        self.check_log(name, false)?;
        check_named(name, &self.cache.damaged_volumes())?;
        // Another shard may have an unpublished fork with this name.
        if self.siblings.is_elsewhere(name) {
            return Err(ConnectError::Elsewhere(name.to_owned()));
        }
        let failed = |error: VolumeError| unavailable(name, &error);
        let bucket = self.lazy_bucket.bucket().await.map_err(failed)?;
        let nonce = Id(self.world.random_id());
        match Box::pin(bucket.create(name, size_bytes, &self.owner, nonce)).await {
            Ok(volume) => {
                tracing::info!(export = name, size_bytes, "created");
                let export = self.attach(volume.root(), volume).await?;
                export.hot.note_created();
                Ok(Attempted::Opened(vec![export]))
            }
            Err(error @ VolumeError::Needed { .. }) => {
                Err(ConnectError::Refused(error.to_string()))
            }
            Err(error) => {
                // Another node may have created it first, or our request succeeded and its response was lost. The root
                // shows which.
                let root = bucket.root(name).await;
                let may_be_ours = match &root {
                    Ok(root) => root.as_ref().is_some_and(|it| it.nonce == nonce),
                    Err(_) => true,
                };
                // The next attempt rewrites this new root to take ownership, so respect the store's write rate limit
                // (rule 29).
                if may_be_ours {
                    let interval = self.config.sync.publish_interval_min;
                    self.world.sleep(interval).await;
                }
                match root {
                    Ok(Some(_)) => Ok(Attempted::Raced),
                    Ok(None) | Err(_) => Err(failed(error)),
                }
            }
        }
    }

    /// Resumes the epochs on which the log and the roots agree. Keeps the intents of requests that may still be in
    /// flight, so that a late publish is recognized as this node's own.
    async fn resume(
        &self,
        members: &Members<W>,
        records: &[Records],
    ) -> Result<Attempted<W>, ConnectError> {
        let roots = members.volumes().iter().map(Volume::root);
        let locals: Option<Vec<LocalVolume>> = roots.map(|root| self.local_of(&root)).collect();
        let Some(locals) = locals else {
            return Ok(Attempted::Raced);
        };
        let epochs: Vec<Epoch> = locals.iter().map(|local| local.epoch).collect();
        let Ok(roots) = members.resume(&self.owner, &epochs) else {
            return Ok(Attempted::Raced);
        };
        let mut exports = Vec::with_capacity(roots.len());
        let all = members.volumes().iter().zip(roots).zip(&locals);
        for (((volume, root), local), records) in all.zip(records) {
            let volume = volume.clone();
            if *records == Records::Drop {
                self.forget(local).await?;
                exports.push(self.attach(root, volume).await?);
                continue;
            }
            let Some(held) = self.cache.volume(local.id) else {
                return Ok(Attempted::Raced);
            };
            adopt(&held, local, &root);
            // The previous export may have been fenced only because this root was briefly missing.
            held.unfence();
            let role = Role::ReadWrite;
            exports.push(self.export(role, opened(&root), Some(held), Some(volume)));
        }
        Ok(Attempted::Opened(exports))
    }

    async fn take(
        &self,
        members: &Members<W>,
        records: &[Records],
        options: OpenOptions,
    ) -> Result<Attempted<W>, ConnectError> {
        let if_lost = options.if_journal_lost;
        let recovery = Box::pin(journal::check_access(self, members, if_lost)).await;
        if recovery.is_err() && Box::pin(journal::has_session_changed(self, members)).await {
            return Ok(Attempted::Raced);
        }
        let recovery = recovery?;
        // All members share one nonce, by which the log recognizes them as a group.
        let nonce = journal::nonce(&self.world, self.journal.mode_of(members.volumes()));
        // The members share the log's flushes.
        let intents = members
            .volumes()
            .iter()
            .zip(records)
            .map(async |(volume, records)| {
                Box::pin(self.intend_take(&volume.root(), *records, nonce)).await
            });
        join_all(intents)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        let before = members.asked().root();
        let force = options.force;
        let force = force.filter(|_| owned_elsewhere(&before.owner, self.owner.cache));
        let generation = |name: &str| {
            options
                .generation
                .filter(|_| options.scope == Scope::Group || name == before.name)
        };
        let taken = members.take_placed(&self.owner, nonce, force, &generation);
        let (taken, loaded) = futures_util::join!(Box::pin(taken), Box::pin(members.load_maps()));
        let roots = match taken.and(loaded) {
            Ok(()) => {
                if let Some(if_lost) = recovery {
                    Box::pin(journal::recover(self, members, if_lost)).await?;
                }
                members.volumes().iter().map(Volume::root).collect()
            }
            Err(
                VolumeError::Fenced { .. }
                | VolumeError::Owned { .. }
                | VolumeError::Vanished { .. },
            ) => return Ok(Attempted::Raced),
            Err(error) => return Err(unavailable(&before.name, &error)),
        };
        self.took(members.volumes(), roots, before.owner.as_ref())
            .await
    }

    /// Records in the log that this node has taken ownership of these volumes in the store.
    async fn took(
        &self,
        volumes: &[Volume<W>],
        roots: Vec<RootView>,
        from: Option<&Owner>,
    ) -> Result<Attempted<W>, ConnectError> {
        let from = owner_text(from);
        let exports = volumes.iter().zip(roots).map(|(volume, root)| {
            tracing::info!(export = %root.name, epoch = %root.epoch, %from, cut = %root.cut, cut_time = %root.cut_time, "took ownership");
            Box::pin(self.attach(root, volume.clone()))
        });
        let exports: Result<_, _> = join_all(exports).await.into_iter().collect();
        Ok(Attempted::Opened(exports?))
    }

    /// Drops stale records and logs the intent to take ownership. A group member gets an intent even if it is new to
    /// the log, so that a restart during a store outage does not mistake another member for a standalone volume
    /// (`shard/forks.rs`).
    pub(super) async fn intend_take(
        &self,
        before: &RootView,
        records: Records,
        nonce: Id,
    ) -> Result<(), ConnectError> {
        let local = self.local_of(before);
        if local.is_none() && before.group.is_none() && !self.cache.has_forgotten() {
            return Ok(());
        }
        if let Some(local) = local.filter(|_| records == Records::Drop) {
            self.forget(&local).await?;
        }
        // After a crash between the compare-and-swap and the attach, this intent proves that the new epoch is ours.
        let intent = Opened {
            nonce,
            ..opened(before)
        };
        let intended = self.cache.intend_open(&intent).await;
        intended.map_err(|error| self.cache_failed(&before.name, &error))
    }

    /// Resumes, without the store, every member that the log can serve. Any other members stay closed until the store
    /// responds, and an incomplete group never publishes (`sync/prove.rs`).
    fn resume_unasked(&self, local: &LocalVolume) -> Attempted<W> {
        let mut exports = Vec::new();
        for local in self.known_together(local) {
            let Some(held) = self.cache.volume(local.id) else {
                return Attempted::Raced;
            };
            held.unfence();
            tracing::warn!(export = %local.name, epoch = %local.epoch, "resumed from the log: the store is unavailable");
            let opened = Opened {
                id: local.id,
                name: local.name,
                size_bytes: local.size_bytes,
                epoch: local.epoch,
                nonce: local.nonce,
                published: local.published,
            };
            exports.push(self.export(Role::ReadWrite, opened, Some(held), None));
        }
        Attempted::Opened(exports)
    }

    async fn attach(
        &self,
        root: RootView,
        volume: Volume<W>,
    ) -> Result<Rc<Export<W>>, ConnectError> {
        self.retire_namesakes(&root).await?;
        let opened = opened(&root);
        let attached = Box::pin(self.cache.attach(opened.clone())).await;
        let local = attached.map_err(|error| self.cache_failed(&root.name, &error))?;
        let export = self.export(Role::ReadWrite, opened, Some(local), Some(volume));
        export.working_set.begin();
        Ok(export)
    }

    /// Opens the remaining data of a group in which at least one member has lost unpublished writes.
    fn damaged(&self, members: &Members<W>, records: &[Records]) -> Vec<Rc<Export<W>>> {
        let each = members.volumes().iter().zip(records);
        let exports = each.map(|(volume, records)| {
            let root = volume.root();
            let local = self.local_of(&root);
            let held = match records {
                Records::Keep => local.as_ref().and_then(|local| self.cache.volume(local.id)),
                // The store has newer data than the log.
                Records::Drop => None,
            };
            if let Some(local) = local.filter(|local| local.damage.is_some()) {
                self.say_damaged(&root.name, &local);
            }
            self.export(Role::Damaged, opened(&root), held, Some(volume.clone()))
        });
        exports.collect()
    }

    fn say_damaged(&self, name: &str, local: &LocalVolume) {
        // Rate-limited, because every client connection reopens the volume.
        if let Some(held_back) = self.news("damaged", name) {
            tracing::error!(export = %name, damage = local.damage, kept_seq = local.kept.0, held_back, "opened read-only: unpublished writes are missing; inspect the remaining data, then accept the loss with `glidefs export accept-loss` (docs/runbooks/fsync-failed.md)");
        }
    }

    fn export(
        &self,
        role: Role,
        opened: Opened,
        local: Option<CacheVolume<W>>,
        volume: Option<Volume<W>>,
    ) -> Rc<Export<W>> {
        Export::new(Parts {
            world: self.world.clone(),
            cache: self.cache.clone(),
            role,
            meter: self.meters.of(&opened.name),
            name: opened.name,
            size_bytes: opened.size_bytes,
            local,
            volume,
            base: None,
            turns: Rc::clone(&self.turns),
            siblings: self.siblings.clone(),
            lineage: Rc::clone(&self.lineage),
            read_wait: self.config.read_wait,
            limits: self.config.limits,
        })
    }

    /// Opens the members without taking ownership. With a claim they are prepared, and otherwise read-only.
    async fn read_only(
        &self,
        members: Members<W>,
        claim: Option<Claim>,
    ) -> Result<Attempted<W>, ConnectError> {
        let role = claim.as_ref().map_or(Role::ReadOnly, |_| Role::Prepared);
        let root = members.asked().root();
        let names: Vec<String> = members.volumes().iter().map(|it| it.root().name).collect();
        let names = names.iter().map(String::as_str);
        if let Some(owner) = &root.owner
            && self.siblings.of_cache(owner.cache, names)
        {
            return Err(ConnectError::Elsewhere(root.name));
        }
        for volume in members.volumes() {
            self.note_taken(&volume.root()).await?;
        }
        // Only now, so that two shards that refuse each other both list their salvage.
        Box::pin(other_shards::check(self, &members)).await?;
        if let (Role::ReadOnly, Some(held_back)) = (role, self.news("read-only", &root.name)) {
            tracing::info!(export = %root.name, owner = %owner_text(root.owner.as_ref()), epoch = %root.epoch, cut = %root.cut, held_back, "opened read-only: another node owns the volume; `glidefs export promote {}` takes ownership", root.name);
        }
        #[cfg(feature = "planted")]
        let apart = Box::pin(members.read_apart()).await;
        #[cfg(feature = "planted")]
        let members = apart.map_err(|error| unavailable(&root.name, &error))?;
        let pinned = Box::pin(members.pin_to_read(&self.owner.host)).await;
        let Some(pin) = pinned.map_err(|error| unavailable(&root.name, &error))? else {
            return Ok(Attempted::Raced);
        };
        let exports = members.volumes().iter().map(|volume| {
            let opened = opened(&volume.root());
            self.export(role, opened, None, Some(volume.clone()))
        });
        let exports: Vec<Rc<Export<W>>> = exports.collect();
        read_only::watch(self, &exports, Reading::Volumes(members), pin, claim);
        Ok(Attempted::Opened(exports))
    }

    pub(super) fn cache_failed(&self, name: &str, error: &CacheError) -> ConnectError {
        if let Some(held_back) = self.news("cache", name) {
            tracing::error!(export = name, %error, held_back, "failed to open the volume in the cache (docs/runbooks/fsync-failed.md)");
        }
        ConnectError::Unavailable(format!("`{name}` cannot be opened: {error}"))
    }

    /// Checks that the log can hold a volume. Taking ownership without that would lock out the nodes that could serve
    /// it.
    fn check_log(&self, name: &str, is_known: bool) -> Result<(), ConnectError> {
        let checked = match is_known {
            true => self.cache.check(),
            false => self.cache.check_room_for_volume(),
        };
        checked.map_err(|error| self.cache_failed(name, &error))
    }

    /// Drops records that another node's publish made stale, so that they are never read again (rule 11).
    async fn forget(&self, local: &LocalVolume) -> Result<(), ConnectError> {
        let forgotten = self.cache.forget(local.id).await;
        forgotten.map_err(|error| self.cache_failed(&local.name, &error))?;
        tracing::info!(export = %local.name, "cached pages dropped: the store has newer data");
        Ok(())
    }
}

/// Records in the log a publish or resize that the root shows but whose response was lost. Does nothing otherwise,
/// because recording a publish discards intents that may still take effect.
pub(crate) fn adopt<W: World>(held: &CacheVolume<W>, local: &LocalVolume, root: &RootView) {
    if root.nonce != local.nonce {
        held.published(root.cut, root.nonce);
    }
    if root.size_bytes != local.size_bytes {
        held.resized(root.size_bytes);
    }
}

pub(super) fn opened(root: &RootView) -> Opened {
    Opened {
        id: root.volume,
        name: root.name.clone(),
        size_bytes: root.size_bytes,
        epoch: root.epoch,
        nonce: root.nonce,
        published: root.cut,
    }
}

pub(super) fn owned_elsewhere(owner: &Option<Owner>, here: Id) -> bool {
    owner.as_ref().is_some_and(|owner| owner.cache != here)
}
