//! A VM's disks as QEMU's block nodes and devices, and their changes while the VM runs.
//!
//! ```text
//! device slotN ─► raw node diskN ─► node diskN-a or diskN-b ─► GlideFS
//! ```
//!
//! An NBD node never learns a new size. So a disk grows by getting a new connection under its raw node.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use blixard_api::model::VmSpec;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::command_line::{CLOUD_INIT, nbd_blockdev, serial};
use super::{LOOK_EVERY, qmp};
use crate::Result;
use crate::{Devices, HypervisorError};

/// The root bus of `q35` has no hot-plug slots.
pub(super) const BRIDGE: &str = "disks";
pub(super) const IO_THREAD: &str = "disk-io";
const EJECT_WAIT_MAX: Duration = Duration::from_secs(30);

pub(super) struct Disk {
    /// The disk's hot-plug slot, or its index if it has none.
    number: usize,
    is_on_bridge: bool,
    io_thread: Option<&'static str>,
    boot_index: Option<usize>,
    serial: String,
    size_bytes: f64,
    options: Value,
}

impl Disk {
    pub(super) fn all(socket: &Path, spec: &VmSpec, devices: &Devices) -> Vec<Self> {
        let disks = spec.disks.iter().enumerate().map(|(index, disk)| {
            let slot = index
                .checked_sub(1)
                .and_then(|it| devices.slots.as_ref()?.get(it));
            Self {
                number: slot.map_or(index, |it| usize::from(*it)),
                is_on_bridge: slot.is_some(),
                io_thread: devices.has_io_thread.then_some(IO_THREAD),
                // With `-kernel`, the kernel takes the first boot index.
                boot_index: spec.kernel.is_none().then_some(index),
                serial: serial(spec, &disk.name),
                size_bytes: disk.size_gb * f64::from(1 << 30),
                options: devices
                    .blockdevs
                    .get(&disk.name)
                    .cloned()
                    .unwrap_or_else(|| nbd_blockdev(socket, devices.export(&disk.name))),
            }
        });
        disks.collect()
    }

    pub(super) fn source(&self, is_second: bool) -> Value {
        let mut options = self.options.clone();
        options["node-name"] = source_name(self.number, is_second).into();
        options
    }

    pub(super) fn node(&self, is_second: bool) -> Value {
        json!({"driver": "raw", "node-name": format!("disk{}", self.number), "file": source_name(self.number, is_second), "discard": "unmap"})
    }

    pub(super) fn device(&self) -> Vec<(&'static str, String)> {
        let number = self.number;
        let mut options = vec![
            ("drive", format!("disk{number}")),
            ("serial", self.serial.clone()),
            ("write-cache", "on".to_owned()),
        ];
        options.extend(self.boot_index.map(|it| ("bootindex", it.to_string())));
        options.extend(self.io_thread.map(|it| ("iothread", it.to_owned())));
        if self.is_on_bridge {
            options.extend([
                ("id", format!("slot{number}")),
                ("bus", BRIDGE.to_owned()),
                ("addr", format!("{number:#x}")),
            ]);
        }
        options
    }
}

fn source_name(number: usize, is_second: bool) -> String {
    format!("disk{number}-{}", if is_second { 'b' } else { 'a' })
}

/// It may be repeated after any failure.
pub(super) async fn change_disks(
    directory: &Path,
    socket: &Path,
    spec: &VmSpec,
    devices: &Devices,
) -> Result {
    let (monitor, disks) = (Monitor(directory), Disk::all(socket, spec, devices));
    let plugged = monitor.plugged().await?;
    for (name, _) in monitor.nodes().await? {
        let number = name
            .strip_prefix("disk")
            .and_then(|it| it.split('-').next()?.parse().ok());
        if let Some(number) = number.filter(|number| disks.iter().all(|it| it.number != *number)) {
            monitor.remove(number).await?;
        }
    }
    for disk in &disks {
        match plugged.contains(&disk.number) {
            true => monitor.grow(disk).await?,
            false => monitor.add(disk).await?,
        }
    }
    // A guest that reboots reads its mounts from there.
    if let Some(drive) = &devices.cloud_init {
        File::options()
            .write(true)
            .open(directory.join(CLOUD_INIT))?
            .write_all_at(drive, 0)?;
    }
    Ok(())
}

struct Monitor<'a>(&'a Path);

impl Monitor<'_> {
    async fn add(&self, disk: &Disk) -> Result {
        self.remove(disk.number).await?;
        self.run("blockdev-add", disk.source(false)).await?;
        self.run("blockdev-add", disk.node(false)).await?;
        let options = disk.device().into_iter().filter(|it| it.0 != "bootindex");
        self.run(
            "device_add",
            options
                .chain([("driver", "virtio-blk-pci".to_owned())])
                .collect(),
        )
        .await
        .map(drop)
    }

    async fn grow(&self, disk: &Disk) -> Result {
        let node = format!("disk{}", disk.number);
        let old_bytes = self.size(&node).await?.unwrap_or(0);
        if disk.options["driver"] != "nbd" {
            return Ok(());
        }
        if disk.size_bytes <= old_bytes as f64 {
            // After an interrupted change and a resume, QEMU has the new size, but the guest has not been told.
            self.run(
                "block_resize",
                json!({"node-name": node, "size": old_bytes}),
            )
            .await
            .ok();
            return Ok(());
        }
        // Try to delete both source nodes. QEMU refuses for the one that is in use.
        for is_second in [false, true] {
            self.delete_node(source_name(disk.number, is_second))
                .await
                .ok();
        }
        let is_second = self.size(&source_name(disk.number, false)).await?.is_some();
        self.run("blockdev-add", disk.source(is_second)).await?;
        let bytes = self.size(&source_name(disk.number, is_second)).await?;
        self.run(
            "blockdev-reopen",
            json!({"options": [disk.node(is_second)]}),
        )
        .await?;
        self.run("block_resize", json!({"node-name": node, "size": bytes}))
            .await?;
        self.delete_node(source_name(disk.number, !is_second)).await
    }

    async fn remove(&self, number: usize) -> Result {
        let (deadline, mut has_asked) = (Instant::now() + EJECT_WAIT_MAX, false);
        while self.plugged().await?.contains(&number) {
            if !std::mem::replace(&mut has_asked, true) {
                self.run("device_del", json!({"id": format!("slot{number}")}))
                    .await?;
            }
            if Instant::now() > deadline {
                return Err(HypervisorError("the guest did not release the disk within 30 s; its kernel needs ACPI PCI hot-plug".to_owned()));
            }
            sleep(5 * LOOK_EVERY).await;
        }
        for name in [
            format!("disk{number}"),
            source_name(number, false),
            source_name(number, true),
        ] {
            // QEMU frees a device a moment after the guest has ejected it.
            while self.size(&name).await?.is_some() {
                match self.delete_node(name.clone()).await {
                    Err(error) if Instant::now() > deadline => return Err(error),
                    Err(_) => sleep(5 * LOOK_EVERY).await,
                    Ok(()) => {}
                }
            }
        }
        Ok(())
    }

    /// The numbers of the disks that have a device.
    async fn plugged(&self) -> Result<Vec<usize>> {
        let devices = self.run("query-block", json!({})).await?;
        let nodes = devices
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|it| it["inserted"]["node-name"].as_str());
        Ok(nodes
            .filter_map(|it| it.strip_prefix("disk")?.parse().ok())
            .collect())
    }

    /// The name and size of each QEMU block node.
    async fn nodes(&self) -> Result<Vec<(String, u64)>> {
        let nodes = self
            .run("query-named-block-nodes", json!({"flat": true}))
            .await?;
        let parse = |it: &Value| {
            Some((
                it["node-name"].as_str()?.to_owned(),
                it["image"]["virtual-size"].as_u64()?,
            ))
        };
        Ok(nodes
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(parse)
            .collect())
    }

    async fn size(&self, node: &str) -> Result<Option<u64>> {
        Ok(self
            .nodes()
            .await?
            .into_iter()
            .find(|it| it.0 == node)
            .map(|it| it.1))
    }

    async fn delete_node(&self, name: String) -> Result {
        self.run("blockdev-del", json!({"node-name": name}))
            .await
            .map(drop)
    }

    async fn run(&self, command: &str, arguments: Value) -> Result<Value> {
        qmp::tell(self.0, command, arguments).await
    }
}
