//! Scales idle functions down, and keeps their minimum. Invocations scale them up.
//!
//! ```text
//! running ── pause_after_s ──► paused ── stop_after_s ──► stopped, and the grant is returned
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::function::{Start, Version};
use blixard_api::model::Name;
use tokio::time::{Instant, sleep};

use super::pool::{Lease, Place, Pool, Slots};
use super::{Functions, Output, lock, placement};
use orchestrator_cluster::raft::AskError;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_state::{Change, Function, GrantChange, State};

const INTERVAL: Duration = Duration::from_millis(250);
/// A new grant is unused until the invocation that asked for it arrives.
const UNUSED_GRANT_AGE_MAX: Duration = Duration::from_secs(2);
const START_RETRY_INTERVAL: Duration = Duration::from_secs(10);
const SHUTDOWN_WAIT_MAX: Duration = Duration::from_secs(10);

impl Functions {
    /// Never returns.
    pub async fn autoscale(self: &Arc<Self>) {
        let mut trigger = Trigger::new(&self.cluster, "function autoscaler", INTERVAL);
        loop {
            let commands = self.cluster.known().look(|state| self.scale_all(state));
            futures_util::future::join_all(commands.into_iter().map(|it| self.propose(it))).await;
            for pool in lock(&self.pools).values() {
                lock(&pool.slots).ceiling = u32::MAX;
                pool.freed.notify_one();
            }
            let is_unused = self.cluster.known().look(|it| it.functions.all.is_empty());
            trigger.idle_if(is_unused && lock(&self.pools).is_empty());
            trigger.next().await;
        }
    }

    /// Lets the invocations in progress finish, and stops all instances.
    pub async fn shut_down(&self) {
        let (started, pools) = (Instant::now(), lock(&self.pools).clone());
        self.is_stopping
            .store(true, std::sync::atomic::Ordering::Relaxed);
        for pool in pools.values() {
            while lock(&pool.slots).invocations() > 0 && started.elapsed() < SHUTDOWN_WAIT_MAX {
                sleep(INTERVAL).await;
            }
            lock(&pool.slots).idle.clear();
        }
    }

    async fn propose(&self, command: Change) {
        match self.cluster.commit(None, command).await {
            Ok(done) => self.catch_up(done.revision).await,
            Err(AskError::Refused(_)) => {}
            Err(error) => tracing::debug!(%error, "cannot change a function's grant"),
        }
    }

    fn scale_all(self: &Arc<Self>, state: &State) -> Vec<Change> {
        let (me, catalog) = (self.cluster.me, &state.functions);
        lock(&self.history).forget_deleted(state);
        let is_granted = |name: &Name| catalog.all.get(name).is_some_and(|it| it.grant(me) > 0);
        lock(&self.pools).retain(|name, pool| Arc::strong_count(pool) > 1 || is_granted(name));
        let names: BTreeSet<Name> = lock(&self.pools)
            .keys()
            .chain(catalog.all.keys().filter(|it| is_granted(it)))
            .cloned()
            .collect();
        let mut commands: Vec<Change> = names
            .iter()
            .filter_map(|name| self.scale(state, catalog.all.get(name)?, &self.pool(name)))
            .collect();

        let has_functions = !catalog.all.is_empty() || !catalog.builds.is_empty();
        let mut host = self.host.clone();
        // Older nodes know only one platform, and the existing versions need the second.
        if let Some(platform) = host.other_platform.take_if(|_| state.schema < 8) {
            host.platform = platform;
        }
        if has_functions && catalog.hosts.get(&me).is_none_or(|it| it.offer != host) {
            commands.push(Change::Grant(GrantChange::Advertise { node: me, host }));
        }
        if self.cluster.is_leader() {
            let short = catalog
                .all
                .values()
                .filter(|it| it.granted() < it.spec.min_instances);
            commands.extend(
                short.filter_map(|it| placement::grow(state, it, it.main_version()?, me, |_| true)),
            );
        }
        commands
    }

    /// Returns the command that gives back the unused part of this node's grant.
    fn scale(
        self: &Arc<Self>,
        state: &State,
        function: &Function,
        pool: &Arc<Pool>,
    ) -> Option<Change> {
        let (me, main, now) = (self.cluster.me, function.main_version()?, Instant::now());
        let may_host = |version: &Version| {
            function.versions.contains(version) && state.may_host(function, version, me).is_ok()
        };
        let (grant, floor) = (
            function.grant(me),
            if may_host(main) {
                placement::floor(state, function, me)
            } else {
                0
            },
        );
        let mut slots = lock(&pool.slots);

        // A node that cannot run the live version must not hold grants for replaced ones.
        slots.idle.retain(|it| {
            may_host(&it.version) && (may_host(main) || function.is_live(it.version.number))
        });
        expire(&mut slots, function, floor, grant);
        let needed = slots.instances().max(floor);
        if slots.instances() < floor && slots.retry_at <= now {
            let lease = pool.lease(&mut slots, Place::Local, None);
            drop(slots);
            tokio::spawn(Arc::clone(self).prestart(
                lease,
                function.spec.name.clone(),
                main.clone(),
            ));
            return None;
        }
        if needed >= grant || slots.grant_used.0 != grant {
            slots.grant_used = (grant, now);
        }
        (slots.grant_used.1 + UNUSED_GRANT_AGE_MAX <= now
            && self.cluster.cut_off_for() < UNUSED_GRANT_AGE_MAX)
            .then(|| {
                slots.ceiling = needed;
                // An invocation may restore the grant before the next pass, which must then see it as new.
                slots.grant_used.1 = now;
                Change::Grant(GrantChange::Set {
                    name: function.spec.name.clone(),
                    node: me,
                    version: main.number,
                    from: grant,
                    to: needed,
                })
            })
    }

    async fn prestart(self: Arc<Self>, lease: Lease, name: Name, version: Version) {
        let (mut output, started) = (Output::new(version.number, Start::Cold), Instant::now());
        let outcome = match self.start_instance(&name, &version, &mut output).await {
            Ok(Some(instance)) => Ok(instance),
            failed => Err(output.conclude(failed.map(drop)).unwrap_or_default()),
        };
        self.record_init(
            &name,
            &output,
            started.elapsed(),
            outcome.as_ref().err().cloned(),
        );
        match outcome {
            Ok(instance) => lease.finish(instance, version),
            Err(error) => {
                tracing::warn!(%error, version = %version.id, "cannot start an instance for `min_instances`");
                lock(&lease.pool.slots).retry_at = Instant::now() + START_RETRY_INTERVAL;
            }
        }
    }
}

/// Pauses and stops idle instances, the least recently used first.
fn expire(slots: &mut Slots, function: &Function, floor: u32, grant: u32) {
    let (spec, mut count) = (&function.spec, slots.instances());
    slots.idle.retain_mut(|it| {
        let is_older = |seconds: u32| it.since.elapsed().as_secs() >= u64::from(seconds);
        // An instance of a replaced version must not count towards the minimum.
        let is_replaced = floor > 0
            && !function.is_live(it.version.number)
            && is_older(spec.pause_after_s.min(spec.stop_after_s));
        if count > grant || is_replaced || count > floor && is_older(spec.stop_after_s) {
            count -= 1;
            return false;
        }
        if is_older(spec.pause_after_s) && !std::mem::replace(&mut it.is_paused, true) {
            it.instance.pause();
        }
        true
    });
}
