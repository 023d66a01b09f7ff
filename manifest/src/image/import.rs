//! Streams files or downloads to the node, which checks and converts them.

use std::cell::RefCell;

use std::fs::File;
use std::io::Read as _;
use std::time::Duration;

use blixard_api::definition::Firmware;
use blixard_api::function::SecretValue;
use blixard_api::image::{CHUNK_BYTES_MAX, Image, ImportRequest, ImportStatus, Part};
use blixard_api::model::Name;
use clap::Args;
use indicatif::HumanBytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};

use super::{base, oci};

use crate::nix::output::{self, Output};
use crate::{Cluster, ManifestError, Progress, Root};

const DOWNLOAD_STALL_MAX: Duration = Duration::from_secs(60);

// Also the `[[image]]` table of `blixard apply`.
#[derive(Clone, Debug, Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Arguments {
    pub(crate) name: Name,
    /// A file or http(s) URL, which may be compressed, `-` for standard input, oci://REGISTRY/REPO:TAG, oci-archive:FILE, docker-archive:FILE,
    /// flake:URL#PACKAGE or builtin:base|nix|python|nodejs|provided|sandbox [default: an empty disk]
    #[arg(required_unless_present = "kernel")]
    source: Option<String>,
    /// Refuse the disk unless it has this checksum
    #[arg(long, value_name = "HEX", requires = "source", value_parser = sha256)]
    sha256: Option<String>,
    /// Kernel to boot directly: a file or URL [default: boot the disk through the BIOS]
    #[arg(long)]
    kernel: Option<String>,
    /// Initial RAM disk for the kernel: a file or URL
    #[arg(long, requires = "kernel")]
    initrd: Option<String>,
    /// Kernel arguments for every VM of this image, such as root=/dev/vda
    #[arg(long, value_name = "TEXT", requires = "kernel")]
    command_line: Option<String>,
    /// The firmware that boots the disk: bios or uefi [default: bios]
    #[arg(long, conflicts_with = "kernel", value_parser = firmware)]
    firmware: Option<Firmware>,
    /// Allow a registry without valid TLS, which is the default only on loopback
    #[arg(long)]
    #[serde(default)]
    insecure: bool,
    /// `USER:PASSWORD` for the registry, instead of this user's own logins. If it is empty, the pull is anonymous.
    #[arg(skip)]
    #[serde(skip)]
    pub(super) login: Option<SecretValue>,
    /// What a `flake:` source stands for. Without a source, it is a microvm.nix system.
    #[arg(skip)]
    #[serde(skip)]
    output: Option<Box<Output>>,
}

impl Arguments {
    pub(crate) fn new(name: Name, source: String) -> Self {
        Self {
            name,
            source: Some(source),
            sha256: None,
            kernel: None,
            initrd: None,
            command_line: None,
            firmware: None,
            insecure: false,
            login: None,
            output: None,
        }
    }

    /// For a Nix output that has the files `disk`, `kernel` and `initrd`.
    pub(crate) fn of_system(name: Name, output: Output, command_line: String) -> Self {
        Self {
            source: None,
            command_line: Some(command_line),
            output: Some(Box::new(output)),
            ..Self::new(name, String::new())
        }
    }

    /// Identifies the content of a flake's image, so that an unchanged one is not imported again.
    pub(crate) fn flake_digest(&self) -> Option<Name> {
        let settings = serde_json::json!([self.kernel, self.initrd, self.command_line]);
        Some(self.output.as_ref()?.digest(&settings.to_string()))
    }

    fn evaluate_flake(&mut self, root: &Root) -> Result<(), String> {
        let source = self.source.as_deref().filter(|_| self.output.is_none());
        if let Some(reference) = source.and_then(|it| it.strip_prefix(output::PREFIX)) {
            self.output = Some(Box::new(Output::evaluate(reference, root)?));
        }
        Ok(())
    }

    pub(crate) fn is_oci(&self) -> bool {
        self.source.as_deref().is_some_and(oci::is_source)
    }

    /// Makes file names relative to `root`.
    pub(crate) fn resolve(&mut self, root: &Root) -> Result<(), String> {
        if root.is_anonymous {
            self.login.get_or_insert(SecretValue(String::new()));
        }
        if self
            .kernel
            .iter()
            .chain(&self.initrd)
            .any(|it| it.contains(':'))
        {
            root.forbid("a kernel or initrd that is not a file of its repository")?;
        }
        self.evaluate_flake(root)?;
        let source = self.source.as_mut().filter(|_| self.output.is_none());
        for text in [source, self.kernel.as_mut(), self.initrd.as_mut()]
            .into_iter()
            .flatten()
        {
            let is_url = text.contains("://");
            // A download could fetch any page of the node's own network.
            if is_url && !text.starts_with("oci://") {
                root.forbid("an image URL other than oci://")?;
            }
            if !is_url && !text.starts_with(base::PREFIX) {
                let prefix = oci::ARCHIVES
                    .into_iter()
                    .find(|it| text.starts_with(it))
                    .unwrap_or_default();
                *text = format!(
                    "{prefix}{}",
                    root.resolve(text[prefix.len()..].as_ref())?.display()
                );
            }
        }
        Ok(())
    }

    /// Turns a built-in, OCI or flake source into files, which last as long as the returned directory.
    fn build(
        &mut self,
        mut progress: impl Progress,
    ) -> Result<Option<tempfile::TempDir>, Box<dyn std::error::Error>> {
        if let (None, Some(system)) = (&self.source, &self.output) {
            progress.show(&self.name, "building the flake".to_owned());
            // Nix has a progress display of its own.
            drop(progress);
            let directory = system.build()?;
            [self.source, self.kernel, self.initrd] = ["disk", "kernel", "initrd"]
                .map(|it| Some(directory.join(it).display().to_string()));
            return Ok(None);
        }
        let Some(mut source) = self
            .source
            .clone()
            .filter(|it| it.starts_with(base::PREFIX) || oci::is_source(it))
        else {
            return Ok(None);
        };
        if self.sha256.is_some() {
            return Err(
                "a checksum applies only to a disk file; pin an OCI image as REPO@sha256:DIGEST"
                    .into(),
            );
        }
        let directory = base::work_directory()?;
        if let Some(output) = &self.output {
            source = format!(
                "docker-archive:{}",
                output.archive(directory.path())?.display()
            );
        }
        let mut show = |status: &str| progress.show(&self.name, status.to_owned());
        show("building the image");
        base::build(
            directory.path(),
            source.strip_prefix(base::PREFIX).unwrap_or("base"),
        )?;
        let command_line = match oci::is_source(&source) {
            true => oci::build(
                &source,
                self.insecure,
                self.login.as_ref(),
                directory.path(),
                show,
            )?,
            false => blixard_api::image::command_line_with(std::iter::empty()),
        };
        let file = |name| directory.path().join(name).display().to_string();
        self.source = Some(file("disk"));
        self.kernel.get_or_insert(file("kernel"));
        self.initrd.get_or_insert(file("initrd"));
        self.command_line.get_or_insert(command_line);
        Ok(Some(directory))
    }
}

/// The image that `blixard vm create --image SOURCE` imports an OCI source as. `None` for any other text.
pub fn name_for(source: &str) -> Option<Name> {
    let last = source
        .split('@')
        .next()
        .filter(|_| oci::is_source(source))?
        .rsplit('/')
        .next()?
        .to_ascii_lowercase();
    let words = Vec::from_iter(
        last.split(|it: char| !it.is_ascii_alphanumeric())
            .filter(|it| !it.is_empty()),
    )
    .join("-");
    let hash = blake3::hash(source.as_bytes()).to_hex();
    format!("{}-{}", &words[..words.len().min(40)], &hash[..8])
        .trim_start_matches('-')
        .parse()
        .ok()
}

/// Imports an OCI source under [`name_for`]. An image from a registry is pulled only if the cluster lacks it.
pub async fn pull(cluster: &impl Cluster, name: Name, source: &str) -> Result<(), ManifestError> {
    pull_unless_found(cluster, Arguments::new(name, source.to_owned())).await
}

/// Like [`pull`], but always imports a new version.
pub async fn pull_again(
    cluster: &impl Cluster,
    name: Name,
    source: &str,
) -> Result<(), ManifestError> {
    Box::pin(run(cluster, Arguments::new(name, source.to_owned()), None))
        .await
        .map(drop)
}

/// Imports an image, unless the cluster has pulled it or imported the same build of a flake.
pub async fn pull_unless_found(
    cluster: &impl Cluster,
    mut arguments: Arguments,
) -> Result<(), ManifestError> {
    arguments
        .evaluate_flake(&Root::working_directory())
        .map_err(ManifestError::Input)?;
    let digest = arguments.flake_digest();
    let is_remote = arguments
        .source
        .as_ref()
        .is_some_and(|it| it.contains("://"));
    match cluster
        .call::<Image>(
            hyper::Method::GET,
            &format!("/v1/images/{}", arguments.name),
            None,
        )
        .await
    {
        Ok(newest) if digest.is_some() && newest.origin == digest => Ok(()),
        Ok(_) if digest.is_none() && is_remote => Ok(()),
        Err(error) if !error.is_absent() => Err(error.into()),
        _ => Box::pin(run(cluster, arguments, None)).await.map(drop),
    }
}

fn sha256(text: &str) -> Result<String, &'static str> {
    let hex = text.trim().trim_start_matches("sha256:");
    let is_valid = hex.len() == 64 && hex.chars().all(|it| it.is_ascii_hexdigit());
    is_valid
        .then(|| hex.to_owned())
        .ok_or("write the 64 hexadecimal digits that sha256sum prints")
}

pub async fn run(
    cluster: &impl Cluster,
    mut arguments: Arguments,
    origin: Option<Name>,
) -> Result<Image, ManifestError> {
    // Fails before a long build if no node is running.
    cluster
        .call::<Vec<Image>>(hyper::Method::GET, "/v1/images", None)
        .await?;
    arguments
        .evaluate_flake(&Root::working_directory())
        .map_err(ManifestError::Input)?;
    let origin = origin.or(arguments.flake_digest());
    let _files = arguments.build(cluster.progress()).map_err(|error| {
        ManifestError::Failed(format!("cannot build image `{}`: {error}", arguments.name))
    })?;
    Box::pin(upload(cluster, arguments, origin)).await
}

async fn upload(
    cluster: &impl Cluster,
    arguments: Arguments,
    origin: Option<Name>,
) -> Result<Image, ManifestError> {
    let given = [
        (Part::Disk, arguments.source),
        (Part::Kernel, arguments.kernel),
        (Part::Initrd, arguments.initrd),
    ];
    let (parts, sources): (Vec<Part>, Vec<String>) = given
        .into_iter()
        .filter_map(|(part, it)| Some((part, it?)))
        .unzip();
    // Before the upload, so that a mistyped kernel path does not cost a whole disk transfer.
    let files = sources
        .iter()
        .map(|it| open(it).map_err(|error| ManifestError::Input(format!("{it}: {error}"))));
    let files: Vec<Option<File>> = files.collect::<Result<_, _>>()?;
    let request = ImportRequest {
        name: arguments.name,
        parts,
        sha256: arguments.sha256,
        firmware: arguments.firmware,
        origin,
        command_line: arguments.command_line.unwrap_or_default(),
    };
    let (responses, mut node) = tokio::io::split(cluster.stream("/v1/image-import").await?);
    let progress = RefCell::new(cluster.progress());
    let show = |status| progress.borrow_mut().update(&request.name, status);
    let upload = async {
        let header = format!("{}\n", serde_json::json!(request));
        node.write_all(header.as_bytes())
            .await
            .map_err(|error| error.to_string())?;
        for ((part, source), file) in request.parts.iter().zip(&sources).zip(files) {
            let report = |bytes| show(format!("sending the {part}: {}", HumanBytes(bytes)));
            send(&mut node, source, file, report)
                .await
                .map_err(|error| {
                    let causes = std::iter::successors(Some(&*error), |&it| it.source());
                    causes.fold(format!("cannot transfer the {part}"), |text, it| {
                        format!("{text}: {it}")
                    })
                })?;
        }
        node.flush().await.map_err(|error| error.to_string())
    };
    tokio::select! {
        biased;
        outcome = outcome(responses, show) => outcome.map_err(ManifestError::Failed),
        Err(why) = upload => Err(ManifestError::Failed(why)),
    }
}

/// Returns `None` for a URL.
fn open(source: &str) -> Result<Option<File>, Box<dyn std::error::Error>> {
    let path = match source.split_once("://") {
        Some(("http" | "https", _)) => return Ok(None),
        Some(("file", path)) => path,
        Some(_) => {
            return Err(
                "unsupported source; give a file, an http(s) URL or oci://REGISTRY/REPO:TAG".into(),
            );
        }
        None if source == "-" => "/dev/stdin",
        None => source,
    };
    Ok(Some(File::open(
        Root::working_directory().resolve(path.as_ref())?,
    )?))
}

/// A failed source never sends the closing empty chunk, so the node discards the upload.
pub(crate) async fn send(
    node: &mut (impl AsyncWrite + Unpin),
    url: &str,
    file: Option<File>,
    report: impl Fn(u64),
) -> Result<(), Box<dyn std::error::Error>> {
    let mut sent = 0;
    let mut write = async |data: &[u8]| {
        for chunk in data.chunks(CHUNK_BYTES_MAX) {
            node.write_u32(u32::try_from(chunk.len()).expect("at most 1 MiB"))
                .await?;
            node.write_all(chunk).await?;
        }
        sent += data.len() as u64;
        report(sent);
        std::io::Result::Ok(())
    };
    if let Some(mut file) = file {
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        while let len @ 1.. = file.read(&mut buffer)? {
            write(&buffer[..len]).await?;
        }
    } else {
        let client = reqwest::Client::builder()
            .connect_timeout(DOWNLOAD_STALL_MAX)
            .read_timeout(DOWNLOAD_STALL_MAX)
            .build()?;
        let mut response = client.get(url).send().await?.error_for_status()?;
        while let Some(data) = response.chunk().await? {
            write(&data).await?;
        }
    }
    node.write_u32(0).await?;
    // TLS may hold back the end.
    Ok(node.flush().await?)
}

pub(crate) async fn outcome<T: serde::de::DeserializeOwned>(
    responses: impl AsyncRead + Unpin,
    show: impl Fn(String),
) -> Result<T, String> {
    let mut lines = BufReader::new(responses).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        match serde_json::from_str(&line).map_err(|error| error.to_string())? {
            ImportStatus::Progress(status) => show(status),
            ImportStatus::Done(image) => return Ok(image),
            ImportStatus::Failed(why) => return Err(why),
        }
    }
    Err("the node closed the connection; see its log".to_owned())
}

pub fn firmware(text: &str) -> Result<Firmware, &'static str> {
    serde_json::from_value(text.to_lowercase().into()).map_err(|_unknown| "write bios or uefi")
}
