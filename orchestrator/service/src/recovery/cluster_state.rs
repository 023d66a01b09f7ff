//! Backs up the cluster state to the store, and restores it.
//!
//! The state is written to the volume `cluster.ID` and snapshotted, so it is encrypted and copied like any other data, and a
//! reader never sees half a write. A restore creates `cluster.ID.fenced`, which stops the old cluster.
//! Before that it creates `cluster.ID.ping`, which a live cluster purges.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::model::{DiskSpec, Generation, Name, NodeId};
use blixard_api::operations::{Restored, state_volume};
use blixard_api::recovery::{ClusterRestored, RestoreCluster};
use blixard_api::requests::Options;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::{ApiError, Node, Result, random_token};
use orchestrator_cluster::encoding;
use orchestrator_cluster::keyring::Keyring;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_cluster::{invitation, keys};
use orchestrator_node::storage::Storage as _;
use orchestrator_runtime::metrics::METRICS;
use orchestrator_state::{AutomationChange, Phase, SCHEMA, State};

const INTERVAL: Duration = Duration::from_secs(10);
/// A large state is backed up less often: the pause is at least this many times as long as the last backup.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(300);
const SNAPSHOTS_KEPT: usize = 3;
/// Volumes whose snapshots a restore lists at once.
const LISTS_MAX: usize = 32;
const VOLUME_GB: f64 = 4.0;
const SECTOR_BYTES: u64 = 512;
pub(super) const FENCED: &str = ".fenced";
const PING: &str = ".ping";
/// Long enough for a leader to look twice, with an election in between.
const PING_WAIT: Duration = Duration::from_secs(25);
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(3);

static WRITING: Semaphore = Semaphore::const_new(1);

/// Stored as JSON, after its length as a little-endian `u64`.
#[derive(Serialize, Deserialize)]
struct Backup<S> {
    /// Empty unless the store is encrypted.
    keyring: Keyring,
    state: S,
    /// The cluster's CA certificate and its nodes' addresses, by which a restore recognizes nodes that still run.
    #[serde(default)]
    members: Option<(String, BTreeMap<NodeId, String>)>,
}

impl Node {
    /// A store inside the data directory would be lost with the state, and gets no backup.
    pub async fn keep_state_backed_up(&self) {
        let (mut saved, mut due) = (0, Instant::now());
        let (is_shared, mut is_marked) = (self.has_shared_store(), false);
        let mut trigger = Trigger::slow(&self.cluster, "state backup", INTERVAL);
        loop {
            trigger.next().await;
            let (revision, is_needed) = self.cluster.known().look(|it| {
                (
                    it.revision,
                    it.schema >= 9
                        && !it.automation.is_fenced
                        && !it.is_drill()
                        && (it.has_resources() || it.automation.cluster_id.is_some()),
                )
            });
            let outcome: Result<()> = async {
                if is_shared
                    && is_needed
                    && self.cluster.is_steward()
                    && !self.notice_fence().await?
                    && revision != saved
                    && Instant::now() >= due
                {
                    let started = Instant::now();
                    saved = self.back_up_state().await?;
                    due = started + (started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
                    is_marked = is_marked || self.mark_store().await?;
                }
                Ok(())
            }
            .await;
            if let (0, Err(error)) = (
                METRICS.state_backup_failing.set(outcome.is_err().into()),
                outcome,
            ) {
                tracing::warn!(
                    error = error.message,
                    "cannot back up the cluster state; retrying"
                );
            }
        }
    }

    /// Shows a restore that this cluster is alive. Never returns.
    pub async fn answer_restores(&self) {
        let mut trigger = Trigger::new(&self.cluster, "restore probes", INTERVAL);
        loop {
            trigger.next().await;
            let id = self.cluster.known().look(|it| {
                it.automation
                    .cluster_id
                    .clone()
                    .filter(|_| !it.automation.is_fenced)
            });
            let Some(ping) = id
                .filter(|_| self.cluster.is_steward())
                .map(|it| state_volume(&it, PING))
            else {
                continue;
            };
            if let Ok(Some(_)) = self.disks.find(&ping).await {
                tracing::warn!("another cluster is trying to restore this one's state");
                self.disks.take_back(&ping).await.ok();
            }
        }
    }

    pub(crate) async fn notice_fence(&self) -> Result<bool> {
        let is_fenced = self
            .disks
            .find(&state_volume(&self.cluster_id().await?, FENCED))
            .await?
            .is_some();
        if is_fenced {
            tracing::error!(
                "this cluster's state was restored on another cluster; stopping all VMs"
            );
            self.propose(AutomationChange::Fence, &Options::default())
                .await?;
        }
        Ok(is_fenced)
    }

    pub(super) async fn cluster_id(&self) -> Result<Name> {
        loop {
            if let Some(id) = self
                .read(|state| state.automation.cluster_id.clone())
                .await?
            {
                return Ok(id);
            }
            let id = format!("c{}", &random_token()?[..12])
                .parse()
                .map_err(ApiError::internal)?;
            self.propose(AutomationChange::Identify(id), &Options::default())
                .await?;
        }
    }

    /// Returns the saved revision. It is also the generation, so a former leader cannot take the volume back.
    pub(crate) async fn back_up_state(&self) -> Result<u64> {
        let _permit = WRITING.acquire().await;
        let name = state_volume(&self.cluster_id().await?, "");
        let keys = self
            .cluster
            .with_keyring(|it| Some(it.keys.clone()).filter(|it| !it.is_empty()))
            .await?;
        let keyring = Keyring {
            keys: self
                .config
                .glidefs
                .encryption_password_file
                .as_ref()
                .map(|_| keys)
                .unwrap_or_default(),
            authority: None,
        };
        let members = self
            .current_identity()?
            .map(|it| (it.cluster, self.cluster.addresses()));
        let encode = |state: &State| {
            encoding::encode(
                &Backup {
                    keyring,
                    state,
                    members,
                },
                state,
            )
            .map(|it| (it, state.revision))
        };
        let encoded = self.cluster.encode_state(encode).await?;
        let (json, revision) = encoded.map_err(ApiError::internal)?;
        self.open_state_volume(&name, Generation(revision)).await?;
        let (snapshot, mut older) = (
            format!("r{revision:020}"),
            self.disks.snapshots(&name).await?,
        );
        if older.iter().all(|it| it.name != snapshot) {
            self.disks
                .write(
                    &name,
                    tokio::io::AsyncReadExt::chain(
                        &(json.len() as u64).to_le_bytes()[..],
                        &json[..],
                    ),
                )
                .await?;
            self.disks.snapshot(&name, &snapshot).await?;
        }
        older.sort_by(|a, b| b.name.cmp(&a.name));
        for it in older.iter().skip(SNAPSHOTS_KEPT - 1) {
            self.disks.delete_snapshot(&name, &it.name).await?;
        }
        Ok(revision)
    }

    async fn open_state_volume(&self, name: &Name, generation: Generation) -> Result<()> {
        self.create_state_volume(name).await?;
        if self
            .disks
            .open(name, generation)
            .await
            .is_err_and(|it| it.is_final)
        {
            // An earlier term as leader may have left half a backup in this node's cache.
            self.disks.drop_stranded(name).await?;
            self.disks.open(name, generation).await?;
        }
        Ok(())
    }

    /// The old cluster is fenced only after its backup has proved readable.
    pub async fn restore_cluster(&self, request: RestoreCluster) -> Result<ClusterRestored> {
        self.read(State::may_restore).await??;
        let cluster = match request.cluster {
            Some(id) => id,
            None => self.only_backup().await?,
        };
        let newest = self
            .disks
            .snapshots(&state_volume(&cluster, ""))
            .await?
            .into_iter()
            .max_by(|a, b| a.name.cmp(&b.name));
        let newest = newest.ok_or_else(|| {
            ApiError::not_found(format!("cluster `{cluster}` never completed a backup"))
        })?;
        let Backup {
            keyring,
            mut state,
            members,
        } = self
            .read_backup(&state_volume(&cluster, &format!("@{}", newest.name)))
            .await?;
        if !request.force && !request.drill {
            self.check_is_dead(&cluster, &state, members).await?;
        }
        let lost_secrets = state
            .secret_values()
            .filter(|it| keyring.open(it.2).is_none())
            .map(|(kind, name, _)| format!("{kind} {name}"))
            .chain(
                (keyring.keys.is_empty() && state.ceph.access.is_some())
                    .then(|| "the Ceph connection".to_owned()),
            )
            .collect();
        let has_ceph = !keyring.keys.is_empty();
        self.adopt_keys(keyring).await?;
        let mut left_out = Vec::new();
        if request.drill {
            left_out = self.fork_for_drill(&mut state, has_ceph).await?;
        } else {
            self.drop_stale_memory(&mut state).await;
            self.drop_missing_backups(&mut state).await;
            self.create_state_volume(&state_volume(&cluster, FENCED))
                .await?;
        }
        let mut restored = ClusterRestored::from(Restored {
            cluster,
            taken_at: newest.taken_at,
            vms: state.vms.len(),
            functions: state.functions.all.len(),
            lost_secrets,
        });
        restored.left_out = left_out;
        self.propose(AutomationChange::Restore(state), &Options::default())
            .await?;
        self.cluster.compact().await;
        Ok(restored)
    }

    async fn adopt_keys(&self, theirs: Keyring) -> Result<()> {
        let ours = self
            .cluster
            .with_keyring(|it| Some(it.clone()).filter(|it| !it.keys.is_empty()))
            .await?;
        let keyring = Keyring {
            keys: [theirs.keys, ours.keys].concat(),
            ..ours
        };
        let share = self
            .read(|state| keys::share(state, &keyring, false))
            .await?;
        Ok(self.cluster.commit(None, share).await.map(drop)?)
    }

    /// Tries the cluster's nodes, which also works from a copy of its store, and then the store, which also works from
    /// another network.
    async fn check_is_dead(
        &self,
        cluster: &Name,
        state: &State,
        members: Option<(String, BTreeMap<NodeId, String>)>,
    ) -> Result<()> {
        let alive = |evidence: String| {
            ApiError::conflict(format!(
                "cluster {cluster} is alive: {evidence}. A restore would stop its VMs for good. Rehearse with --drill, or stop its nodes first, or add --force"
            ))
        };
        if self
            .disks
            .find(&state_volume(cluster, FENCED))
            .await?
            .is_some()
        {
            return Ok(());
        }
        let (ca, addresses) = members.unwrap_or_default();
        let probes = addresses.iter().map(|(node, address)| {
            let client = invitation::stranger(&ca, *node, address);
            async move {
                tokio::time::timeout(CONNECT_WAIT_MAX, client.ok()?.connect())
                    .await
                    .ok()?
                    .ok()
                    .map(|_| address)
            }
        });
        if let Some(address) = futures_util::future::join_all(probes)
            .await
            .into_iter()
            .flatten()
            .next()
        {
            return Err(alive(format!("its node at {address} responds")));
        }
        if state.schema < 10 {
            return Ok(());
        }
        let (ping, deadline) = (state_volume(cluster, PING), Instant::now() + PING_WAIT);
        self.create_state_volume(&ping).await?;
        self.disks.release(&ping).await?;
        while Instant::now() < deadline {
            sleep(INTERVAL / 10).await;
            if self.disks.find(&ping).await?.is_none() {
                return Err(alive("its leader responds through the store".to_owned()));
            }
        }
        Ok(self.disks.take_back(&ping).await?)
    }

    /// A memory image fits its disks only if the VM has not been placed since the state was saved, which a later generation
    /// on the image would show. An RBD image may have changed unnoticed.
    async fn drop_stale_memory(&self, state: &mut State) {
        let suspended = state
            .vms
            .values()
            .filter(|it| it.memory.is_some())
            .map(|vm| {
                let mut disks = vm.spec.disks.iter();
                let is_settled = vm.phase == Phase::Suspended
                    && disks.all(|it| state.backing(&it.name).class.is_glidefs());
                (
                    vm.spec.name.clone(),
                    is_settled.then(|| state.export(&vm.spec.name.of_memory())),
                )
            });
        for (name, export) in Vec::from_iter(suspended) {
            let generation = futures_util::future::OptionFuture::from(
                export.as_ref().map(|it| self.disks.generation(it)),
            )
            .await;
            if generation
                .flatten()
                .is_none_or(|it| it > state.newest_generation())
            {
                state.vms.entry(name).and_modify(|vm| vm.memory = None);
            }
        }
    }

    /// The state was saved before or after the volumes were, so it may list backups whose snapshots this store lacks.
    async fn drop_missing_backups(&self, state: &mut State) {
        let list = async |(export, needed): (Name, BTreeSet<String>)| {
            (self.disks.snapshots(&export).await, export, needed)
        };
        let lists = stream::iter(state.archive.backup_snapshots())
            .map(list)
            .buffer_unordered(LISTS_MAX);
        for (listed, export, needed) in lists.collect::<Vec<_>>().await {
            let present = match listed {
                Ok(all) => all,
                Err(error) if error.is_absent() => Vec::new(),
                // A backup stays listed unless it is certainly gone.
                Err(_) => continue,
            };
            for snapshot in needed
                .iter()
                .filter(|name| present.iter().all(|it| it.name != **name))
            {
                state.forget_backups(Some(snapshot), &export);
            }
        }
    }

    async fn only_backup(&self) -> Result<Name> {
        let exports = self
            .disks
            .call(glidefs_client::server::stored_exports(Some("cluster.b")))
            .await?;
        let live = exports.iter().filter(|it| !it.is_deleted());
        let found =
            Vec::from_iter(live.filter_map(|it| {
                Some((it.name.strip_prefix("cluster.")?, it.published_at.as_str()))
            }));
        let is_fenced = |id: &str| found.iter().any(|it| it.0 == format!("{id}{FENCED}"));
        let (fenced, current): (Vec<_>, Vec<_>) = found
            .iter()
            .filter(|it| it.0.parse::<Name>().is_ok())
            .partition(|it| is_fenced(it.0));
        match (&current[..], &fenced[..]) {
            ([], []) => Err(ApiError::not_found(
                "the store has no cluster state; check `glidefs.store`",
            )),
            ([(id, _)], _) | ([], [(id, _)]) => id.parse().map_err(ApiError::internal),
            _ => {
                let all: Vec<String> = current
                    .iter()
                    .chain(&fenced)
                    .map(|(id, at): &(&str, &str)| format!("{id} (saved {at})"))
                    .collect();
                Err(ApiError::conflict(format!(
                    "the store has the state of several clusters; choose one with --cluster: {}",
                    all.join(", ")
                )))
            }
        }
    }

    async fn read_backup(&self, snapshot: &Name) -> Result<Backup<Box<State>>> {
        let unreadable = |why: &dyn std::fmt::Display| {
            ApiError::conflict(format!(
                "cannot read the backup {snapshot}: {why}; use the release that wrote it, or a later one"
            ))
        };
        let mut bytes = Vec::new();
        self.disks.read(snapshot, SECTOR_BYTES, &mut bytes).await?;
        let len = bytes
            .first_chunk()
            .and_then(|it| u32::try_from(u64::from_le_bytes(*it)).ok())
            .ok_or_else(|| unreadable(&"its length is invalid"))?;
        bytes.clear();
        self.disks
            .read(
                snapshot,
                (u64::from(len) + 8).next_multiple_of(SECTOR_BYTES),
                &mut bytes,
            )
            .await?;
        let backup: Backup<Box<State>> = tokio::task::spawn_blocking(move || {
            encoding::decode(bytes.get(8..8 + len as usize).unwrap_or_default())
        })
        .await
        .map_err(ApiError::internal)?
        .map_err(|error| unreadable(&error))?;
        Some(backup)
            .filter(|it| it.state.schema <= SCHEMA)
            .ok_or_else(|| unreadable(&"its schema is newer"))
    }

    pub(super) async fn create_state_volume(&self, name: &Name) -> Result<()> {
        Ok(self
            .disks
            .make(&DiskSpec {
                name: name.clone(),
                size_gb: VOLUME_GB,
                from: None,
                limits: None,
            })
            .await?)
    }
}
