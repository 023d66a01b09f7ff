//! Images: versioned disk snapshots, each with an optional kernel and initrd.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::definition::Firmware;
use crate::model::{Invalid, Name};

/// Marks a disk's `from` as an image instead of an export.
pub const FROM_PREFIX: &str = "image:";
/// The one snapshot of each of an image's volumes.
pub const SNAPSHOT: &str = "image";
/// The images that the CLI builds on demand.
pub const BUILT_IN: [&str; 4] = ["base", "runtime-nix", "runtime-python", "runtime-provided"];
/// The largest chunk of an upload.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;

/// The kernel command line of the built-in and OCI images. Those of version 0.2.0 have only `quiet`.
pub const COMMAND_LINE: &str = "quiet blixard.init=2";
/// Marks an image whose init script mounts `secret_files`.
const SECRET_FILES_ARGUMENT: &str = "blixard.secret_files";
/// Records a `VOLUME` of an OCI image in its kernel command line, which is the only free-form field of an [`Image`].
const VOLUME_ARGUMENT: &str = "blixard.volume=";
/// Starts the command line of a microvm.nix system, and lists the endings of the names of its volumes.
const FLAKE_ARGUMENT: &str = "blixard.flake=";
const VOLUME_ARGUMENTS_BYTES_MAX: usize = 512 + 1 + SECRET_FILES_ARGUMENT.len();

/// The program that decompresses a file with this beginning, when it is run with `-dc`.
pub fn decompressor(head: &[u8]) -> Option<&'static str> {
    let formats: [(&[u8], _); 4] = [
        (b"\x1f\x8b\x08", "gzip"),
        (b"\xfd7zXZ\0", "xz"),
        (b"\x28\xb5\x2f\xfd", "zstd"),
        (b"BZh", "bzip2"),
    ];
    formats
        .into_iter()
        .find(|it| head.starts_with(it.0))
        .map(|it| it.1)
}

/// The command line of an OCI image with these volumes.
pub fn command_line_with<'a>(volumes: impl Iterator<Item = &'a String>) -> String {
    add_volumes(format!("{COMMAND_LINE} {SECRET_FILES_ARGUMENT}"), volumes)
}

/// The command line of a microvm.nix system, whose volumes are named `VM-SUFFIX`.
pub fn flake_command_line(suffixes: &[String], kernel_parameters: &str) -> String {
    let suffixes = suffixes.join(",");
    format!("{FLAKE_ARGUMENT}{suffixes} {SECRET_FILES_ARGUMENT} {kernel_parameters}")
}

/// Adds the volumes that an image's command line does not have yet.
pub fn add_volumes<'a>(command_line: String, volumes: impl Iterator<Item = &'a String>) -> String {
    let plain = volumes
        .map(|it| it.trim_end_matches('/'))
        .filter(|it| it.starts_with('/') && !it.contains(|it: char| it.is_control() || it == '"'));
    let encoded = plain.map(|it| {
        format!(
            " {VOLUME_ARGUMENT}{}",
            it.replace('%', "%25").replace(' ', "%20")
        )
    });
    encoded.fold(command_line, |line, it| {
        if line.len() + it.len() > VOLUME_ARGUMENTS_BYTES_MAX
            || line.split(' ').any(|known| known == it.trim_start())
        {
            line
        } else {
            line + &it
        }
    })
}

/// `NAME` or `NAME:latest` for the newest version, or `NAME:VERSION`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct ImageRef {
    pub name: Name,
    pub version: Option<u32>,
}

impl FromStr for ImageRef {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let (name, version) = text.split_once(':').unwrap_or((text, "latest"));
        let version = match version.parse() {
            Ok(number) => Some(number),
            Err(_) if version == "latest" => None,
            Err(_) => {
                return Err(Invalid::new(
                    format_args!("invalid image `{text}`"),
                    "write NAME, or NAME:VERSION with a number from `blixard image list`",
                ));
            }
        };
        Ok(Self {
            name: name.parse()?,
            version,
        })
    }
}

impl TryFrom<String> for ImageRef {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse()
    }
}

impl fmt::Display for ImageRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.version {
            Some(version) => write!(f, "{}:{version}", self.name),
            None => write!(f, "{}", self.name),
        }
    }
}

/// Each part of an image is a volume of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    Disk,
    Kernel,
    Initrd,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk => "disk",
            Self::Kernel => "kernel",
            Self::Initrd => "initrd",
        })
    }
}

impl Part {
    /// The export of this part of the image `id`. It cannot collide with a valid disk name.
    pub fn volume(self, id: &Name) -> Name {
        Name(format!("image.{id}.{self}"))
    }

    /// The same export at its snapshot, which any node can read.
    pub fn snapshot(self, id: &Name) -> Name {
        Name(format!("{}@{SNAPSHOT}", self.volume(id)))
    }
}

/// One version of an image. The replicated state stores it in this form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Image {
    /// Random, and never reused.
    pub id: Name,
    pub name: Name,
    pub version: u32,
    /// False while it is being imported or deleted, and after either was interrupted.
    pub is_ready: bool,
    pub created_ms: u64,
    /// Goes before the VM's own kernel command line.
    pub command_line: String,
    pub parts: std::collections::BTreeMap<Part, Content>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<Firmware>,
    /// A digest of the declaration that `blixard apply` imported it from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Name>,
}

impl Image {
    /// Whether Blixard's init script boots it, as it does an OCI image. Version 0.2.0 left no mark other than `quiet`.
    pub fn has_blixard_init(&self) -> bool {
        self.parts.contains_key(&Part::Kernel)
            && (self.command_line.starts_with(COMMAND_LINE) || self.command_line == "quiet")
    }

    /// For the image of a microvm.nix system: the suffixes of the disks that must follow its own, in order.
    pub fn flake_volumes(&self) -> Option<Vec<&str>> {
        let (suffixes, _) = self
            .command_line
            .strip_prefix(FLAKE_ARGUMENT)?
            .split_once(' ')?;
        Some(suffixes.split_terminator(',').collect())
    }

    /// Whether a VM can swap this image for another, and keep its other disks.
    pub fn is_replaceable(&self) -> bool {
        self.has_blixard_init() || self.flake_volumes().is_some()
    }

    pub fn supports_secret_files(&self) -> bool {
        self.command_line
            .split(' ')
            .any(|it| it == SECRET_FILES_ARGUMENT)
    }

    /// The paths that an OCI image declares with `VOLUME`.
    pub fn volumes(&self) -> impl Iterator<Item = String> {
        let paths = self
            .command_line
            .split(' ')
            .filter_map(|it| it.strip_prefix(VOLUME_ARGUMENT));
        paths.map(|it| it.replace("%20", " ").replace("%25", "%"))
    }
}

impl fmt::Display for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.version)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Content {
    /// For a disk, the size that the guest sees.
    pub size_bytes: u64,
    /// Of the imported file, before any conversion.
    pub sha256: String,
}

/// The first line of an import. The parts follow in this order. Each is a series of chunks with a big-endian `u32` length
/// in front, and ends with an empty chunk.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportRequest {
    pub name: Name,
    pub parts: Vec<Part>,
    /// The expected checksum of the disk file.
    pub sha256: Option<String>,
    #[serde(default)]
    pub command_line: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<Firmware>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Name>,
}

/// A line of the response to an import.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImportStatus<T = Image> {
    Progress(String),
    Done(T),
    Failed(String),
}
