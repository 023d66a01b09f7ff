//! The names that a request defines and refers to. Pure.

use blixard_api::definition::VmDefinition;
use blixard_api::model::{DiskSpec, Name};
use blixard_api::requests::Resource;

use super::{Kind, ResourceError, State};

#[derive(Debug, Default)]
pub(crate) struct Footprint {
    /// Created or changed. The first is the request's subject.
    pub(crate) defines: Vec<(Kind, Name)>,
    pub(crate) uses: Vec<(Kind, Name)>,
    /// Something outside any namespace, which only an admin may name.
    pub(crate) privilege: Option<&'static str>,
}

impl Footprint {
    pub(crate) fn defining(kind: Kind, name: &Name) -> Self {
        Self {
            defines: vec![(kind, name.clone())],
            ..Self::default()
        }
    }

    fn using<'a>(mut self, kind: Kind, names: impl IntoIterator<Item = &'a Name>) -> Self {
        self.uses
            .extend(names.into_iter().map(|it| (kind, it.clone())));
        self
    }

    fn with_disk(mut self, state: &State, disk: &DiskSpec) -> Self {
        self.defines.push((Kind::Volume, disk.name.clone()));
        let is_made = state.volumes.contains_key(&disk.name)
            || state
                .owner(&disk.name)
                .is_some_and(|it| it.made.contains(&disk.name));
        let is_unchanged = state.owner(&disk.name).is_some_and(|vm| {
            vm.spec
                .disks
                .iter()
                .any(|it| (&it.name, &it.from) == (&disk.name, &disk.from))
        });
        match (disk.image(), disk.parent().map(|it| it.0.parse())) {
            (Some(image), _) => self.uses.push((Kind::Image, image.name)),
            (None, Some(Ok(source))) if state.exists(Kind::Volume, &source) => {
                self.uses.push((Kind::Volume, source));
            }
            // A source that is not a plain name is an internal export, such as a VM's memory.
            (None, Some(source)) if !is_made || source.is_err() && !is_unchanged => {
                self.privilege = Some("a source that is not an image or an existing volume");
            }
            (None, _) => {}
        }
        self
    }

    /// Host paths that `previous` already has may stay.
    pub(crate) fn of_vm(state: &State, vm: &VmDefinition, previous: Option<&VmDefinition>) -> Self {
        let shares: Vec<Name> = vm
            .settings
            .shares
            .iter()
            .filter_map(|it| it.volume())
            .collect();
        let mut it = vm
            .spec
            .disks
            .iter()
            .fold(Self::defining(Kind::Vm, &vm.spec.name), |it, disk| {
                it.with_disk(state, disk)
            });
        let host_paths = |vm: &VmDefinition| {
            (
                vm.spec.kernel.clone(),
                vm.spec.initrd.clone(),
                vm.settings.runner.clone(),
                Vec::from_iter(
                    vm.settings
                        .shares
                        .iter()
                        .filter(|it| it.volume().is_none())
                        .cloned(),
                ),
            )
        };
        if ![
            Default::default(),
            previous.map(host_paths).unwrap_or_default(),
        ]
        .contains(&host_paths(vm))
        {
            it.privilege =
                Some("host paths: a kernel, an initrd, a shared directory or a Nix runner");
        }
        it.using(Kind::Network, &vm.settings.network)
            .using(Kind::Secret, vm.settings.secrets.values())
            .using(Kind::Volume, &shares)
    }

    pub(crate) fn of(state: &State, resource: &Resource) -> Self {
        match resource {
            Resource::Image(name) => Self::defining(Kind::Image, name),
            Resource::Network(it) => Self::defining(Kind::Network, &it.name),
            Resource::Service(it) => Self::defining(Kind::Service, &it.name),
            Resource::Volume(it) => Self::default().with_disk(state, &it.disk),
            Resource::Vm(it) => Self::of_vm(
                state,
                it,
                state
                    .vms
                    .get(&it.spec.name)
                    .map(super::Vm::definition)
                    .as_ref(),
            ),
            Resource::Ingress(it) => Self::defining(Kind::Ingress, &it.name)
                .using(Kind::Service, &it.service)
                .using(Kind::Function, it.function.as_ref().map(|it| &it.name)),
            Resource::Bucket(spec) => {
                let mut it = Self::defining(Kind::Bucket, &spec.name);
                it.defines.extend(
                    spec.secrets()
                        .into_iter()
                        .flatten()
                        .map(|it| (Kind::Secret, it)),
                );
                it
            }
            Resource::Function(spec) => {
                let mut it = Self::defining(Kind::Function, &spec.name)
                    .using(Kind::Secret, spec.secrets.values())
                    .using(Kind::Image, &spec.root_image().map(|it| it.name));
                it.defines
                    .extend(spec.ingress().map(|it| (Kind::Ingress, it.name)));
                let is_approved = |trigger| {
                    state
                        .function(&spec.name)
                        .is_ok_and(|it| it.spec.jetstream.contains(trigger))
                };
                Self {
                    privilege: (!spec.jetstream.iter().all(is_approved))
                        .then_some("JetStream streams"),
                    ..it
                }
            }
            Resource::Deployment(spec) => {
                // A replica's disks are always new, so they are checked under names that no volume can have.
                let mut replica = (*spec.template).clone();
                replica
                    .spec
                    .disks
                    .iter_mut()
                    .for_each(|it| it.name = it.name.of_memory());
                Self {
                    defines: vec![(Kind::Deployment, spec.name.clone())],
                    ..Self::of_vm(
                        state,
                        &replica,
                        state
                            .deployments
                            .get(&spec.name)
                            .map(|it| &*it.spec.template),
                    )
                }
            }
            _ => Self {
                privilege: Some("this kind of resource"),
                ..Self::default()
            },
        }
    }

    /// Another namespace's resource looks like one that does not exist.
    pub(crate) fn check(
        &self,
        state: &State,
        namespace: &Name,
        now_ms: u64,
    ) -> Result<(), ResourceError> {
        match self.uses.iter().find(|(kind, name)| {
            state.exists(*kind, name) && !state.is_visible(namespace, *kind, name)
        }) {
            Some((kind, name)) => Err(ResourceError::NotFound(*kind, name.clone())),
            None => state.may_claim(namespace, &self.defines, now_ms),
        }
    }
}
