//! Resolves the disks, kernel and initrd of a VM that was created from an image, and adds and deletes images.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use blixard_api::image::{Image, Part};
use futures_util::future::OptionFuture;

use super::{Agent, StepError};
use crate::operations::Operations;
use crate::storage::{DiskError, Storage, images};
use blixard_api::model::{Generation, Name};
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_state::OperationKind;
use orchestrator_state::{ImageChange, Vm};
use orchestrator_vmm::Hypervisor;

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// A copy of the VM whose spec names only exports and local files.
    pub(super) async fn with_images(&self, vm: &Vm) -> Result<Box<Vm>, StepError> {
        let mut resolved = Box::new(vm.clone());
        resolved.spec.disks = vm.resolved_disks().collect();
        if let Some(image) = self.boot_image(vm) {
            resolved.guest.settings.firmware = vm.guest.settings.firmware.or(image.firmware);
            // VMs that start together wait for one download.
            let _permit =
                OptionFuture::from((!self.has_boot_files(vm)).then(|| self.fetching.acquire()))
                    .await;
            let (kernel, initrd) = tokio::join!(
                self.fetch(&image, Part::Kernel),
                self.fetch(&image, Part::Initrd)
            );
            (resolved.spec.kernel, resolved.spec.initrd) = (kernel?, initrd?);
            let identity = image
                .flake_volumes()
                .map(|it| systemd_identity(vm, it.len()));
            resolved.spec.command_line = format!(
                "{}{} {}",
                identity.unwrap_or_default(),
                image.command_line,
                vm.spec.command_line
            );
        }
        Ok(resolved)
    }

    /// Whether [`Self::with_images`] has nothing to download.
    pub(super) fn has_boot_files(&self, vm: &Vm) -> bool {
        self.boot_image(vm).is_none_or(|image| {
            [Part::Kernel, Part::Initrd]
                .into_iter()
                .all(|it| !image.parts.contains_key(&it) || self.path_of(&image, it).exists())
        })
    }

    fn boot_image(&self, vm: &Vm) -> Option<Image> {
        let id = vm
            .images
            .get(&vm.spec.disks.first()?.name)
            .filter(|_| vm.spec.kernel.is_none())?;
        self.cluster.known().look(|state| state.image(id).cloned())
    }

    fn path_of(&self, image: &Image, part: Part) -> PathBuf {
        self.images_dir.join(format!("{}.{part}", image.id))
    }

    /// The image whose disk is this export.
    pub(super) fn image_of(&self, export: Option<&str>) -> Option<Image> {
        let has_disk = |it: &&Image| Some(Part::Disk.volume(&it.id).as_str()) == export;
        self.cluster
            .known()
            .look(|state| state.images().find(has_disk).cloned())
    }

    async fn fetch(&self, image: &Image, part: Part) -> Result<Option<PathBuf>, DiskError> {
        let Some(content) = image.parts.get(&part) else {
            return Ok(None);
        };
        let path = self.path_of(image, part);
        if !path.exists() {
            let mut data = Vec::new();
            images::read(&self.disks, &image.id, part, content, &mut data).await?;
            data.truncate(usize::try_from(content.size_bytes).unwrap_or(usize::MAX));
            let (target, sha256) = (path.clone(), content.sha256.clone());
            let saved = tokio::task::spawn_blocking(move || save(&target, &data, &sha256)).await;
            saved
                .unwrap_or_else(|error| Err(error.into()))
                .map_err(|error| DiskError {
                    disk: part.volume(&image.id),
                    why: format!(
                        "cannot save the {part} of image `{image}` as {}: {error}",
                        path.display()
                    ),
                    // Another node may have room for the file.
                    is_final: true,
                })?;
        }
        Ok(Some(path))
    }
}

/// Kernel parameters that tell the VMs of one flake apart. Only forks and replicas lose the flake's host name.
fn systemd_identity(vm: &Vm, flake_volumes: usize) -> String {
    let (name, settings) = (&vm.spec.name, &vm.guest.settings);
    let id = blake3::hash(name.as_str().as_bytes()).to_hex();
    // An update gives a fork the image as its first disk, and leaves the sources of its volumes.
    let mut own = vm.spec.disks.iter().take(1 + flake_volumes);
    let is_fork = own.any(|it| it.from.is_some() && it.image().is_none());
    let is_copy = is_fork || vm.guest.deployment.is_some();
    let hostname = settings.hostname.as_ref().or(is_copy.then_some(name));
    let hostname = hostname.map(|it| format!("systemd.hostname={} ", it.local()));
    format!(
        "systemd.machine_id={} {}",
        &id[..32],
        hostname.unwrap_or_default()
    )
}

fn save(path: &Path, data: &[u8], sha256: &str) -> io::Result<()> {
    if images::hex(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, data)) != sha256 {
        return Err(io::Error::other(
            "its checksum is wrong; import the image again",
        ));
    }
    let partial = path.with_added_extension("partial");
    let mut file = std::fs::File::create(&partial)?;
    file.write_all(data)?;
    file.sync_all()?;
    std::fs::rename(partial, path)
}

/// Adds a version that is ready once `store` has written its volumes. After a failure or a crash, the version is deleted.
pub async fn add<E: From<AskError>>(
    cluster: &Cluster,
    operations: &Operations,
    image: Image,
    store: impl Future<Output = Result<(), E>>,
) -> Result<(), E> {
    let (id, mut recorder) = (image.id.clone(), operations.recorder(cluster));
    let outcome = async {
        recorder
            .begin(OperationKind::Import { id: id.clone() })
            .await?;
        cluster.commit(None, ImageChange::Add(image)).await?;
        store.await?;
        recorder
            .finish(None, vec![ImageChange::Ready { id }.into()])
            .await?;
        Ok(())
    }
    .await;
    if outcome.is_err() {
        recorder.undo().await;
    }
    outcome
}

/// Deletes an image version. It keeps the kernel and initrd for as long as a recovery point boots them.
pub async fn purge(cluster: &Cluster, disks: &impl Storage, id: &Name) -> Result<(), StepError> {
    cluster
        .submit(None, ImageChange::Retire { id: id.clone() })
        .await?;
    let (is_shared, is_held) = cluster.known().look(|state| {
        (
            state.is_shared(id),
            state.image(id).is_some_and(|it| it.is_ready),
        )
    });
    for part in [Part::Disk, Part::Kernel, Part::Initrd]
        .into_iter()
        .filter(|it| !is_shared && (!is_held || *it == Part::Disk))
    {
        // A later attempt has a higher generation, so it can take over from a node that failed.
        disks
            .delete(
                &part.volume(id),
                Generation(orchestrator_runtime::clock::now_ms()),
            )
            .await?;
    }
    if !is_held {
        cluster
            .submit(None, ImageChange::Remove { id: id.clone() })
            .await?;
    }
    Ok(())
}
