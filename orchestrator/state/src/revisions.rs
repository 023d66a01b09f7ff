//! Records when each definition was last written, so that a change that was computed from an older one is refused. Pure.

use blixard_api::model::Name;

use crate::{
    AutomationChange, CephChange, Change, Define, DeploymentChange, FunctionChange, HealthChange,
    Kind, LiveChange, NetworkChange, ResourceError, RolloutStep, RouteChange, State, TenancyChange,
    VmChange,
};

const SETTINGS: &str = "settings";

/// What a change defines.
enum Definition<'a> {
    Resource(Kind, &'a Name),
    Settings,
}

impl Definition<'_> {
    fn key(&self) -> String {
        match self {
            Self::Resource(kind, name) => format!("{}/{name}", kind.info().name),
            Self::Settings => SETTINGS.to_owned(),
        }
    }
}

impl Change {
    /// Has the change refused if it replaces a definition that was written or deleted after this revision.
    #[must_use]
    pub fn unless_changed_since(self, revision: u64) -> Self {
        if self.replaced().is_none() {
            return self;
        }
        Self::Conditional {
            revision,
            change: Box::new(self),
        }
    }

    /// The definition that this replaces as a whole.
    fn replaced(&self) -> Option<Definition<'_>> {
        let (kind, name) = match self {
            Self::Vm(
                change @ (VmChange::Change { .. }
                | VmChange::Restart { next: Some(_), .. }
                | VmChange::Define {
                    how: Define::Change | Define::Restart { .. },
                    ..
                }),
            ) => (Kind::Vm, change.vm()),
            Self::Live(change @ LiveChange::Disks { .. }) => (Kind::Vm, change.vm()),
            Self::Network(NetworkChange::Put { name, .. }) => (Kind::Network, name),
            Self::Route(RouteChange::PutService(it)) => (Kind::Service, &it.name),
            Self::Route(RouteChange::PutIngress(it)) => (Kind::Ingress, &it.name),
            Self::Deployment(DeploymentChange::Put(it)) => (Kind::Deployment, &it.name),
            Self::Function(
                FunctionChange::Configure(spec) | FunctionChange::Publish { spec, .. },
            ) => (Kind::Function, &spec.name),
            Self::Function(FunctionChange::Secret {
                name,
                value: Some(_),
            }) => (Kind::Secret, name),
            Self::Ceph(CephChange::PutBucket { spec, .. }) => (Kind::Bucket, &spec.name),
            Self::Tenancy(TenancyChange::PutNamespace(it)) => (Kind::Namespace, &it.name),
            Self::Automation(AutomationChange::PutGit(it)) => (Kind::Gitops, &it.name),
            Self::Automation(AutomationChange::PutBackup(it)) => (Kind::Backup, &it.name),
            Self::Health(HealthChange::Configure(_)) => return Some(Definition::Settings),
            _ => return None,
        };
        Some(Definition::Resource(kind, name))
    }

    /// The definition that this replaces, changes in part or deletes.
    fn written(&self) -> Option<Definition<'_>> {
        let (kind, name) = match self {
            Self::Network(NetworkChange::Delete { name }) => (Kind::Network, name),
            Self::Route(RouteChange::DeleteService(name)) => (Kind::Service, name),
            Self::Route(RouteChange::DeleteIngress(name)) => (Kind::Ingress, name),
            Self::Deployment(
                DeploymentChange::Scale(name, _)
                | DeploymentChange::Rollback(name)
                | DeploymentChange::Delete { name, .. }
                | DeploymentChange::Step(name, RolloutStep::RollBack(_) | RolloutStep::Forget),
            ) => (Kind::Deployment, name),
            Self::Function(FunctionChange::Rollback { name } | FunctionChange::Delete { name }) => {
                (Kind::Function, name)
            }
            Self::Function(FunctionChange::Secret { name, .. }) => (Kind::Secret, name),
            Self::Ceph(CephChange::DeleteBucket(name)) => (Kind::Bucket, name),
            Self::Tenancy(TenancyChange::DeleteNamespace(name)) => (Kind::Namespace, name),
            Self::Automation(AutomationChange::Delete(kind, name)) => (*kind, name),
            _ => return self.replaced(),
        };
        Some(Definition::Resource(kind, name))
    }
}

impl State {
    /// A VM has the revision of its last change of any sort. While it reboots for a new definition, clients read the old one.
    pub(crate) fn check_unchanged(
        &self,
        change: &Change,
        revision: u64,
    ) -> Result<(), ResourceError> {
        let Some(definition) = change.replaced() else {
            return Ok(());
        };
        self.is_unchanged(&definition, revision)
            .then_some(())
            .ok_or(ResourceError::Changed)
    }

    /// Whether the resource exists, and was written after this revision.
    pub fn has_changed_since(&self, kind: Kind, name: &Name, revision: u64) -> bool {
        self.schema >= 13
            && self.contains(kind, name)
            && !self.is_unchanged(&Definition::Resource(kind, name), revision)
    }

    /// Changing a volume takes several commands, so the caller checks this under the volume's lock, or makes the change to its VM conditional.
    pub fn check_volume_unchanged(
        &self,
        name: &Name,
        revision: Option<u64>,
    ) -> Result<(), ResourceError> {
        let vm = self
            .owner(name)
            .map(|it| Definition::Resource(Kind::Vm, &it.spec.name));
        let mut definitions = vm
            .into_iter()
            .chain([Definition::Resource(Kind::Volume, name)]);
        let is_unchanged = revision
            .filter(|_| self.schema >= 13)
            .is_none_or(|revision| definitions.all(|it| self.is_unchanged(&it, revision)));
        is_unchanged.then_some(()).ok_or(ResourceError::Changed)
    }

    fn is_unchanged(&self, definition: &Definition<'_>, revision: u64) -> bool {
        match *definition {
            Definition::Resource(Kind::Vm, name) => self
                .vms
                .get(name)
                .is_some_and(|it| it.changed <= revision && it.next.is_none()),
            Definition::Resource(kind, name) if !self.contains(kind, name) => false,
            _ => self
                .written
                .get(&definition.key())
                .is_none_or(|it| *it <= revision),
        }
    }

    /// Adds a volume to the catalog, changes its size there, or removes it.
    pub(crate) fn set_volume(&mut self, name: &Name, size_gb: Option<f64>) {
        let key = Definition::Resource(Kind::Volume, name).key();
        let Some(size_gb) = size_gb else {
            self.volumes.remove(name);
            self.written.remove(&key);
            return;
        };
        self.volumes.insert(name.clone(), size_gb);
        if self.schema >= 13 {
            self.written.insert(key, self.revision);
        }
    }

    pub(crate) fn record_write(&mut self, change: &Change) {
        match change.written().filter(|_| self.schema >= 13) {
            None | Some(Definition::Resource(Kind::Vm, _)) => {}
            Some(definition @ Definition::Resource(kind, name)) if !self.contains(kind, name) => {
                self.written.remove(&definition.key());
            }
            Some(definition) => _ = self.written.insert(definition.key(), self.revision),
        }
    }
}
