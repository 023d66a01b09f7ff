//! The image catalog, and the image version that each disk came from. Pure.
//!
//! An entry exists before the image's volumes do and until they are gone, so a crash leaves no untracked volume.

mod retention;

use blixard_api::image::{Image, ImageRef, Part};
use blixard_api::model::{DiskSpec, Name, VmSpec};
use serde::{Deserialize, Serialize};

use crate::{Refused, State, Vm};

pub(crate) const VERSIONS_MAX: usize = 1000;
/// Names whose deleted version numbers are remembered.
const USED_NAMES_MAX: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageChange {
    /// Adds the next version of an image, which is not ready yet.
    Add(Image),
    Ready {
        id: Name,
    },
    /// Starts a delete. The image can never become ready again.
    Retire {
        id: Name,
    },
    Remove {
        id: Name,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    image: Image,
    is_retired: bool,
    /// It was deleted, and only its kernel and initrd stay, for the recovery points and restored VMs that boot them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_held: bool,
}

impl State {
    pub fn images(&self) -> impl Iterator<Item = &Image> {
        self.images
            .values()
            .filter(|it| !it.is_held)
            .map(|it| &it.image)
    }

    pub(crate) fn held_images(&self) -> impl Iterator<Item = &Image> {
        self.images
            .values()
            .filter(|it| it.is_held)
            .map(|it| &it.image)
    }

    /// The deleted images that nothing boots any more.
    pub fn unneeded_images(&self) -> Vec<Name> {
        let mut held: std::collections::BTreeSet<&Name> =
            self.held_images().map(|it| &it.id).collect();
        if !held.is_empty() {
            for id in self
                .archive
                .kernel_images()
                .chain(self.vms.values().flat_map(|it| it.images.values()))
            {
                held.remove(id);
            }
        }
        held.into_iter().cloned().collect()
    }

    pub fn image(&self, id: &Name) -> Option<&Image> {
        self.images.get(id).map(|it| &it.image)
    }

    /// The newest ready version that matches.
    pub fn find_image(&self, wanted: &ImageRef) -> Result<&Image, Refused> {
        let matching = self.images().filter(|it| {
            it.is_ready
                && it.name == wanted.name
                && wanted.version.is_none_or(|version| version == it.version)
        });
        matching
            .max_by_key(|it| it.version)
            .ok_or_else(|| Refused::NoImage(wanted.to_string()))
    }

    pub fn change_image(&mut self, change: &ImageChange, at_ms: u64) -> Result<(), Refused> {
        let missing = |id: &Name| Refused::NoImage(id.to_string());
        match change {
            ImageChange::Add(_) if self.images().count() >= VERSIONS_MAX => {
                return Err(Refused::TooManyImages(VERSIONS_MAX));
            }
            ImageChange::Add(image) => {
                let newest = self
                    .images()
                    .filter(|it| it.name == image.name)
                    .map(|it| it.version)
                    .chain(
                        self.used_versions
                            .iter()
                            .filter(|(name, _)| *name == image.name)
                            .map(|(_, version)| *version),
                    )
                    .max();
                let version = newest.unwrap_or(0).saturating_add(1);
                let image = Image {
                    version,
                    is_ready: false,
                    created_ms: at_ms,
                    ..image.clone()
                };
                self.images.entry(image.id.clone()).or_insert(Entry {
                    image,
                    is_retired: false,
                    is_held: false,
                });
            }
            ImageChange::Ready { id } => {
                let entry = self.images.get_mut(id).filter(|it| !it.is_retired);
                entry.ok_or_else(|| missing(id))?.image.is_ready = true;
            }
            ImageChange::Retire { id } => {
                self.check_image_unused_by_deployments(id)?;
                let Some(entry) = self.images.get_mut(id) else {
                    return Ok(());
                };
                if let Some(vm) = self
                    .vms
                    .values()
                    .find(|vm| vm.images.values().any(|it| it == id))
                {
                    return Err(Refused::ImageInUse {
                        image: entry.image.to_string(),
                        vm: vm.spec.name.clone(),
                    });
                }
                if self.schema >= 13 && entry.image.is_ready {
                    remember(&mut self.used_versions, &entry.image);
                }
                match self.schema >= 12
                    && entry.image.is_ready
                    && self.archive.kernel_images().any(|it| it == id)
                {
                    true => entry.is_held = true,
                    false => (entry.image.is_ready, entry.is_retired) = (false, true),
                }
            }
            ImageChange::Remove { id } => {
                self.images.remove(id);
                self.ledger.images.remove(id);
            }
        }
        Ok(())
    }

    fn check_image_unused_by_deployments(&self, id: &Name) -> Result<(), Refused> {
        let Some(image) = self.image(id) else {
            return Ok(());
        };
        let is_it = |wanted: ImageRef| self.find_image(&wanted).is_ok_and(|it| it.id == *id);
        Ok(
            self.check_unused_by_deployments(crate::Kind::Image, &image.name, |it| {
                it.spec.disks.iter().filter_map(DiskSpec::image).any(is_it)
            })?,
        )
    }

    /// The image of each disk in `spec`. An existing disk keeps its version, and a fork inherits that of its parent.
    pub fn resolve_images(&self, spec: &VmSpec) -> std::collections::BTreeMap<Name, Name> {
        let resolve = |disk: &DiskSpec| {
            let is_kept = |vm: &&Vm| {
                vm.made.contains(&disk.name)
                    || vm.created.contains(&disk.name)
                    || vm
                        .spec
                        .disks
                        .iter()
                        .any(|it| it.name == disk.name && it.from == disk.from)
            };
            let is_replaced =
                spec.disks[0].name == disk.name && self.replaced_image(spec).is_some();
            let vm = self
                .vms
                .get(&spec.name)
                .filter(|it| is_kept(it) && !is_replaced);
            if let Some(id) = vm.and_then(|it| it.images.get(&disk.name)) {
                return Some(id);
            }
            if let Some(wanted) = disk.image() {
                return Some(&self.find_image(&wanted).ok()?.id);
            }
            let parent: Name = disk.parent()?.0.parse().ok()?;
            self.owner(&parent)?.images.get(&parent)
        };
        spec.disks
            .iter()
            .filter_map(|it| Some((it.name.clone(), resolve(it)?.clone())))
            .collect()
    }
}

/// Keeps `NAME:VERSION` from ever meaning other content.
fn remember(used: &mut std::collections::VecDeque<(Name, u32)>, image: &Image) {
    let earlier = used
        .iter()
        .position(|(name, _)| *name == image.name)
        .and_then(|it| used.remove(it));
    used.push_back((
        image.name.clone(),
        earlier.map_or(0, |(_, version)| version).max(image.version),
    ));
    if used.len() > USED_NAMES_MAX {
        used.pop_front();
    }
}

impl Vm {
    /// The VM's disks, with each `image:` source replaced by the snapshot that it stands for.
    pub fn resolved_disks(&self) -> impl Iterator<Item = DiskSpec> {
        self.spec.disks.iter().cloned().map(|mut disk| {
            if let Some(id) = self
                .images
                .get(&disk.name)
                .filter(|_| disk.image().is_some())
            {
                disk.from = Some(Part::Disk.snapshot(id).to_string());
            }
            disk
        })
    }
}
