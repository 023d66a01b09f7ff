//! The Ceph connection, its pools and buckets, and the storage class of each volume. Pure.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::definition::VmDefinition;
use blixard_api::function::SecretValue;
use blixard_api::model::{Generation, Name, VmSpec};
use blixard_api::storage::{Backing, BucketSpec, CephConnection, Class, PoolSpec};
use serde::{Deserialize, Serialize};

use crate::{Kind, Refused, ResourceError, State};

/// The root format of a GlideFS volume with `store` durability.
const DURABLE_ROOT_FORMAT: u16 = 4;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CephChange {
    Connect(Box<CephAccess>),
    PutPool(PoolSpec),
    /// `secrets` are sealed, in the order of [`BucketSpec::secrets`].
    PutBucket {
        spec: BucketSpec,
        secrets: [SecretValue; 3],
    },
    DeleteBucket(Name),
    /// Requires the volume lock of this generation.
    Assign {
        name: Name,
        generation: Generation,
        backing: Backing,
        leftover: Option<Backing>,
    },
    /// The Ceph addresses that have the disk open, as seen by the VM's node or its migration target.
    Clients {
        disk: Name,
        generation: Generation,
        addresses: BTreeSet<String>,
    },
}

/// Both keys are sealed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CephAccess {
    pub fsid: String,
    pub connection: CephConnection,
    pub journal_key: SecretValue,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Catalog {
    pub access: Option<CephAccess>,
    pub pools: BTreeMap<Name, PoolSpec>,
    pub buckets: BTreeMap<Name, BucketSpec>,
    pub volumes: BTreeMap<Name, Assignment>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Assignment {
    pub backing: Backing,
    /// A copy that a move has not finished writing or deleting. The next move or delete removes it.
    pub leftover: Option<Backing>,
    /// Ceph forgets a frozen client after 30 s but still accepts its writes, so a failover needs this record.
    pub clients: BTreeSet<String>,
}

impl From<Backing> for Assignment {
    fn from(backing: Backing) -> Self {
        Self {
            backing,
            ..Self::default()
        }
    }
}

/// Includes the settings of a pending restart.
fn all_settings(vm: &crate::Vm) -> impl Iterator<Item = &blixard_api::definition::VmSettings> {
    std::iter::once::<&blixard_api::definition::VmSettings>(&vm.guest.settings)
        .chain(vm.guest.next_settings.as_deref())
}

impl State {
    /// The backing that was chosen for this volume or its VM, if any.
    pub fn chosen_backing(&self, name: &Name) -> Option<Backing> {
        match self.assignment(name) {
            Some(assignment) => Some(assignment.backing.clone()),
            None => self.owner(name)?.guest.settings.backing(),
        }
    }

    pub fn assignment(&self, name: &Name) -> Option<&Assignment> {
        let archived = || self.archive.disk(name)?.assignment.as_ref();
        self.ceph.volumes.get(name).or_else(archived)
    }

    /// Like [`Self::backing`], but also right while the VM is out of the index.
    pub(crate) fn backing_in(&self, vm: &crate::Vm, disk: &Name) -> Backing {
        let of_vm = || vm.guest.settings.backing().unwrap_or_default();
        self.assignment(disk)
            .map_or_else(of_vm, |it| it.backing.clone())
    }

    /// A new fork of a replicated volume is replicated too.
    pub(crate) fn inherit_classes(&mut self, spec: &VmSpec) {
        let made = self.vms.get(&spec.name).map(|it| &it.made);
        for disk in spec.disks.iter().filter(|_| self.schema >= 10) {
            let is_new = !self.volumes.contains_key(&disk.name)
                && made.is_none_or(|it| !it.contains(&disk.name));
            let source = disk.parent().and_then(|it| it.0.parse().ok());
            let backing = source.map(|it| self.backing(&it)).unwrap_or_default();
            if is_new && backing.class == Class::Replicated {
                self.ceph.volumes.insert(disk.name.clone(), backing.into());
            }
        }
    }

    pub fn backing(&self, name: &Name) -> Backing {
        self.chosen_backing(name).unwrap_or_default()
    }

    pub fn change_ceph(&mut self, change: &CephChange) -> Result<(), Refused> {
        match change.clone() {
            CephChange::Connect(access) => self.ceph.access = Some(*access),
            CephChange::PutPool(spec) => drop(self.ceph.pools.insert(spec.name.clone(), spec)),
            CephChange::PutBucket { spec, secrets } => {
                self.check_bucket(&spec)?;
                self.functions
                    .secrets
                    .extend(spec.secrets().into_iter().flatten().zip(secrets));
                self.ceph.buckets.insert(spec.name.clone(), spec);
            }
            CephChange::DeleteBucket(name) => {
                for secret in self.check_bucket_unused(&name)? {
                    self.functions.secrets.remove(&secret);
                }
                self.ceph.buckets.remove(&name);
            }
            CephChange::Assign {
                name,
                generation,
                backing,
                leftover,
            } => {
                if self
                    .volume_locks
                    .get(&name)
                    .is_none_or(|it| it.generation != generation)
                {
                    return Err(Refused::Stale(name));
                }
                self.ceph.volumes.insert(
                    name,
                    Assignment {
                        backing,
                        leftover,
                        clients: BTreeSet::new(),
                    },
                );
            }
            CephChange::Clients {
                disk,
                generation,
                addresses,
            } => {
                let placements = self
                    .owner(&disk)
                    .map(|vm| [vm.placement, vm.moving.map(|it| it.to)])
                    .unwrap_or_default();
                let [is_owner, is_target] =
                    placements.map(|it| it.is_some_and(|it| it.generation == generation));
                let assignment = self
                    .ceph
                    .volumes
                    .get_mut(&disk)
                    .filter(|_| is_owner || is_target)
                    .ok_or(Refused::Stale(disk))?;
                // A migration's source must stay on record.
                assignment.clients.retain(|_| is_target);
                assignment.clients.extend(addresses);
            }
        }
        Ok(())
    }

    pub fn check_bucket(&self, spec: &BucketSpec) -> Result<(), ResourceError> {
        self.ceph.access.as_ref().ok_or(ResourceError::NoCeph)?;
        if self.ceph.buckets.contains_key(&spec.name) {
            return Ok(());
        }
        match spec
            .secrets()
            .into_iter()
            .flatten()
            .find(|it| self.functions.secrets.contains_key(it))
        {
            Some(secret) => Err(ResourceError::Exists(Kind::Secret, secret)),
            None if self.functions.secrets.len() >= super::functions::SECRETS_MAX => Err(
                ResourceError::TooMany(Kind::Secret, super::functions::SECRETS_MAX),
            ),
            None => Ok(()),
        }
    }

    /// Returns the bucket's secrets.
    pub fn check_bucket_unused(&self, name: &Name) -> Result<[Name; 3], ResourceError> {
        let secrets = self
            .ceph
            .buckets
            .get(name)
            .and_then(BucketSpec::secrets)
            .ok_or_else(|| ResourceError::NotFound(Kind::Bucket, name.clone()))?;
        secrets
            .iter()
            .try_for_each(|it| self.check_secret_unused(it))?;
        Ok(secrets)
    }

    pub(crate) fn check_secret_unused(&self, name: &Name) -> Result<(), ResourceError> {
        let mut all = self.functions.all.iter();
        if let Some((user, _)) = all.find(|it| it.1.spec.http_token.as_ref() == Some(name)) {
            return Err(ResourceError::InUse(
                Kind::Secret,
                name.clone(),
                Kind::Function,
                user.clone(),
            ));
        }
        let functions = self
            .functions
            .all
            .values()
            .filter(|it| it.spec.secrets.values().any(|it| it == name))
            .map(|it| (Kind::Function, &it.spec.name));
        let vms = self
            .vms
            .values()
            .filter(|vm| {
                all_settings(vm)
                    .flat_map(|it| it.used_secrets())
                    .any(|it| it == name)
            })
            .map(|vm| (Kind::Vm, &vm.spec.name));
        // A deployment without replicas needs its secrets for the next one.
        let deployments = self
            .deployments
            .values()
            .map(|it| &it.spec)
            .filter(|it| {
                self.schema >= 12 && it.template.settings.used_secrets().any(|it| it == name)
            })
            .map(|it| (Kind::Deployment, &it.name));
        match functions.chain(vms).chain(deployments).next() {
            Some((kind, user)) => Err(ResourceError::InUse(
                Kind::Secret,
                name.clone(),
                kind,
                user.clone(),
            )),
            None => Ok(()),
        }
    }

    /// Whether the cluster has what the class needs.
    pub fn check_backing(&self, backing: &Backing) -> Result<(), ResourceError> {
        if backing.needs_ceph() && self.ceph.access.is_none() {
            return Err(ResourceError::NoCeph);
        }
        let mut outdated = self
            .health
            .root_formats
            .iter()
            .filter(|it| backing.is_durable() && *it.1 < DURABLE_ROOT_FORMAT);
        match outdated.find_map(|it| self.nodes.get(it.0)) {
            Some(node) => Err(ResourceError::OldGlideFs(node.name.clone())),
            None => Ok(()),
        }
    }

    /// Checks the secrets, shares and storage classes that a VM refers to.
    pub(crate) fn check_storage(
        &self,
        VmDefinition { spec, settings }: &VmDefinition,
    ) -> Result<(), ResourceError> {
        if let Some(secret) = settings
            .used_secrets()
            .find(|it| !self.functions.secrets.contains_key(it))
        {
            return Err(ResourceError::NotFound(Kind::Secret, secret.clone()));
        }
        self.check_backing(&settings.backing().unwrap_or_default())?;
        if let Some(disk) = spec
            .disks
            .iter()
            .find(|it| self.backing(&it.name).class == Class::Cephfs)
        {
            return Err(ResourceError::NotADisk(disk.name.clone()));
        }
        match settings
            .shares
            .iter()
            .filter_map(|it| it.volume())
            .find(|it| self.backing(it).class != Class::Cephfs)
        {
            Some(volume) => Err(ResourceError::NotAShare(volume)),
            None => Ok(()),
        }
    }

    /// A VM that mounts this `cephfs` volume.
    pub fn mounted_by(&self, volume: &Name) -> Option<&Name> {
        self.ceph
            .volumes
            .get(volume)
            .filter(|it| it.backing.class == Class::Cephfs)?;
        let mut vms = self.vms.values();
        Some(
            &vms.find(|vm| {
                all_settings(vm)
                    .flat_map(|it| &it.shares)
                    .any(|it| it.volume().as_ref() == Some(volume))
            })?
            .spec
            .name,
        )
    }

    /// A new volume must not inherit the class of a deleted one.
    pub(crate) fn forget_deleted_classes(&mut self) {
        self.ceph.volumes.retain(|name, _| {
            self.volumes.contains_key(name)
                || self.index.disks.contains_key(name)
                || self.volume_locks.contains_key(name)
        });
    }
}
