//! Functions, their versions and aliases, their cron ticks, and secrets. Pure.
//!
//! A version's ID is always in `builds`, in its function or in `garbage`, so a crash leaves no untracked volume.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::function::{
    CronTrigger, FunctionSpec, LIVE, Runtime, SecretValue, SnapshotInfo, Version, Weights,
};
use blixard_api::model::{Name, NodeId};
use serde::{Deserialize, Serialize};

use super::grants::Host;
use crate::tenancy::quotas::Demand;
use crate::{Kind, Refused, ResourceError, State};

pub(crate) const FUNCTIONS_MAX: usize = 10_000;
pub(crate) const SECRETS_MAX: usize = 1000;
const ALIASES_MAX: usize = 16;
/// Older versions are deleted, unless an alias or ingress names them.
const VERSIONS_KEPT: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FunctionChange {
    /// A node starts to build a version.
    Begin {
        name: Name,
        id: Name,
        node: NodeId,
    },
    /// Gives up a build. It does nothing after `Publish`.
    Abort {
        id: Name,
    },
    /// Adds the built version, and gives it this share of the `live` alias.
    Publish {
        spec: Box<FunctionSpec>,
        version: Box<Version>,
        percent: u32,
    },
    /// Changes scaling, placement and triggers.
    Configure(Box<FunctionSpec>),
    /// Empty weights delete the alias.
    Alias {
        name: Name,
        alias: Name,
        weights: Weights,
    },
    Rollback {
        name: Name,
    },
    Delete {
        name: Name,
    },
    /// The volumes of a deleted version are gone.
    Purged {
        id: Name,
    },
    /// Records a cron event. Each time of each trigger is accepted once.
    Tick {
        name: Name,
        trigger: CronTrigger,
        at_ms: u64,
    },
    /// A node takes an event that no node is delivering.
    ClaimTick {
        name: Name,
        id: u64,
        node: NodeId,
    },
    FinishTick {
        name: Name,
        id: u64,
    },
    /// `None` deletes the secret.
    Secret {
        name: Name,
        value: Option<SecretValue>,
    },
}

/// Gives a version the snapshot of the build `id`, for a hypervisor or CPU that its old one does not fit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebuilt {
    pub old: Name,
    pub id: Name,
    pub platform: String,
}

/// Records how the snapshot of the build `id` was taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotTaken {
    pub id: Name,
    pub info: SnapshotInfo,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    pub all: BTreeMap<Name, Function>,
    /// By version ID: the function, and the node that builds it.
    pub builds: BTreeMap<Name, (Name, NodeId)>,
    pub garbage: BTreeSet<Name>,
    pub secrets: BTreeMap<Name, SecretValue>,
    pub hosts: BTreeMap<NodeId, Host>,
    /// By version ID. Older releases did not record these.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    snapshots: BTreeMap<Name, SnapshotInfo>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Function {
    pub spec: Box<FunctionSpec>,
    /// Oldest first.
    pub versions: Vec<Version>,
    /// The spec that each version before the newest was deployed with. Older releases did not keep these.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    earlier_specs: BTreeMap<u32, Box<FunctionSpec>>,
    pub aliases: BTreeMap<Name, Weights>,
    /// The versions that had all `live` traffic before, oldest first.
    pub history: Vec<u32>,
    /// The instances that each node may run.
    pub grants: BTreeMap<NodeId, u32>,
    /// The newest version that each node has probably cached.
    pub cached: BTreeMap<NodeId, u32>,
    /// Each cron trigger with the time of its last tick.
    pub schedules: Vec<(CronTrigger, u64)>,
    /// The cron events that have not been delivered yet.
    pub ticks: Vec<Tick>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Tick {
    pub id: u64,
    pub at_ms: u64,
    pub schedule: String,
    pub node: Option<NodeId>,
}

impl Catalog {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn snapshot(&self, function: &Function, version: &Version) -> SnapshotInfo {
        self.snapshots.get(&version.id).cloned().unwrap_or_else(|| {
            let mut info = SnapshotInfo::default();
            let runtime = function.spec_of(version.number).unwrap_or(&function.spec).runtime;
            info.is_unsafe = matches!(runtime, Some(Runtime::Provided | Runtime::Image));
            let reason = match info.is_unsafe {
                true => "an earlier release deployed it, so its instances may repeat random numbers; deploy it again",
                false => "an earlier release deployed it",
            };
            reason.clone_into(&mut info.reason);
            info
        })
    }

    pub fn record_snapshot(&mut self, taken: &SnapshotTaken) -> Result<(), Refused> {
        if !self.builds.contains_key(&taken.id) {
            return Err(Refused::Stale(taken.id.clone()));
        }
        self.snapshots.insert(taken.id.clone(), taken.info.clone());
        Ok(())
    }

    pub fn get_mut(&mut self, name: &Name) -> Result<&mut Function, ResourceError> {
        self.all
            .get_mut(name)
            .ok_or_else(|| ResourceError::NotFound(Kind::Function, name.clone()))
    }
}

impl Function {
    /// The version for one invocation. `dice` picks among the versions of a weighted alias.
    pub fn resolve(&self, qualifier: Option<&Name>, dice: u32) -> Result<&Version, ResourceError> {
        let (qualifier, mut sum) = (qualifier.cloned().unwrap_or_else(live), 0);
        let mut weights = self.aliases.get(&qualifier).into_iter().flatten();
        let picked = weights.find(|(_, percent)| {
            sum += **percent;
            dice % 100 < sum
        });
        let number = picked.map(|it| *it.0).or(qualifier.as_str().parse().ok());
        number
            .and_then(|it| self.version(it))
            .ok_or_else(|| ResourceError::NoVersion(self.spec.name.clone(), qualifier.to_string()))
    }

    pub fn version(&self, number: u32) -> Option<&Version> {
        self.versions.iter().find(|it| it.number == number)
    }

    /// The spec from which a version can be built again.
    pub fn spec_of(&self, number: u32) -> Option<&FunctionSpec> {
        let newest = self
            .versions
            .last()
            .filter(|it| it.number == number)
            .map(|_| &self.spec);
        newest.or(self.earlier_specs.get(&number)).map(|it| &**it)
    }

    /// The networks of the newest version and of those that an alias names.
    pub fn networks(&self) -> impl Iterator<Item = &Name> {
        let aliased = self
            .aliases
            .values()
            .flat_map(|it| it.keys())
            .filter_map(|it| self.spec_of(*it));
        aliased
            .chain([&*self.spec])
            .filter_map(|it| it.network.as_ref())
    }

    pub fn is_live(&self, number: u32) -> bool {
        self.aliases
            .get(&live())
            .is_some_and(|it| it.contains_key(&number))
    }

    /// The version with the largest share of the `live` alias.
    pub fn main_version(&self) -> Option<&Version> {
        self.version(
            *self
                .aliases
                .get(&live())?
                .iter()
                .rev()
                .max_by_key(|it| it.1)?
                .0,
        )
    }

    fn set_alias(&mut self, alias: &Name, mut weights: Weights) -> Result<(), ResourceError> {
        let missing = |it: String| ResourceError::NoVersion(self.spec.name.clone(), it);
        weights.retain(|_, percent| *percent > 0);
        if let Some(number) = weights.keys().find(|it| self.version(**it).is_none()) {
            return Err(missing(number.to_string()));
        }
        if weights.is_empty() {
            return self
                .aliases
                .remove(alias)
                .map(drop)
                .ok_or_else(|| missing(alias.to_string()));
        }
        if self.aliases.len() >= ALIASES_MAX && !self.aliases.contains_key(alias) {
            return Err(ResourceError::TooManyAliases(self.spec.name.clone()));
        }
        let before = self
            .aliases
            .insert(alias.clone(), weights.clone())
            .unwrap_or_default();
        if alias.as_str() == LIVE && before != weights {
            let whole = |it: &Weights| it.keys().next().copied().filter(|_| it.len() == 1);
            self.history
                .retain(|it| ![whole(&before), whole(&weights)].contains(&Some(*it)));
            self.history.extend(whole(&before));
        }
        Ok(())
    }
}

impl State {
    pub fn function(&self, name: &Name) -> Result<&Function, ResourceError> {
        self.functions
            .all
            .get(name)
            .ok_or_else(|| ResourceError::NotFound(Kind::Function, name.clone()))
    }

    /// Whether the cluster can take this spec.
    pub fn check_function(&self, spec: &FunctionSpec) -> Result<(), Refused> {
        self.check_quota(
            &self.home(Kind::Function, &spec.name),
            &[Demand::Function(spec)],
        )?;
        let existing = self.functions.all.get(&spec.name);
        if existing.is_none() && self.functions.all.len() >= FUNCTIONS_MAX {
            return Err(ResourceError::TooMany(Kind::Function, FUNCTIONS_MAX).into());
        }
        if let Some(secret) = spec
            .secrets
            .values()
            .chain(&spec.http_token)
            .find(|it| !self.functions.secrets.contains_key(it))
        {
            return Err(ResourceError::NotFound(Kind::Secret, secret.clone()).into());
        }
        spec.network
            .iter()
            .try_for_each(|it| self.network(it).map(drop))?;
        // `Send_Mail` and `SEND_MAIL` have the same key, and one must not replace the other.
        if spec.lambda_name.is_some()
            && existing.is_some_and(|it| it.spec.lambda_name != spec.lambda_name)
        {
            return Err(ResourceError::Exists(Kind::Function, spec.name.clone()).into());
        }
        let is_foreign = self
            .ingresses
            .get(&spec.name)
            .is_some_and(|it| Some(it) != existing.and_then(|it| it.spec.ingress()).as_ref());
        match spec.ingress() {
            Some(_) if is_foreign => {
                Err(ResourceError::Exists(Kind::Ingress, spec.name.clone()).into())
            }
            Some(ingress) => self.check_ingress(&ingress),
            None => Ok(()),
        }
    }

    pub fn change_function(&mut self, change: &FunctionChange, now_ms: u64) -> Result<(), Refused> {
        let catalog = &mut self.functions;
        match change.clone() {
            FunctionChange::Begin { name, id, node } => {
                if catalog.builds.values().any(|it| it.0 == name) {
                    return Err(ResourceError::Deploying(name).into());
                }
                catalog.builds.insert(id, (name, node));
            }
            FunctionChange::Abort { id } => {
                if !catalog
                    .all
                    .values()
                    .flat_map(|it| &it.versions)
                    .any(|it| it.id == id)
                {
                    catalog.builds.remove(&id);
                    catalog.garbage.insert(id);
                }
            }
            FunctionChange::Publish {
                spec,
                version,
                percent,
            } => self.publish(spec, *version, percent, now_ms)?,
            FunctionChange::Configure(spec) => {
                catalog.get_mut(&spec.name)?;
                self.configure_function(spec, now_ms)?;
            }
            FunctionChange::Alias {
                name,
                alias,
                weights,
            } => catalog.get_mut(&name)?.set_alias(&alias, weights)?,
            FunctionChange::Rollback { name } => self.roll_back(&name, now_ms)?,
            FunctionChange::Delete { name } => self.delete_function(&name, now_ms)?,
            FunctionChange::Purged { id } => {
                catalog.garbage.remove(&id);
                catalog.snapshots.remove(&id);
            }
            FunctionChange::Tick {
                name,
                trigger,
                at_ms,
            } => {
                let function = catalog.get_mut(&name)?;
                let due = function
                    .schedules
                    .iter_mut()
                    .find(|(it, last_ms)| *it == trigger && *last_ms < at_ms);
                due.ok_or(Refused::Stale(name))?.1 = at_ms;
                function.ticks.push(Tick {
                    id: self.revision,
                    at_ms,
                    schedule: trigger.schedule,
                    node: None,
                });
            }
            FunctionChange::ClaimTick { name, id, node } => {
                let mut ticks = catalog.get_mut(&name)?.ticks.iter_mut();
                ticks
                    .find(|it| it.id == id && it.node.is_none())
                    .ok_or(Refused::Stale(name))?
                    .node = Some(node);
            }
            FunctionChange::FinishTick { name, id } => {
                catalog.get_mut(&name)?.ticks.retain(|it| it.id != id);
            }
            FunctionChange::Secret { name, value } => self.change_secret(name, value)?,
        }
        Ok(())
    }

    fn publish(
        &mut self,
        spec: Box<FunctionSpec>,
        version: Version,
        percent: u32,
        now_ms: u64,
    ) -> Result<(), Refused> {
        self.check_version_quota(&spec)?;
        let (name, node) = self
            .functions
            .builds
            .get(&version.id)
            .cloned()
            .ok_or_else(|| Refused::Stale(spec.name.clone()))?;
        let earlier = self.functions.all.get(&name).filter(|_| self.schema >= 10);
        let earlier = earlier.and_then(|it| Some((it.versions.last()?.number, it.spec.clone())));
        self.configure_function(spec, now_ms)?;
        self.functions.builds.remove(&version.id);
        let (function, number) = (self.functions.get_mut(&name)?, version.number);
        function.earlier_specs.extend(earlier);
        let weights = match function.main_version() {
            Some(_) if percent == 0 => function.aliases[&live()].clone(),
            Some(main) => [
                (main.number, 100_u32.saturating_sub(percent)),
                (number, percent),
            ]
            .into(),
            None => [(number, 100)].into(),
        };
        function.versions.push(Version {
            created_ms: now_ms,
            ..version
        });
        function.cached.insert(node, number);
        function.set_alias(&live(), weights)?;

        let routed = self.ingresses.values().filter_map(|it| {
            it.function
                .as_ref()
                .filter(|it| it.name == name)?
                .qualifier
                .as_ref()?
                .as_str()
                .parse()
                .ok()
        });
        let used: BTreeSet<u32> = function
            .aliases
            .values()
            .flat_map(|it| it.keys())
            .chain(function.history.last())
            .copied()
            .chain(routed)
            .collect();
        let old = ..function.versions.len().saturating_sub(VERSIONS_KEPT);
        let deleted: Vec<Version> = function
            .versions
            .extract_if(old, |it| !used.contains(&it.number))
            .collect();
        let is_kept = |number: &u32| deleted.iter().all(|it| it.number != *number);
        function.history.retain(is_kept);
        function.earlier_specs.retain(|number, _| is_kept(number));
        self.functions
            .garbage
            .extend(deleted.into_iter().map(|it| it.id));
        self.count_reservations();
        self.event(&name, now_ms, format!("function version {number} deployed"));
        Ok(())
    }

    /// The versions that no node can run, for which `node` is the first one that could after a rebuild. Live ones come first.
    pub fn to_rebuild(&self, node: NodeId) -> Vec<(&Function, &Version)> {
        let is_waiting = self.schema < 10
            || self.automation.is_fenced
            || self.nodes.values().any(|it| it.maintenance_s.is_some());
        let functions = self.functions.all.values().filter(|_| !is_waiting);
        let versions =
            functions.flat_map(|function| function.versions.iter().map(move |it| (function, it)));
        let mut stranded = Vec::from_iter(versions.filter(|(function, version)| {
            let mut hosts = self.functions.hosts.iter();
            let could_host = |(id, host): &(&NodeId, &Host)| {
                let platform = host.offer.platform.clone();
                self.may_host(
                    function,
                    &Version {
                        platform,
                        ..Version::clone(version)
                    },
                    **id,
                )
                .is_ok()
            };
            hosts
                .clone()
                .all(|it| self.may_host(function, version, *it.0).is_err())
                && function.spec_of(version.number).is_some()
                && hosts.find(could_host).is_some_and(|it| *it.0 == node)
        }));
        stranded.sort_by_key(|(function, version)| !function.is_live(version.number));
        stranded
    }

    pub(crate) fn replace_snapshot(
        &mut self,
        rebuilt: &Rebuilt,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let stale = || Refused::Stale(rebuilt.id.clone());
        let (name, node) = self
            .functions
            .builds
            .get(&rebuilt.id)
            .cloned()
            .ok_or_else(stale)?;
        let function = self.functions.get_mut(&name)?;
        let version = function
            .versions
            .iter_mut()
            .find(|it| it.id == rebuilt.old)
            .ok_or_else(stale)?;
        (version.id, version.platform) = (rebuilt.id.clone(), rebuilt.platform.clone());
        let number = version.number;
        function.cached.insert(node, number);
        self.functions.builds.remove(&rebuilt.id);
        self.functions.garbage.insert(rebuilt.old.clone());
        self.event(
            &name,
            now_ms,
            format!("function version {number} rebuilt for {}", rebuilt.platform),
        );
        Ok(())
    }

    /// Whether the storage quota has room for the snapshot of another version, once the oldest is deleted.
    pub fn check_version_quota(&self, spec: &FunctionSpec) -> Result<(), ResourceError> {
        let versions = self
            .functions
            .all
            .get(&spec.name)
            .map_or(&[][..], |it| &it.versions);
        let kept_mb: u64 = versions
            .iter()
            .skip((versions.len() >= VERSIONS_KEPT).into())
            .map(|it| it.memory_mb)
            .sum();
        self.check_quota(
            &self.home(Kind::Function, &spec.name),
            &[Demand::Versions(&spec.name, kept_mb + spec.memory_mb)],
        )
    }

    fn configure_function(&mut self, spec: Box<FunctionSpec>, now_ms: u64) -> Result<(), Refused> {
        self.check_function(&spec)?;
        let function = self.functions.all.entry(spec.name.clone()).or_default();
        if self.ingresses.get(&spec.name) == function.spec.ingress().as_ref() {
            self.ingresses.remove(&spec.name);
        }
        self.ingresses
            .extend(spec.ingress().map(|it| (spec.name.clone(), it)));
        let last_ms = |trigger: &CronTrigger| {
            function
                .schedules
                .iter()
                .find(|it| it.0 == *trigger)
                .map_or(now_ms, |it| it.1)
        };
        function.schedules = BTreeSet::from_iter(&spec.cron)
            .into_iter()
            .map(|it| (it.clone(), last_ms(it)))
            .collect();
        // Instances without a grant finish their invocation and stop.
        if function.granted() > spec.max_instances || function.spec.devices != spec.devices {
            function.grants.clear();
        }
        function.spec = spec;
        self.count_reservations();
        Ok(())
    }

    fn roll_back(&mut self, name: &Name, now_ms: u64) -> Result<(), ResourceError> {
        let function = self.functions.get_mut(name)?;
        let number = function
            .history
            .pop()
            .ok_or_else(|| ResourceError::NoEarlierVersion(name.clone()))?;
        function.aliases.insert(live(), [(number, 100)].into());
        self.event(
            name,
            now_ms,
            format!("function rolled back to version {number}"),
        );
        Ok(())
    }

    fn delete_function(&mut self, name: &Name, now_ms: u64) -> Result<(), ResourceError> {
        let versions = std::mem::take(&mut self.functions.get_mut(name)?.versions);
        self.functions.all.remove(name);
        self.functions
            .garbage
            .extend(versions.into_iter().map(|it| it.id));
        self.ingresses
            .retain(|_, it| it.function.as_ref().is_none_or(|it| it.name != *name));
        self.count_reservations();
        self.event(name, now_ms, "function deleted".to_owned());
        Ok(())
    }

    fn change_secret(
        &mut self,
        name: Name,
        value: Option<SecretValue>,
    ) -> Result<(), ResourceError> {
        let Some(value) = value else {
            self.check_secret_unused(&name)?;
            return self
                .functions
                .secrets
                .remove(&name)
                .map(drop)
                .ok_or(ResourceError::NotFound(Kind::Secret, name));
        };
        let secrets = &mut self.functions.secrets;
        if secrets.len() >= SECRETS_MAX && !secrets.contains_key(&name) {
            return Err(ResourceError::TooMany(Kind::Secret, SECRETS_MAX));
        }
        secrets.insert(name, value);
        Ok(())
    }
}

fn live() -> Name {
    LIVE.parse().expect("a valid name")
}
