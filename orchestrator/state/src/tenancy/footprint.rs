//! The names that a request defines and refers to. Pure.

use blixard_api::definition::VmDefinition;
use blixard_api::model::{DiskSpec, Name};

use crate::{Kind, ResourceError, State};

#[derive(Debug, Default)]
pub struct Footprint {
    /// Created or changed. The first is the request's subject.
    pub defines: Vec<(Kind, Name)>,
    pub uses: Vec<(Kind, Name)>,
    /// Something outside any namespace, which only an admin may name.
    pub privilege: Option<&'static str>,
}

impl Footprint {
    pub fn defining(kind: Kind, name: &Name) -> Self {
        Self {
            defines: vec![(kind, name.clone())],
            ..Self::default()
        }
    }

    pub fn using<'a>(mut self, kind: Kind, names: impl IntoIterator<Item = &'a Name>) -> Self {
        self.uses
            .extend(names.into_iter().map(|it| (kind, it.clone())));
        self
    }

    pub fn with_disk(mut self, state: &State, disk: &DiskSpec) -> Self {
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

    /// The footprint of a VM definition. Host paths that `previous` already uses remain allowed.
    pub fn of_vm(state: &State, vm: &VmDefinition, previous: Option<&VmDefinition>) -> Self {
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
            .using(Kind::Secret, vm.settings.used_secrets())
            .using(Kind::Volume, &shares)
    }

    /// Another namespace's resource looks like one that does not exist.
    pub fn check(&self, state: &State, namespace: &Name, now_ms: u64) -> Result<(), ResourceError> {
        match self.uses.iter().find(|(kind, name)| {
            (name.qualifier().is_some() || state.exists(*kind, name))
                && !state.is_visible(namespace, *kind, name)
        }) {
            Some((kind, name)) => Err(ResourceError::NotFound(*kind, name.clone())),
            None => state.may_claim(namespace, &self.defines, now_ms),
        }
    }
}
