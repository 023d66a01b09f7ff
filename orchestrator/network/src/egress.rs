//! Enforces the egress policies of this node's VMs and function instances with nftables.
//!
//! The rules know a guest by its address on a named network, and otherwise by the UID of its hypervisor. A guest resolves
//! names through the node, which opens the addresses of an allowed name before it responds. The kernel keeps the rules and
//! those addresses, so connections continue while the daemon is down.

mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use blixard_api::config::NetworkConfig;
use blixard_api::egress::{Destination, Egress};
use blixard_api::model::{Generation, Name, NodeId};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::plan::Plan;
use super::{CHECK_INTERVAL, dns, host};
use orchestrator_cluster::raft::Cluster;
use orchestrator_runtime::tasks::Task;
use orchestrator_state::{Kind, State};
use orchestrator_vmm::sandbox;
pub(super) use rules::Profile;
use rules::{Ruleset, Subject};

/// A hypervisor can outlive its placement, as on a node that was lost.
const LINGER: Duration = Duration::from_secs(120);
const APPLY_WAIT_MAX: Duration = Duration::from_secs(30);

/// Limits the `nft` processes that the guests' DNS queries start.
static OPENING: Semaphore = Semaphore::const_new(2);

#[derive(Clone, Debug, Default)]
pub struct Enforcer {
    /// By UID.
    instances: watch::Sender<BTreeMap<u32, Instance>>,
    requested: watch::Sender<u64>,
    /// The last request that was handled, and any error.
    applied: watch::Sender<(u64, Option<String>)>,
}

/// The network settings of a function's instance.
#[derive(Clone, Debug)]
pub struct Instance {
    pub function: Name,
    pub network: Option<Name>,
    pub policy: Option<Egress>,
    /// It keeps its own policy, because the state does not have its spec yet.
    pub is_build: bool,
}

/// The instance follows its function's policy until this is dropped.
#[derive(Debug)]
pub struct Registration(Enforcer, u32);

/// What the kernel has.
#[derive(Default)]
struct Table {
    /// Each with when it was last seen.
    subjects: BTreeMap<Subject, (Profile, Instant)>,
    resolvers: BTreeMap<String, (dns::Ports, Task)>,
    nodes: BTreeMap<NodeId, IpAddr>,
    /// Chains and sets. `None` until they are listed.
    objects: Option<BTreeSet<String>>,
    rules: String,
}

impl Enforcer {
    /// Never returns.
    pub(super) async fn run(&self, cluster: &Cluster, config: &NetworkConfig) {
        let (mut changes, mut requests) = (cluster.known().changes(), self.requested.subscribe());
        let (mut table, mut check_at) = (Table::default(), Instant::now());
        loop {
            let request = *requests.borrow_and_update();
            let subjects = cluster
                .known()
                .look(|state| self.subjects(state, cluster.me));
            let mut has_changed = table.update(subjects);
            if check_at <= Instant::now() {
                (check_at, has_changed) = (Instant::now() + CHECK_INTERVAL, true);
                table.objects.take_if(|it| !it.is_empty());
            }
            let mut error = self.applied.borrow().1.clone();
            if has_changed {
                match host::unless_timed_out(table.apply(cluster, config).await) {
                    Ok(outcome) => error = outcome.err(),
                    Err(error) => {
                        tracing::warn!(%error, "cannot install the egress policies; retrying");
                        check_at = Instant::now();
                        continue;
                    }
                }
            }
            if self.applied.send_replace((request, error.clone())).1 != error
                && let Some(error) = error
            {
                tracing::warn!(error, "cannot install the egress policies; retrying");
            }
            tokio::select! { _ = changes.changed() => {} _ = requests.changed() => {} () = sleep_until(check_at) => {} }
        }
    }

    /// Returns once the kernel enforces the policies that the local replica has now.
    pub async fn sync(&self) -> io::Result<()> {
        let failed =
            |why: &str| io::Error::other(format!("the firewall for egress policies: {why}"));
        sandbox::user(Generation(0)).ok_or_else(|| failed("blixardd must run as root"))?;
        self.requested.send_modify(|it| *it += 1);
        let (request, mut applied) = (*self.requested.borrow(), self.applied.subscribe());
        match timeout(APPLY_WAIT_MAX, applied.wait_for(|it| it.0 >= request)).await {
            Ok(Ok(applied)) => applied.1.as_ref().map_or(Ok(()), |why| Err(failed(why))),
            _ => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                failed("it did not change within 30 s"),
            )),
        }
    }

    pub async fn register(
        &self,
        user: Option<u32>,
        instance: &Instance,
    ) -> io::Result<Option<Registration>> {
        let registration = user.map(|user| {
            self.instances
                .send_modify(|all| drop(all.insert(user, instance.clone())));
            Registration(self.clone(), user)
        });
        match instance.policy {
            Some(_) => self.sync().await?,
            // The function may have got a policy meanwhile.
            None => self.requested.send_modify(|_| ()),
        }
        Ok(registration)
    }

    fn subjects(&self, state: &State, me: NodeId) -> Vec<(Subject, Option<Profile>)> {
        let bridges = std::cell::LazyCell::new(|| Plan::new(state, me, 0).bridges);
        let profile = |kind, key, policy: Option<&Egress>, network: Option<&Name>| {
            Some(Profile {
                policy: policy?.clone(),
                namespace: state.home(kind, key),
                bridge: network
                    .and_then(|name| bridges.iter().find(|it| it.network == *name))
                    .cloned(),
            })
        };
        let (mut all, instances) = (Vec::new(), self.instances.borrow());
        for vm in state.on(me) {
            let settings = &vm.guest.settings;
            for placement in vm
                .placement
                .into_iter()
                .chain(vm.moving.map(|it| it.to))
                .filter(|it| it.node == me)
            {
                let subject = vm.guest.address.map_or(
                    Subject::User(sandbox::uid(placement.generation)),
                    Subject::Address,
                );
                all.push((
                    subject,
                    profile(
                        Kind::Vm,
                        &vm.spec.name,
                        settings.egress.as_deref(),
                        settings.network.as_ref(),
                    ),
                ));
            }
        }
        for (user, it) in instances.iter() {
            let function = state
                .functions
                .all
                .get(&it.function)
                .filter(|_| !it.is_build);
            let policy = function.map_or(it.policy.as_ref(), |it| it.spec.egress.as_deref());
            all.push((
                Subject::User(*user),
                profile(Kind::Function, &it.function, policy, it.network.as_ref()),
            ));
        }
        all
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.0
            .instances
            .send_modify(|all| drop(all.remove(&self.1)));
    }
}

impl Table {
    /// Returns whether the rules must change at once.
    fn update(&mut self, subjects: Vec<(Subject, Option<Profile>)>) -> bool {
        let (now, mut has_changed) = (Instant::now(), false);
        let present = BTreeSet::from_iter(subjects.iter().map(|it| it.0));
        for (subject, profile) in subjects {
            has_changed |= self.subjects.remove(&subject).map(|it| it.0) != profile;
            self.subjects.extend(profile.map(|it| (subject, (it, now))));
        }
        self.subjects.retain(|subject, it| {
            present.contains(subject) || matches!(subject, Subject::User(_)) && now < it.1 + LINGER
        });
        has_changed
    }

    async fn apply(&mut self, cluster: &Cluster, config: &NetworkConfig) -> io::Result<()> {
        let existing = match self.objects.take() {
            Some(known) => known,
            None => {
                let listed = host::run(
                    &format!("nft -t list table {}", rules::table(cluster.me)),
                    "",
                )
                .await;
                let listed = String::from_utf8_lossy(&listed.unwrap_or_default()).into_owned();
                if !listed.contains("goto") {
                    self.rules.clear();
                }
                rules::objects(&listed)
            }
        };
        for (node, address) in cluster
            .addresses()
            .into_iter()
            .filter(|_| !self.subjects.is_empty())
        {
            self.nodes
                .extend(host::resolve(&address).await.map(|it| (node, it)));
        }
        let mut ruleset = Ruleset {
            me: cluster.me,
            subjects: BTreeMap::new(),
            profiles: BTreeMap::new(),
            nodes: self.nodes.values().copied().collect(),
            deny: &config.deny,
        };
        for (subject, (profile, _)) in &self.subjects {
            let id = profile.id();
            if !self.resolvers.contains_key(&id) {
                self.resolvers
                    .insert(id.clone(), dns::start_for(cluster, profile, config).await?);
            }
            ruleset
                .profiles
                .insert(id.clone(), (profile, self.resolvers[&id].0));
            ruleset.subjects.insert(*subject, id);
        }
        let text = ruleset.render();
        let objects = rules::objects(&text);
        if text != self.rules || objects != existing {
            self.rules.clear();
            host::run(
                "nft -f -",
                &ruleset.transaction(&text, &(&existing - &objects)),
            )
            .await?;
        }
        self.resolvers
            .retain(|id, _| ruleset.profiles.contains_key(id));
        (self.rules, self.objects) = (text, Some(objects));
        Ok(())
    }
}

/// Opens the addresses to the guests of the namespace that may reach the domain.
pub(super) async fn open(
    me: NodeId,
    namespace: &Name,
    domain: &Destination,
    addresses: BTreeSet<Ipv4Addr>,
) -> io::Result<()> {
    let _turn = OPENING.acquire().await;
    let elements = format!(
        "element {} {} {{ {} }}\n",
        rules::table(me),
        rules::set(namespace, domain),
        super::firewall::list(addresses)
    );
    // Adding an element again would not renew it.
    host::run(
        "nft -f -",
        &format!("add {elements}delete {elements}add {elements}"),
    )
    .await
    .map(drop)
}
