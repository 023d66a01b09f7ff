//! Starts an instance with PCI devices. It boots and initializes by itself, because a snapshot cannot have such a device.
//!
//! A version that was deployed with devices has a further volume: a JSON [`Header`], the kernel and the initrd.

use std::fs;
use std::io::{self, Read, Write as _};
use std::path::Path;

use blixard_api::function::{Runtime, Version, volume};
use blixard_api::image::SNAPSHOT;
use blixard_api::model::Name;
use blixard_guest::protocol::{Process, Request};
use orchestrator_network::egress;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::build::{BOOT_WAIT_MAX, seal};
use super::snapshots::Snapshot;
use super::{MicroVms, Recipe, Started, connect, environment, size};
use crate::storage::Storage as _;
use crate::storage::images::qemu_img::{self, Location};

pub(super) const PART: &str = "boot";
const FILES: [&str; 2] = ["kernel", "initrd"];

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Header {
    command_line: String,
    process: Process,
    is_nix: bool,
    resolver: Option<String>,
    /// Of the kernel and the initrd.
    sizes: Vec<u64>,
}

impl MicroVms {
    pub(super) async fn boot(
        &self,
        version: &Version,
        snapshot: &Snapshot,
        devices: &std::collections::BTreeMap<Name, u32>,
        network: &egress::Instance,
    ) -> io::Result<Started> {
        let directory = snapshot.directory.path();
        let header = snapshot
            .boot
            .get_or_try_init(|| self.download_boot_files(version, directory))
            .await?;
        let pci = self
            .pci
            .reserve(devices)
            .await
            .map_err(|what| io::Error::other(format!("the node lacks {what}")))?;
        let booted = async {
            let (vm, port, membership) = self
                .cloner
                .boot_with_devices(
                    directory,
                    size(version),
                    &header.command_line,
                    &pci.addresses,
                    |user| self.join(network, user),
                )
                .await?;
            drop(pci);
            let (link, connection) = connect(port, BOOT_WAIT_MAX).await?;
            seal(&link, header.resolver.as_deref())
                .await
                .map_err(io::Error::other)?;
            let init = Request::StartFunction {
                process: header.process.clone(),
                is_nix: header.is_nix,
            };
            Ok(Started {
                vm,
                link,
                _connection: connection,
                _membership: membership,
                init: Some(init),
            })
        };
        timeout(2 * BOOT_WAIT_MAX, booted).await?
    }

    async fn download_boot_files(&self, version: &Version, directory: &Path) -> io::Result<Header> {
        let (name, file) = (volume(&version.id, PART), directory.join(PART));
        if self
            .disks
            .find(&name)
            .await
            .map_err(io::Error::other)?
            .is_none()
        {
            return Err(io::Error::other(
                "this version was deployed without devices; deploy the function again",
            ));
        }
        qemu_img::copy(
            Location::Export(&self.disks.socket, &format!("{name}@{SNAPSHOT}")),
            Location::File(&file),
        )
        .await
        .map_err(io::Error::other)?;
        let directory = directory.to_owned();
        tokio::task::spawn_blocking(move || unpack(&directory)).await?
    }
}

/// Writes the file [`PART`] from the kernel and initrd in the directory.
pub(super) fn pack(directory: &Path, recipe: &Recipe, command_line: &str) -> io::Result<()> {
    let sizes = FILES
        .iter()
        .map(|it| Ok(directory.join(it).metadata()?.len()));
    let header = Header {
        command_line: command_line.to_owned(),
        process: environment::process(recipe, false),
        is_nix: recipe.spec.runtime == Some(Runtime::Nix),
        resolver: recipe.resolver.clone(),
        sizes: sizes.collect::<io::Result<_>>()?,
    };
    let mut packed = fs::File::create(directory.join(PART))?;
    packed.write_all(&serde_json::to_vec(&header)?)?;
    for name in FILES {
        io::copy(&mut fs::File::open(directory.join(name))?, &mut packed)?;
    }
    Ok(())
}

fn unpack(directory: &Path) -> io::Result<Header> {
    let mut packed = io::BufReader::new(fs::File::open(directory.join(PART))?);
    let header = Header::deserialize(&mut serde_json::Deserializer::from_reader(&mut packed))?;
    for (name, size) in FILES.iter().zip(&header.sizes) {
        io::copy(
            &mut Read::take(&mut packed, *size),
            &mut fs::File::create(directory.join(name))?,
        )?;
    }
    fs::remove_file(directory.join(PART))?;
    Ok(header)
}
