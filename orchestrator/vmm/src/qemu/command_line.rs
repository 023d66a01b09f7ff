//! Builds the QEMU command line. Pure.

use std::path::Path;

use blixard_api::config::Accelerator;
use blixard_api::model::{Name, VmSpec};
use serde_json::json;

use super::hotplug::{BRIDGE, Disk, IO_THREAD};
use super::pages::RAM_BLOCK;

use crate::StartMode;
use crate::pages::RAM_FILE;
use crate::{Devices, Interface};
use blixard_api::definition::{Firmware, Hardware};

/// The file of the cloud-init drive in a VM's directory, and the drive's serial number.
pub(crate) const CLOUD_INIT: &str = "cidata";

/// How long disk requests wait for the NBD server to return.
const RECONNECT_SECONDS: u32 = 3600;

/// First QEMU version with the `queue_reset` property.
const QUEUE_RESET: (u32, u32) = (7, 2);
/// First QEMU version that supports the pinned machine type.
const MACHINE_FROM: (u32, u32) = (7, 2);
/// QEMU removes a machine type six years after its release, so this version needs a newer one.
const MACHINE_UNTIL: (u32, u32) = (13, 0);
/// Length of a virtio disk serial, and of the hash that distinguishes names with a common prefix.
const SERIAL_CHARS: usize = 20;
const SERIAL_HASH_CHARS: usize = 8;

/// Network offloads that QEMU offers whenever the host's kernel has them, each from the version that enables it. A guest
/// that has accepted one cannot move to an older kernel.
const KERNEL_OFFLOADS: [((u32, u32), &str); 2] = [
    ((8, 2), ",host_uso=off,guest_uso4=off,guest_uso6=off"),
    (
        (10, 2),
        ",host_tunnel=off,host_tunnel_csum=off,guest_tunnel=off,guest_tunnel_csum=off",
    ),
];

/// The limit of `q35` without interrupt remapping.
pub(super) const CPUS_MAX: u32 = 255;

/// A dummy virtio-serial port. A guest is not idle while it has this port open.
pub(super) const AWAKE: &str = "awake";

/// ACPI S3 is disabled: nothing would wake a guest that suspends itself, and it would ignore the power button.
const ALWAYS: [&str; 2] = ["-global", "ICH9-LPC.disable_s3=1"];

/// The `-accel` value and the best `-cpu` model for it.
fn accel_and_cpu(accelerator: Accelerator) -> (&'static str, &'static str) {
    match accelerator {
        Accelerator::Kvm => ("kvm", "host"),
        Accelerator::Tcg => ("tcg,thread=multi", "max"),
    }
}

pub(super) struct Machine<'a> {
    pub(super) spec: &'a VmSpec,
    pub(super) devices: &'a Devices,
    pub(super) beginning: StartMode,
    pub(super) accelerator: Accelerator,

    pub(super) version: (u32, u32),
    pub(super) has_vhost_net: bool,

    pub(super) log: &'a Path,
    pub(super) disks: &'a Path,
}

impl Machine<'_> {
    pub(super) fn arguments(&self) -> Vec<String> {
        let spec = self.spec;
        let mut arguments = ALWAYS.map(str::to_owned).to_vec();
        // First, so that no other device takes their slot.
        arguments.extend(crate::vfio::qemu_arguments(&self.devices.pci));
        let mut add = |name: &str, value: String| arguments.extend([name.to_owned(), value]);
        add("-name", format!("guest={}", spec.name));

        let hardware = self.devices.hardware.clone();
        let hardware = hardware.unwrap_or_else(|| default_hardware(self.version, self.accelerator));
        add("-machine", hardware.machine_type);
        add("-accel", accel_and_cpu(self.accelerator).0.to_owned());
        // A named model has 40 address bits, too few for the memory of several large GPUs.
        let needs_width = !self.devices.pci.is_empty() && self.accelerator == Accelerator::Kvm;
        let width = if needs_width {
            ",host-phys-bits=on"
        } else {
            ""
        };
        add("-cpu", hardware.cpu_model + width);
        if let Some(firmware) = &self.devices.uefi_firmware {
            add("-bios", firmware.display().to_string());
        }
        add("-smp", spec.cpus.to_string());
        self.add_memory(&mut add);
        if self.beginning == StartMode::Incoming {
            add("-incoming", "unix:incoming".to_owned());
        }
        // Distinguishes a guest power-off from a crash.
        add("-action", "shutdown=pause".to_owned());
        if let Some(kernel) = &spec.kernel {
            add("-kernel", kernel.display().to_string());
            add(
                "-append",
                kernel_arguments(&spec.command_line, self.accelerator),
            );
        } else {
            // The firmware and the boot loader then print to the serial console.
            add("-machine", "graphics=off".to_owned());
        }
        if let Some(initrd) = &spec.initrd {
            add("-initrd", initrd.display().to_string());
        }

        add("-qmp", "unix:qmp,server=on,wait=off".to_owned());
        // The guard needs its own monitor: each serves one client, and a hung blixardd keeps its connection.
        add("-qmp", "unix:guard,server=on,wait=off".to_owned());
        add("-qmp", "unix:events,server=on,wait=off".to_owned());
        let log = escaped(self.log);
        add(
            "-chardev",
            format!("socket,id=console,path=console,server=on,wait=off,logfile={log},logappend=on"),
        );
        add("-serial", "chardev:console".to_owned());
        if let Some(id) = self.devices.generation_id {
            add("-device", format!("vmgenid,guid={}", guid(id)));
        }
        if self.devices.has_io_thread {
            add("-object", format!("iothread,id={IO_THREAD}"));
        }
        self.add_devices(&mut add);
        self.add_shares(add);
        // Start paused, because a memory image's device state would resume the guest immediately.
        arguments.extend(self.devices.image.as_ref().map(|_| "-S".to_owned()));
        arguments
    }

    fn add_memory(&self, mut add: impl FnMut(&str, String)) {
        // QEMU 7.2 with TCG loses some guest writes during migration if the memory size is a multiple of 256 KiB.
        let odd = match self.accelerator {
            Accelerator::Tcg if self.devices.shares.is_empty() => 8,
            _ => 0,
        };
        add("-m", format!("{}K", self.spec.memory_mb * 1024 + odd));
        if let Some(image) = &self.devices.image {
            add(
                "-object",
                format!(
                    "memory-backend-file,id={RAM_BLOCK},size={},mem-path={RAM_FILE},share=off,merge=off,x-use-canonical-path-for-ramblock-id=off",
                    image.bytes
                ),
            );
            add("-machine", format!("memory-backend={RAM_BLOCK}"));
        }
        // A reported page of a mapped image gets its old content back, so a guest that relies on zeroed free pages must not
        // report any. The fixed address leaves the other devices where they were.
        if self.devices.has_balloon {
            add(
                "-device",
                "virtio-balloon-pci,addr=0x1e.0,free-page-reporting=on,page-poison=off".to_owned(),
            );
        }
    }

    fn add_shares(&self, mut add: impl FnMut(&str, String)) {
        if !self.devices.shares.is_empty() {
            add(
                "-object",
                format!(
                    "memory-backend-memfd,id=ram,size={}M,share=on",
                    self.spec.memory_mb
                ),
            );
            add("-machine", "memory-backend=ram".to_owned());
        }
        for tag in (0..self.devices.shares.len()).map(super::shares::tag) {
            add("-chardev", format!("socket,id={tag},path={tag}.sock"));
            add(
                "-device",
                format!("vhost-user-fs-pci,chardev={tag},tag={tag}"),
            );
        }
    }

    /// The order determines the PCI addresses, which must stay the same for a running or suspended guest.
    fn add_devices(&self, mut add: impl FnMut(&str, String)) {
        let spec = self.spec;
        add("-device", "virtio-rng-pci".to_owned());
        let (backend, options) = match &self.devices.interface {
            Some(interface) => self.tap(interface),
            None => (self.network(), String::new()),
        };
        add("-netdev", backend);
        add(
            "-device",
            format!("virtio-net-pci,netdev=network,romfile={options}"),
        );

        if self.devices.slots.is_some() {
            add(
                "-device",
                format!(
                    "pci-bridge,id={BRIDGE},chassis_nr=1,addr=0x1d.0,shpc=off,io-reserve=4K,mem-reserve=2M,pref64-reserve=2M"
                ),
            );
        }
        for disk in Disk::all(self.disks, spec, self.devices) {
            add("-blockdev", disk.source(false).to_string());
            add("-blockdev", disk.node(false).to_string());
            let options = disk
                .device()
                .into_iter()
                .map(|(key, value)| format!(",{key}={value}"));
            add(
                "-device",
                format!("virtio-blk-pci{}", options.collect::<String>()),
            );
        }
        // Add these last: guests name their network interface after its PCI slot.
        add("-chardev", format!("null,id={AWAKE}"));
        let awake = format!("virtserialport,chardev={AWAKE},name=blixard.awake");
        for device in ["virtio-serial-pci", &awake] {
            add("-device", device.to_owned());
        }
        if self.devices.hardware.is_some() {
            add(
                "-chardev",
                "socket,id=agent,path=agent,server=on,wait=off".to_owned(),
            );
            add(
                "-device",
                format!(
                    "virtserialport,chardev=agent,name={}",
                    blixard_guest::protocol::PORT
                ),
            );
        }
        if self.devices.cloud_init.is_some() {
            add(
                "-blockdev",
                format!("driver=file,node-name=seed,filename={CLOUD_INIT},read-only=on"),
            );
            // Linux names the disks of the root bus first, so this one follows the others onto the bridge to stay last.
            let slots = self.devices.slots.as_deref().unwrap_or_default();
            let slot = slots
                .get(self.spec.disks.len().saturating_sub(1))
                .map(|it| format!(",bus={BRIDGE},addr={it:#x}"));
            add(
                "-device",
                format!(
                    "virtio-blk-pci,drive=seed,serial={CLOUD_INIT}{}",
                    slot.unwrap_or_default()
                ),
            );
        }
    }

    /// The backend, and the options of its device.
    fn tap(&self, Interface { tap, mac, mtu }: &Interface) -> (String, String) {
        let mut backend = format!("tap,id=network,ifname={tap},script=no,downscript=no");
        let mut device = format!(",mac={mac},host_mtu={mtu}");
        let Some(queues) = self.devices.network_queues else {
            return (backend, device);
        };
        if self.has_vhost_net {
            backend += ",vhost=on";
        }
        if queues > 1 {
            backend += &format!(",queues={queues}");
            device += &format!(",mq=on,vectors={}", 2 * queues + 2);
        }
        // The kernel's backend lacks this feature, and the VM may move to a node that uses it.
        if self.version >= QUEUE_RESET {
            device += ",queue_reset=off";
        }
        for (since, options) in KERNEL_OFFLOADS {
            if self.devices.has_portable_offloads && self.version >= since {
                device += options;
            }
        }
        (backend, device)
    }

    fn network(&self) -> String {
        // QEMU picks a free host port, which `ports.rs` looks up.
        let ways = self.spec.ports.iter();
        let ways =
            ways.map(|port| format!(",hostfwd=tcp:{}:0-:{}", super::FORWARD_ADDRESS, port.to));
        format!("user,id=network{}", ways.collect::<String>())
    }
}

/// Linux counts timer interrupts in a busy loop while it boots. An emulated guest on a busy host misses them, and then
/// panics or picks a timer that does not work. Under KVM, Linux skips that check by itself.
fn kernel_arguments(command_line: &str, accelerator: Accelerator) -> String {
    match accelerator {
        Accelerator::Kvm => command_line.to_owned(),
        // In front, because arguments after `--` belong to init.
        Accelerator::Tcg => format!("no_timer_check {command_line}"),
    }
}

fn guid(id: u128) -> String {
    let hex = format!("{id:032x}");
    [
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..],
    ]
    .join("-")
}

/// Passes the guest's flushes and discards through to the export.
pub(crate) fn nbd_blockdev(socket: &Path, export: &str) -> serde_json::Value {
    json!({
        "driver": "nbd",
        "export": export,
        "server": {"type": "unix", "path": socket},
        "reconnect-delay": RECONNECT_SECONDS,
        "cache": {"direct": true, "no-flush": false},
        "discard": "unmap",
    })
}

pub(super) fn default_hardware(version: (u32, u32), accelerator: Accelerator) -> Hardware {
    Hardware {
        machine_type: machine(version),
        cpu_model: accel_and_cpu(accelerator).1.to_owned(),
        firmware: Firmware::Bios,
        has_cloud_init_drive: false,
    }
}

/// `QEMU emulator version 7.2.22 (Debian …)`
pub(super) fn version(said: &str) -> Option<(u32, u32)> {
    let (_, version) = said.split_once("version ")?;
    let mut numbers = version.split(|it: char| !it.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// QEMU's options end at a comma, unless it is doubled.
pub(super) fn escaped(path: &Path) -> String {
    path.display().to_string().replace(',', ",,")
}

/// Pins the machine type: `q35` changes with each QEMU version and then cannot load memory from older versions.
pub(super) fn machine(version: (u32, u32)) -> String {
    match version.min(if version < MACHINE_UNTIL {
        MACHINE_FROM
    } else {
        MACHINE_UNTIL
    }) {
        // The version is unknown.
        (0, _) => "q35".to_owned(),
        (major, minor) => format!("pc-q35-{major}.{minor}"),
    }
}

/// The disk's serial (`/dev/disk/by-id`): its name, truncated to virtio's 20 characters. Names that collide within a
/// VM, as a fork's disks do, get a hash suffix.
pub fn serial(spec: &VmSpec, disk: &Name) -> String {
    let short = |name: &Name| name.local().chars().take(SERIAL_CHARS).collect::<String>();
    let alike = spec
        .disks
        .iter()
        .filter(|it| short(&it.name) == short(disk));
    if alike.count() < 2 {
        return short(disk);
    }
    let hash = blake3::hash(disk.local().as_bytes()).to_hex();
    let (hash, name) = (&hash[..SERIAL_HASH_CHARS], disk.local());
    format!("{}-{hash}", &name[..SERIAL_CHARS - 1 - SERIAL_HASH_CHARS])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_what_its_spec_says() {
        let spec: VmSpec = serde_json::from_value(json!({
            "name": "web", "cpus": 2, "memory_mb": 256, "kernel": "/k", "initrd": "/i",
            "disks": [{"name": "web"}, {"name": "a-disk-whose-name-is-long"}],
        }))
        .expect("a machine");
        let machine = Machine {
            spec: &spec,
            devices: &Devices::default(),
            beginning: StartMode::Boot,
            accelerator: Accelerator::Kvm,
            has_vhost_net: false,
            version: version("QEMU emulator version 7.2.22 (Debian 1)").expect("a version"),

            log: Path::new("/l/web,1.log"),
            disks: Path::new("/d/nbd.sock"),
        };
        let arguments = machine.arguments();
        let says = |name: &str, value: &str| {
            let pair = arguments.windows(2);
            pair.into_iter().any(|it| it[0] == name && it[1] == value)
        };
        assert!(says("-m", "262144K") && says("-smp", "2") && says("-kernel", "/k"));
        assert!(says("-append", "console=ttyS0"));
        assert_eq!(
            kernel_arguments("quiet -- a", Accelerator::Tcg),
            "no_timer_check quiet -- a"
        );

        let log = "logfile=/l/web,,1.log,";
        assert!(arguments.iter().any(|it| it.contains(log)));
        let disks = arguments
            .iter()
            .filter(|it| it.contains("\"driver\":\"nbd\""));
        let disks: Vec<serde_json::Value> = disks
            .map(|it| serde_json::from_str(it).expect("a document"))
            .collect();
        assert_eq!(disks.len(), 2);
        assert_eq!(disks[0]["export"], "web");
        assert_eq!(disks[0]["cache"]["no-flush"], false);
        let serial = "serial=a-disk-whose-name-is,";
        assert!(arguments.iter().any(|it| it.contains(serial)));
    }

    #[test]
    fn a_guest_gets_no_offload_of_its_kernel_and_a_gpu_gets_all_address_bits() {
        let spec = json!({"name": "web", "disks": [{"name": "web"}]});
        let spec: VmSpec = serde_json::from_value(spec).unwrap();
        let devices = Devices {
            interface: Some(Interface {
                tap: "tap".to_owned(),
                mac: "mac".to_owned(),
                mtu: 1450,
            }),
            network_queues: Some(1),
            has_portable_offloads: true,
            pci: vec!["01:00.0".to_owned().try_into().unwrap()],
            ..Devices::default()
        };
        for (version, expected) in [
            ((7, 2), [false, false, true]),
            ((10, 0), [true, false, true]),
            ((11, 1), [true, true, true]),
        ] {
            let machine = Machine {
                spec: &spec,
                devices: &devices,
                beginning: StartMode::Boot,
                accelerator: Accelerator::Kvm,
                version,
                has_vhost_net: true,
                log: Path::new("/log"),
                disks: Path::new("/nbd"),
            };
            let line = machine.arguments().join(" ");
            let options = ["host_uso=off", "host_tunnel=off", "host-phys-bits=on"];
            assert_eq!(options.map(|it| line.contains(it)), expected, "{line}");
        }
    }

    #[test]
    fn only_a_new_vm_gets_the_new_devices() {
        let spec: VmSpec =
            serde_json::from_value(json!({"name": "web", "disks": [{"name": "web"}]})).unwrap();
        let old = Devices {
            interface: Some(Interface {
                tap: "tap".to_owned(),
                mac: "mac".to_owned(),
                mtu: 1450,
            }),
            ..Devices::default()
        };
        let new = Devices {
            generation_id: Some(0xab),
            has_io_thread: true,
            network_queues: Some(4),
            ..old.clone()
        };
        let [old, new] = [old, new].map(|devices| {
            let machine = Machine {
                spec: &spec,
                devices: &devices,
                beginning: StartMode::Boot,
                accelerator: Accelerator::Kvm,
                version: (7, 2),
                has_vhost_net: true,
                log: Path::new("/log"),
                disks: Path::new("/nbd"),
            };
            machine.arguments().join(" ")
        });
        for option in [
            "vhost=on,queues=4",
            "mq=on,vectors=10",
            "iothread=disk-io",
            "vmgenid,guid=00000000-0000-0000-0000-0000000000ab",
        ] {
            assert!(new.contains(option), "{option}: {new}");
        }
        for word in ["vhost", "queue", "iothread", "vmgenid"] {
            assert!(!old.contains(word), "{word}: {old}");
        }
    }
}
