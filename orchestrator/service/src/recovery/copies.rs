//! Copies the store to a policy's second store, and restores from there.
//!
//! A restore downloads each disk to a temporary volume and forks that, like a snapshot in the first store.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::recovery::{PointRestored, RestoreVolume};
use blixard_api::requests::Options;
use blixard_api::resources::Snapshot;
use blixard_api::volume::{ExportName, SnapshotAction};
use futures_util::future::join_all;
use orchestrator_node::operations::Recorder;
use orchestrator_node::storage::Storage as _;
use orchestrator_runtime::program;
use orchestrator_state::{
    ArchiveChange, Done, ForkedVolume, Kind, OperationKind, ResourceError, State,
};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::controllers::backups::Backend;
use crate::resources::IfExists;
use crate::resources::names::Link;
use crate::{ApiError, Caller, Node, Result};

const COPY_WAIT_MAX: Duration = Duration::from_secs(24 * 60 * 60);
const KEEP_DELETED_DAYS_MAX: u16 = 3650;
/// Disks that a restore downloads at once.
const DOWNLOADS_MAX: usize = 4;

impl Backend for Node {
    async fn is_fenced(&self) -> bool {
        self.notice_fence().await.unwrap_or(false)
    }

    async fn snapshots(&self, volume: &Name, action: &SnapshotAction) -> Result<Vec<Snapshot>> {
        self.volume_snapshots(volume, action, &Options::default())
            .await
    }

    async fn copy(&self, target: &str, keep_deleted_days: Option<u16>) -> Result<u64> {
        self.back_up_state().await?;
        let mut copy = self.glidefs("backup");
        copy.args(["--include", orchestrator_node::storage::nix::DIRECTORY])
            .args(keep_deleted_days.map(|it| format!("--keep-deleted-days={it}")))
            .args(["--", target]);
        let report = program::run(&mut copy, "", COPY_WAIT_MAX)
            .await
            .map_err(ApiError::internal)?;
        let report: Value = serde_json::from_str(&report).map_err(ApiError::internal)?;
        Ok(report["copied_bytes"].as_u64().unwrap_or(0))
    }

    fn has_nix_cache(&self) -> bool {
        self.config.nix.cache.is_some()
    }
}

impl Node {
    pub async fn keep_deleted(&self, policy: Name, days: u16, options: &Options) -> Result<Done> {
        if days > KEEP_DELETED_DAYS_MAX {
            return Err(ApiError::invalid(format!(
                "keep deleted data for at most {KEEP_DELETED_DAYS_MAX} days"
            )));
        }
        self.read(|state| second_store(state, &policy)).await??;
        self.propose(ArchiveChange::KeepDeleted { policy, days }, options)
            .await
    }

    /// Restores one volume, which the catalog need not know any more.
    pub async fn restore_volume(
        &self,
        caller: &Caller,
        wanted: RestoreVolume,
        options: &Options,
    ) -> Result<PointRestored> {
        caller.require_admin("restore from a second store")?;
        let mut restored = PointRestored::default();
        restored.volumes.push(wanted.name.clone());
        if self
            .earlier_result(options.request_id.as_deref())
            .await?
            .is_some()
        {
            return Ok(restored);
        }
        let (key, volume, export) = self.read(|state| keys_of(state, caller, &wanted)).await??;
        let export = match export {
            Some(export) => export,
            None => self.only_export(&wanted.from_copy, &volume).await?,
        };

        let source = match &wanted.snapshot {
            Some(snapshot) => format!("{export}@{snapshot}"),
            None => export.to_string(),
        };
        let mut recorder = self.operations.recorder(&self.cluster);
        let outcome: Result<Done> = async {
            let from = self
                .download(
                    &mut recorder,
                    &wanted.from_copy,
                    &key,
                    &[source],
                    wanted.at.as_deref(),
                )
                .await?;
            let size_gb = self.disks.find(&from[0]).await?.map(|it| it.size_gb);
            let spec = json!({"name": wanted.name, "from": from[0], "size_gb": size_gb});
            Box::pin(self.put::<kinds::Volume>(caller, spec, IfExists::Refuse, options)).await
        }
        .await;
        recorder.undo().await;
        outcome.map(|_| restored)
    }

    /// The export of a volume that the cluster has forgotten. Each volume that had its name may have had another one.
    async fn only_export(&self, policy: &Name, volume: &Name) -> Result<Name> {
        let target = self.read(|state| second_store(state, policy)).await??;
        let mut list = self.glidefs("restore");
        list.arg(format!("--from={target}")).arg("--list");
        let listed = program::run(&mut list, "", COPY_WAIT_MAX)
            .await
            .map_err(ApiError::conflict)?;
        let mut exports: BTreeMap<ExportName, String> =
            serde_json::from_str(&listed).map_err(ApiError::internal)?;
        exports.retain(|export, _| {
            let number = export
                .as_str()
                .rsplit_once('.')
                .and_then(|(_, number)| number.parse().ok());
            **export == number.map_or_else(|| volume.as_export(), |it| volume.numbered(it))
        });
        match Vec::from_iter(&exports)[..] {
            [] => Err(ApiError::not_found(format!(
                "the copy has no `{volume}`; check the name, and how long the copy keeps deleted data"
            ))),
            [(export, _)] => Ok(Name::clone(export)),
            _ => {
                let all = Vec::from_iter(
                    exports
                        .iter()
                        .map(|(export, time)| format!("{} (as of {time})", export.as_str())),
                );
                Err(ApiError::conflict(format!(
                    "the copy has several volumes that were named `{volume}`; choose one with --export: {}",
                    all.join(", ")
                )))
            }
        }
    }

    /// Replaces each source that is a snapshot by a download. The others are live volumes, which the backup left out.
    pub(super) async fn download_sources(
        &self,
        recorder: &mut Recorder,
        policy: &Name,
        subject: &Name,
        forks: &mut [ForkedVolume],
    ) -> Result<()> {
        let mut forks = Vec::from_iter(forks.iter_mut().filter(|it| it.from.contains('@')));
        if let Some(fork) = forks.iter().find(|it| !it.backing.class.is_glidefs()) {
            let class = fork.backing.class;
            return Err(ApiError::conflict(format!(
                "a second store has no {class} volumes; restore this backup without --from-copy"
            )));
        }
        let sources = self
            .cluster
            .known()
            .look(|state| Vec::from_iter(forks.iter().map(|it| state.source_export(&it.from))));
        let downloads = self
            .download(recorder, policy, subject, &sources, None)
            .await?;
        for (fork, download) in forks.iter_mut().zip(downloads) {
            fork.from = download.to_string();
        }
        Ok(())
    }

    /// Returns a temporary volume for each source. Undoing or dropping the recorder purges them, and their forks keep the data.
    async fn download(
        &self,
        recorder: &mut Recorder,
        policy: &Name,
        subject: &Name,
        sources: &[String],
        at: Option<&str>,
    ) -> Result<Vec<ExportName>> {
        let target = self.read(|state| second_store(state, policy)).await??;
        let names = (0..sources.len())
            .map(|it| ExportName::try_from(format!("download.{}.{it}", recorder.id())));
        let volumes = names
            .collect::<Result<Vec<_>, _>>()
            .map_err(ApiError::internal)?;
        recorder
            .begin(OperationKind::Download {
                name: subject.clone(),
                volumes: volumes.clone(),
            })
            .await?;
        let commands = sources.iter().zip(&volumes).map(|(source, volume)| {
            let mut restore = self.glidefs("restore");
            restore
                .arg(format!("--from={target}"))
                .args(at.map(|it| format!("--at={it}")))
                .args(["--", source, volume.as_str()]);
            restore
        });
        for batch in Vec::from_iter(commands).chunks_mut(DOWNLOADS_MAX) {
            let restores = batch
                .iter_mut()
                .map(|it| program::run(it, "", COPY_WAIT_MAX));
            // All of them end before the cleanup begins.
            for outcome in join_all(restores).await {
                outcome.map_err(ApiError::conflict)?;
            }
        }
        Ok(volumes)
    }

    fn glidefs(&self, subcommand: &str) -> Command {
        let mut command = Command::new(&self.config.glidefs.program);
        command
            .args([subcommand, "--json", "--config"])
            .arg(self.config.data_dir.join("glidefs.toml"));
        command
    }
}

fn second_store(state: &State, policy: &Name) -> Result<String> {
    let status = state.automation.backups.get(policy);
    let status = status.ok_or_else(|| ResourceError::NotFound(Kind::Backup, policy.clone()))?;
    status.policy.copy_to.clone().ok_or_else(|| {
        ApiError::conflict(format!(
            "backup policy `{policy}` has no second store; see `blixard backup list`"
        ))
    })
}

/// The keys of the new volume and of the old one, and the old one's export if it is known.
fn keys_of(
    state: &State,
    caller: &Caller,
    wanted: &RestoreVolume,
) -> Result<(Name, Name, Option<Name>)> {
    let key = caller.key(state, Link::Defines, Kind::Volume, &wanted.name)?;
    if state.exists(Kind::Volume, &key) {
        return Err(ResourceError::RestoreNameTaken(Kind::Volume, key).into());
    }
    let volume = caller.key(state, Link::Uses, Kind::Volume, &wanted.volume)?;
    let live = state.exists(Kind::Volume, &volume).then(|| volume.clone());
    let known = live.or_else(|| state.deleted_disk(&volume, &state.home(Kind::Volume, &key)));
    let export = wanted
        .export
        .as_deref()
        .cloned()
        .or(known.map(|it| state.export(&it)));
    Ok((key, volume, export))
}
