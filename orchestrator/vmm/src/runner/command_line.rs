//! The command line of each hypervisor. Paths are relative to the working directory, so snapshots fit every node.

use crate::StartMode;
use std::io;

use blixard_api::model::VmSpec;
use blixard_api::platform::Vmm;
use serde_json::{Value, json};

use super::instance::Launch;
use crate::qemu::CLOUD_INIT;
use crate::{Devices, Interface, shares};

/// Sets the command and the files that it reads.
pub(super) fn fill(
    launch: &mut Launch,
    spec: &VmSpec,
    devices: &Devices,
    start: StartMode,
) -> io::Result<()> {
    let interface = devices.interface.clone().unwrap_or_else(|| Interface {
        tap: launch.tap_name().to_owned(),
        mac: "52:54:00:12:34:56".to_owned(),
        mtu: 1500,
    });
    let connections = connections(launch, &interface);
    // A runner gets these devices at run time, because the tap device and the MAC address are unknown when Nix evaluates it.
    if let Some(runner) = &devices.runner {
        launch.command = vec![format!("{runner}/bin/microvm-run")];
        launch.shutdown_command = vec![format!("{runner}/bin/microvm-shutdown")];
        launch.texts.extend([
            ("extra-args".to_owned(), connections),
            (
                "devices.json".to_owned(),
                firecracker_connections(&interface).to_string(),
            ),
        ]);
        return Ok(());
    }
    fill_without_runner(launch, spec, devices, &interface, start)
}

fn fill_without_runner(
    launch: &mut Launch,
    spec: &VmSpec,
    devices: &Devices,
    interface: &Interface,
    start: StartMode,
) -> io::Result<()> {
    let (vmm, connections) = (launch.vmm, connections(launch, interface));
    if spec.kernel.is_none() {
        return Err(io::Error::other(format!(
            "{vmm} boots only a kernel; use an image that has one, or --kernel"
        )));
    }
    let seed = devices.cloud_init.as_ref().map(|_| CLOUD_INIT.into());
    let files = [
        ("kernel", &spec.kernel),
        ("initrd", &spec.initrd),
        (CLOUD_INIT, &seed),
    ];
    launch.copies.extend(
        files
            .into_iter()
            .filter_map(|(name, path)| Some((name.to_owned(), path.clone()?))),
    );
    let disks: Vec<(String, bool)> = (0..launch.disks.len())
        .map(|it| (format!("disk{it}"), false))
        .chain(seed.map(|_| (CLOUD_INIT.to_owned(), true)))
        .collect();
    let kernel_arguments = format!(
        "reboot={} {}",
        if vmm == Vmm::Stratovirt { 't' } else { 'k' },
        spec.command_line
    );
    let words = |text: &str| {
        format!("{} {text}", vmm.program())
            .split_whitespace()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    launch.command = match (vmm, start) {
        (Vmm::Firecracker, StartMode::Incoming) => words(FIRECRACKER),
        (Vmm::Firecracker, StartMode::Boot) => {
            launch.texts.insert(
                "boot.json".to_owned(),
                firecracker(spec, interface, &disks, &kernel_arguments).to_string(),
            );
            words(&format!("{FIRECRACKER} --config-file boot.json"))
        }
        (_, StartMode::Incoming) => words("--api-socket control"),
        (_, StartMode::Boot) => {
            let (machine, initrd, append) = machine(launch);
            let initrd = spec
                .initrd
                .as_ref()
                .map(|_| format!("{initrd} initrd"))
                .unwrap_or_default();
            [
                words(&format!(
                    "{machine} {} {connections} {initrd} {append}",
                    storage(launch, &disks)
                )),
                vec![kernel_arguments],
            ]
            .concat()
        }
    };
    if vmm == Vmm::Crosvm {
        launch.shutdown_command = words("powerbtn control");
    }
    Ok(())
}

pub(super) const FIRECRACKER: &str = "--api-sock control --enable-pci --level Error";

/// The fixed arguments, and the options for the initrd and the kernel's command line.
fn machine(launch: &Launch) -> (String, &'static str, &'static str) {
    let (cpus, memory) = (launch.size.cpus, launch.size.memory_mb);
    let shared = if launch.shares.is_empty() {
        "off"
    } else {
        "on"
    };
    match launch.vmm {
        Vmm::CloudHypervisor => (
            format!(
                "--api-socket control --cpus boot={cpus} --memory size={memory}M,shared={shared} --kernel kernel --serial tty --console off"
            ),
            "--initramfs",
            "--cmdline",
        ),
        // crosvm's own sandbox needs root or user namespaces.
        Vmm::Crosvm => (
            format!(
                "run kernel -s control -c {cpus} -m {memory} --no-balloon --disable-sandbox --serial type=stdout,console=true,stdin=true"
            ),
            "--initrd",
            "-p",
        ),
        Vmm::Kvmtool => (
            format!("run --name vm -c {cpus} -m {memory} -k kernel --console serial --rng"),
            "-i",
            "-p",
        ),
        Vmm::Alioth => (
            format!(
                "boot --cpu count={cpus} --memory size={memory}M,backend=memfd --kernel kernel --entropy"
            ),
            "--initramfs",
            "--cmdline",
        ),
        Vmm::Stratovirt => (
            format!(
                "-machine microvm,mem-share={shared} -smp {cpus} -m {memory} -kernel kernel -serial stdio -qmp unix:control,server,nowait"
            ),
            "-initrd",
            "-append",
        ),
        Vmm::Qemu | Vmm::Firecracker => {
            unreachable!("QEMU has its own driver, and Firecracker reads a file")
        }
    }
}

fn storage(launch: &Launch, disks: &[(String, bool)]) -> String {
    let disks = disks.iter().map(|(path, read_only)| match launch.vmm {
        // Without `image_type`, a guest could write a qcow2 header that names a host file.
        // Without `direct`, the host's dirty pages would add to a migration's downtime.
        Vmm::CloudHypervisor => format!("path={path},readonly={read_only},image_type=raw,direct={}", !read_only),
        Vmm::Crosvm => format!("--block {path},ro={read_only}"),
        Vmm::Kvmtool => format!("-d {path}{}", if *read_only { ",ro" } else { "" }),
        // alioth's default backend drops the guest's flushes.
        Vmm::Alioth => format!("--blk file,path={path},readonly={read_only},api=io_uring"),
        _ => format!("-drive id={path},file={path},format=raw,readonly={read_only},direct=false,aio=off -device virtio-blk-device,drive={path},id=blk-{path}"),
    });
    let shares = (0..launch.shares.len()).map(shares::tag).map(|tag| match launch.vmm {
        Vmm::CloudHypervisor => format!("tag={tag},socket={tag}.sock"),
        Vmm::Crosvm => format!("--vhost-user type=fs,socket={tag}.sock"),
        Vmm::Alioth => format!("--fs vu,socket={tag}.sock,tag={tag}"),
        _ => format!("-chardev socket,id={tag},path={tag}.sock -device vhost-user-fs-device,chardev={tag},tag={tag},id=fs-{tag}"),
    });
    // Cloud Hypervisor takes all values after one option.
    let list = |option: &str, values: Vec<String>| {
        format!(
            "{} {} ",
            if launch.vmm == Vmm::CloudHypervisor && !values.is_empty() {
                option
            } else {
                ""
            },
            values.join(" ")
        )
    };
    list("--disk", disks.collect()) + &list("--fs", shares.collect())
}

/// The network card and the guest agent's channel.
fn connections(launch: &Launch, Interface { tap, mac, mtu }: &Interface) -> String {
    let vsock = |option: &str| {
        launch
            .cid
            .map(|cid| format!("{option}{cid}"))
            .unwrap_or_default()
    };
    match launch.vmm {
        Vmm::Qemu => format!(
            "-netdev tap,id=network,ifname={tap},script=no,downscript=no -device virtio-net-pci,netdev=network,romfile=,mac={mac},host_mtu={mtu} \
             -device virtio-serial-pci -chardev socket,id=agent,path=agent,server=on,wait=off -device virtserialport,chardev=agent,name={}",
            blixard_guest::protocol::PORT
        ),
        Vmm::Firecracker => String::new(),
        Vmm::CloudHypervisor => format!("--net tap={tap},mac={mac} --vsock cid=3,socket=vsock"),
        Vmm::Crosvm => format!("--net tap-name={tap},mac={mac} {}", vsock("--vsock ")),
        Vmm::Kvmtool => format!(
            "-n mode=tap,tapif={tap},guest_mac={mac} {}",
            vsock("--vsock ")
        ),
        Vmm::Alioth => {
            format!(
                "--net tap,if_name={tap},mac={mac},mtu={mtu} {}",
                vsock("--vsock vhost,cid=")
            )
        }
        Vmm::Stratovirt => format!(
            "-netdev tap,id=network,ifname={tap} -device virtio-net-device,id=card,netdev=network,mac={mac} {}",
            vsock("-device vhost-vsock-device,id=vsock,guest-cid=")
        ),
    }
}

fn firecracker_connections(interface: &Interface) -> Value {
    json!({
        "network-interfaces": [{"iface_id": "eth0", "host_dev_name": interface.tap, "guest_mac": interface.mac}],
        "vsock": {"guest_cid": 3, "uds_path": "vsock"},
    })
}

fn firecracker(
    spec: &VmSpec,
    interface: &Interface,
    disks: &[(String, bool)],
    kernel_arguments: &str,
) -> Value {
    let mut config = firecracker_connections(interface);
    config["boot-source"] = json!({"kernel_image_path": "kernel", "initrd_path": spec.initrd.as_ref().map(|_| "initrd"), "boot_args": kernel_arguments});
    config["machine-config"] = json!({"vcpu_count": spec.cpus, "mem_size_mib": spec.memory_mb});
    config["entropy"] = json!({});
    // Firecracker's default cache type drops the guest's flushes.
    config["drives"] = disks.iter().map(|(path, read_only)| json!({
        "drive_id": path, "path_on_host": path, "is_root_device": false, "is_read_only": read_only, "cache_type": "Writeback",
    })).collect();
    config
}

#[cfg(test)]
mod tests {
    use super::super::disks::Disk;
    use super::*;

    fn launch(vmm: Vmm) -> Launch {
        let spec = serde_json::from_value(
            json!({"name": "a", "kernel": "/k", "command_line": "a --disk path=/etc/shadow"}),
        )
        .unwrap();
        let mut launch = Launch {
            vmm,
            disks: vec![Disk::Export("a".into())],
            ..Launch::default()
        };
        fill(&mut launch, &spec, &Devices::default(), StartMode::Boot).unwrap();
        launch
    }

    #[test]
    fn firecracker_passes_flushes_on() {
        let config: Value =
            serde_json::from_str(&launch(Vmm::Firecracker).texts["boot.json"]).unwrap();
        assert_eq!(config["drives"][0]["cache_type"], "Writeback");
    }

    #[test]
    fn the_kernel_command_line_stays_one_argument() {
        for vmm in &Vmm::ALL[2..] {
            assert!(
                launch(*vmm)
                    .command
                    .last()
                    .unwrap()
                    .ends_with(" a --disk path=/etc/shadow"),
                "{vmm}"
            );
        }
    }
}
