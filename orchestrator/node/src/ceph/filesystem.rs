//! CephFS volumes: one subvolume each, with a quota and its own RADOS namespace.

use std::io;
use std::path::PathBuf;

use blixard_api::model::Name;
use blixard_api::resources::Snapshot;

use super::{ABSENT, Ceph, GIB, bytes_of, items, text};
use crate::storage::ExistingDisk;
use orchestrator_runtime::program::tolerate;

const FILESYSTEM: &str = "blixard";

impl Ceph {
    pub(super) async fn find_share(&self, name: &Name) -> io::Result<Option<ExistingDisk>> {
        let info = tolerate(
            &[ABSENT],
            self.json(&format!("ceph fs subvolume info {FILESYSTEM} {name}"))
                .await,
        )?;
        Ok(info.map(|it| ExistingDisk {
            parent: None,
            size_gb: it["bytes_quota"].as_f64().unwrap_or_default() / GIB,
        }))
    }

    pub(super) async fn create_share(&self, name: &Name, size_gb: f64) -> io::Result<()> {
        self.run(&format!("ceph fs volume create {FILESYSTEM}"))
            .await?;
        let created = self.run(&format!("ceph fs subvolume create {FILESYSTEM} {name} --size {} --namespace-isolated --mode 777", bytes_of(size_gb))).await;
        created.map(drop).map_err(|error| {
            io::Error::other(format!(
                "{error}; check that a Ceph metadata server is running"
            ))
        })
    }

    pub(super) async fn grow_share(&self, name: &Name, size_gb: f64) -> io::Result<()> {
        self.run(&format!(
            "ceph fs subvolume resize {FILESYSTEM} {name} {}",
            bytes_of(size_gb)
        ))
        .await
        .map(drop)
    }

    pub(super) async fn delete_share(&self, name: &Name) -> io::Result<()> {
        for snapshot in tolerate(&[ABSENT], self.share_snapshots(name).await)?.unwrap_or_default() {
            self.share_snapshot("rm", name, &snapshot.name).await?;
        }
        tolerate(
            &[ABSENT],
            self.run(&format!("ceph fs subvolume rm {FILESYSTEM} {name}"))
                .await,
        )?;
        self.remove_user(&user(name)).await
    }

    /// `verb` is `create`, `rm` or `info`.
    pub(super) async fn share_snapshot(
        &self,
        verb: &str,
        name: &Name,
        snapshot: &str,
    ) -> io::Result<String> {
        if snapshot.starts_with(['-', '_', '.']) {
            return Err(io::Error::other(
                "a snapshot name must start with a letter or digit",
            ));
        }
        self.run_with(
            &format!("ceph fs subvolume snapshot {verb} {FILESYSTEM} {name}"),
            &[snapshot],
            super::COMMAND_WAIT_MAX,
        )
        .await
    }

    pub(super) async fn share_snapshots(&self, name: &Name) -> io::Result<Vec<Snapshot>> {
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
