//! Writes a VM's memory to its memory volume, for a suspend or a checkpoint, and finds the image there again.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::model::{DiskSpec, Generation, Name, VmSpec};
use futures_util::future::try_join;

use super::StepError;
use crate::storage::{DiskError, Storage};
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::Memory;
use orchestrator_vmm::memory::image;
use orchestrator_vmm::memory::image::{Header, SNAPSHOT_PREFIX, STATE_AT};
use orchestrator_vmm::memory::{PAGE_BYTES, Paging};
use orchestrator_vmm::{Hypervisor, HypervisorError, VmInstance};

/// Buffer size between the hypervisor and the volume.
pub(super) const PIPE_BYTES: usize = 1 << 20;
/// Downtime limit for the final part of a stream.
const SEND_TIME: Duration = Duration::from_secs(1);
/// Extra volume space for overhead such as device state. Unwritten space costs nothing.
const MORE_MB: u64 = 512;
/// The first read of a volume. It usually has the whole device state, which saves a round trip to the store.
const HEAD_BYTES: u64 = 1 << 20;

/// The header and device state of a memory image, or `None` for a hypervisor's own stream.
pub(crate) type SavedImage = Option<(Header, Vec<u8>)>;

pub(crate) struct MemoryVolume<'a, D> {
    pub name: Name,
    disks: &'a D,
    vm: &'a VmSpec,
}

/// During an upgrade, older nodes must be able to resume the VM.
pub(crate) fn paging(
    cluster: &Cluster,
    hypervisor: &impl Hypervisor,
    instance: &VmInstance,
) -> Result<Paging, StepError> {
    match hypervisor.paging(instance).map_err(HypervisorError::from)? {
        Paging::Anonymous if cluster.known().look(|state| state.schema < 11) => {
            Ok(Paging::Stream("not every node is upgraded"))
        }
        paging => Ok(paging),
    }
}

impl<'a, D: Storage> MemoryVolume<'a, D> {
    pub(crate) fn of(disks: &'a D, vm: &'a VmSpec) -> Self {
        Self {
            name: vm.name.of_memory(),
            disks,
            vm,
        }
    }

    /// Does everything that need not wait for the pause.
    pub(crate) async fn prepare(
        &self,
        cluster: &Cluster,
        paging: &Paging,
        generation: Generation,
    ) -> Result<(), StepError> {
        let spec = DiskSpec {
            name: self.name.clone(),
            size_gb: self.vm.memory_mb.saturating_add(MORE_MB) as f64 / 1024.0,
            from: None,
            limits: None,
        };
        self.disks.make(&spec).await?;
        if let Err(error) = self.open(cluster, generation).await {
            // An idle export that another node has deleted seems to exist until it is opened again.
            if self.disks.find(&self.name).await?.is_some() {
                return Err(error.into());
            }
            self.disks.make(&spec).await?;
            self.open(cluster, generation).await?;
        }
        self.disks.fit(&spec).await?;
        if let Paging::Mapped(base) = paging {
            let mut images = self.images().await?;
            if !images.contains(base) {
                return Err(HypervisorError(
                    "the memory image that the VM resumed from was deleted; restart the VM"
                        .to_owned(),
                )
                .into());
            }
            images.retain(|it| it != base);
            self.remove(images).await?;
        }
        Ok(())
    }

    /// A failover during a save leaves a part of an image in this node's cache. Nothing refers to an unpublished image.
    pub(super) async fn open(
        &self,
        cluster: &Cluster,
        generation: Generation,
    ) -> Result<(), DiskError> {
        if let Err(error) = self.disks.open(&self.name, generation).await {
            let export = cluster.known().look(|state| state.export(&self.name));
            if !error.is_final || self.disks.stranded_bytes(&export).await? == 0 {
                return Err(error);
            }
            self.disks.drop_stranded(&export).await?;
            self.disks.open(&self.name, generation).await?;
        }
        Ok(())
    }

    /// Saves a paused instance. Returns the size, and the header unless it is a stream. Nothing is published yet.
    pub(crate) async fn write(
        &self,
        hypervisor: &impl Hypervisor,
        instance: &VmInstance,
        paging: &Paging,
        hot: &[u32],
    ) -> Result<(u64, Option<Header>), StepError> {
        if let Paging::Stream(_) = paging {
            let (theirs, ours) = tokio::io::duplex(PIPE_BYTES);
            let sent = async {
                hypervisor.send(instance, theirs, SEND_TIME).await?;
                Ok(hypervisor.finish_sending(instance).await?)
            };
            let written = async { Ok::<_, StepError>(self.disks.write(&self.name, ours).await?) };
            // If either fails, the other one would wait for ever.
            return Ok((try_join(written, sent).await?.0, None));
        }
        let capture = hypervisor.capture(instance).await?;
        let header = Header::new(u128::from_le_bytes(crate::guest::random()), &capture)
            .map_err(HypervisorError::from)?;
        self.disks
            .patch(
                &self.name,
                image::writes(header, capture, *paging != Paging::Anonymous, hot),
            )
            .await?;
        Ok((self.vm.memory_mb << 20, Some(header)))
    }

    /// Ties saved memory to the current content of the VM's disks.
    pub(crate) async fn with_cuts(&self, bytes: u64) -> Result<Memory, StepError> {
        let mut cuts = BTreeMap::new();
        for disk in &self.vm.disks {
            let writes = || HypervisorError(format!("disk `{}` is still being written", disk.name));
            cuts.insert(
                disk.name.clone(),
                self.disks.cut(&disk.name).await?.ok_or_else(writes)?,
            );
        }
        Ok(Memory { bytes, cuts })
    }

    /// Takes the image's snapshot, unless it exists. A fork or a restore has the image only as its current content.
    pub(super) async fn seal(&self, header: &Header) -> Result<(), DiskError> {
        if self.images().await?.contains(&header.snapshot()) {
            return Ok(());
        }
        self.disks
            .take_snapshot(&self.name, &header.snapshot())
            .await
            .map_err(|it| self.failed(&it))
    }

    /// Reads an open volume's image, and makes sure that it has the snapshot that guests map.
    pub(super) async fn sealed_image(&self) -> Result<SavedImage, StepError> {
        let (mut head, mut all) = (Vec::new(), Vec::new());
        self.disks.read(&self.name, HEAD_BYTES, &mut head).await?;
        let Some(header) = Header::parse(&head).map_err(HypervisorError::from)? else {
            return Ok(None);
        };
        let (start, end) = (
            PAGE_BYTES as usize,
            usize::try_from(STATE_AT + header.state_bytes).unwrap_or(usize::MAX),
        );
        if end > head.len() {
            self.disks
                .read(&self.name, STATE_AT + header.state_bytes, &mut all)
                .await?;
        }
        let state = head
            .get(start..end)
            .or_else(|| all.get(start..end).filter(|_| all.starts_with(&head)));
        let state = state.ok_or_else(|| {
            HypervisorError("the saved memory changed while it was read".to_owned())
        })?;
        self.seal(&header).await?;
        Ok(Some((header, state.to_vec())))
    }

    /// No instance may map the volume.
    pub(super) async fn keep_newest_image(&self) -> Result<(), DiskError> {
        let mut images = self.images().await?;
        images.pop();
        self.remove(images).await
    }

    /// Leaves only the checkpoints and backups. No instance may map the volume.
    pub(super) async fn erase(&self) -> Result<(), DiskError> {
        self.remove(self.images().await?).await?;
        let size_gb = self
            .disks
            .find(&self.name)
            .await?
            .unwrap_or_default()
            .size_gb;
        self.disks
            .patch(
                &self.name,
                image::zeros(orchestrator_state::mb_from_gb(size_gb) << 20),
            )
            .await?;
        self.disks.release(&self.name).await
    }

    /// No instance may map the volume.
    pub(super) async fn keep_only_backups(&self) -> Result<(), DiskError> {
        let all = self
            .disks
            .list_snapshots(&self.name)
            .await
            .map_err(|it| self.failed(&it))?;
        self.remove(
            all.into_iter()
                .map(|it| it.name)
                .filter(|it| blixard_api::recovery::policy_of(it).is_none())
                .collect(),
        )
        .await
    }

    /// Oldest first.
    async fn images(&self) -> Result<Vec<String>, DiskError> {
        let all = self
            .disks
            .list_snapshots(&self.name)
            .await
            .map_err(|it| self.failed(&it))?;
        Ok(all
            .into_iter()
            .map(|it| it.name)
            .filter(|it| it.starts_with(SNAPSHOT_PREFIX))
            .collect())
    }

    async fn remove(&self, snapshots: Vec<String>) -> Result<(), DiskError> {
        for name in snapshots {
            self.disks
                .remove_snapshot(&self.name, &name)
                .await
                .map_err(|it| self.failed(&it))?;
        }
        Ok(())
    }

    fn failed(&self, error: &ClientError) -> DiskError {
        DiskError {
            disk: self.name.clone(),
            why: error.to_string(),
            is_final: false,
        }
    }
}
