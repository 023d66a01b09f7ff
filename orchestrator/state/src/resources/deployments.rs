//! Deployments, and the rollout that replaces their replicas. Pure.
//!
//! The leader proposes each next step, and the state machine accepts it only if it is still the next one. A rollout adds at
//! most one replica beyond the wanted count.

use std::collections::BTreeMap;

use blixard_api::definition::{Health, VmDefinition};
use blixard_api::deployment::{DeploymentSpec, DeploymentStatus, Rollout, replica};
use blixard_api::image::FROM_PREFIX;
use blixard_api::model::Name;
use blixard_api::network::ServiceSpec;
use blixard_api::workload::{Workload, WorkloadState};
use serde::{Deserialize, Serialize};

use crate::{
    Change, Footprint, Kind, LiveChange, Phase, Refused, ResourceError, State, Vm, Wanted,
};

pub(crate) const DEPLOYMENTS_MAX: usize = 1000;
/// A replica that has not stopped this long after its grace period is deleted all the same.
const STOP_MARGIN_S: u64 = 60;
/// A report of requests in flight delays a replica's shutdown by this much.
const BUSY_MS: u64 = 5000;
/// A node reports again when this much of the delay is left.
const BUSY_RENEWAL_MS: u64 = 3000;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeploymentChange {
    Put(DeploymentSpec),
    /// Replaces all replicas, or retries an update that rolled back.
    Restart(Name),
    Rollback(Name),
    Scale(Name, u32),
    Delete {
        name: Name,
        keep_disks: bool,
    },
    Step(Name, RolloutStep),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutStep {
    Add(Name),
    /// Takes the replica out of its services.
    Retire(Name),
    /// Shuts the replica down if it runs, and otherwise deletes it.
    Remove(Name),
    Complete,
    RollBack(String),
    /// Removes a deleted deployment after its last replica.
    Forget,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Deployment {
    pub spec: DeploymentSpec,
    /// The spec's template, with image versions pinned.
    requested: Revision,
    /// What replicas should run: `requested`, unless that was rolled back.
    active: Revision,
    /// The last two revisions that rolled out completely, newest last.
    history: Vec<Revision>,
    rolled_back: Option<String>,
    /// The time of the last change or step.
    progress_ms: u64,
    /// Seeds the next replica's name.
    seed: u64,
    /// Set while it is being deleted: whether the disks are kept.
    deleting: Option<bool>,
    members: BTreeMap<Name, Member>,
    /// Tells its replicas from those of an earlier deployment of the same name. 0 if it was created before schema 12.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub created_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Revision {
    number: u64,
    template: Box<VmDefinition>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Member {
    revision: u64,
    created_ms: u64,
    /// When a node last had requests in flight to it, after it was retired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    busy_ms: Option<u64>,
}

impl DeploymentChange {
    pub fn vm(&self) -> Option<&Name> {
        match self {
            Self::Step(
                _,
                RolloutStep::Add(vm) | RolloutStep::Retire(vm) | RolloutStep::Remove(vm),
            ) => Some(vm),
            _ => None,
        }
    }
}

impl Deployment {
    pub fn times(&mut self) -> impl Iterator<Item = &mut u64> {
        let members = self.members.values_mut();
        members
            .flat_map(|it| it.busy_ms.iter_mut().chain([&mut it.created_ms]))
            .chain([&mut self.progress_ms])
    }

    /// The Nix runners that its replicas use, or may use after a rollback.
    pub fn runners(&self) -> impl Iterator<Item = String> {
        self.templates().filter_map(|it| it.settings.runner.clone())
    }

    pub(crate) fn templates(&self) -> impl Iterator<Item = &VmDefinition> {
        let revisions = self.history.iter().chain([&self.requested, &self.active]);
        revisions.map(|it| &*it.template)
    }

    /// When a retired replica shuts down, and the latest time to which its requests can delay that.
    fn drain_ends_ms(&self, vm: &Vm) -> Option<(u64, u64)> {
        let [drained_ms, latest_ms] = [self.spec.drain_s, self.spec.timeout_s]
            .map(|seconds| Some(vm.guest.retired_ms? + u64::from(seconds) * 1000));
        let busy_ms = self.members.get(&vm.spec.name).and_then(|it| it.busy_ms);
        let delayed_ms = busy_ms.map(|at| at + BUSY_MS).min(latest_ms);
        drained_ms.max(delayed_ms).zip(latest_ms)
    }

    pub fn is_deleting(&self) -> bool {
        self.deleting.is_some()
    }

    fn is_updating(&self) -> bool {
        self.history
            .last()
            .is_some_and(|it| it.number != self.active.number)
    }

    fn request(&mut self, template: Box<VmDefinition>) {
        self.requested = Revision {
            number: self.requested.number + 1,
            template,
        };
        (self.active, self.rolled_back) = (self.requested.clone(), None);
    }

    fn roll_back(&mut self, why: &str) -> Result<(), ResourceError> {
        let earlier = self
            .history
            .iter()
            .rfind(|it| it.number != self.active.number)
            .ok_or_else(|| ResourceError::NoEarlierRevision(self.spec.name.clone()))?;
        (self.active, self.rolled_back) = (earlier.clone(), Some(why.to_owned()));
        Ok(())
    }
}

/// A replica that went to sleep after passing its health check wakes on demand.
fn is_available(vm: &Vm) -> bool {
    vm.is_ready() && vm.wanted == Wanted::Running
        || vm.wakes_on_traffic() && vm.guest.health == Health::Ready
}

impl State {
    /// Unavailable replicas go first, then those in the zone and on the node with the most replicas.
    fn retirement_order(&self, vm: &Vm, serving: &[(&Vm, &Member)]) -> (bool, usize, usize) {
        let node = |vm: &Vm| vm.placement.map(|it| it.node);
        let zone = |vm: &Vm| self.zone(node(vm).filter(|_| self.schema >= 13)?);
        let others = serving.iter().map(|(other, _)| *other);
        (
            is_available(vm),
            others.clone().filter(|it| zone(it) != zone(vm)).count(),
            others.filter(|it| node(it) != node(vm)).count(),
        )
    }

    fn crash_loop<'a>(&self, vm: &'a Vm) -> Option<&'a Workload> {
        let workload = vm.guest.workload.as_deref();
        workload.filter(|it| self.schema >= 12 && it.state == WorkloadState::CrashLoop)
    }

    fn is_broken(&self, vm: &Vm) -> bool {
        vm.phase == Phase::Failed
            || vm.phase == Phase::Stopped && !vm.restarts
            || vm.runs_at().is_some() && vm.guest.health == Health::Unhealthy
            || self.crash_loop(vm).is_some()
    }

    fn failure_of(&self, vm: &Vm) -> String {
        let crash = self.crash_loop(vm).map(|it| {
            format!(
                "crash loop with exit code {}: {}",
                it.exit_code.unwrap_or(0),
                it.last_output.join(" | ")
            )
        });
        let why = crash
            .as_deref()
            .map(|it| it.trim_end_matches(": "))
            .or(vm.why.as_deref())
            .unwrap_or("it stopped or is unhealthy");
        format!("replica `{}` failed: {}", vm.spec.name, why)
    }

    /// Whether a replica that is being removed has a guest, and time left to shut it down.
    fn may_shut_down(&self, it: &Deployment, vm: &Vm, now_ms: u64) -> bool {
        let limit_s = vm.stop_wait().as_secs() + STOP_MARGIN_S;
        self.schema >= 12
            && vm.placement.is_some()
            && (vm.wanted == Wanted::Stopped
                || vm.wanted == Wanted::Running && vm.phase == Phase::Running)
            && it
                .drain_ends_ms(vm)
                .is_none_or(|(at, _)| now_ms < at + limit_s * 1000)
    }

    /// The next replica whose requests have had their time.
    fn removable<'a>(&'a self, it: &'a Deployment, now_ms: u64) -> Option<&'a Vm> {
        it.members
            .keys()
            .filter_map(|name| self.vms.get(name))
            .find(|vm| {
                let is_stopping = vm.wanted == Wanted::Stopped
                    && !vm.restarts
                    && vm.guest.retired_ms.is_some()
                    && self.may_shut_down(it, vm, now_ms);
                vm.wanted != Wanted::Deleted
                    && !is_stopping
                    && (it.deleting.is_some()
                        || it.drain_ends_ms(vm).is_some_and(|(at, _)| now_ms >= at))
            })
    }

    /// The change that keeps a retired replica running for a node's traffic to it, if one is due. A connection may last
    /// for ever, so it does not hold up a rollout as a request does.
    pub fn keep_draining(
        &self,
        name: &Name,
        has_requests: bool,
        now_ms: u64,
    ) -> Option<LiveChange> {
        let vm = self
            .vms
            .get(name)
            .filter(|it| it.wanted == Wanted::Running)?;
        let deployment = self.deployments.get(vm.guest.deployment.as_ref()?)?;
        let (ends_ms, latest_ms) = deployment.drain_ends_ms(vm)?;
        let is_due =
            ends_ms < latest_ms.min(now_ms + BUSY_RENEWAL_MS) && deployment.spec.drain_s > 0;
        let (_, generation) = vm.runs_at()?;
        (self.schema >= 13 && is_due && (has_requests || !self.is_outdated_replica(vm))).then(
            || LiveChange::Busy {
                vm: name.clone(),
                generation,
            },
        )
    }

    pub(crate) fn record_busy(&mut self, name: &Name, now_ms: u64) {
        let deployment = self
            .vms
            .get(name)
            .and_then(|vm| vm.guest.deployment.as_ref());
        if let Some(deployment) = deployment.and_then(|it| self.deployments.get_mut(it))
            && let Some(member) = deployment.members.get_mut(name)
        {
            // A rollout that waits for this replica's memory must not time out.
            (member.busy_ms, deployment.progress_ms) = (Some(now_ms), now_ms);
        }
    }

    /// Refuses to delete a resource that a deployment needs for its next replica, even if it has none now.
    pub(crate) fn check_unused_by_deployments(
        &self,
        kind: Kind,
        name: &Name,
        uses: impl Fn(&VmDefinition) -> bool,
    ) -> Result<(), ResourceError> {
        let mut live = self
            .deployments
            .values()
            .filter(|it| self.schema >= 13 && !it.is_deleting());
        live.find(|it| uses(&it.active.template))
            .map_or(Ok(()), |it| {
                Err(ResourceError::InUse(
                    kind,
                    name.clone(),
                    Kind::Deployment,
                    it.spec.name.clone(),
                ))
            })
    }

    /// Whether the service sends requests to the deployment's replicas.
    pub fn selects(&self, service: &ServiceSpec, spec: &DeploymentSpec) -> bool {
        let labels = &spec.template.spec.labels;
        service
            .selector
            .iter()
            .all(|(key, value)| labels.get(key) == Some(value))
            && self.namespace_of(Kind::Service, &service.name)
                == self.namespace_of(Kind::Deployment, &spec.name)
    }

    /// A deployment behind the service that scales to zero, and so may have no replica yet.
    pub fn on_demand_deployment(&self, service: &ServiceSpec) -> Option<&DeploymentSpec> {
        let specs = self
            .deployments
            .values()
            .filter(|it| !it.is_deleting())
            .map(|it| &it.spec);
        specs
            .filter(|it| it.autoscale().is_some_and(|it| it.min == 0))
            .find(|it| self.selects(service, it))
    }

    pub fn rollout_commands(&self, now_ms: u64) -> Vec<Change> {
        let steps = self.deployments.iter().filter_map(|(name, it)| {
            Some(DeploymentChange::Step(
                name.clone(),
                self.next_step(it, now_ms)?,
            ))
        });
        steps
            .filter(|_| !self.automation.is_fenced)
            .map(Change::Deployment)
            .collect()
    }

    pub fn deployment_status(&self, it: &Deployment) -> DeploymentStatus {
        let ready: Vec<_> = self
            .serving(it)
            .filter(|(vm, _)| is_available(vm))
            .collect();
        let (updated, wanted) = (
            ready
                .iter()
                .filter(|(_, member)| member.revision == it.active.number)
                .count(),
            it.spec.replicas as usize,
        );
        DeploymentStatus {
            name: it.spec.name.clone(),
            spec: it.spec.clone(),
            rollout: match it.rolled_back {
                Some(_) => Rollout::RolledBack,
                None if updated == wanted
                    && it.members.len() == wanted
                    && it.deleting.is_none()
                    && it.history.last() == Some(&it.active) =>
                {
                    Rollout::Complete
                }
                None => Rollout::Progressing,
            },
            why: it.rolled_back.clone().or_else(|| {
                self.next_replica(it, it.progress_ms)
                    .err()
                    .filter(|_| {
                        self.serving(it)
                            .filter(|(_, member)| member.revision == it.active.number)
                            .count()
                            < wanted
                    })
                    .map(|it| it.to_string())
            }),
            revision: it.active.number,
            replicas: it.spec.replicas,
            ready: ready.len(),
            updated,
            vms: it.members.keys().cloned().collect(),
            has_newer_image: self
                .pinned(&it.spec)
                .is_ok_and(|pinned| pinned != it.requested.template),
        }
    }

    /// A drain migrates one replica at a time, and only while enough are ready.
    pub(crate) fn may_disturb(&self, vm: &Vm) -> bool {
        let Some(it) = vm
            .guest
            .deployment
            .as_ref()
            .and_then(|it| self.deployments.get(it))
        else {
            return true;
        };
        let ready = self.serving(it).filter(|(vm, _)| is_available(vm)).count();
        vm.guest.retired_ms.is_none()
            && self.serving(it).all(|(vm, _)| vm.moving.is_none())
            && (ready >= it.spec.min_available.unwrap_or(it.spec.replicas) as usize
                || !is_available(vm))
    }

    /// Whether a rollout is going to replace this replica.
    pub(crate) fn is_outdated_replica(&self, vm: &Vm) -> bool {
        let deployment = vm.guest.deployment.as_ref();
        deployment
            .and_then(|it| self.deployments.get(it))
            .is_some_and(|it| {
                let member = it.members.get(&vm.spec.name);
                member.is_some_and(|member| member.revision != it.active.number)
            })
    }

    fn serving<'a>(&'a self, it: &'a Deployment) -> impl Iterator<Item = (&'a Vm, &'a Member)> {
        let all = it
            .members
            .iter()
            .filter_map(|(name, member)| Some((self.vms.get(name)?, member)));
        all.filter(|(vm, _)| vm.guest.retired_ms.is_none() && vm.wanted != Wanted::Deleted)
    }

    fn next_step(&self, it: &Deployment, now_ms: u64) -> Option<RolloutStep> {
        let has_passed =
            |since_ms: u64, seconds: u32| now_ms >= since_ms + u64::from(seconds) * 1000;
        if let Some(vm) = self.removable(it, now_ms) {
            return Some(RolloutStep::Remove(vm.spec.name.clone()));
        }
        if it.deleting.is_some() {
            return it.members.is_empty().then_some(RolloutStep::Forget);
        }
        // A new version of a deployment that scales to zero needs one replica, to learn whether it works.
        let trial =
            u32::from((it.is_updating() || it.history.is_empty()) && it.spec.autoscale().is_some());
        let (wanted, serving) = (
            it.spec.replicas.max(trial) as usize,
            Vec::from_iter(self.serving(it)),
        );
        let is_current = |(vm, member): &&(&Vm, &Member)| {
            member.revision == it.active.number
                && !self.is_stranded(vm)
                && (it.is_updating()
                    || !self.is_broken(vm)
                    || !has_passed(member.created_ms, it.spec.timeout_s))
        };
        let (current, outdated): (Vec<&(&Vm, &Member)>, Vec<_>) =
            serving.iter().partition(is_current);
        let unready = current.iter().map(|it| it.0).find(|vm| !is_available(vm));
        if it.is_updating()
            && let Some((vm, _)) = current.iter().find(|it| self.is_broken(it.0))
        {
            return Some(RolloutStep::RollBack(self.failure_of(vm)));
        }
        let has_spare = serving.iter().filter(|it| is_available(it.0)).count()
            > it.spec.min_available.map_or(wanted, |it| it as usize);
        let mut surplus = unready.or(current.last().map(|it| it.0));
        if self.schema >= 13 && unready.is_none() && current.len() > wanted {
            let replicas = current.iter().rev().map(|(vm, _)| *vm);
            surplus = replicas.min_by_key(|vm| self.retirement_order(vm, &serving));
        }
        let surplus = surplus.filter(|_| current.len() > wanted);
        let candidates = outdated.iter().map(|it| it.0).chain(surplus);
        let victim = candidates.min_by_key(|vm| self.retirement_order(vm, &serving));
        if let Some(vm) = victim.filter(|vm| has_spare || !is_available(vm)) {
            return Some(RolloutStep::Retire(vm.spec.name.clone()));
        }
        let obstacle = match (current.len() < wanted && serving.len() <= wanted)
            .then(|| self.next_replica(it, now_ms))
        {
            Some(Ok(vm)) => return Some(RolloutStep::Add(vm.spec.name)),
            Some(Err(why)) => why.to_string(),
            None if outdated.is_empty() && unready.is_none() => {
                return (it.history.last() != Some(&it.active)).then_some(RolloutStep::Complete);
            }
            None => format!(
                "replica `{}` was not ready within {} s",
                unready?.spec.name, it.spec.timeout_s
            ),
        };
        (it.is_updating() && has_passed(it.progress_ms, it.spec.timeout_s))
            .then_some(RolloutStep::RollBack(obstacle))
    }

    /// The replica is on a draining node and cannot migrate, so it has to be replaced.
    pub(crate) fn is_stranded(&self, vm: &Vm) -> bool {
        vm.placement.is_some_and(|it| self.is_vacating(it.node))
            && vm.guest.deployment.is_some()
            && (vm.why.is_some() || vm.guest.settings.migration_obstacle().is_some())
    }

    fn next_replica(&self, it: &Deployment, now_ms: u64) -> Result<VmDefinition, Refused> {
        let namespace = &self.home(Kind::Deployment, &it.spec.name);
        let candidates = (0..16).filter_map(|attempt| {
            replica(
                &it.active.template,
                &blake3::hash(format!("{} {} {attempt}", it.seed, it.progress_ms).as_bytes())
                    .to_hex()[..6],
            )
            .ok()
        });
        let mut candidates = candidates.map(|vm| (Footprint::of_vm(self, &vm, None), vm));
        let (footprint, vm) = candidates
            .find(|it| {
                it.0.defines
                    .iter()
                    .all(|(kind, name)| !self.exists(*kind, name))
            })
            .ok_or(ResourceError::Outdated)?;
        footprint.check(self, namespace, now_ms)?;
        self.check_quota(namespace, &[crate::tenancy::quotas::Demand::Vm(&vm.spec)])?;
        self.check_references(&vm).map(|()| vm)
    }

    fn pinned(&self, spec: &DeploymentSpec) -> Result<Box<VmDefinition>, Refused> {
        let mut template = spec.template.clone();
        // A change of the scaling rules or the notes replaces no replica.
        template.settings.autoscale = None;
        template.settings.flake_notes.clear();
        for disk in &mut template.spec.disks {
            if let Some(image) = disk.image() {
                disk.from = Some(format!("{FROM_PREFIX}{}", self.find_image(&image)?));
            }
        }
        Ok(template)
    }

    pub(crate) fn change_deployment(
        &mut self,
        change: &DeploymentChange,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let name = match change {
            DeploymentChange::Put(spec) => {
                self.put_deployment(spec, now_ms).map(|()| &spec.name)?
            }
            DeploymentChange::Restart(name) => {
                let spec = self.deployment(name)?.spec.clone();
                let template = self.pinned(&spec)?;
                self.deployment(name)?.request(template);
                name
            }
            DeploymentChange::Rollback(name) => self
                .deployment(name)?
                .roll_back("by request")
                .map(|()| name)?,
            DeploymentChange::Scale(_, 1001..) => {
                return Err(ResourceError::TooMany(Kind::Vm, 1000).into());
            }
            DeploymentChange::Scale(name, replicas) => {
                let spec = &mut self.deployment(name)?.spec;
                (spec.replicas, spec.min_available) =
                    (*replicas, spec.min_available.min(Some(*replicas)));
                name
            }
            DeploymentChange::Delete { name, keep_disks } => {
                self.deployment(name)?.deleting = Some(*keep_disks);
                name
            }
            DeploymentChange::Step(name, step) => {
                self.take_step(name, step, now_ms).map(|()| name)?
            }
        };
        if let Some(it) = self.deployments.get_mut(name) {
            (it.progress_ms, it.seed) = (now_ms, self.revision);
        }
        Ok(())
    }

    /// An unchanged template starts no update, so one that rolled back is not retried in a loop.
    fn put_deployment(&mut self, spec: &DeploymentSpec, now_ms: u64) -> Result<(), Refused> {
        let template = self.pinned(spec)?;
        replica(&template, "000000")
            .iter()
            .try_for_each(|it| self.check_references(it))?;
        let is_full = self.deployments.len() >= DEPLOYMENTS_MAX;
        match self.deployments.get_mut(&spec.name) {
            Some(it) => {
                if template == it.active.template {
                    (it.requested.template, it.rolled_back) = (template, None);
                } else if template != it.requested.template {
                    it.request(template);
                }
                (it.spec, it.deleting) = (spec.clone(), None);
            }
            None if is_full => {
                return Err(ResourceError::TooMany(Kind::Deployment, DEPLOYMENTS_MAX).into());
            }
            None => {
                let active = Revision {
                    number: 1,
                    template,
                };
                self.deployments.insert(
                    spec.name.clone(),
                    Deployment {
                        spec: spec.clone(),
                        requested: active.clone(),
                        active,
                        history: Vec::new(),
                        rolled_back: None,
                        progress_ms: 0,
                        seed: 0,
                        deleting: None,
                        members: BTreeMap::new(),
                        created_ms: if self.schema >= 12 { now_ms } else { 0 },
                    },
                );
            }
        }
        Ok(())
    }

    fn take_step(&mut self, name: &Name, step: &RolloutStep, now_ms: u64) -> Result<(), Refused> {
        let it = self
            .deployments
            .get(name)
            .filter(|it| self.next_step(it, now_ms).as_ref() == Some(step))
            .ok_or_else(|| Refused::Stale(name.clone()))?;
        let (revision, keeps_disks) = (it.active.number, it.deleting == Some(true));
        // Routine replacements would crowd real mistakes out of the trash.
        let skips_trash = it.deleting.is_none() && self.schema >= 10;
        match step {
            RolloutStep::Add(vm) => {
                let (definition, namespace) = (
                    self.next_replica(it, now_ms)?,
                    self.home(Kind::Deployment, name),
                );
                self.claim(
                    &namespace,
                    &Footprint::of_vm(self, &definition, None).defines,
                    now_ms,
                )?;
                self.create(&definition, now_ms)?;
                self.vm(vm)?.guest.deployment = Some(name.clone());
                self.deployment(name)?.members.insert(
                    vm.clone(),
                    Member {
                        revision,
                        created_ms: now_ms,
                        busy_ms: None,
                    },
                );
            }
            RolloutStep::Retire(vm) => self.vm(vm)?.guest.retired_ms = Some(now_ms),
            RolloutStep::Remove(vm) if self.may_shut_down(it, &self.vms[vm], now_ms) => {
                self.vm(vm)?.guest.retired_ms.get_or_insert(now_ms);
                self.want(vm, Wanted::Stopped, false, now_ms)?;
            }
            RolloutStep::Remove(vm) if keeps_disks => self.delete_keeping_disks(vm, now_ms)?,
            RolloutStep::Remove(vm) => {
                self.vm(vm)?.guest.is_purged |= skips_trash;
                self.want(vm, Wanted::Deleted, false, now_ms)?;
            }
            RolloutStep::Complete => {
                let it = self.deployment(name)?;
                it.history = it
                    .history
                    .pop()
                    .into_iter()
                    .chain([it.active.clone()])
                    .collect();
                self.event(
                    name,
                    now_ms,
                    format!("deployment revision {revision} rolled out"),
                );
            }
            RolloutStep::RollBack(why) => {
                self.deployment(name)?.roll_back(why)?;
                self.event(
                    name,
                    now_ms,
                    format!("deployment revision {revision} rolled back: {why}"),
                );
            }
            RolloutStep::Forget => drop(self.deployments.remove(name)),
        }
        Ok(())
    }

    pub(crate) fn forget_replica(&mut self, name: &Name) {
        if let Some(it) = self
            .vms
            .get(name)
            .and_then(|vm| self.deployments.get_mut(vm.guest.deployment.as_ref()?))
        {
            it.members.remove(name);
        }
    }

    fn deployment(&mut self, name: &Name) -> Result<&mut Deployment, ResourceError> {
        self.deployments
            .get_mut(name)
            .ok_or_else(|| ResourceError::NotFound(Kind::Deployment, name.clone()))
    }
}
