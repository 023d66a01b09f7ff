//! Imports, exports and deletes images.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use blixard_api::image::{COMMAND_LINE, Content, Image, ImageRef, ImportRequest, Part, SNAPSHOT};
use blixard_api::kinds;
use blixard_api::model::{COMMAND_LINE_CHARS_MAX, DiskSpec, Name};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::resources::Rules as _;
use crate::{ApiError, Node, Result, random_token};
use orchestrator_node::agent::{StepError, images};
use orchestrator_node::storage::Storage as _;
use orchestrator_node::storage::images::Upload;
use orchestrator_node::storage::versions::{Delta, NewVersion};
use orchestrator_state::{Refused, UsageChange};

const MIB: u64 = 1 << 20;
/// Versions that one import deletes, so that a backlog does not delay it.
const PRUNED_MAX: usize = 8;

impl Node {
    pub async fn get_image(&self, wanted: &ImageRef) -> Result<Image> {
        Ok(self
            .read(|state| state.find_image(wanted).cloned())
            .await??)
    }

    /// Returns the image's ID and the part's size, for [`Self::export_image`].
    pub async fn find_image_part(&self, wanted: &ImageRef, part: Part) -> Result<(Name, Content)> {
        let mut image = self.get_image(wanted).await?;
        let content = image
            .parts
            .remove(&part)
            .ok_or_else(|| ApiError::not_found(format!("image `{image}` has no {part}")))?;
        Ok((image.id, content))
    }

    pub async fn export_image(
        &self,
        id: &Name,
        part: Part,
        content: &Content,
        into: impl AsyncWrite + Unpin + Send,
    ) {
        if let Err(error) =
            orchestrator_node::storage::images::read(&self.disks, id, part, content, into).await
        {
            tracing::warn!(%error, "cannot export the image");
        }
    }

    /// Stores the next version of an image. Dropping the receiver of `progress` cancels the conversion.
    pub async fn import_image(
        &self,
        caller: &crate::Caller,
        request: ImportRequest,
        body: &mut (impl AsyncRead + Unpin),
        progress: watch::Sender<String>,
    ) -> Result<Image> {
        check_request(&request).map_err(ApiError::invalid)?;
        let mut uploads = BTreeMap::new();
        for part in &request.parts {
            let upload = self.receive(&request, *part, body).await;
            uploads.insert(
                *part,
                upload
                    .map_err(|why| ApiError::invalid(format!("cannot import the {part}: {why}")))?,
            );
        }
        // After the upload, which can take long enough for the name to change its owner.
        let key = self
            .admit_spec::<kinds::Image>(caller, request.name.clone().into(), None)
            .await?
            .name;
        let id: Name = random_token()?[..16].parse().map_err(ApiError::internal)?;
        let deltas = Box::pin(self.compare(&key, &request, &uploads, &progress)).await?;
        if let Some((upload, delta)) = uploads.get_mut(&Part::Disk).zip(deltas.get(&Part::Disk)) {
            upload.content.size_bytes = upload.content.size_bytes.max(delta.size_bytes());
        }
        let parts = uploads
            .iter()
            .map(|(part, it)| (*part, it.content.clone()))
            .collect();
        let image = Image {
            id: id.clone(),
            name: key.clone(),
            version: 0,
            is_ready: false,
            created_ms: 0,
            command_line: request.command_line,
            firmware: request.firmware,
            origin: request.origin,
            parts,
        };
        images::add(
            &self.cluster,
            &self.operations,
            image,
            Box::pin(self.store(&id, uploads, deltas, progress)),
        )
        .await?;
        self.prune_images(&key).await;
        let image = self.read(|state| state.image(&id).cloned()).await?;
        Ok(Image {
            name: request.name,
            ..image.ok_or_else(|| Refused::NoImage(id.to_string()))?
        })
    }

    /// Stores the next version of an image from a VM's snapshot [`SNAPSHOT`], with the kernel and the volumes of the VM's own image.
    pub(crate) async fn store_as_image(
        &self,
        caller: &crate::Caller,
        vm: &Name,
        name: &Name,
        volumes: &[String],
    ) -> Result<()> {
        let name = self
            .admit_spec::<kinds::Image>(caller, name.clone().into(), None)
            .await?
            .name;
        let vm = Box::new(self.find_vm(vm).await?);
        let root = &vm.spec.disks[0];
        let base = self
            .read(|state| state.image(vm.images.get(&root.name)?).cloned())
            .await?
            .ok_or_else(|| Refused::NoImage(root.name.to_string()))?;
        let id: &Name = &random_token()?[..16].parse().map_err(ApiError::internal)?;
        let mut image = Image {
            id: id.clone(),
            name: name.clone(),
            origin: None,
            command_line: blixard_api::image::add_volumes(
                base.command_line.clone(),
                volumes.iter(),
            ),
            ..base.clone()
        };
        image.parts.insert(
            Part::Disk,
            Content {
                size_bytes: orchestrator_state::mb_from_gb(root.size_gb) * MIB,
                sha256: String::new(),
            },
        );
        let store = async {
            let mut bytes = 0;
            for &part in base.parts.keys() {
                let source = if part == Part::Disk {
                    root.name.clone()
                } else {
                    part.volume(&base.id)
                };
                let fork = DiskSpec {
                    name: part.volume(id),
                    size_gb: 0.0,
                    from: Some(format!("{source}@{SNAPSHOT}")),
                    limits: None,
                };
                self.disks.fork_disk(&fork, id.as_str()).await?;
                self.seal_volume(&fork.name).await?;
                bytes += self
                    .disks
                    .measure_cached(part.snapshot(id).as_str())
                    .await?;
            }
            self.charge_image(id, bytes).await
        };
        images::add(&self.cluster, &self.operations, image, store).await?;
        self.prune_images(&name).await;
        Ok(())
    }

    /// Finds the parts that have enough in common with those of the previous version.
    async fn compare(
        &self,
        key: &Name,
        request: &ImportRequest,
        uploads: &BTreeMap<Part, Upload>,
        progress: &watch::Sender<String>,
    ) -> Result<BTreeMap<Part, Delta>> {
        let mut deltas = BTreeMap::new();
        let Some(previous) = self
            .read(|state| state.previous_image(key).cloned())
            .await?
        else {
            return Ok(deltas);
        };
        // Any other disk keeps its bytes, and its size.
        let is_generated = request.command_line.starts_with(COMMAND_LINE)
            || Image {
                command_line: request.command_line.clone(),
                ..previous.clone()
            }
            .flake_volumes()
            .is_some();
        for (part, upload) in uploads
            .iter()
            .filter(|(part, _)| previous.parts.contains_key(part))
        {
            let new = match part {
                Part::Disk if is_generated && upload.is_raw() => {
                    NewVersion::Disk(Arc::clone(&upload.file))
                }
                Part::Disk => continue,
                Part::Kernel | Part::Initrd => NewVersion::BootFile(Arc::clone(&upload.file)),
            };
            progress.send_replace(format!("comparing the {part} with the previous version"));
            let snapshot = part.snapshot(&previous.id).to_string();
            if let Some(delta) = Delta::between(&self.disks, snapshot, new).await {
                deltas.insert(*part, delta);
            }
        }
        Ok(deltas)
    }

    /// After a failure, the next import tries again.
    async fn prune_images(&self, key: &Name) {
        let expired = self.cluster.known().look(|state| state.expired_images(key));
        for id in expired.iter().take(PRUNED_MAX) {
            if let Err(error) = Box::pin(self.purge_image(id)).await {
                tracing::warn!(%id, %error, "cannot delete an unused image version");
            }
        }
    }

    async fn receive(
        &self,
        request: &ImportRequest,
        part: Part,
        body: &mut (impl AsyncRead + Unpin),
    ) -> std::io::Result<Upload> {
        let upload = Upload::receive(body, part, &self.images_dir).await?;
        if part != Part::Disk {
            return Ok(upload);
        }
        let found = &upload.content.sha256;
        if let Some(expected) = request
            .sha256
            .as_ref()
            .filter(|it| !it.eq_ignore_ascii_case(found))
        {
            return Err(std::io::Error::other(format!(
                "its SHA-256 is {found}, not {expected}; download it again"
            )));
        }
        let directory = self.images_dir.clone();
        spawn_blocking(move || upload.inspect_disk(&directory)).await?
    }

    async fn store(
        &self,
        id: &Name,
        uploads: BTreeMap<Part, Upload>,
        mut deltas: BTreeMap<Part, Delta>,
        progress: watch::Sender<String>,
    ) -> Result<()> {
        // The files' sizes are an estimate, which saves converting an image that cannot fit.
        let blocks = uploads
            .values()
            .filter_map(|it| Some(it.file.metadata().ok()?.blocks()));
        self.charge_image(id, blocks.sum::<u64>() * 512).await?;
        let mut bytes = 0;
        if !uploads.contains_key(&Part::Disk) {
            // An image without a disk gets an empty one for VMs to fork.
            self.seal_volume(&self.create_volume(id, Part::Disk, MIB).await?)
                .await?;
        }
        for (part, upload) in uploads {
            let volume = part.volume(id);
            progress.send_replace(format!("writing the {part}"));
            let is_written = match deltas.remove(&part) {
                Some(delta) => Box::pin(delta.write(&self.disks, &volume, id.as_str()))
                    .await
                    .map_err(ApiError::internal)?,
                None => false,
            };
            if !is_written {
                self.write_whole(id, part, upload, progress.clone()).await?;
            }
            progress.send_replace(format!("publishing the {part} to the store"));
            self.seal_volume(&volume).await?;
            if self.cluster.known().look(|state| state.schema >= 11) {
                bytes += self
                    .disks
                    .measure_cached(part.snapshot(id).as_str())
                    .await?;
            }
        }
        self.charge_image(id, bytes).await
    }

    async fn write_whole(
        &self,
        id: &Name,
        part: Part,
        upload: Upload,
        progress: watch::Sender<String>,
    ) -> Result<()> {
        let volume = self
            .create_volume(id, part, upload.content.size_bytes)
            .await?;
        let socket = self.disks.socket().to_owned();
        let report = move |percent| {
            progress
                .send(format!("writing the {part}: {percent}%"))
                .is_ok()
        };
        let converted = spawn_blocking(move || upload.import(&socket, &volume, report)).await;
        converted
            .map_err(ApiError::internal)?
            .map_err(ApiError::invalid)
    }

    async fn charge_image(&self, id: &Name, bytes: u64) -> Result<()> {
        self.charge(UsageChange::Image {
            id: id.clone(),
            mb: bytes.div_ceil(MIB),
        })
        .await
    }

    async fn create_volume(&self, id: &Name, part: Part, bytes: u64) -> Result<Name> {
        let spec = DiskSpec {
            name: part.volume(id),
            size_gb: bytes.div_ceil(MIB) as f64 / 1024.0,
            from: None,
            limits: None,
        };
        self.disks.make(&spec).await.map_err(ApiError::internal)?;
        Ok(spec.name)
    }

    async fn seal_volume(&self, volume: &Name) -> Result<()> {
        self.disks.take_snapshot(volume, SNAPSHOT).await?;
        self.disks.release(volume).await.map_err(ApiError::internal)
    }

    /// Deletes one version, ready or not. The version may be left out only if there is no other.
    pub async fn delete_image(&self, wanted: &ImageRef) -> Result<Image> {
        let mut matching = self
            .read(|state| kinds::Image::statuses(state, &wanted.name))
            .await?;
        matching.retain(|it| wanted.version.is_none_or(|version| version == it.version));
        let image = matching
            .pop()
            .ok_or_else(|| Refused::NoImage(wanted.to_string()))?;
        if !matching.is_empty() {
            return Err(ApiError::conflict(format!(
                "image `{wanted}` has several versions; name one, such as `{image}`"
            )));
        }
        self.purge_image(&image.id).await?;
        Ok(image)
    }

    async fn purge_image(&self, id: &Name) -> Result<()> {
        match images::purge(&self.cluster, &self.disks, id).await {
            Err(StepError::Disk(error)) => {
                Err(ApiError::internal(format!("{error}; run the delete again")))
            }
            purged => Ok(purged?),
        }
    }
}

fn check_request(request: &ImportRequest) -> Result<(), &'static str> {
    let has = |part| request.parts.contains(&part);
    if request.parts.is_empty() || !request.parts.is_sorted_by(|a, b| a < b) {
        Err("send a disk, a kernel or both, each once, in the order disk, kernel, initrd")
    } else if !has(Part::Kernel) && (has(Part::Initrd) || !request.command_line.is_empty()) {
        Err("an initrd or a command line requires a kernel")
    } else if !has(Part::Disk) && request.sha256.is_some() {
        Err("a checksum requires a disk")
    } else if request.command_line.len() > COMMAND_LINE_CHARS_MAX {
        Err("the command line must have at most 2000 characters")
    } else {
        Ok(())
    }
}
