//! The cluster's domain types, validated when parsed. Pure.
//!
//! Limits may be relaxed but never tightened, because existing Raft logs must stay readable.

mod fork;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::{NonZeroU16, NonZeroU32, NonZeroU64};
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::definition::{Firmware, HealthCheck, VmDefinition, VmSettings};
use crate::image::{FROM_PREFIX, ImageRef};

const NAME_CHARS_MAX: usize = 63;
const CPUS_MAX: u32 = 1024;
const MEMORY_MB_MIN: u64 = 16;
const MEMORY_MB_MAX: u64 = 64 << 20;
const DISKS_MAX: usize = 16;
const DISK_GB_MAX: f64 = 1_048_576.0;
pub const COMMAND_LINE_CHARS_MAX: usize = 2000;
const PORTS_MAX: usize = 64;
const IDLE_SECONDS_MIN: u32 = 5;
/// Default grace period for a guest shutdown.
pub const STOP_WAIT_S: u32 = 30;
const STOP_WAIT_S_MAX: u32 = 24 * 60 * 60;

/// A validation error: the offending value and the requirement it violates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {must}")]
pub struct Invalid {
    what: String,
    must: &'static str,
}

impl Invalid {
    pub(crate) fn new(what: impl fmt::Display, must: &'static str) -> Self {
        let what = what.to_string();
        Self { what, must }
    }
}

/// The name of a resource or node, or a resource's key (`NAMESPACE__NAME`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "String", into = "String")]
pub struct Name(pub(crate) String);

impl Name {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name of the volume for this VM's saved memory. It cannot collide with a valid disk name.
    pub fn of_memory(&self) -> Self {
        let name = format!("{self}.memory");
        if name.len() <= NAME_CHARS_MAX {
            return Self(name);
        }
        // GlideFS rejects longer names.
        let hash = blake3::hash(self.0.as_bytes()).to_hex();
        Self(format!("{}.memory", &hash[..32]))
    }

    /// The default export of this disk. A key can be too long for GlideFS.
    #[must_use]
    pub fn as_export(&self) -> Self {
        match self.0.len() > NAME_CHARS_MAX && self.qualifier().is_some() {
            true => self.numbered(0),
            false => self.clone(),
        }
    }

    /// An export name for this disk, for when its own name is taken. It cannot collide with a valid disk name.
    #[must_use]
    pub fn numbered(&self, number: u64) -> Self {
        let name = format!("{self}.{number}");
        if name.len() <= NAME_CHARS_MAX {
            return Self(name);
        }
        let hash = blake3::hash(self.0.as_bytes()).to_hex();
        Self(format!("{}.{number}", &hash[..32]))
    }
}

impl FromStr for Name {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let is_plain = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '-';
        let is_name = |text: &str| {
            (1..=NAME_CHARS_MAX).contains(&text.len())
                && text.chars().all(is_plain)
                && !text.starts_with('-')
                && !text.ends_with('-')
        };
        match text.splitn(2, crate::namespace::SEPARATOR).all(is_name) {
            true => Ok(Self(text.to_owned())),
            false => Err(Invalid::new(
                format_args!("invalid name `{text}`"),
                "use 1 to 63 of a-z, 0-9 and `-`, with no `-` at either end",
            )),
        }
    }
}

impl TryFrom<String> for Name {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse()
    }
}

impl From<Name> for String {
    fn from(name: Name) -> Self {
        name.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// A permanent node ID, generated randomly with the Raft log. A node that loses its log therefore becomes a new node
/// (protocol rule 39).
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    ToSchema,
)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Increases with every VM placement in the cluster. A request or state with a lower generation is stale.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
pub struct Generation(pub u64);

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A VM's resource request or a node's capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Resources {
    pub cpus: u32,
    pub memory_mb: u64,
}

/// A VM disk, backed by a GlideFS export.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "WrittenDisk")]
pub struct DiskSpec {
    pub name: Name,
    /// Size in GiB, used if the disk does not exist yet.
    pub size_gb: f64,
    /// The source to fork: `EXPORT`, `EXPORT@SNAPSHOT` or `image:NAME[:VERSION]`. By default the disk starts empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// `None` keeps the volume's existing limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<Limits>,
}

/// A disk's I/O rate limits. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub iops_max: Option<NonZeroU64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub bytes_per_s_max: Option<NonZeroU64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenDisk {
    name: Name,
    #[serde(default = "one")]
    size_gb: f64,
    from: Option<String>,
    limits: Option<Limits>,
}

fn one() -> f64 {
    1.0
}

impl TryFrom<WrittenDisk> for DiskSpec {
    type Error = Invalid;

    fn try_from(written: WrittenDisk) -> Result<Self, Invalid> {
        let WrittenDisk {
            name,
            size_gb,
            from,
            limits,
        } = written;
        if !(size_gb > 0.0 && size_gb <= DISK_GB_MAX) {
            let what = format_args!("disk `{name}`: size_gb = {size_gb}");
            return Err(Invalid::new(
                what,
                "must be more than 0 and at most 1048576 (1 PiB)",
            ));
        }
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "._-@".contains(it);
        if let Some(image) = from.as_ref().and_then(|it| it.strip_prefix(FROM_PREFIX)) {
            image.parse::<ImageRef>()?;
        } else if from
            .as_ref()
            .is_some_and(|it| it.is_empty() || !it.chars().all(is_plain))
        {
            let what = format_args!("disk `{name}`: from = {from:?}");
            return Err(Invalid::new(
                what,
                "must be EXPORT, EXPORT@SNAPSHOT or image:NAME; import a file with `blixard image import`",
            ));
        }
        Ok(Self {
            name,
            size_gb,
            from,
            limits,
        })
    }
}

impl DiskSpec {
    /// The image that `from` names, if any.
    pub fn image(&self) -> Option<ImageRef> {
        self.from.as_ref()?.strip_prefix(FROM_PREFIX)?.parse().ok()
    }

    /// Splits `from` into the source export and its optional snapshot.
    pub fn parent(&self) -> Option<(&str, Option<&str>)> {
        let from = self.from.as_deref()?;
        Some(match from.split_once('@') {
            Some((export, snapshot)) => (export, Some(snapshot)),
            None => (from, None),
        })
    }
}

/// Key-value labels of a node or VM, such as `zone = "a"`.
pub type Labels = BTreeMap<Name, Name>;

/// Kubernetes allows a prefix of 253 characters, a slash and a name of 63.
const LABEL_CHARS_MAX: usize = 317;

/// Reads labels, whose keys and values allow more characters than names do.
pub fn labels<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Labels, D::Error> {
    let parse = |text: String| {
        let is_plain = text
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || "-_./".contains(it));
        match is_plain && (1..=LABEL_CHARS_MAX).contains(&text.len()) {
            true => Ok(Name(text)),
            false => Err(serde::de::Error::custom(format!(
                "invalid label `{text}`: use 1 to {LABEL_CHARS_MAX} letters, digits, `-`, `_`, `.` and `/`"
            ))),
        }
    };
    let pairs = BTreeMap::<String, String>::deserialize(deserializer)?;
    pairs
        .into_iter()
        .map(|(key, value)| Ok((parse(key)?, parse(value)?)))
        .collect()
}

/// Whether a node at schema 5 can read this label.
pub fn is_plain_label(key: &Name, value: &Name) -> bool {
    [key, value]
        .iter()
        .all(|it| it.qualifier().is_none() && it.0.parse::<Name>().is_ok())
}

/// A VM's placement constraints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Place {
    /// Node selector: the node must have all of these labels.
    #[serde(deserialize_with = "labels", skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub on: Labels,
    /// Node taints that the VM tolerates.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub tolerates: BTreeSet<Name>,
    /// Preferred affinity: favors nodes with a VM that has all of these labels.
    #[serde(deserialize_with = "labels", skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub near: Labels,
    /// Required anti-affinity: excludes nodes with another VM that has all of these labels.
    #[serde(deserialize_with = "labels", skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub apart: Labels,
}

impl Place {
    fn is_anywhere(&self) -> bool {
        *self == Self::default()
    }
}

/// A port forwarded to a VM. An incoming connection wakes a sleeping VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Port {
    /// The port opened on every node.
    #[schema(value_type = u16)]
    pub listen: NonZeroU16,
    /// The guest port.
    #[schema(value_type = u16)]
    pub to: NonZeroU16,
}

/// The policy for an idle VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Idle {
    pub after_s: u32,
    #[serde(default)]
    pub then: Rest,
}

/// The action to take on an idle VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Rest {
    /// Save the VM's memory.
    #[default]
    Suspend,
    /// Shut the VM down.
    Sleep,
}

/// What a partitioned node does with a VM. The cluster restarts the VM elsewhere in either case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnPartition {
    /// Pause the VM before failover, so that only one instance runs at a time.
    #[default]
    Pause,
    /// Keep the VM running. Two instances run for a while, but only one can publish writes.
    Run,
}

impl OnPartition {
    fn is_pause(&self) -> bool {
        *self == Self::Pause
    }
}

/// A VM's desired configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "WrittenVm")]
pub struct VmSpec {
    pub name: Name,
    pub cpus: u32,
    pub memory_mb: u64,
    /// A path on the VM's node. If unset, the VM boots from its first disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub kernel: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub initrd: Option<PathBuf>,
    pub command_line: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// `None` keeps the VM running while idle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle: Option<Idle>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
    #[serde(default, skip_serializing_if = "Place::is_anywhere")]
    pub place: Place,
    #[serde(default, skip_serializing_if = "OnPartition::is_pause")]
    pub on_partition: OnPartition,
    /// Seconds the guest has to shut down before it is powered off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_wait_s: Option<u32>,
    pub disks: Vec<DiskSpec>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct WrittenVm {
    name: Name,
    #[schema(value_type = Option<String>)]
    image: Option<ImageRef>,
    #[serde(default = "one_cpu")]
    cpus: u32,
    #[serde(default = "some_memory")]
    memory_mb: u64,
    #[schema(value_type = Option<String>)]
    kernel: Option<PathBuf>,
    #[schema(value_type = Option<String>)]
    initrd: Option<PathBuf>,
    #[serde(default = "serial_console")]
    command_line: String,
    #[serde(default)]
    ports: Vec<Port>,
    idle: Option<Idle>,
    #[serde(default, deserialize_with = "labels")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    labels: Labels,
    #[serde(default)]
    place: Place,
    #[serde(default)]
    on_partition: OnPartition,
    stop_wait_s: Option<u32>,
    #[serde(default)]
    disks: Vec<DiskSpec>,
    network: Option<Name>,
    #[schema(value_type = Option<u32>)]
    bandwidth_mbit: Option<NonZeroU32>,
    hostname: Option<Name>,
    #[serde(default)]
    ssh_keys: Vec<String>,
    user_data: Option<String>,
    #[serde(default)]
    command: Vec<String>,
    #[serde(default)]
    env: BTreeMap<String, String>,
    health: Option<HealthCheck>,
    firmware: Option<Firmware>,
    machine_type: Option<String>,
    cpu_model: Option<String>,
    hypervisor: Option<crate::platform::Vmm>,
    architecture: Option<String>,
    runner: Option<String>,
    #[serde(default)]
    shares: Vec<crate::definition::Share>,
    storage_class: Option<String>,
    storage_pool: Option<Name>,
    #[serde(default)]
    secrets: BTreeMap<String, Name>,
    failover: Option<crate::failover::Failover>,
    #[serde(default)]
    args: Vec<String>,
    user: Option<String>,
    restart: Option<crate::workload::RestartPolicy>,
    #[serde(default)]
    mounts: BTreeMap<String, Name>,
    #[serde(default)]
    udp_ports: Vec<Port>,
    egress: Option<Box<crate::egress::Egress>>,
    #[serde(default)]
    devices: BTreeMap<Name, u32>,
    #[serde(default)]
    secret_files: BTreeMap<String, Name>,
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, String>)]
    listen_on: BTreeMap<String, std::net::IpAddr>,
    #[serde(default)]
    cache_whole: bool,
    #[serde(default)]
    flake_notes: Vec<String>,
    autoscale: Option<Box<crate::deployment::Autoscale>>,
}

impl WrittenVm {
    /// `image` is short for a first disk that has the VM's name and forks the image.
    fn expand_image(&mut self) -> Result<(), Invalid> {
        let Some(image) = self.image.take() else {
            return Ok(());
        };
        let mut root = match self.disks.iter().position(|it| it.name == self.name) {
            Some(index) => self.disks.remove(index),
            None => DiskSpec {
                name: self.name.clone(),
                size_gb: one(),
                from: None,
                limits: None,
            },
        };
        if root.from.replace(format!("{FROM_PREFIX}{image}")).is_some() {
            return Err(Invalid::new(
                format_args!("disk `{}`", root.name),
                "it forks the VM's image, so remove its `from`",
            ));
        }
        self.disks.insert(0, root);
        Ok(())
    }
}

fn one_cpu() -> u32 {
    1
}

fn some_memory() -> u64 {
    512
}

fn serial_console() -> String {
    "console=ttyS0".to_owned()
}

impl VmSpec {
    pub fn resources(&self) -> Resources {
        Resources {
            cpus: self.cpus,
            memory_mb: self.memory_mb,
        }
    }

    /// Whether both specs agree on all settings that take effect only at boot.
    pub fn boots_like(&self, other: &Self) -> bool {
        let disks = |spec: &Self| -> Vec<(Name, f64)> {
            spec.disks
                .iter()
                .map(|it| (it.name.clone(), it.size_gb))
                .collect()
        };
        self.resources() == other.resources()
            && disks(self) == disks(other)
            && (&self.kernel, &self.initrd, &self.command_line)
                == (&other.kernel, &other.initrd, &other.command_line)
    }
}

impl TryFrom<WrittenVm> for VmDefinition {
    type Error = Invalid;

    fn try_from(mut written: WrittenVm) -> Result<Self, Invalid> {
        written.expand_image()?;
        let spec = VmSpec {
            name: written.name,
            cpus: written.cpus,
            memory_mb: written.memory_mb,
            kernel: written
                .runner
                .as_ref()
                .map(|it| format!("{it}/bin/microvm-run").into())
                .or(written.kernel),
            initrd: written.initrd,
            command_line: written.command_line,
            ports: written.ports,
            idle: written.idle,
            labels: written.labels,
            place: written.place,
            on_partition: written.on_partition,
            stop_wait_s: written.stop_wait_s,
            disks: written.disks,
        };
        let (storage_class, storage_pool) =
            crate::storage::class_and_pool(written.storage_class.as_deref(), written.storage_pool)
                .map_err(|_unknown| {
                    Invalid::new("storage_class", "must be glidefs, durable or replicated")
                })?;
        let settings = Box::new(VmSettings {
            network: written.network,
            bandwidth_mbit: written.bandwidth_mbit,
            hostname: written.hostname,
            ssh_keys: written.ssh_keys,
            user_data: written.user_data,
            command: written.command,
            env: written.env,
            health: written.health,
            firmware: written.firmware,
            machine_type: written.machine_type,
            cpu_model: written.cpu_model,
            hypervisor: written.hypervisor,
            architecture: written.architecture,
            runner: written.runner,
            shares: written.shares,
            storage_class,
            storage_pool,
            secrets: written.secrets,
            failover: written.failover,
            args: written.args,
            user: written.user,
            restart: written.restart,
            mounts: written.mounts,
            udp_ports: written.udp_ports,
            egress: written.egress,
            devices: written.devices,
            secret_files: written.secret_files,
            listen_on: written.listen_on,
            cache_whole: written.cache_whole,
            flake_notes: written.flake_notes,
            autoscale: written.autoscale,
        });
        let definition = Self { spec, settings };
        definition.check().map(|()| definition)
    }
}

impl TryFrom<WrittenVm> for VmSpec {
    type Error = Invalid;

    fn try_from(written: WrittenVm) -> Result<Self, Invalid> {
        let VmDefinition { spec, settings } = written.try_into()?;
        match settings.is_default() {
            true => Ok(spec),
            false => Err(Invalid::new(
                format_args!("VM `{}`", spec.name),
                "network and guest settings need a `VmDefinition`",
            )),
        }
    }
}

impl VmSpec {
    /// Checks the limits that parsing enforces. Call it after changing a field.
    pub fn check(&self) -> Result<(), Invalid> {
        let name = &self.name;
        let wrong = |what: fmt::Arguments<'_>, must| {
            Err(Invalid::new(format_args!("VM `{name}`: {what}"), must))
        };
        if !(1..=CPUS_MAX).contains(&self.cpus) {
            return wrong(format_args!("cpus = {}", self.cpus), "must be 1 to 1024");
        }
        if !(MEMORY_MB_MIN..=MEMORY_MB_MAX).contains(&self.memory_mb) {
            let what = format_args!("memory_mb = {}", self.memory_mb);
            return wrong(what, "must be 16 to 67108864 (64 TiB)");
        }
        if self.initrd.is_some() && self.kernel.is_none() {
            return wrong(format_args!("initrd"), "requires a kernel");
        }
        if self.kernel.is_none() && self.disks.is_empty() {
            return wrong(
                format_args!("nothing to boot"),
                "add an image, a kernel or a disk",
            );
        }
        if self.command_line.len() > COMMAND_LINE_CHARS_MAX {
            return wrong(format_args!("command_line"), "use at most 2000 characters");
        }
        if self.disks.len() > DISKS_MAX {
            let what = format_args!("{} disks", self.disks.len());
            return wrong(what, "use at most 16");
        }
        if self.ports.len() > PORTS_MAX {
            let what = format_args!("{} ports", self.ports.len());
            return wrong(what, "use at most 64");
        }
        for (at, port) in self.ports.iter().enumerate() {
            let same = |it: &Port| it.listen == port.listen;
            if self.ports[..at].iter().any(same) {
                return wrong(
                    format_args!("duplicate listen = {}", port.listen),
                    "must be unique",
                );
            }
        }
        if let Some(idle) = self.idle.filter(|it| it.after_s < IDLE_SECONDS_MIN) {
            let what = format_args!("idle.after_s = {}", idle.after_s);
            return wrong(what, "must be 5 or more");
        }
        if let Some(wait) = self.stop_wait_s
            && !(1..=STOP_WAIT_S_MAX).contains(&wait)
        {
            return wrong(format_args!("stop_wait_s = {wait}"), "must be 1 to 86400");
        }
        for (at, disk) in self.disks.iter().enumerate() {
            if self.disks[..at].iter().any(|it| it.name == disk.name) {
                return wrong(format_args!("duplicate disk `{}`", disk.name), "rename it");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<VmSpec, String> {
        toml::from_str(text).map_err(|error| error.to_string())
    }

    #[test]
    fn a_machine_needs_a_name_and_something_to_boot() {
        let vm = read("name = \"web-1\"\ndisks = [{name = \"web-1\"}]").expect("enough is said");
        assert_eq!((vm.cpus, vm.memory_mb), (1, 512));
        assert_eq!(vm.disks[0].size_gb, 1.0);
        // The stored form round-trips.
        let stored = serde_json::to_string(&vm).expect("a document");
        assert_eq!(serde_json::from_str::<VmSpec>(&stored).expect("ours"), vm);
    }

    #[test]
    fn a_memory_has_a_name_that_is_short_and_nobody_elses() {
        let memory = |name: &str| name.parse::<Name>().expect("a name").of_memory().0;
        assert_eq!(memory("web"), "web.memory");
        let (one, other) = (memory(&"a".repeat(63)), memory(&"a".repeat(62)));
        assert!(one != other && one.len() <= NAME_CHARS_MAX, "{one}");
        assert!(one.parse::<Name>().is_err(), "a disk may have it");
    }

    #[test]
    fn what_cannot_be_is_named_with_what_it_must_be() {
        for (text, named) in [
            ("name = \"Web\"", "invalid name `Web`"),
            ("name = \"-a\"", "no `-` at either end"),
            ("name = \"a\"", "nothing to boot"),
            ("name = \"a\"\nkernel = \"/k\"\ncpus = 0", "cpus = 0"),
            ("name = \"a\"\nkernel = \"/k\"\nmemory_mb = 3", "16 to"),
            ("name = \"a\"\nkernel = \"/k\"\nmemroy_mb = 3", "memroy_mb"),
            ("name = \"a\"\ninitrd = \"/i\"", "requires a kernel"),
            (
                "name = \"a\"\nkernel = \"/k\"\nidle = {after_s = 0}",
                "idle.after_s = 0",
            ),
            (
                "name = \"a\"\nkernel = \"/k\"\nstop_wait_s = 0",
                "1 to 86400",
            ),
            (
                "name = \"a\"\nkernel = \"/k\"\nports = [{listen = 1, to = 0}]",
                "nonzero",
            ),
            (
                "name = \"a\"\ndisks = [{name = \"d\"}, {name = \"d\"}]",
                "duplicate disk `d`",
            ),
            (
                "name = \"a\"\ndisks = [{name = \"d\", size_gb = 0.0}]",
                "size_gb = 0",
            ),
            (
                "name = \"a\"\ndisks = [{name = \"d\", from = \"my golden\"}]",
                "EXPORT@SNAPSHOT",
            ),
        ] {
            let error = read(text).expect_err(text);
            assert!(error.contains(named), "{text}: {error}");
        }
    }
}
