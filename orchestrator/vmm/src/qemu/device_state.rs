//! Saves everything of a paused VM but its RAM, as a migration stream.
//!
//! `xen-save-devices-state` writes the devices and needs no Xen. An incoming QEMU also expects the machine type, and
//! does not load its own firmware, without which the guest could not reboot. Both are added here.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;

use serde_json::json;

use super::qmp;
use crate::HypervisorError;
use crate::Result;
use crate::memory::{PAGE_BYTES, image, offset_of};

pub(super) const FIRMWARE_BLOCK: &str = "pc.bios";

// From QEMU's migration/savevm.h and migration/ram.h.
const FILE_HEADER: &[u8] = b"QEVM\0\0\0\x03";
const CONFIGURATION: u8 = 0x07;
/// The start of section 65535, which is instance 0 of `ram` in version 4.
const RAM_SECTION: &[u8] = b"\x01\0\0\xff\xff\x03ram\0\0\0\0\0\0\0\x04";
const RAM_FOOTER: &[u8] = b"\x7e\0\0\xff\xff";
const EMPTY_DESCRIPTION: &[u8] = b"\x06\0\0\0\x02{}";
const RAM_SIZE: u64 = 0x04;
const RAM_PAGE: u64 = 0x08;
const RAM_END: u64 = 0x10;

pub(super) async fn save(directory: &Path, firmware: &[u8]) -> Result<Vec<u8>> {
    let machine = qmp::tell(
        directory,
        "qom-get",
        json!({"path": "/machine", "property": "type"}),
    )
    .await?;
    let file = File::from(
        rustix::fs::memfd_create("state", rustix::fs::MemfdFlags::CLOEXEC)
            .map_err(io::Error::from)?,
    );
    // QEMU accepts a descriptor only in the mode that it would open the file in.
    let writer = File::options()
        .write(true)
        .open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    qmp::with_file(
        directory,
        writer.as_fd(),
        "xen-save-devices-state",
        |path| json!({"filename": path, "live": false}),
    )
    .await?;
    let mut saved = Vec::new();
    file.take(image::INDEX_AT).read_to_end(&mut saved)?;
    let machine = machine.as_str().and_then(|it| it.strip_suffix("-machine"));
    machine
        .and_then(|it| complete(&saved, it, firmware))
        .ok_or_else(|| HypervisorError("QEMU saved its devices in an unknown format".to_owned()))
}

fn complete(saved: &[u8], machine: &str, firmware: &[u8]) -> Option<Vec<u8>> {
    let configuration = [
        &[CONFIGURATION][..],
        &u32::try_from(machine.len()).ok()?.to_be_bytes(),
        machine.as_bytes(),
    ]
    .concat();
    let devices = saved.strip_prefix(FILE_HEADER)?;
    let devices = devices.strip_prefix(&configuration[..]).unwrap_or(devices);
    let (block, size) = (
        [
            &[u8::try_from(FIRMWARE_BLOCK.len()).ok()?],
            FIRMWARE_BLOCK.as_bytes(),
        ]
        .concat(),
        firmware.len() as u64,
    );
    let mut stream = [
        FILE_HEADER,
        &configuration,
        RAM_SECTION,
        &(size | RAM_SIZE).to_be_bytes(),
        &block,
        &size.to_be_bytes(),
    ]
    .concat();
    for (page, number) in firmware.chunks(PAGE_BYTES as usize).zip(0..) {
        stream.extend(
            [
                &(offset_of(number) | RAM_PAGE).to_be_bytes(),
                &block[..],
                page,
            ]
            .concat(),
        );
    }
    Some(
        [
            &stream[..],
            &RAM_END.to_be_bytes(),
            RAM_FOOTER,
            devices,
            EMPTY_DESCRIPTION,
        ]
        .concat(),
    )
}
