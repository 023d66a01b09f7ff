//! Sandboxes and their templates. Pure.
//!
//! A sandbox is a VM with an expiry. A template is a VM that never runs again, and whose snapshot [`TEMPLATE_SNAPSHOT`] new
//! sandboxes fork. Quotas, placement, backups and deletion therefore treat both like any other VM.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::definition::VmDefinition;
use blixard_api::model::{Generation, Name, NodeId};
use serde::{Deserialize, Serialize};

use crate::vm::VmEvent;
use crate::{
    Checkpoint, CheckpointChange, Kind, Memory, Refused, ResourceError, State, Vm, Wanted,
    is_default,
};

pub const TEMPLATE_SNAPSHOT: &str = "template";
/// A sandbox that starts or resumes has at least this long, until a client sets its timeout.
const START_S: u32 = 300;
/// When a sandbox that could not be paused is tried again.
const RETRY_MS: u64 = 10_000;
/// A template without tags serves as a build cache for this long.
const UNTAGGED_MS: u64 = 7 * 24 * 3_600_000;
const TAGS_MAX: usize = 64;
/// Per pass of the leader.
const EXPIRIES_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SandboxChange {
    /// Creates a VM from its image, or with disks and any memory that were just forked for it.
    Create {
        vm: Box<VmDefinition>,
        memory: Option<(Box<Checkpoint>, Memory)>,
        role: Role,
    },
    /// Follows `Create` in the entry that finishes a spare. If the node has no room, the scheduler places the VM instead.
    PlaceSpare {
        vm: Name,
        node: NodeId,
        generation: Generation,
    },
    Timeout {
        vm: Name,
        seconds: u32,
        may_shorten: bool,
    },
    Retain {
        vm: Name,
        seconds: Option<u32>,
    },
    Expire {
        vm: Name,
    },
    /// Turns the sandbox of a build into a template.
    Seal {
        vm: Name,
        template: Box<Template>,
    },
    /// Takes the added tags from other templates of the same name.
    Tag {
        vm: Name,
        add: BTreeSet<String>,
        remove: BTreeSet<String>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    Sandbox(Box<Sandbox>),
    Template(Box<Template>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sandbox {
    /// Empty for a build.
    pub template: String,
    pub metadata: BTreeMap<String, String>,
    pub env: BTreeMap<String, String>,
    /// Its access tokens derive from this.
    pub secret: String,
    /// Its ports need a token.
    pub is_private: bool,
    /// Replaces the `Host` header of requests to its ports.
    #[serde(skip_serializing_if = "is_default")]
    pub host: Option<String>,
    /// The state at its expiry. `None` deletes it.
    pub then: Option<Wanted>,
    pub auto_resume: bool,
    pub timeout_s: u32,
    /// How long it may stay paused. By default, forever.
    pub retention_s: Option<u32>,
    pub started_ms: u64,
    /// When it expires, or when it was paused.
    pub ends_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub provisional: Option<Provisional>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Template {
    pub name: String,
    pub tags: BTreeSet<String>,
    /// It is built in, and every namespace may use it.
    pub is_shared: bool,
    /// It only caches steps: its build failed, or continued in another VM.
    pub has_failed: bool,
    /// It caches the last stage of a build that continued in another VM.
    #[serde(skip_serializing_if = "is_default")]
    pub is_last_stage: bool,
    /// The sandbox that it is a snapshot of, and that sandbox's variables.
    pub source: Option<Name>,
    pub env: BTreeMap<String, String>,
    /// The disk's snapshots after build steps, each named by a hash of its inputs.
    pub steps: BTreeSet<String>,
    pub created_ms: u64,
    pub tagged_ms: u64,
}

/// Why a sandbox has an expiry that no client has set. The first client to connect replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Provisional {
    Started,
    Restored,
    /// It was paused, and pauses again if no client connects.
    Resumed,
}

impl SandboxChange {
    pub fn vm(&self) -> &Name {
        match self {
            Self::Create { vm, .. } => &vm.spec.name,
            Self::PlaceSpare { vm, .. }
            | Self::Timeout { vm, .. }
            | Self::Retain { vm, .. }
            | Self::Expire { vm }
            | Self::Seal { vm, .. }
            | Self::Tag { vm, .. } => vm,
        }
    }
}

impl Sandbox {
    fn renew(&mut self, at_ms: u64) {
        self.ends_ms = after(at_ms, self.timeout_s.max(START_S));
        self.provisional = Some(Provisional::Started);
    }
}

impl Vm {
    /// `None` once it is being deleted.
    pub fn sandbox(&self) -> Option<&Sandbox> {
        match &self.guest.role {
            Some(Role::Sandbox(it)) if self.wanted != Wanted::Deleted => Some(it),
            _ => None,
        }
    }

    pub fn template(&self) -> Option<&Template> {
        match &self.guest.role {
            Some(Role::Template(it)) if self.wanted != Wanted::Deleted => Some(it),
            _ => None,
        }
    }

    pub fn is_paused(&self) -> bool {
        pauses(self.wanted)
    }

    pub fn expires_ms(&self) -> Option<u64> {
        match self.sandbox() {
            Some(it) if self.is_paused() => Some(after(it.ends_ms, it.retention_s?)),
            Some(it) => Some(it.ends_ms),
            None => Some(self.template().filter(|it| it.tags.is_empty())?.tagged_ms + UNTAGGED_MS),
        }
    }

    /// Call this before the desired state changes, so that any way to resume a sandbox gives it time to run.
    pub(crate) fn update_expiry(
        &mut self,
        wanted: Wanted,
        schema: u32,
        at_ms: u64,
    ) -> Result<(), ResourceError> {
        match (&mut self.guest.role, pauses(self.wanted), pauses(wanted)) {
            (Some(Role::Template(_)), ..) if wanted != Wanted::Deleted => {
                return Err(ResourceError::Template(self.spec.name.clone()));
            }
            (Some(Role::Sandbox(it)), false, true) => it.ends_ms = at_ms,
            (Some(Role::Sandbox(it)), true, false) => {
                it.renew(at_ms);
                if schema >= 12 {
                    it.provisional = Some(Provisional::Resumed);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The backup may predate a pause or a longer timeout, so a restored sandbox pauses instead of being deleted.
    pub(crate) fn spare_after_restore(&mut self, now_ms: u64) {
        match &mut self.guest.role {
            Some(Role::Sandbox(it)) if !it.template.is_empty() => {
                it.renew(now_ms);
                it.provisional = Some(Provisional::Restored);
            }
            Some(Role::Template(it)) => it.tagged_ms = now_ms,
            _ => {}
        }
    }

    /// Undoes the effect of a clock that was ahead.
    pub(crate) fn rewind_expiry(&mut self, now_ms: u64) {
        match &mut self.guest.role {
            Some(Role::Sandbox(it)) => {
                it.ends_ms = it.ends_ms.min(after(now_ms, it.timeout_s.max(START_S)));
            }
            Some(Role::Template(it)) => it.tagged_ms = it.tagged_ms.min(now_ms),
            None => {}
        }
    }
}

impl State {
    /// The ID is the name of its VM, and is unique in the cluster.
    pub fn sandbox(&self, id: &str) -> Option<(&Vm, &Sandbox)> {
        let vm = self.vms.get(self.index.sandboxes.get(id)?)?;
        Some((vm, vm.sandbox()?))
    }

    pub fn sandboxes(&self) -> impl Iterator<Item = (&Vm, &Sandbox)> {
        self.index
            .sandboxes
            .keys()
            .filter_map(|it| self.sandbox(it))
    }

    /// The namespace's own templates, or with `None` the built-in ones. `name` selects among them.
    pub fn templates<'a>(
        &'a self,
        namespace: Option<&'a Name>,
        name: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a Vm, &'a Template)> {
        let from = self
            .index
            .templates
            .range(name.unwrap_or_default().to_owned()..);
        let keys = from
            .take_while(move |it| name.is_none_or(|name| name == it.0))
            .flat_map(|it| it.1);
        keys.filter_map(move |key| {
            let vm = self.vms.get(key)?;
            let template = vm.template()?;
            let owner = (!template.is_shared).then(|| self.namespace_of(Kind::Vm, key));
            (owner == namespace.map(Name::as_str)).then_some((vm, template))
        })
    }

    /// The VM that a spare becomes, as far as its hypervisor is concerned.
    pub fn preview_spare(
        &self,
        definition: &VmDefinition,
        (checkpoint, memory): (&Checkpoint, &Memory),
        generation: Generation,
    ) -> Vm {
        let mut vm = Vm::new(definition.spec.clone(), self.revision);
        vm.images = self.resolve_images(&definition.spec);
        vm.guest.settings.clone_from(&definition.settings);
        checkpoint.resume_in(&mut vm, memory);
        vm.choose_devices(generation, self.schema);
        vm
    }

    pub fn expiries(&self, now_ms: u64) -> impl Iterator<Item = SandboxChange> {
        let due = self
            .index
            .expiries
            .iter()
            .take_while(move |it| it.0 <= now_ms && !self.automation.is_fenced);
        due.take(EXPIRIES_MAX)
            .map(|it| SandboxChange::Expire { vm: it.1.clone() })
    }

    pub(crate) fn change_sandbox(
        &mut self,
        change: &SandboxChange,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let key = change.vm();
        match change {
            SandboxChange::Create { vm, memory, role } => {
                return self.create_with_role(vm, memory.clone(), role, at_ms);
            }
            SandboxChange::PlaceSpare {
                node, generation, ..
            } => {
                self.place_as(
                    key,
                    (*node, Some(*generation)),
                    Some("it has a spare of the template"),
                    at_ms,
                )
                .ok();
            }
            SandboxChange::Timeout {
                seconds,
                may_shorten,
                ..
            } => {
                if self.vm(key)?.is_paused() {
                    return Err(Refused::NotRunning(key.clone()));
                }
                let sandbox = self.sandbox_mut(key)?;
                if sandbox.provisional.take().is_some()
                    || *may_shorten
                    || after(at_ms, *seconds) > sandbox.ends_ms
                {
                    (sandbox.timeout_s, sandbox.ends_ms) = (*seconds, after(at_ms, *seconds));
                }
            }
            SandboxChange::Retain { seconds, .. } => self.sandbox_mut(key)?.retention_s = *seconds,
            SandboxChange::Expire { .. } => return self.expire_vm(key, at_ms),
            SandboxChange::Seal { template, .. } => {
                self.want(key, Wanted::Asleep, true, at_ms)?;
                self.become_template(key, template, at_ms)?;
            }
            SandboxChange::Tag { add, remove, .. } => {
                let template = self
                    .vm(key)?
                    .template()
                    .ok_or_else(|| Refused::NoVm(key.clone()))?;
                let tags = &(&template.tags | add) - remove;
                if tags.len() > TAGS_MAX {
                    return Err(ResourceError::TooManyTags(TAGS_MAX).into());
                }
                let template = Template {
                    tags,
                    ..template.clone()
                };
                self.become_template(key, &template, at_ms)?;
            }
        }
        Ok(())
    }

    fn create_with_role(
        &mut self,
        definition: &VmDefinition,
        memory: Option<(Box<Checkpoint>, Memory)>,
        role: &Role,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let (key, schema) = (&definition.spec.name, self.schema);
        match memory.clone() {
            Some((checkpoint, memory)) => self.change_checkpoints(
                &CheckpointChange::Fork {
                    vm: Box::new(definition.clone()),
                    checkpoint,
                    memory,
                },
                at_ms,
            )?,
            None if definition.spec.disks.iter().any(|it| it.image().is_some()) => {
                self.create(definition, at_ms)?;
            }
            None => self.create_fork(definition, at_ms)?,
        }
        let vm = self.vm(key)?;
        match role.clone() {
            Role::Sandbox(mut sandbox) => {
                sandbox.started_ms = at_ms;
                sandbox.renew(at_ms);
                vm.guest.role = Some(Role::Sandbox(sandbox));
                Ok(())
            }
            Role::Template(template) => {
                (vm.memory, vm.made) = (None, vm.created.clone());
                vm.handle(VmEvent::Sealed, schema);
                self.checkpoints.extend(
                    memory.map(|it| (key.clone(), [(TEMPLATE_SNAPSHOT.to_owned(), *it.0)].into())),
                );
                self.become_template(key, &template, at_ms)
            }
        }
    }

    fn become_template(
        &mut self,
        key: &Name,
        template: &Template,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let owner = (!template.is_shared).then(|| self.home(Kind::Vm, key));
        let others = self
            .templates(owner.as_ref(), Some(&template.name))
            .filter(|it| !it.1.tags.is_disjoint(&template.tags));
        for other in Vec::from_iter(others.map(|it| it.0.spec.name.clone())) {
            self.reindexing(&other, |state| {
                if let Ok(Some(Role::Template(it))) = state.vm(&other).map(|it| &mut it.guest.role)
                {
                    (it.tags, it.tagged_ms) = (&it.tags - &template.tags, at_ms);
                }
            });
        }
        let vm = self.vm(key)?;
        let created_ms = vm.template().map_or(at_ms, |it| it.created_ms);
        vm.guest.role = Some(Role::Template(Box::new(Template {
            created_ms,
            tagged_ms: at_ms,
            ..template.clone()
        })));
        Ok(())
    }

    /// A client may have extended the timeout since the leader saw it end.
    fn expire_vm(&mut self, key: &Name, at_ms: u64) -> Result<(), Refused> {
        let due = self
            .vms
            .get(key)
            .filter(|it| it.expires_ms().is_some_and(|it| it <= at_ms));
        let vm = due.ok_or_else(|| Refused::Stale(key.clone()))?;
        let wanted = match vm
            .sandbox()
            .and_then(|it| {
                it.then
                    .filter(|_| it.provisional != Some(Provisional::Resumed) || vm.memory.is_none())
                    .or(match it.provisional {
                        Some(Provisional::Resumed)
                            if vm.memory.is_some() || vm.runs_at().is_some() =>
                        {
                            Some(Wanted::Suspended)
                        }
                        Some(Provisional::Resumed | Provisional::Restored) => Some(Wanted::Asleep),
                        Some(Provisional::Started) | None => None,
                    })
            })
            .filter(|_| !vm.is_paused())
        {
            Some(_) if vm.wanted == Wanted::Stopped => Wanted::Asleep,
            then => then.unwrap_or(Wanted::Deleted),
        };
        self.vm(key)?.guest.is_purged = wanted == Wanted::Deleted;
        self.event(key, at_ms, "timeout reached".to_owned());
        if let Err(why) = self.want(key, wanted, false, at_ms) {
            self.sandbox_mut(key)?.ends_ms = at_ms + RETRY_MS;
            self.event(key, at_ms, format!("cannot pause yet: {why}"));
        }
        Ok(())
    }

    fn sandbox_mut(&mut self, key: &Name) -> Result<&mut Sandbox, Refused> {
        let vm = self.vm(key)?;
        match &mut vm.guest.role {
            Some(Role::Sandbox(it)) if vm.wanted != Wanted::Deleted => Ok(it),
            _ => Err(Refused::NoVm(key.clone())),
        }
    }
}

fn pauses(wanted: Wanted) -> bool {
    matches!(wanted, Wanted::Asleep | Wanted::Suspended)
}

fn after(at_ms: u64, seconds: u32) -> u64 {
    at_ms.saturating_add(u64::from(seconds) * 1000)
}
