//! The volumes of the E2B SDKs are ordinary volumes. One is attached to at most one sandbox, and outlives it.

use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::requests::Options;
use blixard_api::storage::VolumeSpec;
use blixard_api::volume::VolumePatch;
use blixard_guest::calls::Call;
use blixard_guest::protocol::Process;
use hyper::StatusCode;
use orchestrator_state::{Kind, State, Wanted};
use serde::Deserialize;

use super::recipe::script;
use crate::{ApiError, Caller, Node, Result};

/// A sandbox's disks form a group, which has at most 16 members.
const MOUNTS_MAX: usize = 15;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    name: String,
    path: String,
}

impl Node {
    /// The keys of the caller's volumes, without the disks that are deleted with their VM.
    pub fn sandbox_volumes(&self, caller: &Caller) -> Vec<Name> {
        self.cluster.known().look(|state| {
            state
                .volumes
                .keys()
                .filter(|it| caller.sees(state, Kind::Volume, it))
                .cloned()
                .collect()
        })
    }

    pub fn find_sandbox_volume(&self, caller: &Caller, name: &str) -> Result<Name> {
        let find = |state: &State| {
            caller
                .locate(state, Kind::Volume, &name.parse().ok()?)
                .ok()
                .filter(|it| state.volumes.contains_key(it))
        };
        let missing = || {
            ApiError::not_found(format!(
                "volume `{name}` was not found in namespace `{}`; create it first",
                caller.home()
            ))
        };
        self.cluster.known().look(find).ok_or_else(missing)
    }

    pub async fn create_sandbox_volume(&self, caller: &Caller, name: &str) -> Result<Name> {
        let name: Name = name
            .parse()
            .map_err(|why| ApiError::invalid(format!("invalid volume name `{name}`: {why}")))?;
        let _lock = self.name_locks.acquire(&self.key_in(caller, &name)).await;
        let is_taken = |state: &State| {
            caller
                .locate(state, Kind::Volume, &name)
                .is_ok_and(|it| state.volume(&it).is_ok())
        };
        if self.read(is_taken).await? {
            return Err(ApiError::conflict(format!(
                "volume `{name}` already exists; connect to it, or choose another name"
            )));
        }
        let size_gb = self
            .config
            .api
            .sandboxes
            .as_ref()
            .map_or(1, |it| it.volume_gb);
        let spec: VolumeSpec =
            serde_json::from_value(serde_json::json!({"name": name, "size_gb": size_gb}))
                .map_err(ApiError::invalid)?;
        let spec = self.admit_spec::<kinds::Volume>(caller, spec, None).await?;
        let key = spec.disk.name.clone();
        self.put_volume(spec, &Options::default()).await?;
        self.read(|_| key).await
    }

    /// Moves the volume to the trash.
    pub async fn delete_sandbox_volume(&self, key: Name) -> Result<()> {
        self.wait_until_detached(&key, None).await?;
        self.delete_volume(key, false, &Options::default()).await?;
        self.read(|_| ()).await
    }

    /// Returns each path with its volume's key, parent directories first. Fails if another VM than `id` has one of them.
    pub(super) async fn locate_mounts(
        &self,
        caller: &Caller,
        id: &Name,
        mounts: Vec<Mount>,
    ) -> Result<Vec<(String, Name)>> {
        if mounts.len() > MOUNTS_MAX {
            return Err(ApiError::invalid("a sandbox mounts at most 15 volumes"));
        }
        let mut located = Vec::<(String, Name)>::new();
        for Mount { name, path } in mounts {
            let (key, path) = (
                self.find_sandbox_volume(caller, &name)?,
                path.trim_end_matches('/').to_owned(),
            );
            if !path.starts_with('/') || located.iter().any(|it| it.0 == path || it.1 == key) {
                return Err(ApiError::invalid(format!(
                    "cannot mount volume `{name}` at `{path}`: give each volume one absolute path of its own, other than /"
                )));
            }
            self.wait_until_detached(&key, Some(id)).await?;
            located.push((path, key));
        }
        located.sort();
        Ok(located)
    }

    /// A kill returns before its sandbox has released its volumes.
    async fn wait_until_detached(&self, volume: &Name, except: Option<&Name>) -> Result<()> {
        let owner = self
            .read(|state| {
                state
                    .owner(volume)
                    .map(|it| (it.spec.name.clone(), it.wanted))
            })
            .await?;
        match owner.filter(|it| Some(&it.0.to_local()) != except) {
            Some((vm, Wanted::Deleted)) => self.wait_for_vm(&vm, |_| false).await,
            Some((vm, _)) => Err(ApiError::conflict(format!(
                "volume `{}` is in use by `{}`, and only one sandbox or VM can have it, even while that is paused; kill that sandbox first",
                volume.local(),
                vm.local()
            ))),
            None => Ok(()),
        }
    }

    pub(super) async fn mount_volumes(&self, vm: &Name, mounts: &[(String, Name)]) -> Result<()> {
        for (path, volume) in mounts {
            if self
                .cluster
                .known()
                .look(|state| state.owner(volume).is_none())
            {
                let unused = self
                    .run_in(vm, script("check_unused", [path]), &|_| ())
                    .await;
                unused.map_err(|why| {
                    ApiError::invalid(format!(
                        "cannot mount volume `{}`: {}",
                        volume.local(),
                        why.message.rsplit('\n').next().unwrap_or_default()
                    ))
                })?;
            }
            // A new volume gets the owner of its mount point, which is then the sandbox's user.
            let made = self
                .call_guest(vm, &Call::MakeDirectory(path.clone()), Process::default())
                .await?
                .finish()
                .await;
            made.or_else(|it| {
                if it.status == StatusCode::CONFLICT {
                    Ok(())
                } else {
                    Err(it)
                }
            })?;
            let mut patch = VolumePatch::default();
            (patch.attach_to, patch.mount) = (Some(vm.clone()), Some(path.clone()));
            Box::pin(self.update_volume(volume, patch, &Options::default())).await?;
        }
        Ok(())
    }
}
