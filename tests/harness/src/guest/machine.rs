//! The machine that QEMU is told to be: its command line. Pure.
//!
//! A stock q35 with two processors, in software (TCG), so that it runs wherever the tests run. It has
//! no network but one address, behind which is a program of the harness: nothing in a guest can reach
//! the host or anything else, and no right is needed to set it up.

use std::path::{Path, PathBuf};

/// The server as the guest sees it; its own address is in `init`.
pub const SERVER: &str = "192.0.2.100";
pub const SERVER_PORT: &str = "10809";
const NETWORK: &str = "192.0.2.0/24";
/// 512 MiB and 8 KiB. Of memory that is whole in pieces of 256 KiB, QEMU (7.2, in software) forgets some of what a guest
/// writes while it is moved, and its kernel falls over old pages within ten moves: the quick way to look for such
/// pages leaves the processors believing that they had been told of already. This takes the other way.
const MEMORY: &str = "524296K";
const PROCESSORS: &str = "2";
/// For so long QEMU's own NBD client lets requests wait for a server that is gone.
const RECONNECT_SECONDS: u32 = 600;

/// The guest's own address: [`Door`]s lead there.
pub const GUEST: &str = "192.0.2.15";

/// A disk of the guest (`/dev/vda`, `/dev/vdb`).
#[derive(Clone, Debug)]
pub enum Disk {
    /// Its NBD client is QEMU itself.
    Export { socket: PathBuf, export: String },
    /// A file of this machine. What the guest's kernel has sent to it outlives the machine; what only lies in the guest's
    /// page cache does not.
    File(PathBuf),
    /// What listens here speaks vhost-user, and reads and writes the guest's memory by itself.
    VhostUser(PathBuf),
}

/// A port of the loopback here that leads to one of the guest's.
#[derive(Clone, Copy, Debug)]
pub struct Door {
    pub here: u16,
    pub there: u16,
}

/// Where the parts of a machine are.
#[derive(Debug)]
pub struct Machine<'a> {
    pub kernel: &'a Path,
    pub initramfs: &'a Path,
    /// Becomes the kernel's console.
    pub console: &'a Path,
    /// A socket that listens; QEMU connects it to the second serial port.
    pub line: &'a Path,
    /// A program, run once for each connection that the guest opens to the server.
    pub dial: &'a Path,
    pub disks: &'a [Disk],
    pub doors: &'a [Door],
    /// Where QEMU listens to orders ([`super::qmp`]).
    pub orders: &'a Path,
    /// It does not boot, but waits at this socket for a machine that runs elsewhere.
    pub incoming: Option<&'a Path>,
}

impl Machine<'_> {
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments: Vec<String> = ["-nodefaults", "-no-user-config", "-no-reboot"]
            .map(str::to_owned)
            .to_vec();
        let mut add = |name: &str, value: String| arguments.extend([name.to_owned(), value]);
        add("-display", "none".to_owned());
        let shares_memory = self
            .disks
            .iter()
            .any(|disk| matches!(disk, Disk::VhostUser(_)));
        if shares_memory {
            let memory = format!("memory-backend-memfd,id=memory,size={MEMORY},share=on");
            add("-object", memory);
            add("-machine", "q35,memory-backend=memory".to_owned());
        } else {
            add("-machine", "q35".to_owned());
        }
        add("-accel", "tcg,thread=multi".to_owned());
        add("-cpu", "max".to_owned());
        add("-smp", PROCESSORS.to_owned());
        add("-m", MEMORY.to_owned());
        add("-kernel", self.kernel.display().to_string());
        add("-initrd", self.initramfs.display().to_string());
        // A panic ends the machine at once, instead of a guest that says nothing any more.
        add(
            "-append",
            "console=ttyS0 quiet panic=-1 no_timer_check".to_owned(),
        );
        add("-serial", format!("file:{}", self.console.display()));
        add(
            "-chardev",
            format!("socket,id=line,path={}", escaped(self.line)),
        );
        add("-serial", "chardev:line".to_owned());
        add("-netdev", self.network());
        add(
            "-device",
            "virtio-net-pci,netdev=network,romfile=".to_owned(),
        );
        add("-device", "virtio-rng-pci".to_owned());
        add(
            "-qmp",
            format!("unix:{},server=on,wait=off", escaped(self.orders)),
        );
        if let Some(socket) = self.incoming {
            add("-incoming", format!("unix:{}", socket.display()));
        }
        for (number, disk) in self.disks.iter().enumerate() {
            if let Disk::VhostUser(socket) = disk {
                let socket = escaped(socket);
                add("-chardev", format!("socket,id=disk{number},path={socket}"));
                add(
                    "-device",
                    format!("vhost-user-blk-pci,chardev=disk{number}"),
                );
                continue;
            }
            add("-blockdev", disk.blockdev(number));
            add("-device", format!("virtio-blk-pci,drive=disk{number}"));
        }
        arguments
    }

    /// One address that the guest can reach, and what reaches the guest.
    fn network(&self) -> String {
        let doors = self
            .doors
            .iter()
            .map(|Door { here, there }| format!(",hostfwd=tcp:127.0.0.1:{here}-{GUEST}:{there}"));
        format!(
            "user,id=network,net={NETWORK},restrict=on{},guestfwd=tcp:{SERVER}:{SERVER_PORT}-cmd:{}",
            doors.collect::<String>(),
            escaped(self.dial)
        )
    }
}

impl Disk {
    fn blockdev(&self, number: usize) -> String {
        let name = format!("disk{number}");
        let document = match self {
            Self::Export { socket, export } => serde_json::json!({
                "driver": "nbd",
                "node-name": name,
                "export": export,
                "server": {"type": "unix", "path": socket},
                "reconnect-delay": RECONNECT_SECONDS,
                "cache": {"direct": true, "no-flush": false},
                "discard": "unmap",
            }),
            Self::File(path) => serde_json::json!({
                "driver": "raw",
                "node-name": name,
                "file": {"driver": "file", "filename": path},
                "discard": "unmap",
            }),
            Self::VhostUser(_) => unreachable!("QEMU is no client of it"),
        };
        document.to_string()
    }
}

/// QEMU's options end at a comma, unless it is doubled.
fn escaped(path: &Path) -> String {
    path.display().to_string().replace(',', ",,")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_disks_come_through() {
        let disk = Disk::Export {
            socket: "/t/nbd.sock".into(),
            export: "vm".to_owned(),
        };
        let machine = Machine {
            kernel: Path::new("/k"),
            initramfs: Path::new("/i"),
            console: Path::new("/c"),
            line: Path::new("/a,b"),
            dial: Path::new("/d"),
            disks: &[disk, Disk::File("/f".into())],
            doors: &[Door {
                here: 4000,
                there: 10809,
            }],
            orders: Path::new("/o"),
            incoming: None,
        };
        let arguments = machine.arguments();
        let value_of = |name: &str| {
            let at = arguments.iter().position(|it| it == name);
            arguments[at.expect("the option is there") + 1].as_str()
        };
        assert_eq!(value_of("-chardev"), "socket,id=line,path=/a,,b");
        assert!(value_of("-netdev").contains("restrict=on"));
        assert!(value_of("-netdev").ends_with("-cmd:/d"));
        assert!(value_of("-netdev").contains("tcp:127.0.0.1:4000-192.0.2.15:10809"));
        assert!(arguments.contains(&"virtio-blk-pci,drive=disk1".to_owned()));
        let disk: serde_json::Value =
            serde_json::from_str(value_of("-blockdev")).expect("a document");
        assert_eq!(disk["server"]["path"], "/t/nbd.sock");
        assert_eq!(disk["cache"]["no-flush"], false);
    }
}
