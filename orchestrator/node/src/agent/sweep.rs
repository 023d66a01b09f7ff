//! Removes what this node still has of deleted VMs, volumes and images, also after it was away.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use blixard_api::model::{Generation, Name};
use tokio::time::Instant;

use super::{Agent, StepError};
use crate::storage::{GlideFs, Storage};
use orchestrator_cluster::trigger::Trigger;
use orchestrator_state::State;
use orchestrator_vmm::Hypervisor;

const INTERVAL: Duration = Duration::from_secs(3);
/// A sweep of the cache lists every export, so it is rarer on a node with many VMs.
const INTERVAL_PER_VM: Duration = Duration::from_millis(100);
/// Asking whether an export is purged costs a store request, so each is asked about at doubling intervals up to this.
const RECHECK_MAX: Duration = Duration::from_secs(3600);
const CHECKS_MAX: usize = 32;
/// The deletions that this node has dealt with.
const TOMBSTONES: &str = "deleted.json";

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Runs for as long as the daemon does.
    pub async fn keep_salvaging(&self) {
        let mut was_failing = false;
        let mut trigger = Trigger::slow(&self.cluster, "salvage", INTERVAL);
        loop {
            trigger.next().await;
            let saved = self.save_salvage(|_| true).await;
            if let (false, Err(error)) =
                (std::mem::replace(&mut was_failing, saved.is_err()), saved)
            {
                tracing::warn!(%error, "cannot save the writes that a failover left here; retrying");
            }
        }
    }

    /// Runs for as long as the daemon does. `glidefs` is the managed server: an external one may have other users.
    pub async fn keep_sweeping(&self, data: &Path, glidefs: Option<&GlideFs>) {
        let (mut swept, mut checks, mut cache_due) = (0, BTreeMap::new(), Instant::now());
        let mut trigger = Trigger::slow(&self.cluster, "cleanup", INTERVAL);
        loop {
            let revision = self.cluster.known().look(|state| state.revision);
            if revision != swept && self.sweep_files(data).await.unwrap_or(false) {
                swept = revision;
            }
            orchestrator_vmm::memory::pager::remove_killed(&self.pagers_dir).ok();
            if let Some(glidefs) = glidefs.filter(|_| Instant::now() >= cache_due) {
                self.sweep_cache(glidefs, &mut checks).await;
                let vms = self
                    .cluster
                    .known()
                    .look(|state| state.on(self.cluster.me).count());
                cache_due =
                    Instant::now() + INTERVAL_PER_VM * u32::try_from(vms).unwrap_or(u32::MAX);
            }
            trigger.next().await;
        }
    }

    /// The files are listed before the state is read, so those of a new VM or image are never taken for leftovers.
    /// Returns whether nothing is left to do.
    async fn sweep_files(&self, data: &Path) -> Result<bool, StepError> {
        let (mut names, path) = (self.hypervisor.remembered(), data.join(TOMBSTONES));
        let images = files(&self.images_dir);
        let handled = std::fs::read(&path)
            .ok()
            .and_then(|it| serde_json::from_slice(&it).ok());
        let handled: BTreeMap<Name, Generation> = handled.unwrap_or_default();
        let (tombstones, images) = self.cluster.current().await?.look(|state| {
            // A VM that was created again must not show the log of its predecessor.
            let is_reused = |name: &Name| {
                state
                    .tombstones()
                    .get(name)
                    .is_some_and(|it| handled.get(name) != Some(it))
            };
            for (spare, _) in state.spares_on(self.cluster.me) {
                names.remove(spare);
            }
            names.retain(|name| {
                state.vms.get(name).is_none_or(|vm| {
                    is_reused(name)
                        && vm.disks_are_on() != Some(self.cluster.me)
                        && !vm.is_on(self.cluster.me)
                })
            });
            let is_deleted =
                |(id, _): &(String, _)| id.parse().is_ok_and(|it| state.image(&it).is_none());
            (
                state.tombstones().clone(),
                Vec::from_iter(images.into_iter().filter(is_deleted)),
            )
        });
        for (_, path) in images {
            std::fs::remove_file(path).ok();
        }
        let instances = match names.is_empty() {
            true => Vec::new(),
            false => self.hypervisor.list().await?,
        };
        let (running, names): (Vec<_>, Vec<_>) = names
            .iter()
            .partition(|name| instances.iter().any(|it| it.name == **name));
        for name in names {
            self.hypervisor.forget(name).await?;
        }
        if running.is_empty() && tombstones != handled {
            std::fs::write(path, serde_json::json!(tombstones).to_string()).ok();
        }
        Ok(running.is_empty())
    }

    /// The store's tombstone decides. The state only says which exports are worth asking about.
    async fn sweep_cache(
        &self,
        glidefs: &GlideFs,
        checks: &mut BTreeMap<Name, (Instant, Duration)>,
    ) {
        let Ok(exports) = glidefs.local_exports().await else {
            return;
        };
        let salvage = files(&self.salvage_dir);
        let saved = salvage.iter().filter_map(|it| export_of_file(&it.1));
        let names = exports.iter().filter_map(|it| export_name(&it.name));
        let mut unused: BTreeSet<Name> = names.chain(saved).collect();
        self.cluster.known().look(|state| {
            unused.retain(|it| !is_used(state, it));
            for volume in state.operations.values().flat_map(|it| it.kind.forks()) {
                unused.remove(&state.export(&volume.name));
            }
            for disk in state.archive.held.values().flat_map(|it| &it.saved.disks) {
                unused.remove(&*disk.export);
            }
        });
        checks.retain(|name, _| unused.contains(name));
        unused.retain(|it| {
            checks
                .get(it)
                .is_none_or(|(at, pause)| at.elapsed() >= *pause)
        });
        for export in unused.into_iter().take(CHECKS_MAX) {
            let pause = checks
                .get(&export)
                .map_or(INTERVAL, |it| (it.1 * 2).min(RECHECK_MAX));
            checks.insert(export.clone(), (Instant::now(), pause));
            if glidefs.drop_if_purged(&export).await {
                for (_, path) in salvage
                    .iter()
                    .filter(|it| export_of_file(&it.1).as_ref() == Some(&export))
                {
                    std::fs::remove_file(path).ok();
                }
            }
        }
    }
}

fn is_used(state: &State, export: &Name) -> bool {
    let mut parts = export.as_str().split('.').map(str::parse::<Name>);
    match (parts.next(), parts.next()) {
        (Some(Ok(kind)), Some(Ok(id))) if kind.as_str() == "image" => state.image(&id).is_some(),
        (Some(Ok(vm)), Some(Ok(part))) if part.as_str() == "memory" => state
            .vms
            .get(&vm)
            .is_some_and(|it| it.memory.is_some() || it.guest.has_memory_volume),
        (Some(Ok(disk)), _) => state.volume(&disk).is_ok() && state.export(&disk) == *export,
        _ => false,
    }
}

/// Each file's name up to its first dot, and its path.
fn files(directory: &Path) -> Vec<(String, std::path::PathBuf)> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let named = |it: std::fs::DirEntry| {
        Some((
            it.file_name().to_str()?.split_once('.')?.0.to_owned(),
            it.path(),
        ))
    };
    entries.filter_map(named).collect()
}

/// A salvage file is named `EXPORT-VOLUME_ID-EPOCH.img`.
fn export_of_file(path: &Path) -> Option<Name> {
    let export = path.file_name()?.to_str()?.rsplitn(3, '-').nth(2)?;
    export_name(export)
}

fn export_name(text: &str) -> Option<Name> {
    text.parse::<blixard_api::volume::ExportName>()
        .ok()
        .map(|it| Name::clone(&it))
}
