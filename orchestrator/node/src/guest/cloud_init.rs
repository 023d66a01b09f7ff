//! Builds a VM's NoCloud drive: a FAT filesystem with the label CIDATA.
//!
//! The vendor data installs the guest agent. The `base` image and OCI images have no cloud-init, and read `hostname` and
//! `process.json` instead. All structured files are JSON, which is valid YAML and keeps user text from becoming syntax.

use std::io::{self, Cursor, Write as _};

use blixard_api::definition::VmDefinition;
use blixard_api::model::STOP_WAIT_S;
use serde_json::{Value, json};

/// Must stay the same for a guest that migrates between versions.
const DRIVE_BYTES: usize = 4 << 20;
const SECRET_FILES_BYTES_MAX: usize = 192 << 10;
const AGENT_BYTES_MAX: usize = DRIVE_BYTES - (512 << 10);

/// `mounts` describes the disks that the agent mounts.
pub(crate) fn drive(
    vm: &VmDefinition,
    mounts: Vec<Value>,
    secret_files: &[(&str, Vec<u8>)],
    network_changes: Option<u32>,
) -> io::Result<Vec<u8>> {
    let (name, mounts) = (
        &vm.spec.name,
        (!mounts.is_empty()).then(|| ("mounts.json", Value::from(mounts).to_string())),
    );
    let mut image = vec![0; DRIVE_BYTES];
    fatfs::format_volume(
        Cursor::new(&mut image[..]),
        fatfs::FormatVolumeOptions::new().volume_label(*b"CIDATA     "),
    )?;
    let filesystem = fatfs::FileSystem::new(Cursor::new(&mut image[..]), fatfs::FsOptions::new())?;
    for (file, content) in files(vm, network_changes).into_iter().chain(mounts) {
        filesystem
            .root_dir()
            .create_file(file)?
            .write_all(content.as_bytes())?;
    }
    if secret_files.iter().map(|it| it.1.len()).sum::<usize>() > SECRET_FILES_BYTES_MAX {
        return Err(io::Error::other(
            "the secret files of one VM must total at most 192 KiB",
        ));
    }
    for (file, content) in secret_files {
        let directory = filesystem.root_dir().create_dir("secrets")?;
        directory.create_file(file)?.write_all(content)?;
    }
    match blixard_api::guest::executable().and_then(|it| std::fs::read(it).ok()) {
        Some(agent) if agent.len() <= AGENT_BYTES_MAX => filesystem
            .root_dir()
            .create_file("blixard-guest")?
            .write_all(&agent)?,
        _ => {
            tracing::warn!(vm = %name, "cloud-init cannot install the guest agent; put a stripped `blixard-guest` beside blixardd");
        }
    }
    filesystem.unmount()?;
    Ok(image)
}

fn files(
    VmDefinition { spec, settings }: &VmDefinition,
    network_changes: Option<u32>,
) -> [(&'static str, String); 6] {
    let name = &spec.name;
    let hostname = settings.hostname.as_ref().unwrap_or(name).local();
    // Editors on Windows add both, and either hides the `#cloud-config` or `#!` line.
    let user_data = settings
        .user_data
        .as_deref()
        .unwrap_or("#cloud-config\n{}\n")
        .trim_start_matches('\u{feff}')
        .replace("\r\n", "\n");
    let keys: Vec<&str> = settings.ssh_keys.iter().map(|it| it.trim()).collect();
    // cloud-init applies its configuration again when the instance ID changes.
    let digest = blake3::hash(json!([hostname, keys, user_data]).to_string().as_bytes()).to_hex();
    let suffix = network_changes
        .map(|it| format!("-{it}"))
        .unwrap_or_default();
    let meta_data = json!({"instance-id": format!("{name}-{}{suffix}", &digest[..8]), "local-hostname": hostname, "public-keys": keys});
    // cloud-init binds DHCP to the MAC address, which also changes when a VM is restored under its old name.
    let config = "disable_root: false\nupdates: {network: {when: [boot-new-instance, boot]}}\n";
    let vendor_data = json!([
        {"type": "text/cloud-config", "content": config},
        {"type": "text/cloud-boothook", "content": include_str!("install-agent.sh")},
    ]);
    let shares = settings.shares.iter().enumerate().map(|(index, it)| {
        format!(
            "{} {} {}\n",
            orchestrator_vmm::shares::tag(index),
            if it.read_only { "ro" } else { "rw" },
            it.target
        )
    });
    let mut process = json!({
        "env": settings.env, "user": settings.user, "args": settings.args,
        "restart": settings.restart.unwrap_or_default(), "stop_wait_s": spec.stop_wait_s.unwrap_or(STOP_WAIT_S),
    });
    if !settings.command.is_empty() {
        process["command"] = json!(settings.command);
    }
    [
        ("meta-data", meta_data.to_string()),
        ("user-data", user_data),
        (
            "vendor-data",
            format!("#cloud-config-archive\n{vendor_data}\n"),
        ),
        ("hostname", format!("{hostname}\n")),
        ("process.json", format!("{process}\n")),
        ("shares", shares.collect()),
    ]
}
