//! Connects Ceph, and manages its pools, mirrors and the storage class of volumes.

use blixard_api::function::SecretValue;
use blixard_api::model::{DiskSpec, Generation, Name};
use blixard_api::requests::Options;
use blixard_api::storage::{
    Backing, CephConnection, Class, MirrorAction, MirrorStatus, Peering, PoolSpec, StorageStatus,
    VolumeSpec,
};

use crate::{ApiError, Node, Result};
use orchestrator_node::ceph::{Ceph, DEFAULT_POOL, Image, JOURNAL_POOL};
use orchestrator_node::storage::Storage as _;
use orchestrator_state::{Access, CephAccess, CephChange, Done, State, VolumeOutcome};

impl Node {
    /// Also creates the journal pool and the default RBD pool. Connecting again updates the monitors and the key.
    pub async fn connect_ceph(&self, mut connection: CephConnection) -> Result<Done> {
        connection.check().map_err(ApiError::invalid)?;
        let ceph =
            Ceph::new(connection.clone(), &self.config.data_dir).map_err(ApiError::internal)?;
        let fsid = ceph.fsid().await.map_err(|error| {
            ApiError::conflict(format!(
                "cannot connect to Ceph: {error}; check the monitors and the key"
            ))
        })?;
        let known = self.read(|state| state.ceph.clone()).await?;
        let is_same = known.access.as_ref().is_some_and(|it| it.fsid == fsid);
        let is_journaling = self
            .read(|state| {
                state
                    .vms
                    .values()
                    .filter(|it| it.placement.is_some())
                    .flat_map(|it| &it.spec.disks)
                    .map(|it| state.backing(&it.name))
                    .any(|it| it.class == Class::Replicated && it.needs_ceph())
            })
            .await?;
        if !is_same && is_journaling {
            return Err(ApiError::conflict(
                "VMs with replicated volumes are using a different Ceph cluster; put them to sleep first",
            ));
        }
        let has_data = !known.buckets.is_empty()
            || known
                .volumes
                .values()
                .any(|it| !it.backing.class.is_glidefs());
        if !is_same && has_data {
            return Err(ApiError::conflict(
                "volumes or buckets are in a different Ceph cluster; connect that one, or delete them first",
            ));
        }
        for name in [JOURNAL_POOL, DEFAULT_POOL]
            .into_iter()
            .filter(|_| !is_same)
        {
            let pool = PoolSpec {
                name: name.parse().map_err(ApiError::internal)?,
                replicas: None,
                erasure: None,
                device_class: None,
                failure_domain: None,
            };
            ceph.put_pool(&pool).await.map_err(ApiError::conflict)?;
            self.change_ceph(CephChange::PutPool(pool)).await?;
        }
        let journal_key = SecretValue(
            self.cluster
                .seal(&ceph.journal_key().await.map_err(ApiError::conflict)?)
                .await?,
        );
        connection.key.0 = self.cluster.seal(&connection.key.0).await?;
        connection.s3_endpoint = connection
            .s3_endpoint
            .or_else(|| known.access.filter(|_| is_same)?.connection.s3_endpoint);
        let done = self
            .change_ceph(CephChange::Connect(Box::new(CephAccess {
                fsid,
                connection,
                journal_key,
            })))
            .await?;
        // Otherwise, and on the other nodes, the next open of a volume does this.
        self.disks.write_journal_settings().await.ok();
        Ok(done)
    }

    pub async fn storage_status(&self) -> Result<StorageStatus> {
        self.ceph()
            .await?
            .status()
            .await
            .map_err(ApiError::conflict)
    }

    pub async fn list_pools(&self) -> Result<Vec<PoolSpec>> {
        self.read(|state| state.ceph.pools.values().cloned().collect())
            .await
    }

    pub async fn put_pool(&self, mut spec: PoolSpec) -> Result<Done> {
        if spec.replicas.is_some_and(|it| !(2..=10).contains(&it))
            || spec
                .erasure
                .is_some_and(|it| it.data_chunks < 2 || it.coding_chunks == 0)
        {
            return Err(ApiError::invalid(
                "use 2 to 10 replicas, or erasure coding of at least 2+1",
            ));
        }
        if let Some(old) = self
            .read(|state| state.ceph.pools.get(&spec.name).cloned())
            .await?
        {
            if spec.erasure.or(old.erasure) != old.erasure {
                return Err(ApiError::conflict(format!(
                    "the erasure coding of pool `{}` cannot change; create another pool",
                    spec.name
                )));
            }
            spec = PoolSpec {
                replicas: spec.replicas.or(old.replicas),
                device_class: spec.device_class.or(old.device_class),
                failure_domain: spec.failure_domain.or(old.failure_domain),
                ..old
            };
        }
        self.ceph()
            .await?
            .put_pool(&spec)
            .await
            .map_err(ApiError::conflict)?;
        self.change_ceph(CephChange::PutPool(spec)).await
    }

    pub async fn peer_pool(&self, pool: Name, peering: &Peering) -> Result<String> {
        self.read(|state| {
            check_backing(
                state,
                Backing {
                    class: Class::Rbd,
                    pool: Some(pool.clone()),
                },
            )
        })
        .await??;
        self.ceph()
            .await?
            .peer(&pool, peering)
            .await
            .map_err(ApiError::conflict)
    }

    pub async fn mirror_volume(&self, name: &Name, action: MirrorAction) -> Result<MirrorStatus> {
        let pool = self
            .read(|state| state.volume(name).map(|_| state.backing(name)))
            .await??
            .rbd_pool();
        let pool = pool.ok_or_else(|| {
            ApiError::conflict(format!(
                "only rbd volumes can be mirrored; run `blixard volume move {name} --class rbd`"
            ))
        })?;
        let export = self.read(|state| state.export(name)).await?;
        if export != *name && matches!(action, MirrorAction::Enable { .. }) {
            return Err(ApiError::conflict(format!(
                "the other site finds a mirror by its name, but the image of volume `{name}` is named `{export}`; clone the volume under a name that is not in the trash"
            )));
        }
        let (ceph, image) = (self.ceph().await?, Image { pool, name: export });
        let change = Box::pin(async {
            ceph.mirror(&image, action)
                .await
                .map(|()| VolumeOutcome::Unchanged)
                .map_err(ApiError::conflict)
        });
        match action {
            MirrorAction::Demote | MirrorAction::Resync => self
                .locked(name, Access::Offline, &Options::default(), |_| change)
                .await
                .map(drop)?,
            _ => change.await.map(drop)?,
        }
        match ceph.mirror_status(&image).await {
            // A resync starts by deleting the image.
            Err(_) if matches!(action, MirrorAction::Resync) => Ok(MirrorStatus {
                is_enabled: true,
                ..MirrorStatus::default()
            }),
            status => status.map_err(ApiError::conflict),
        }
    }

    pub async fn move_volume(
        &self,
        name: &Name,
        target: Backing,
        options: &Options,
    ) -> Result<Done> {
        if let Some(done) = self.earlier_result(options.request_id.as_deref()).await? {
            return Ok(done);
        }
        let target = self.read(|state| check_backing(state, target)).await??;
        // The last node may still have unpublished writes.
        if let (_, Some(other)) = self.locate_volume(name, options).await? {
            return other
                .send(
                    hyper::Method::POST,
                    &format!("/v1/volumes/{name}/move"),
                    &target,
                )
                .await;
        }
        self.locked(name, Access::Offline, options, |generation| {
            self.move_locked(name, target, generation)
        })
        .await
    }

    /// The state always names one complete copy. The other is a leftover until it is complete or deleted.
    async fn move_locked(
        &self,
        name: &Name,
        target: Backing,
        generation: Generation,
    ) -> Result<VolumeOutcome> {
        let (source, leftover) = self
            .read(|state| {
                (
                    state.backing(name),
                    state
                        .ceph
                        .volumes
                        .get(name)
                        .and_then(|it| it.leftover.clone()),
                )
            })
            .await?;
        if let Some(leftover) = leftover {
            self.disks.delete_in(name, &leftover, generation).await?;
        }
        let size_gb = self
            .disks
            .find(name)
            .await?
            .ok_or_else(|| {
                ApiError::conflict(format!(
                    "volume `{name}` has no data yet; start its VM once"
                ))
            })?
            .size_gb;
        if source != target && !(source.class.is_glidefs() && target.class.is_glidefs()) {
            self.check_move(name, &source, &target).await?;
            self.assign(name, generation, &source, Some(&target))
                .await?;
            self.disks.copy_to(name, &target, generation).await?;
            self.assign(name, generation, &target, Some(&source))
                .await?;
            self.disks.delete_in(name, &source, generation).await?;
        }
        self.assign(name, generation, &target, None).await?;
        self.resize(
            &DiskSpec {
                name: name.clone(),
                size_gb,
                from: None,
                limits: None,
            },
            generation,
        )
        .await
        .map(|_| VolumeOutcome::Unchanged)
    }

    async fn check_move(&self, name: &Name, source: &Backing, target: &Backing) -> Result<()> {
        let why = if [source.class, target.class].contains(&Class::Cephfs) {
            "a cephfs volume is a directory and not a disk; copy the files in a VM"
        } else if self.disks.find_in(name, target).await?.is_some() {
            "the target already has an image or export of that name; remove it first"
        } else if source.class != target.class && !self.disks.list_snapshots(name).await?.is_empty()
        {
            "its snapshots cannot move to that class; delete them first"
        } else if source.class == Class::Rbd
            && self
                .mirror_volume(name, MirrorAction::Status)
                .await?
                .is_enabled
        {
            "it is mirrored; disable that first"
        } else {
            return Ok(());
        };
        Err(ApiError::conflict(format!(
            "cannot move volume `{name}`: {why}"
        )))
    }

    pub async fn assign(
        &self,
        name: &Name,
        generation: Generation,
        backing: &Backing,
        leftover: Option<&Backing>,
    ) -> Result<Done> {
        self.change_ceph(CephChange::Assign {
            name: name.clone(),
            generation,
            backing: backing.clone(),
            leftover: leftover.cloned(),
        })
        .await
    }

    /// Returns once this node's replica has the change, because the storage driver reads it there.
    async fn change_ceph(&self, change: CephChange) -> Result<Done> {
        let done = self.cluster.commit(None, change).await?;
        self.read(|_| done).await
    }

    pub async fn ceph(&self) -> Result<Box<Ceph>> {
        self.read(|_| ()).await?;
        self.disks.ceph().await.map_err(ApiError::conflict)
    }
}

/// The backing to record for a volume, if it differs from the default.
pub(crate) fn choose_backing(state: &State, spec: &VolumeSpec) -> Result<Option<Backing>> {
    let (name, parent) = (&spec.disk.name, spec.disk.parent());
    if let Ok(volume) = state.volume(name) {
        return match spec.class.is_none_or(|it| it == volume.class)
            && (spec.pool == volume.pool
                || spec.pool.is_none() && spec.class != Some(Class::Replicated))
        {
            true => Ok(None),
            false => Err(ApiError::conflict(format!(
                "volume `{name}` has another class or pool; change that with `blixard volume move`"
            ))),
        };
    }
    let source = parent
        .and_then(|it| it.0.parse::<blixard_api::volume::ExportName>().ok())
        .map(|it| state.backing(&it))
        .unwrap_or_default();
    let class = spec
        .class
        .or(spec.pool.as_ref().map(|_| Class::Rbd))
        .unwrap_or(source.class);
    let why = match (parent, source.class, class) {
        (Some(_), Class::Cephfs, _) | (Some(_), _, Class::Cephfs) => {
            "cephfs volumes cannot be cloned; copy the files in a VM"
        }
        (Some(_), Class::Rbd, Class::Glidefs | Class::Replicated) => {
            "a clone of an rbd volume has the class rbd; move it afterwards"
        }
        (Some((_, None)), Class::Glidefs | Class::Replicated, Class::Rbd)
            if spec.disk.image().is_none() =>
        {
            "a copy to rbd needs an image or VOLUME@SNAPSHOT as its source"
        }
        _ if spec.disk.limits.is_some() && !class.is_glidefs() => {
            "rbd and cephfs volumes have no `limits`"
        }
        _ => {
            return Ok(Some(check_backing(
                state,
                Backing {
                    class,
                    pool: spec.pool.clone().or(source.pool.clone().filter(|_| {
                        class == source.class && spec.class != Some(Class::Replicated)
                    })),
                },
            )?)
            .filter(|it| *it != Backing::default() || source != Backing::default()));
        }
    };
    Err(ApiError::invalid(why))
}

/// Also fills in the default pool.
fn check_backing(state: &State, backing: Backing) -> Result<Backing> {
    state.check_backing(&backing)?;
    if backing.is_durable() {
        return Ok(backing);
    }
    let Backing { class, pool } = backing;
    match pool.or_else(|| DEFAULT_POOL.parse().ok().filter(|_| class == Class::Rbd)) {
        Some(_) if class != Class::Rbd => Err(ApiError::invalid("only rbd volumes have a pool")),
        Some(pool) if pool.as_str() == JOURNAL_POOL || !state.ceph.pools.contains_key(&pool) => {
            Err(ApiError::not_found(format!(
                "there is no RBD pool `{pool}`; see `blixard storage pool list`"
            )))
        }
        pool => Ok(Backing { class, pool }),
    }
}
