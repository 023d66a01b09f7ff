//! CephFS volumes: one subvolume each, with a quota and its own RADOS namespace.

use std::io;
use std::path::PathBuf;

use blixard_api::model::{DiskSpec, Generation, Name};
use blixard_api::resources::Snapshot;

use super::Volumes;
use super::backend::{Backend, Failure, Result};
use crate::ceph::{ABSENT, COMMAND_WAIT_MAX, Ceph, GIB, bytes_of, items, text};
use crate::storage::ExistingDisk;
use orchestrator_runtime::program::tolerate;

const FILESYSTEM: &str = "blixard";

pub(super) struct Share<'a> {
    pub(super) volumes: &'a Volumes,
    pub(super) disk: &'a Name,
    pub(super) name: Name,
}

#[async_trait::async_trait]
impl Backend for Share<'_> {
    async fn find(&self) -> Result<Option<ExistingDisk>> {
        let info = format!("ceph fs subvolume info {FILESYSTEM} {}", self.name);
        let info = tolerate(&[ABSENT], self.volumes.ceph().await?.json(&info).await)?;
        Ok(info.map(|it| ExistingDisk {
            parent: None,
            size_gb: it["bytes_quota"].as_f64().unwrap_or_default() / GIB,
        }))
    }

    async fn make(&self, spec: &DiskSpec) -> Result {
        if self.find().await?.is_some() {
            return Ok(());
        }
        let (ceph, name) = (self.volumes.ceph().await?, &self.name);
        ceph.run(&format!("ceph fs volume create {FILESYSTEM}"))
            .await?;
        let create = format!(
            "ceph fs subvolume create {FILESYSTEM} {name} --size {} --namespace-isolated --mode 777",
            bytes_of(spec.size_gb)
        );
        ceph.run(&create).await.map(drop).map_err(|error| {
            Failure::refused(format!(
                "{error}; check that a Ceph metadata server is running"
            ))
        })
    }

    async fn fork(&self, _spec: &DiskSpec, _request_id: &str) -> Result {
        Err(unsupported("cloned"))
    }

    async fn fit(&self, spec: &DiskSpec) -> Result {
        let (name, bytes) = (&self.name, bytes_of(spec.size_gb));
        let resize = format!("ceph fs subvolume resize {FILESYSTEM} {name} {bytes}");
        Ok(self.volumes.ceph().await?.run(&resize).await.map(drop)?)
    }

    async fn delete(&self, _generation: Generation) -> Result {
        let (ceph, name) = (self.volumes.ceph().await?, &self.name);
        for snapshot in tolerate(&[ABSENT], ceph.share_snapshots(name).await)?.unwrap_or_default() {
            ceph.share_snapshot("rm", name, &snapshot.name).await?;
        }
        let remove = format!("ceph fs subvolume rm {FILESYSTEM} {name}");
        tolerate(&[ABSENT], ceph.run(&remove).await)?;
        Ok(ceph.remove_user(&user(name)).await?)
    }

    async fn is_new(&self) -> bool {
        false
    }

    async fn take_snapshot(&self, name: &str) -> Result {
        let ceph = self.volumes.ceph().await?;
        if ceph.share_snapshot("info", &self.name, name).await.is_ok() {
            let why = format!("`{}` already has a snapshot `{name}`", self.disk);
            return Err(Failure::refused(why));
        }
        ceph.share_snapshot("create", &self.name, name).await?;
        Ok(())
    }

    async fn snapshots(&self) -> Result<Vec<Snapshot>> {
        let ceph = self.volumes.ceph().await?;
        Ok(ceph.share_snapshots(&self.name).await?)
    }

    async fn remove_snapshot(&self, name: &str) -> Result {
        let ceph = self.volumes.ceph().await?;
        ceph.share_snapshot("rm", &self.name, name).await?;
        Ok(())
    }

    async fn roll_back(&self, _snapshot: &str, _before: Option<&str>) -> Result {
        Err(unsupported("rolled back"))
    }
}

fn unsupported(what: &str) -> Failure {
    Failure::refused(format!(
        "a cephfs volume cannot be {what}; copy files from its .snap directory in a VM"
    ))
}

impl Ceph {
    /// `verb` is `create`, `rm` or `info`.
    async fn share_snapshot(&self, verb: &str, name: &Name, snapshot: &str) -> io::Result<String> {
        if snapshot.starts_with(['-', '_', '.']) {
            return Err(io::Error::other(
                "a snapshot name must start with a letter or digit",
            ));
        }
        self.run_with(
            &format!("ceph fs subvolume snapshot {verb} {FILESYSTEM} {name}"),
            &[snapshot],
            COMMAND_WAIT_MAX,
        )
        .await
    }

    async fn share_snapshots(&self, name: &Name) -> io::Result<Vec<Snapshot>> {
        let (listed, mut snapshots) = (
            self.json(&format!(
                "ceph fs subvolume snapshot ls {FILESYSTEM} {name}"
            ))
            .await?,
            Vec::new(),
        );
        for it in items(&listed) {
            let info: serde_json::Value =
                serde_json::from_str(&self.share_snapshot("info", name, text(&it["name"])).await?)?;
            snapshots.push(Snapshot {
                name: text(&it["name"]).to_owned(),
                taken_at: text(&info["created_at"]).replace(' ', "T") + "Z",
            });
        }
        snapshots.sort_by(|a, b| a.taken_at.cmp(&b.taken_at));
        Ok(snapshots)
    }

    /// The configuration with which `ceph-fuse` mounts only this volume.
    pub(super) async fn share_conf(&self, name: &Name) -> io::Result<PathBuf> {
        let info = self
            .json(&format!("ceph fs subvolume info {FILESYSTEM} {name}"))
            .await?;
        let [path, pool, namespace] =
            ["path", "data_pool", "pool_namespace"].map(|it| text(&info[it]));
        let (mon, mds, osd) = (
            format!("allow r fsname={FILESYSTEM}"),
            format!("allow rw fsname={FILESYSTEM} path={path}"),
            format!("allow rw pool={pool} namespace={namespace}"),
        );
        let key = self
            .scoped_key(&user(name), &["mon", &mon, "mds", &mds, "osd", &osd])
            .await?;
        self.write_conf(
            &user(name),
            &key,
            &format!("client_fs = {FILESYSTEM}\nclient_mountpoint = {path}\n"),
        )
    }
}

fn user(volume: &Name) -> String {
    format!("blixard.fs.{volume}")
}
