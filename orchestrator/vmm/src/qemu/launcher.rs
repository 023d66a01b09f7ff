//! Starts a confined QEMU process, for a VM or for a function instance.

use std::io;
use std::path::PathBuf;
use std::process::Command;

use blixard_api::model::Resources;
use rustix::process::Pid;

use super::{Qemu, pages, process, sandbox};

/// First QEMU version with `-run-with user=`. QEMU 10 removes `-runas`.
const RUN_WITH: (u32, u32) = (9, 1);
/// For firmware and the memory of emulated devices.
const PINNED_EXTRA_MB: u64 = 1024;

#[derive(Clone)]
pub(super) struct Launcher {
    pub(super) qemu: Qemu,
    /// The working directory. Socket paths are relative to it, because absolute paths may exceed the kernel's limit.
    pub(super) directory: PathBuf,
    /// The UID that QEMU switches to before the guest starts. `None` keeps the daemon's user.
    pub(super) user: Option<u32>,
    pub(super) size: Resources,
    /// The guest has a PCI device, for which the kernel pins all of its memory.
    pub(super) pins_memory: bool,
}

impl Launcher {
    /// Starts a process that outlives the daemon. Returns once it is initialized.
    pub(super) async fn daemonize(
        &self,
        arguments: Vec<String>,
        maps_memory: bool,
    ) -> io::Result<()> {
        // Denying `spawn` would break `-daemonize`.
        let mut command = self.command("allow");
        command.arg("-daemonize").args(arguments);
        let output = tokio::task::spawn_blocking(move || match maps_memory {
            true => pages::without_huge_pages(|| command.output()),
            false => command.output(),
        });
        let output = output.await?.map_err(|error| self.missing(&error))?;
        match output.status.success() {
            true => Ok(()),
            false => Err(io::Error::other(
                String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            )),
        }
    }

    /// Starts a process with mapped memory, which is killed when the child is dropped.
    pub(super) fn spawn(
        &self,
        configure: impl FnOnce(&mut Command),
    ) -> io::Result<tokio::process::Child> {
        let mut command = self.command("deny");
        configure(&mut command);
        let (mut command, runtime) = (
            tokio::process::Command::from(command),
            tokio::runtime::Handle::current(),
        );
        let child = pages::without_huge_pages(|| {
            let _context = runtime.enter();
            command.kill_on_drop(true).spawn()
        });
        child.map_err(|error| self.missing(&error))
    }

    /// Puts the process in a cgroup with the limits of its size.
    pub(super) fn confine(&self, pid: Pid) -> io::Result<()> {
        sandbox::hold(pid, &self.directory, self.size, self.qemu.accelerator)
    }

    #[expect(clippy::disallowed_methods, reason = "QEMU itself")]
    fn command(&self, spawn: &str) -> Command {
        let mut command = Command::new(&self.qemu.program);
        if self.pins_memory {
            // The firmware remaps memory after QEMU has dropped its privileges.
            let bytes = (self.size.memory_mb + PINNED_EXTRA_MB) << 20;
            command = Command::new("prlimit");
            command
                .arg(format!("--memlock={bytes}"))
                .arg("--")
                .arg(&self.qemu.program);
        }
        command
            .env_clear()
            .envs(orchestrator_runtime::program::harmless_environment());
        command.current_dir(&self.directory).args([
            "-nodefaults",
            "-no-user-config",
            "-display",
            "none",
        ]);
        // Seccomp keeps an escaped guest from mounting or loading a kernel.
        command.arg("-sandbox").arg(format!(
            "on,obsolete=deny,spawn={spawn},resourcecontrol=deny"
        ));
        command
            .arg("-pidfile")
            .arg(self.directory.join(process::FILE));
        command.args(
            self.user
                .into_iter()
                .flat_map(|it| run_as(self.qemu.version, it)),
        );
        command
    }

    fn missing(&self, error: &io::Error) -> io::Error {
        io::Error::other(match self.pins_memory {
            true => format!("cannot run `prlimit`: {error}; install util-linux on this node"),
            false => format!(
                "cannot run `{}`: {error}; install QEMU on this node",
                self.qemu.program
            ),
        })
    }
}

fn run_as(version: (u32, u32), user: u32) -> [String; 2] {
    match version >= RUN_WITH {
        true => [
            "-run-with".to_owned(),
            format!("user={user}:{}", sandbox::GROUP),
        ],
        false => ["-runas".to_owned(), format!("{user}:{}", sandbox::GROUP)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_gets_its_option_to_change_the_user() {
        for (version, expected) in [
            ((7, 2), ["-runas", "7:1879048192"]),
            ((10, 0), ["-run-with", "user=7:1879048192"]),
        ] {
            let qemu = Qemu {
                program: String::new(),
                version,
                accelerator: super::super::Accelerator::Tcg,
                machines: "/m".into(),
                logs: "/l".into(),
                disks: "/d".into(),
            };
            let launcher = Launcher {
                qemu,
                directory: "/m/web.1".into(),
                user: Some(7),
                pins_memory: false,
                size: Resources {
                    cpus: 1,
                    memory_mb: 64,
                },
            };
            let command = launcher.command("deny");
            assert!(
                Vec::from_iter(command.get_args())
                    .windows(2)
                    .any(|it| it == expected),
                "{command:?}"
            );
        }
    }
}
