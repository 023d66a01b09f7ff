//! Builds a version: boots a template, installs the code, waits for the runtime, and stores the snapshot.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use blixard_api::function::{
    FunctionSpec, LAYERS_DIRECTORY, Runtime, SnapshotInfo, SnapshotMode, Start, Version, volume,
};
use blixard_api::guest::printable;
use blixard_api::image::{Image, Part, SNAPSHOT};
use blixard_api::model::{DiskSpec, Generation, Name};
use blixard_guest::protocol::{AGENT, Process, Request, STOP_FUNCTION};
use tokio::time::{Instant, timeout};

use super::{Connectivity, MicroVms, PARTS, boot, collect, connect, environment, mode, size};
use crate::functions::execute::INIT_WAIT_MAX;
use crate::functions::{Driver as _, Fault, Output, Setup};
use crate::guest::Link;
use crate::storage::Storage as _;
use crate::storage::images::Upload;
use crate::storage::images::qemu_img::{self, Location};
use crate::storage::versions::{Delta, NewVersion};
use orchestrator_runtime::clock::now_ms;
use orchestrator_runtime::tasks::Task;
use orchestrator_vmm::clones::MicroVm;

pub(super) const BOOT_WAIT_MAX: Duration = Duration::from_secs(120);
const INSTALL_WAIT_MAX: Duration = Duration::from_secs(900);
/// A tar entry of 1 KiB may need an inode and the 16 KiB of disk that come with it. Unused space costs nothing.
const DISK_BYTES_PER_CODE_BYTE: u64 = 16;
/// The part in which the code is installed, if the disk then becomes a fork of the previous version's.
pub(super) const STAGING: &str = "staging";
/// Less code is not worth a second boot.
const SHARED_CODE_BYTES_MIN: u64 = 1 << 20;
/// Merges the layers in `$1` into /opt. One of them may have the `bootstrap`.
const UNPACK_LAYERS: &str = r#"[ -d "$1" ] || exit 0
mkdir -p /opt
for layer in "$1"/*; do cp -af "$layer/." /opt; done
rm -rf "$1"
[ -e /var/task/bootstrap ] || [ ! -e /opt/bootstrap ] || ln -s /opt/bootstrap /var/task"#;
/// Removes what a runtime has left, and makes its process the guest's own.
const RESET: &str =
    "umount /tmp; mount -t tmpfs tmpfs /tmp; rm -rf /dev/shm/*; cat >/run/blixard/process.json";
/// All instances share the disk, so only /tmp stays writable, as in AWS Lambda.
const SEAL: &str = "mount -t tmpfs tmpfs /tmp; mount -o remount,ro /; sync";

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The inputs of a version.
pub struct Recipe {
    pub spec: Box<FunctionSpec>,
    pub version: Version,
    pub image: Image,
    pub secrets: BTreeMap<String, String>,
    pub code: Option<Upload>,
    /// For a rebuild: the earlier build, whose disk has the code.
    pub source: Option<Name>,
    /// The newest version, whose disk may have much of the code.
    pub previous: Option<Name>,
    /// The guest's /etc/resolv.conf, if the function has a network.
    pub resolver: Option<String>,
    /// Its instances get PCI devices. The template has none, so the runtime does not start there.
    pub needs_devices: bool,
}

pub struct Built {
    pub snapshot: SnapshotInfo,
    /// The output of the function's initialization.
    pub output: Output,
    pub took: Duration,
}

impl MicroVms {
    /// Ends with a start from the stored snapshot, which proves it and leaves it mapped on this node.
    pub async fn build(&self, recipe: &Recipe, report: impl Fn(&str)) -> Result<Built> {
        let Recipe { version, image, .. } = recipe;
        report("booting");
        let (_permit, scratch, disk) = (
            self.builds.acquire().await,
            self.snapshots.scratch()?,
            volume(&version.id, "disk"),
        );
        let directory = scratch.path();
        self.prepare(recipe, directory).await?;
        let command_line = format!(
            "{} console=ttyS0 no_timer_check panic=-1 blixard_function=1",
            image.command_line
        );
        let parts = Vec::from_iter(
            PARTS
                .into_iter()
                .chain(recipe.needs_devices.then_some(boot::PART)),
        );
        if recipe.needs_devices {
            boot::pack(directory, recipe, &command_line)?;
        }
        let mut code = recipe.code.as_ref();
        let is_large = code.is_some_and(|it| it.content.size_bytes >= SHARED_CODE_BYTES_MIN);
        match recipe.previous.as_ref().filter(|_| is_large) {
            Some(previous) => {
                report("installing the code");
                Box::pin(self.install_beside(previous, recipe, directory, &command_line)).await?;
                code = None;
            }
            None => self.create_disk(recipe, &disk).await?,
        }
        let (template, link, _guards) =
            Box::pin(self.boot_template(recipe, directory, &disk, &command_line)).await?;
        report("initializing");
        timeout(INSTALL_WAIT_MAX, Box::pin(install(&link, recipe, code))).await??;
        let built = initialize(&link, recipe).await?;
        timeout(BOOT_WAIT_MAX, template.save(directory)).await??;

        report("storing the snapshot");
        for part in &parts {
            self.store_part(&volume(&version.id, part), &directory.join(part), &disk)
                .await?;
        }
        report("testing the snapshot");
        self.start(
            version,
            Setup {
                network: Some(network_of(recipe)),
                ..Setup::default()
            },
        )
        .await?;
        self.store_start_set(version).await?;
        if !recipe.needs_devices {
            // Instances resume with those pages in memory.
            self.disks
                .call(crate::storage::api(&disk).discard_working_set())
                .await
                .ok();
        }
        for part in &parts {
            self.disks.release(&volume(&version.id, part)).await?;
        }
        Ok(built)
    }

    /// The last value keeps the agent and the network connected.
    async fn boot_template(
        &self,
        recipe: &Recipe,
        directory: &Path,
        disk: &Name,
        command_line: &str,
    ) -> Result<(MicroVm, Link, (Task, Connectivity))> {
        let boot = Box::pin(
            self.cloner
                .boot(directory, size(&recipe.version), disk, command_line),
        );
        let (mut template, port) = timeout(BOOT_WAIT_MAX, boot).await??;
        let membership = self.join(&network_of(recipe), template.user()).await?;
        let Ok((link, connection)) = connect(port, BOOT_WAIT_MAX).await else {
            let console = timeout(BOOT_WAIT_MAX, template.console())
                .await?
                .unwrap_or_default();
            let last = printable(console.trim().lines().next_back().unwrap_or_default());
            return Err(format!("image `{}` did not start its guest agent within {BOOT_WAIT_MAX:?}; check the image, or give the function more memory. {last}", recipe.image).into());
        };
        Ok((template, link, (connection, membership)))
    }

    /// Installs the code on a temporary disk, and stores that as a fork of the previous version's disk.
    async fn install_beside(
        &self,
        previous: &Name,
        recipe: &Recipe,
        directory: &Path,
        command_line: &str,
    ) -> Result {
        let id = &recipe.version.id;
        let (staging, disk) = (volume(id, STAGING), volume(id, "disk"));
        self.create_disk(recipe, &staging).await?;
        let (template, link, guards) =
            Box::pin(self.boot_template(recipe, directory, &staging, command_line)).await?;
        timeout(
            INSTALL_WAIT_MAX,
            Box::pin(install(&link, recipe, recipe.code.as_ref())),
        )
        .await??;
        drop((template, guards));
        // QEMU keeps the RAM in this file, and the snapshot must not have that of this boot.
        std::fs::remove_file(directory.join("memory")).ok();
        self.disks.take_snapshot(&staging, SNAPSHOT).await?;
        let installed = format!("{staging}@{SNAPSHOT}");
        let previous = format!("{}@{SNAPSHOT}", volume(previous, "disk"));
        let is_written = match Delta::between(
            &self.disks,
            previous,
            NewVersion::Snapshot(installed.clone()),
        )
        .await
        {
            Some(delta) => Box::pin(delta.write(&self.disks, &disk, id.as_str())).await?,
            None => false,
        };
        if !is_written {
            self.create_volume(&disk, 1, Some(installed)).await?;
        }
        Ok(self.disks.delete(&staging, Generation(now_ms())).await?)
    }

    async fn store_start_set(&self, version: &Version) -> Result<()> {
        let snapshot = self.snapshots.get(&self.disks.socket, version).await?;
        if let Err(error) = self
            .store_working_set(&snapshot, super::snapshots::WITH_START_SET)
            .await
        {
            tracing::warn!(%error, "cannot store the function's start set, so its first starts are slower");
        }
        Ok(())
    }

    /// Copies a file into a new volume, and snapshots that. The `disk` is a volume already.
    async fn store_part(&self, name: &Name, file: &Path, disk: &Name) -> Result {
        if name != disk {
            self.create_volume(name, file.metadata()?.len(), None)
                .await?;
            qemu_img::copy(
                Location::File(file),
                Location::Export(&self.disks.socket, name.as_str()),
            )
            .await?;
        }
        Ok(self.disks.take_snapshot(name, SNAPSHOT).await?)
    }

    /// Downloads the image's kernel and initrd.
    async fn prepare(&self, recipe: &Recipe, directory: &Path) -> Result {
        let image = &recipe.image;
        for part in [Part::Kernel, Part::Initrd] {
            let (path, len) = (directory.join(part.to_string()), bytes_of(image, part)?);
            qemu_img::copy(
                Location::Export(&self.disks.socket, part.snapshot(&image.id).as_str()),
                Location::File(&path),
            )
            .await?;
            File::options().write(true).open(path)?.set_len(len)?;
        }
        let initrd = directory.join(Part::Initrd.to_string());
        Ok(tokio::task::spawn_blocking(move || add_agent(&initrd)).await??)
    }

    /// Forks the image's disk, or that of the earlier build.
    async fn create_disk(&self, recipe: &Recipe, name: &Name) -> Result {
        let image = &recipe.image;
        // Rounded up, so that most versions have their inode tables in the same place.
        let code_bytes = recipe
            .code
            .as_ref()
            .map_or(0, |it| it.content.size_bytes.next_power_of_two());
        let (len, from) = match &recipe.source {
            // A fork is never smaller than its source.
            Some(id) => (1, format!("{}@{SNAPSHOT}", volume(id, "disk"))),
            None => (
                bytes_of(image, Part::Disk)? + DISK_BYTES_PER_CODE_BYTE * code_bytes,
                Part::Disk.snapshot(&image.id).to_string(),
            ),
        };
        self.create_volume(name, len, Some(from)).await
    }

    async fn create_volume(&self, name: &Name, bytes: u64, from: Option<String>) -> Result {
        let spec = DiskSpec {
            name: name.clone(),
            size_gb: bytes.div_ceil(1 << 20) as f64 / 1024.0,
            from,
            limits: None,
        };
        self.disks.make(&spec).await?;
        self.disks.open(name, Generation(1)).await?;
        Ok(self.disks.fit(&spec).await?)
    }
}

fn bytes_of(image: &Image, part: Part) -> Result<u64> {
    let content = image.parts.get(&part);
    let missing = || format!("image `{image}` has no {part}; use an image from an OCI source");
    Ok(content.ok_or_else(missing)?.size_bytes)
}

fn network_of(recipe: &Recipe) -> orchestrator_network::egress::Instance {
    orchestrator_network::egress::Instance {
        function: recipe.spec.name.clone(),
        network: recipe.spec.network.clone(),
        policy: recipe.spec.egress.as_deref().cloned(),
        is_build: true,
    }
}

/// Replaces the image's agent by this node's, which may be newer. The kernel unpacks one cpio archive after another.
fn add_agent(initrd: &Path) -> io::Result<()> {
    const NAME: &str = "blixard/blixard-guest\0";
    let Some(agent) = blixard_api::guest::executable() else {
        return Ok(());
    };
    let (agent, mut file) = (
        std::fs::read(agent)?,
        File::options().append(true).open(initrd)?,
    );
    let fields = [
        0,
        0o100_755,
        0,
        0,
        1,
        0,
        agent.len(),
        0,
        0,
        0,
        0,
        NAME.len(),
        0,
    ];
    let header = fields
        .iter()
        .fold("070701".to_owned(), |text, it| text + &format!("{it:08x}"))
        + NAME;
    for part in [&[], header.as_bytes(), &agent] {
        file.write_all(part)?;
        file.set_len(file.metadata()?.len().next_multiple_of(4))?;
    }
    Ok(())
}

async fn install(link: &Link, recipe: &Recipe, code: Option<&Upload>) -> Result {
    if let Some(code) = code {
        shell(link, &["mkdir -p /var/task"], "").await?;
        let mut session = link
            .open(Request::Upload {
                path: "/var".to_owned(),
                name: "task".to_owned(),
            })
            .await?;
        // The agent stops reading after an error.
        tokio::select! {
            Err(error) = session.sender.send_all(&*code.file) => return Err(error.into()),
            ended = session.receiver.next() => drop(ended?),
        }
        shell(
            link,
            &[
                UNPACK_LAYERS,
                "sh",
                &format!("/var/task/{LAYERS_DIRECTORY}"),
            ],
            "",
        )
        .await?;
    }
    seal(link, recipe.resolver.as_deref()).await
}

pub(super) async fn seal(link: &Link, resolver: Option<&str>) -> Result {
    if let Some(resolver) = resolver {
        shell(link, &["cat >/etc/resolv.conf"], resolver).await?;
    }
    shell(link, &[SEAL], "").await.map(drop)
}

/// Starts the runtime. If it must not be cloned, this stops it again: it has been tested, and its files are cached.
async fn initialize(link: &Link, recipe: &Recipe) -> Result<Built> {
    let (started, spec) = (Instant::now(), &recipe.spec);
    if recipe.needs_devices && spec.runtime != Some(Runtime::Nix) {
        shell(
            link,
            &[RESET],
            &serde_json::to_string(&environment::process(recipe, false))?,
        )
        .await?;
        let snapshot = SnapshotInfo::new(
            SnapshotMode::BeforeInit,
            "instances with PCI devices boot".to_owned(),
        );
        return Ok(Built {
            snapshot,
            output: Output::new(recipe.version.number, Start::Cold),
            took: started.elapsed(),
        });
    }
    let request = Request::StartFunction {
        process: environment::process(recipe, mode::may_clone(spec)),
        is_nix: spec.runtime == Some(Runtime::Nix),
    };
    let output = run(link, request, "", recipe.version.number).await?;
    let took = started.elapsed();
    let snapshot = mode::decide(spec, &shell(link, &[mode::PROBE], "").await?);
    if snapshot.mode == SnapshotMode::BeforeInit {
        run(link, as_root(&[AGENT, STOP_FUNCTION]), "", 0).await.map_err(|error| {
            format!("cannot stop its runtime; install `blixard-guest` on this node, or import image `{}` again: {error}", recipe.image)
        })?;
        shell(
            link,
            &[RESET],
            &serde_json::to_string(&environment::process(recipe, false))?,
        )
        .await?;
    }
    Ok(Built {
        snapshot,
        output,
        took,
    })
}

/// Returns the script's output.
async fn shell(link: &Link, script: &[&str], input: &str) -> Result<String> {
    let request = as_root(&[&["/run/blixard/busybox", "sh", "-ec"], script].concat());
    Ok(String::from_utf8_lossy(&run(link, request, input, 0).await?.body).into_owned())
}

fn as_root(command: &[&str]) -> Request {
    Request::Exec {
        process: Process {
            command: command.iter().map(|it| (*it).to_owned()).collect(),
            env: [("PATH".to_owned(), "/run/blixard/bin".to_owned())].into(),
            directory: Some("/".to_owned()),
            user: Some("0".to_owned()),
        },
        terminal: None,
    }
}

/// The error includes the guest's output.
async fn run(link: &Link, request: Request, input: &str, version: u32) -> Result<Output> {
    let (mut output, session) = (
        Output::new(version, Start::Cold),
        link.open_unconfirmed(request).await?,
    );
    if !input.is_empty() {
        session.sender.send_all(input.as_bytes()).await?;
    }
    let outcome = timeout(INIT_WAIT_MAX, Box::pin(collect(session, &mut output))).await;
    match output.conclude(outcome.unwrap_or(Err(Fault::InitTimedOut))) {
        Some(error) => Err(
            format!("it failed to initialize. {error}\n{}", output.log_text())
                .trim()
                .into(),
        ),
        None => Ok(output),
    }
}
