//! Builds a version: boots a template, installs the code, waits for the runtime, and stores the snapshot.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use blixard_api::function::{FunctionSpec, Runtime, Start, Version, volume};
use blixard_api::guest::printable;
use blixard_api::image::{Image, Part, SNAPSHOT};
use blixard_api::model::{DiskSpec, Generation, Name};
use blixard_guest::protocol::{Process, Request};
use tokio::time::timeout;

use super::{MicroVms, PARTS, collect, connect, size};
use crate::functions::{Driver as _, Output};
use crate::guest::Link;
use crate::storage::Storage as _;
use crate::storage::images::Upload;
use crate::storage::images::qemu_img::{self, Location};

const BOOT_WAIT_MAX: Duration = Duration::from_secs(120);
const INIT_WAIT_MAX: Duration = Duration::from_secs(120);
const INSTALL_WAIT_MAX: Duration = Duration::from_secs(900);
/// A tar entry of 1 KiB may need an inode and the 16 KiB of disk that come with it. Unused space costs nothing.
const DISK_BYTES_PER_CODE_BYTE: u64 = 16;
/// All instances share the disk, so only /tmp stays writable, as in AWS Lambda.
const SEAL: &str = "mount -t tmpfs tmpfs /tmp; mount -o remount,ro /; sync";

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The inputs of a version.
pub(crate) struct Recipe {
    pub(crate) spec: Box<FunctionSpec>,
    pub(crate) version: Version,
    pub(crate) image: Image,
    pub(crate) secrets: BTreeMap<String, String>,
    pub(crate) code: Option<Upload>,
    /// For a rebuild: the earlier build, whose disk has the code.
    pub(crate) source: Option<Name>,
}

impl MicroVms {
    /// Ends with a start from the stored snapshot, which proves it and leaves it mapped on this node.
    pub(crate) async fn build(&self, recipe: &Recipe, report: impl Fn(&str)) -> Result {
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
        let (mut template, port) = timeout(
            BOOT_WAIT_MAX,
            Box::pin(
                self.cloner
                    .boot(directory, size(version), &disk, &command_line),
            ),
        )
        .await??;
        let Ok((link, _connection)) = connect(port, BOOT_WAIT_MAX).await else {
            let console = timeout(BOOT_WAIT_MAX, template.console())
                .await?
                .unwrap_or_default();
            return Err(format!("image `{image}` did not start its guest agent within {BOOT_WAIT_MAX:?}; check the image, or give the function more memory. {}", printable(console.trim().lines().next_back().unwrap_or_default())).into());
        };
        report("initializing");
        timeout(INSTALL_WAIT_MAX, install(&link, recipe)).await??;
        run(
            &link,
            Request::StartFunction {
                process: process(recipe),
                is_nix: recipe.spec.runtime == Some(Runtime::Nix),
            },
        )
        .await?;
        timeout(BOOT_WAIT_MAX, template.save(directory)).await??;

        report("storing the snapshot");
        for part in PARTS {
            let (name, file) = (volume(&version.id, part), directory.join(part));
            if name != disk {
                self.create_volume(&name, file.metadata()?.len(), None)
                    .await?;
                qemu_img::copy(
                    Location::File(&file),
                    Location::Export(&self.disks.socket, name.as_str()),
                )
                .await?;
            }
            self.disks.take_snapshot(&name, SNAPSHOT).await?;
        }
        report("testing the snapshot");
        self.start(version).await?;
        for part in PARTS {
            self.disks.release(&volume(&version.id, part)).await?;
        }
        Ok(())
    }

    /// Downloads the image's kernel and initrd, and forks its disk.
    async fn prepare(&self, recipe: &Recipe, directory: &Path) -> Result {
        let image = &recipe.image;
        let bytes = |part| {
            image
                .parts
                .get(&part)
                .map(|it| it.size_bytes)
                .ok_or_else(|| {
                    format!("image `{image}` has no {part}; use an image from an OCI source")
                })
        };
        for part in [Part::Kernel, Part::Initrd] {
            let (path, len) = (directory.join(part.to_string()), bytes(part)?);
            qemu_img::copy(
                Location::Export(&self.disks.socket, part.snapshot(&image.id).as_str()),
                Location::File(&path),
            )
            .await?;
            File::options().write(true).open(path)?.set_len(len)?;
        }
        let code_bytes = recipe.code.as_ref().map_or(0, |it| it.content.size_bytes);
        let (len, from) = match &recipe.source {
            // A fork is never smaller than its source.
            Some(id) => (1, format!("{}@{SNAPSHOT}", volume(id, "disk"))),
            None => (
                bytes(Part::Disk)? + DISK_BYTES_PER_CODE_BYTE * code_bytes,
                Part::Disk.snapshot(&image.id).to_string(),
            ),
        };
        self.create_volume(&volume(&recipe.version.id, "disk"), len, Some(from))
            .await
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

async fn install(link: &Link, recipe: &Recipe) -> Result {
    let shell = |script: &str| {
        let command = ["/run/blixard/busybox", "sh", "-ec", script]
            .map(str::to_owned)
            .into();
        let env = [("PATH".to_owned(), "/run/blixard/bin".to_owned())].into();
        Request::Exec {
            process: Process {
                command,
                env,
                directory: Some("/".to_owned()),
                user: Some("0".to_owned()),
            },
            terminal: None,
        }
    };
    if let Some(code) = &recipe.code {
        run(link, shell("mkdir -p /var/task")).await?;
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
    }
    run(link, shell(SEAL)).await
}

/// The error includes the guest's output.
async fn run(link: &Link, request: Request) -> Result {
    let mut output = Output::new(0, Start::Cold);
    let error = match timeout(
        INIT_WAIT_MAX,
        collect(link.open_unconfirmed(request).await?, &mut output),
    )
    .await
    {
        Ok(outcome) => output.conclude(outcome),
        Err(_) => {
            Some("it did not request an event from the Lambda Runtime API within 120 s".to_owned())
        }
    };
    error.map_or(Ok(()), |error| {
        Err(
            format!("it failed to initialize. {error}\n{}", output.log_text())
                .trim()
                .into(),
        )
    })
}

/// The runtime's command, with the environment that AWS documents for Lambda.
fn process(
    Recipe {
        spec,
        version,
        secrets,
        ..
    }: &Recipe,
) -> Process {
    let standard = [
        ("_HANDLER", spec.handler.as_deref().unwrap_or_default()),
        ("AWS_LAMBDA_FUNCTION_NAME", spec.name.local()),
        ("AWS_LAMBDA_FUNCTION_VERSION", &version.number.to_string()),
        (
            "AWS_LAMBDA_FUNCTION_MEMORY_SIZE",
            &spec.memory_mb.to_string(),
        ),
        ("AWS_LAMBDA_LOG_GROUP_NAME", spec.name.local()),
        ("AWS_LAMBDA_LOG_STREAM_NAME", version.id.as_str()),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AWS_REGION", "us-east-1"),
        (
            "AWS_DEFAULT_REGION",
            spec.env
                .get("AWS_REGION")
                .map_or("us-east-1", String::as_str),
        ),
        ("LAMBDA_RUNTIME_DIR", "/var/runtime"),
        ("LAMBDA_TASK_ROOT", "/var/task"),
        ("LANG", "C.UTF-8"),
    ];
    let program = match spec.runtime {
        Some(Runtime::Python) => Some("/var/runtime/bootstrap"),
        Some(Runtime::Provided) => Some("/var/task/bootstrap"),
        _ => None,
    };
    Process {
        command: program.into_iter().map(str::to_owned).collect(),
        env: standard
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into_iter()
            .chain(spec.env.clone())
            .chain(secrets.clone())
            .collect(),
        directory: program.map(|_| "/var/task".to_owned()),
        user: None,
    }
}
