//! Copies data between pools and storage classes.

use std::io;

use crate::storage::images::qemu_img::command as qemu_img;
use blixard_api::model::{DiskSpec, Generation, Name};
use blixard_api::storage::Backing;
use blixard_api::volume::ExportName;
use serde_json::{Value, json};

use super::{Volumes, failed};
use crate::ceph::{COMMAND_WAIT_MAX, COPY_WAIT_MAX, Ceph, GIB, Image};
use crate::storage::{DiskError, Storage as _};
use orchestrator_runtime::program;

impl Volumes {
    /// Creates an empty image, a clone of an RBD volume, or a copy of a GlideFS snapshot.
    pub(super) async fn make_image(
        &self,
        ceph: &Ceph,
        image: &Image,
        disk: &DiskSpec,
    ) -> io::Result<()> {
        let Some(((parent, snapshot), from)) = disk.parent().zip(disk.from.as_deref()) else {
            return ceph.create_image(image, disk.size_gb).await;
        };
        if let Ok(name) = parent.parse::<ExportName>()
            && let Some(pool) = self.backing(&name).rbd_pool()
        {
            let name = self.export(&name);
            return ceph
                .clone_image(&Image { pool, name }, snapshot, image)
                .await;
        }
        let copied = self.import(ceph, from, image).await;
        if copied.is_err() {
            ceph.delete_image(image).await.ok();
        }
        copied
    }

    /// Copies a locked volume to a backing that does not have it yet. The copy is durable on return.
    pub async fn copy_to(
        &self,
        disk: &Name,
        target: &Backing,
        generation: Generation,
    ) -> Result<(), DiskError> {
        let (ceph, name) = (self.ceph().await.map_err(failed(disk))?, self.export(disk));
        let image = |it: &Backing| {
            Some(Image {
                pool: it.clone().rbd_pool()?,
                name: name.clone(),
            })
        };
        let source = self.backing(disk);
        let copied = match (image(&source), image(target)) {
            (Some(from), Some(to)) => ceph.copy_image(&from, &to).await,
            (None, Some(to)) if source.class.is_glidefs() => {
                self.open(disk, generation).await?;
                self.import(&ceph, disk.as_str(), &to).await
            }
            (Some(from), None) if target.class.is_glidefs() => {
                let size_gb = self.find(disk).await?.unwrap_or_default().size_gb;
                let empty = DiskSpec {
                    name: disk.clone(),
                    size_gb,
                    from: None,
                    limits: None,
                };
                let made = self.backend_in(disk, target).make(&empty).await;
                made.map_err(|it| it.of(disk))?;
                self.glidefs.open(&self.export(disk), generation).await?;
                let from = ceph.blockdev(&from).await.map_err(failed(disk))?;
                let copied = convert(&from, &self.nbd_blockdev(disk.as_str())).await;
                copied.map_err(failed(disk))?;
                return self.glidefs.drain(&self.export(disk)).await.map(drop);
            }
            _ => Err(io::Error::other(
                "only disks can be moved, not cephfs volumes",
            )),
        };
        copied.map_err(failed(disk))
    }

    async fn import(&self, ceph: &Ceph, export: &str, image: &Image) -> io::Result<()> {
        let source = self.nbd_blockdev(export);
        let info = program::run(
            qemu_img().args(["info", "--output=json", &raw(&source)]),
            "",
            COMMAND_WAIT_MAX,
        )
        .await?;
        ceph.create_image(
            image,
            serde_json::from_str::<Value>(&info)?["virtual-size"]
                .as_f64()
                .unwrap_or_default()
                / GIB,
        )
        .await?;
        convert(&source, &ceph.blockdev(image).await?).await
    }

    fn nbd_blockdev(&self, name: &str) -> Value {
        let name = self.cluster.known().look(|state| state.source_export(name));
        json!({"driver": "nbd", "export": name, "server": {"type": "unix", "path": self.glidefs.socket}})
    }
}

async fn convert(source: &Value, target: &Value) -> io::Result<()> {
    let arguments = [
        "convert",
        "-n",
        "--target-is-zero",
        "-W",
        "-t",
        "none",
        "-f",
        "raw",
        "-O",
        "raw",
        &raw(source),
        &raw(target),
    ];
    program::run(qemu_img().args(arguments), "", COPY_WAIT_MAX)
        .await
        .map(drop)
}

/// The format is fixed, so a guest cannot pass its disk off as an image that refers to host files.
fn raw(blockdev: &Value) -> String {
    format!("json:{}", json!({"driver": "raw", "file": blockdev}))
}
