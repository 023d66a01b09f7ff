//! Validates the parts of a request: capabilities, sizes, parameters and paths. Pure.

use std::collections::BTreeMap;
use std::path::PathBuf;

use glidefs_client::types::{DurabilityLevel, LimitsDocument};
use tonic::Status;

use crate::proto::{Capacity, Mode, VolumeCapability};
use crate::{Result, names};

/// The key of the publish context.
pub(crate) const GENERATION: &str = "generation";
const PAGE_BYTES: u64 = 4096;
const DEFAULT_BYTES: u64 = 1 << 30;
const VOLUME_BYTES_MAX: u64 = 1 << 53;
/// The bounds of rate limits. Checking them here keeps a class from provisioning volumes that cannot be staged.
const BANDWIDTH_MIN: u64 = 64 << 10;
const BURST_MS_MAX: u64 = 3_600_000;
const RATE_MAX: u64 = 1 << 40;
/// Kubernetes adds keys with these prefixes to the parameters and to the volume context.
const KUBERNETES_KEYS: [&str; 2] = ["csi.storage.k8s.io/", "storage.kubernetes.io/"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Filesystem {
    Ext4,
    Xfs,
}

impl Filesystem {
    pub(crate) fn named(name: &str) -> Option<Self> {
        [Self::Ext4, Self::Xfs]
            .into_iter()
            .find(|it| it.name().eq_ignore_ascii_case(name))
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Block,
    /// Without a type, the volume keeps its filesystem, and an empty one gets ext4.
    Mount {
        filesystem: Option<Filesystem>,
        flags: Vec<String>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    /// Only one workload on the node may use the volume.
    WriteAlone,
}

/// A supported volume capability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Use {
    pub(crate) form: Form,
    pub(crate) access: Access,
}

impl Use {
    pub(crate) fn parse(capability: Option<&VolumeCapability>) -> Result<Self> {
        let capability = capability.ok_or_else(|| missing("the volume capability"))?;
        let access = match capability.access.unwrap_or_default().mode() {
            Mode::SingleNodeWriter | Mode::SingleNodeMultiWriter => Access::Write,
            Mode::SingleNodeSingleWriter => Access::WriteAlone,
            Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly => Access::Read,
            Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => {
                return Err(Status::invalid_argument(
                    "a writable GlideFS volume can be on only one node; use ReadWriteOnce or ReadOnlyMany (in Nomad, single-node-writer or multi-node-reader-only)",
                ));
            }
            Mode::Unspecified => return Err(missing("the access mode")),
        };
        let form = match (&capability.block, &capability.mount) {
            (Some(_), None) => Form::Block,
            (None, Some(mount)) => {
                let filesystem = Filesystem::named(&mount.fs_type);
                if filesystem.is_none() && !mount.fs_type.is_empty() {
                    return Err(Status::invalid_argument(format!(
                        "the filesystem `{}` is not supported; use ext4 or xfs",
                        mount.fs_type
                    )));
                }
                Form::Mount {
                    filesystem,
                    flags: mount.flags.clone(),
                }
            }
            _ => return Err(missing("the choice between a block device and a mount")),
        };
        Ok(Self { form, access })
    }

    /// The smallest volume that `mkfs` gives a journal.
    pub(crate) fn bytes_min(&self) -> u64 {
        match self.form {
            Form::Block => PAGE_BYTES,
            Form::Mount {
                filesystem: Some(Filesystem::Xfs),
                ..
            } => 300 << 20,
            Form::Mount { .. } => 16 << 20,
        }
    }
}

/// The sizes that a request accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sizes {
    required: u64,
    limit: u64,
}

impl Sizes {
    pub(crate) fn parse(capacity: Option<Capacity>) -> Result<Self> {
        let Capacity {
            required_bytes,
            limit_bytes,
        } = capacity.unwrap_or_default();
        match (u64::try_from(required_bytes), u64::try_from(limit_bytes)) {
            (Ok(required), Ok(0)) => Ok(Self {
                required,
                limit: u64::MAX,
            }),
            (Ok(required), Ok(limit)) if required <= limit => Ok(Self { required, limit }),
            _ => Err(Status::invalid_argument(
                "the capacity must not be negative or above its limit",
            )),
        }
    }

    pub(crate) fn contains(self, bytes: u64) -> bool {
        (self.required..=self.limit).contains(&bytes)
    }

    /// The size of an empty volume.
    pub(crate) fn of_new(self, bytes_min: u64) -> Result<u64> {
        let default = if self.required == 0 {
            DEFAULT_BYTES.min(self.limit / PAGE_BYTES * PAGE_BYTES)
        } else {
            0
        };
        self.at_least(bytes_min.max(default))
    }

    pub(crate) fn at_least(self, bytes_min: u64) -> Result<u64> {
        let (bytes, limit) = (
            self.required.max(bytes_min).next_multiple_of(PAGE_BYTES),
            self.limit.min(VOLUME_BYTES_MAX),
        );
        if bytes > limit {
            return Err(Status::out_of_range(format!(
                "the volume needs {bytes} bytes, but may have at most {limit}; change the capacity"
            )));
        }
        Ok(bytes)
    }
}

/// A StorageClass's parameters. The orchestrator stores them as the volume context, and they take effect at each staging.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    /// By default, flushes must survive the loss of the node.
    pub(crate) durability: Option<DurabilityLevel>,
    /// By default, the volume keeps its limits.
    pub(crate) limits: Option<LimitsDocument>,
    /// By default, the volume keeps its setting.
    pub(crate) cache_whole: Option<bool>,
    /// From the publish context.
    pub(crate) generation: Option<u64>,
}

impl Settings {
    pub(crate) fn parse(parameters: &BTreeMap<String, String>) -> Result<Self> {
        let (mut durability, mut cache_whole) = (None, None);
        let mut limits = LimitsDocument {
            iops_max: None,
            bytes_per_s_max: None,
            burst_ms: None,
        };
        for (key, value) in &own(parameters) {
            let invalid = |wanted: &str| {
                Status::invalid_argument(format!(
                    "the parameter {key} is `{value}`, but must be {wanted}"
                ))
            };
            let within = |range: std::ops::RangeInclusive<u64>| {
                quantity(value)
                    .filter(|it| range.contains(it))
                    .ok_or_else(|| {
                        invalid(&format!(
                            "a whole number from {} to {}",
                            range.start(),
                            range.end()
                        ))
                    })
                    .map(Some)
            };
            match key.as_str() {
                "durability" => {
                    durability = Some(
                        clap::ValueEnum::from_str(value, false)
                            .map_err(|_choices| invalid("store, local or ceph"))?,
                    );
                }
                "cacheWhole" => {
                    cache_whole = Some(value.parse().map_err(|_other| invalid("true or false"))?);
                }
                "iopsMax" => limits.iops_max = within(1..=RATE_MAX)?,
                "bytesPerSecondMax" => limits.bytes_per_s_max = within(BANDWIDTH_MIN..=RATE_MAX)?,
                "burstMs" => limits.burst_ms = within(0..=BURST_MS_MAX)?,
                _ => {
                    return Err(Status::invalid_argument(format!(
                        "unknown parameter `{key}`; use durability, cacheWhole, iopsMax, bytesPerSecondMax, burstMs or csi.storage.k8s.io/fstype"
                    )));
                }
            }
        }
        let has_rate = limits.iops_max.or(limits.bytes_per_s_max).is_some();
        if limits.burst_ms.is_some() && !has_rate {
            return Err(Status::invalid_argument(
                "the parameter burstMs needs iopsMax or bytesPerSecondMax",
            ));
        }
        Ok(Self {
            durability,
            limits: has_rate.then_some(limits),
            cache_whole,
            generation: None,
        })
    }
}

/// The parameters without those of Kubernetes.
pub(crate) fn own(parameters: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut own = parameters.clone();
    own.retain(|key, _| !KUBERNETES_KEYS.iter().any(|prefix| key.starts_with(prefix)));
    own
}

/// A whole number with an optional Kubernetes suffix.
fn quantity(text: &str) -> Option<u64> {
    let text = text.trim();
    let (digits, suffix) = text.split_at(
        text.find(|it: char| !it.is_ascii_digit())
            .unwrap_or(text.len()),
    );
    let units = [
        ("", 1),
        ("k", 1_000),
        ("M", 1_000_000),
        ("G", 1_000_000_000),
        ("Ki", 1 << 10),
        ("Mi", 1 << 20),
        ("Gi", 1 << 30),
    ];
    digits
        .parse::<u64>()
        .ok()?
        .checked_mul(units.iter().find(|it| it.0 == suffix)?.1)
}

pub(crate) fn required<'a>(value: &'a str, what: &str) -> Result<&'a str> {
    Some(value)
        .filter(|it| !it.is_empty())
        .ok_or_else(|| missing(what))
}

/// Rejects an ID that cannot be a volume's, so that no call reaches a snapshot or another route.
pub(crate) fn volume(id: &str) -> Result<&str> {
    Some(required(id, "the volume ID")?)
        .filter(|it| names::is_volume(it))
        .ok_or_else(|| not_found(id))
}

pub(crate) fn path(path: &str) -> Result<PathBuf> {
    let path = PathBuf::from(required(path, "the path")?);
    match path.is_absolute() && path.file_name().is_some() {
        true => Ok(path),
        false => Err(Status::invalid_argument(format!(
            "{} must be an absolute path below the root",
            path.display()
        ))),
    }
}

pub(crate) fn missing(what: &str) -> Status {
    Status::invalid_argument(format!("{what} is missing"))
}

pub(crate) fn not_found(id: &str) -> Status {
    Status::not_found(format!(
        "`{id}` does not exist; list the volumes with `glidefs export list --all`"
    ))
}

/// Sizes are at most 2^53.
pub(crate) fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> Result<Settings> {
        Settings::parse(
            &pairs
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
        )
    }

    #[test]
    fn parameters_are_checked_before_a_volume_exists() {
        let parsed = settings(&[
            ("durability", "local"),
            ("bytesPerSecondMax", "100Mi"),
            ("csi.storage.k8s.io/pvc/name", "db"),
        ])
        .unwrap();
        assert_eq!(parsed.durability, Some(DurabilityLevel::Local));
        assert_eq!(parsed.limits.unwrap().bytes_per_s_max, Some(100 << 20));
        assert_eq!(settings(&[]).unwrap(), Settings::default());
        for pair in [
            ("durabilty", "local"),
            ("cacheWhole", "yes"),
            ("durability", ""),
            ("fsType", "xfs"),
            ("iopsMax", "0"),
            ("iopsMax", "1.5k"),
            ("iopsMax", "99999999999999Gi"),
            ("bytesPerSecondMax", "1k"),
            ("burstMs", "10"),
        ] {
            let error = settings(&[pair]).unwrap_err();
            assert!(
                error.code() == Code::InvalidArgument && error.message().contains(pair.0),
                "{error}"
            );
        }
    }

    #[test]
    fn a_size_is_whole_pages_within_the_range() {
        let size = |required_bytes, limit_bytes, bytes_min| {
            Sizes::parse(Some(Capacity {
                required_bytes,
                limit_bytes,
            }))
            .and_then(|it| it.of_new(bytes_min))
            .map_err(|it| it.code())
        };
        assert_eq!(size(0, 0, 4096), Ok(1 << 30));
        assert_eq!(size(0, 10_000, 4096), Ok(8192));
        assert_eq!(size(1_000_000_000, 0, 4096), Ok(1_000_001_536));
        assert_eq!(size(200 << 20, 0, 300 << 20), Ok(300 << 20));
        assert_eq!(size(200 << 20, 200 << 20, 300 << 20), Err(Code::OutOfRange));
        assert_eq!(size(i64::MAX, 0, 4096), Err(Code::OutOfRange));
        assert_eq!(size(-1, 0, 4096), Err(Code::InvalidArgument));
        assert_eq!(size(2, 1, 4096), Err(Code::InvalidArgument));
    }
}
