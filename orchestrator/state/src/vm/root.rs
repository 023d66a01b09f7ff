//! Gives the VM of a container or a flake a new image. Pure.
//!
//! The VM's root disk goes to the trash, and its name gets a new export, which the next start forks from the new image.

use std::collections::BTreeSet;

use blixard_api::definition::VmDefinition;
use blixard_api::image::{BUILT_IN, COMMAND_LINE, FROM_PREFIX, Image};
use blixard_api::model::{Name, VmSpec};

use crate::{Refused, State, Vm};

impl State {
    /// The image of the VM's root disk, if the VM can have that disk replaced.
    fn container_image(&self, vm: &Vm) -> Option<&Image> {
        let root = vm.spec.disks.first().filter(|_| self.schema >= 12)?;
        let is_own = vm.created.contains(&root.name) || !vm.made.contains(&root.name);
        let is_plain =
            vm.guest.role.is_none() && vm.guest.deployment.is_none() && vm.guest.rollback.is_none();
        let image = self.image(vm.images.get(&root.name)?)?;
        let is_replaceable =
            image.has_blixard_init() || self.schema >= 13 && image.is_replaceable();
        (is_own && is_plain && !self.volumes.contains_key(&root.name) && is_replaceable)
            .then_some(image)
    }

    /// The old and the new image, if this spec replaces its VM's root disk.
    pub fn replaced_image(&self, spec: &VmSpec) -> Option<(&Image, &Image)> {
        let vm = self.vms.get(&spec.name)?;
        let (old, new) = (vm.spec.disks.first()?, spec.disks.first()?);
        let wanted = new
            .image()
            .filter(|_| old.name == new.name && old.from != new.from)?;
        Some((self.container_image(vm)?, self.find_image(&wanted).ok()?))
            .filter(|it| it.0.id != it.1.id)
    }

    /// Keeps the `from` of a container VM's root disk if the definition names the same image, or gives no version.
    ///
    /// With `follows`, no version means the newest, unless the root disk may hold data: that of a built-in image, of an
    /// image with a `VOLUME` that has no disk, and of a VM from before schema 12, when an apply never replaced it.
    pub fn pin_image(&self, definition: &mut VmDefinition, follows: bool) {
        let Some(vm) = self.vms.get(&definition.spec.name) else {
            return;
        };
        let (Some(current), Some(old), Some(root)) = (
            self.container_image(vm),
            vm.spec.disks.first(),
            definition.spec.disks.first_mut(),
        ) else {
            return;
        };
        let Some(wanted) = root
            .image()
            .filter(|it| it.name == current.name && root.name == old.name)
        else {
            return;
        };
        let is_disposable = current.flake_volumes().is_some()
            || current.command_line.starts_with(COMMAND_LINE)
                && !BUILT_IN.contains(&current.name.as_str())
                && vm.guest.settings.unmounted_volume(current).is_none()
                && vm.guest.created_ms != 0;
        match (wanted.version, self.find_image(&wanted)) {
            (Some(version), _) if version != current.version => {}
            (None, Ok(newest)) if follows && is_disposable && newest.version > current.version => {
                root.from = Some(format!("{FROM_PREFIX}{newest}"));
            }
            _ => root.from.clone_from(&old.from),
        }
    }

    /// The disks that are deleted with the VM. They include a root disk that its next start would create.
    pub fn own_disks(&self, vm: &Vm) -> BTreeSet<Name> {
        let root = vm.spec.disks.first().map(|it| &it.name);
        let pending = root.filter(|_| self.container_image(vm).is_some());
        vm.created.iter().chain(pending).cloned().collect()
    }

    /// The VM must be on no node.
    pub(super) fn replace_root(&mut self, spec: &VmSpec) -> Result<(), Refused> {
        let Some((old, new)) = self.replaced_image(spec) else {
            return Ok(());
        };
        let (what, at_ms) = (format!("image changed from {old} to {new}"), self.latest_ms);
        let (vm, root) = (&self.vms[&spec.name], &spec.disks[0].name);
        let size_gb = vm
            .created
            .contains(root)
            .then(|| self.disk_gb(vm, &vm.spec.disks[0]));
        if let Some(size_gb) = size_gb {
            self.retire_disk(root, size_gb, at_ms);
        }
        self.ledger.disks.remove(root);
        let vm = self.vm(&spec.name)?;
        vm.made.remove(root);
        vm.created.remove(root);
        vm.images.remove(root);
        self.event(&spec.name, at_ms, what);
        Ok(())
    }
}
