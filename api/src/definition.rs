//! A VM's complete definition: its [`VmSpec`], plus its network and guest settings. Pure.
//!
//! Users write both in one table. Responses keep them apart, because released clients reject unknown fields in a spec.

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU32};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::{Name, VmSpec, WrittenVm};

/// The settings are replicated to every node and kept in memory.
const SETTINGS_BYTES_MAX: usize = 64 << 10;
/// The PCI devices that one guest can get. Their ports share one slot.
pub const PCI_DEVICES_MAX: u32 = 8;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "WrittenVm")]
pub struct VmDefinition {
    #[serde(flatten)]
    pub spec: VmSpec,
    #[serde(flatten)]
    pub settings: Box<VmSettings>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct VmSettings {
    /// By default the VM gets user-mode networking.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<Name>,
    /// The limit in each direction, in Mbit/s.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub bandwidth_mbit: Option<NonZeroU32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<Name>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ssh_keys: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_data: Option<String>,
    /// Replaces the entrypoint of an OCI image, or gives the `base` image one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthCheck>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub firmware: Option<Firmware>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_model: Option<String>,
    /// QEMU by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hypervisor: Option<crate::platform::Vmm>,
    /// Restricts the VM to `x86_64` or `aarch64` nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    /// The Nix store path of a microvm.nix runner. The spec's `kernel` is then its `bin/microvm-run`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runner: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shares: Vec<Share>,
    /// The class of the VM's disks, except for volumes that have their own: `glidefs` or `replicated`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_class: Option<crate::storage::Class>,
    /// `store`, if the class is `replicated` and flushes wait for the object store. `storage_class = "durable"` sets both.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_pool: Option<Name>,
    /// Environment variables whose values are these secrets.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, Name>,
    /// When the VM may restart elsewhere after its node has failed. The default is `auto`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<crate::failover::Failover>,
    /// Replaces the `CMD` of an OCI image, and keeps its `ENTRYPOINT`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// Replaces the `USER` of an OCI image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The default is `on-failure`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart: Option<crate::workload::RestartPolicy>,
    /// The disk that the guest mounts at each path. An empty disk is formatted and filled from that path first.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub mounts: BTreeMap<String, Name>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub udp_ports: Vec<crate::model::Port>,
    /// A change applies at once, without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress: Option<Box<crate::egress::Egress>>,
    /// How many of its node's PCI devices the VM gets, by their name in the node's `[devices]` table.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<Name, u32>,
    /// The secret that each file in `/run/secrets` holds. That directory is a tmpfs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secret_files: BTreeMap<String, Name>,
    /// The TCP ports that the nodes open only on a loopback address, such as `{ 8080 = "127.0.0.1" }`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub listen_on: BTreeMap<String, std::net::IpAddr>,
    /// The VM's node keeps all data of its disks cached, so that reads do not wait for the object store.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cache_whole: bool,
    /// For a VM from a flake: how it boots and why, then each option of the flake that does not apply.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub flake_notes: Vec<String>,
    /// Only for the template of a deployment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Box<crate::deployment::Autoscale>>,
}

/// A directory that the guest mounts over virtiofs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Share {
    /// An absolute path on the node.
    pub source: String,
    /// The mount point in the guest.
    pub target: String,
    #[serde(default)]
    pub read_only: bool,
}

impl Share {
    /// The `cephfs` volume, unless the source is a host directory.
    pub fn volume(&self) -> Option<Name> {
        self.source
            .strip_prefix(crate::storage::SHARE_PREFIX)?
            .parse()
            .ok()
    }
    fn is_valid(&self) -> bool {
        let is_path = |it: &str| it.starts_with('/') && !it.contains(char::is_control);
        is_path(&self.target)
            && self.target != "/"
            && (is_path(&self.source) || self.volume().is_some())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Firmware {
    #[default]
    Bios,
    Uefi,
}

/// Connects to `port`, requests `path` on it, or runs `command`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct HealthCheck {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u16>)]
    pub port: Option<NonZeroU16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    pub interval_s: u32,
    pub timeout_s: u32,
    /// Consecutive failures after which a ready VM is unhealthy.
    pub failures: u32,
    /// Reboot the VM when it becomes unhealthy.
    pub restart: bool,
}

impl Default for HealthCheck {
    fn default() -> Self {
        Self {
            port: None,
            path: None,
            command: Vec::new(),
            interval_s: 5,
            timeout_s: 5,
            failures: 3,
            restart: false,
        }
    }
}

/// The result of a VM's health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// The check has not passed since the VM started.
    #[default]
    Starting,
    Ready,
    Unhealthy,
}

/// The virtual hardware that a VM booted with. A migration or resume recreates exactly this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Hardware {
    pub machine_type: String,
    pub cpu_model: String,
    pub firmware: Firmware,
    pub has_cloud_init_drive: bool,
}

impl From<VmSpec> for VmDefinition {
    fn from(spec: VmSpec) -> Self {
        Self {
            spec,
            settings: Box::default(),
        }
    }
}

impl VmDefinition {
    /// Like [`VmSpec::fork`], with the settings of this VM that a copy can share.
    pub fn fork(&self, name: &Name, snapshot: Option<&str>) -> Result<Self, crate::model::Invalid> {
        let mut fork = Self {
            spec: self.spec.fork(name, snapshot)?,
            settings: self.settings.clone(),
        };
        fork.settings.udp_ports.clear();
        fork.settings.listen_on.clear();
        fork.follow_renamed_disks(&self.spec);
        Ok(fork)
    }

    /// Points each mount at the disk that has the position of its disk in `old`.
    pub fn follow_renamed_disks(&mut self, old: &VmSpec) {
        for disk in self.settings.mounts.values_mut() {
            if let Some((_, new)) = old
                .disks
                .iter()
                .zip(&self.spec.disks)
                .find(|it| it.0.name == *disk)
            {
                disk.clone_from(&new.name);
            }
        }
    }

    /// Checks the limits that parsing enforces. Call it after changing a field.
    pub fn check(&self) -> Result<(), crate::model::Invalid> {
        let Self { spec, settings } = self;
        spec.check()?;
        let checked = settings
            .check()
            .and(settings.check_hypervisor(spec))
            .and(settings.check_mounts(spec))
            .and(settings.check_udp_ports())
            .and(settings.check_listen_on())
            .and(settings.check_secret_files())
            .and(
                settings
                    .egress
                    .iter()
                    .try_for_each(|it| it.check().map_err(|why| ("egress", why))),
            );
        checked.map_err(|(field, must)| {
            crate::model::Invalid::new(format_args!("VM `{}`: {field}", spec.name), must)
        })
    }
}

impl VmSettings {
    /// The class that was chosen for the VM's disks, if any.
    pub fn backing(&self) -> Option<crate::storage::Backing> {
        Some(crate::storage::Backing {
            class: self.storage_class?,
            pool: self.storage_pool.clone(),
        })
    }

    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Whether a running guest could have either of them.
    pub fn boots_like(&self, other: &Self) -> bool {
        *self
            == Self {
                egress: self.egress.clone(),
                udp_ports: self.udp_ports.clone(),
                listen_on: self.listen_on.clone(),
                flake_notes: self.flake_notes.clone(),
                ..other.clone()
            }
    }

    /// Whether a setting reaches the guest on the cloud-init drive.
    pub fn configures_guest(&self) -> bool {
        self.hostname.is_some()
            || self.user_data.is_some()
            || !self.shares.is_empty()
            || self.used_secrets().next().is_some()
            || self.user.is_some()
            || self.needs_current_init()
            || !(self.ssh_keys.is_empty() && self.command.is_empty() && self.env.is_empty())
    }

    pub fn is_from_flake(&self) -> bool {
        self.runner.is_some() || !self.flake_notes.is_empty()
    }

    /// Refuses the settings that a guest would ignore if it boots from the image of a flake.
    pub fn check_for_flake(&self) -> Result<(), &'static str> {
        let others = Self {
            hostname: None,
            mounts: BTreeMap::new(),
            secret_files: BTreeMap::new(),
            ..self.clone()
        };
        if others.configures_guest() {
            return Err(
                "a flake's guest ignores ssh_keys, user_data, command, args, env, secrets, user, restart and shares; set these in its NixOS configuration, and use `secret_files` for secrets",
            );
        }
        Ok(())
    }

    /// Whether the init script of an image from version 0.2.0 would ignore a setting.
    pub fn needs_current_init(&self) -> bool {
        !self.args.is_empty() || !self.mounts.is_empty() || self.restart.is_some()
    }

    fn check_mounts(&self, spec: &VmSpec) -> Result<(), Violation> {
        let is_path = |it: &str| {
            let mut names = it.split('/');
            names.next() == Some("")
                && it.len() > 1
                && it.len() <= 1024
                && !it.contains(char::is_control)
                && !matches!(
                    it.split('/').nth(1),
                    Some("dev" | "proc" | "sys" | ".blixard")
                )
                && !["/run", "/run/blixard"].contains(&it)
                && names.all(|it| !matches!(it, "" | "." | ".."))
        };
        require(
            self.mounts
                .keys()
                .all(|it| is_path(it) && self.shares.iter().all(|share| share.target != *it)),
            "mounts",
            "each path must be absolute and normalized, such as /var/lib/data, and not a share, /run, or in /dev, /proc or /sys",
        )?;
        let mounted = spec
            .disks
            .iter()
            .skip(1)
            .filter(|disk| self.mounts.values().any(|it| *it == disk.name));
        require(
            mounted.count() == self.mounts.len(),
            "mounts",
            "each must name a different one of the VM's `disks`, and not the first",
        )
    }

    /// A `VOLUME` of the image that is on the root disk.
    pub fn unmounted_volume(&self, image: &crate::image::Image) -> Option<String> {
        let mounted = || {
            self.mounts
                .keys()
                .chain(self.shares.iter().map(|it| &it.target))
        };
        // A disk may also be mounted below it, where the program keeps its data.
        let overlaps = |a: &str, b: &str| {
            std::path::Path::new(a).starts_with(b) || std::path::Path::new(b).starts_with(a)
        };
        image
            .volumes()
            .find(|path| !mounted().any(|it| overlaps(path, it)))
    }

    /// The secrets of its variables and files.
    pub fn used_secrets(&self) -> impl Iterator<Item = &Name> {
        self.secrets.values().chain(self.secret_files.values())
    }

    fn check_secret_files(&self) -> Result<(), Violation> {
        // The files travel on a FAT filesystem, which ignores case and trailing dots.
        let is_file = |name: &str| {
            (1..=64).contains(&name.len())
                && !name.starts_with('.')
                && !name.ends_with('.')
                && name
                    .bytes()
                    .all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-'))
        };
        require(
            self.secret_files.len() <= 32 && self.secret_files.keys().all(|it| is_file(it)),
            "secret_files",
            "use at most 32, each with a file name in /run/secrets such as db_password: lowercase letters, digits, `.`, `_` and `-`",
        )
    }

    fn check_listen_on(&self) -> Result<(), Violation> {
        let is_port = |text: &str| {
            text.parse::<NonZeroU16>()
                .is_ok_and(|it| it.to_string() == text)
        };
        require(
            self.listen_on
                .iter()
                .all(|(port, address)| is_port(port) && address.is_loopback()),
            "listen_on",
            "each must give a port a loopback address, such as { 8080 = \"127.0.0.1\" }; for another address, set `ports_on` on the nodes",
        )
    }

    fn check_udp_ports(&self) -> Result<(), Violation> {
        let distinct =
            std::collections::BTreeSet::from_iter(self.udp_ports.iter().map(|it| it.listen));
        require(
            self.udp_ports.len() <= 64 && distinct.len() == self.udp_ports.len(),
            "udp_ports",
            "use at most 64, each with its own `listen`",
        )?;
        require(
            self.udp_ports.is_empty() || self.network.is_some() || !self.uses_runner_driver(),
            "udp_ports",
            "need a named network, unless the VM runs on QEMU without a flake's runner",
        )
    }

    pub(crate) fn check(&self) -> Result<(), Violation> {
        require(
            serde_json::to_vec(self).is_ok_and(|it| it.len() <= SETTINGS_BYTES_MAX),
            "user_data, ssh_keys and env",
            "must total at most 64 KiB",
        )?;
        require(
            self.network.is_some() || self.bandwidth_mbit.is_none(),
            "bandwidth_mbit",
            "requires a network",
        )?;

        require(
            self.storage_class.is_none_or(|it| it.is_glidefs()),
            "storage_class",
            "must be glidefs, durable or replicated; for rbd, attach a volume or use `blixard volume move`",
        )?;
        require(
            self.storage_pool.is_none() || self.backing().is_some_and(|it| it.is_durable()),
            "storage_pool",
            "must be `store`, with the class replicated; or set `storage_class = \"durable\"` instead",
        )?;
        require(
            self.env
                .keys()
                .chain(self.secrets.keys())
                .all(|it| !it.is_empty() && !it.contains(['=', '\0'])),
            "env",
            "a name must not be empty or contain `=`",
        )?;
        require(
            self.command
                .iter()
                .chain(&self.args)
                .chain(self.env.values())
                .all(|it| !it.contains('\0')),
            "command and env",
            "must not contain a NUL character",
        )?;
        require(
            self.hostname
                .as_ref()
                .is_none_or(|it| it.qualifier().is_none()),
            "hostname",
            "must not contain `_`",
        )?;
        let is_word = |text: &str| {
            (1..64).contains(&text.len())
                && text
                    .chars()
                    .all(|it| it.is_ascii_alphanumeric() || "._-".contains(it))
        };
        require(
            self.machine_type
                .as_deref()
                .is_none_or(|it| is_word(it) && it.starts_with("pc-q35-")),
            "machine_type",
            "must be a versioned q35 type, such as pc-q35-7.2",
        )?;
        require(
            self.cpu_model
                .as_deref()
                .is_none_or(|it| is_word(it) && it != "help"),
            "cpu_model",
            "must be a name from `qemu-system-x86_64 -cpu help`",
        )?;
        self.health.as_ref().map_or(Ok(()), HealthCheck::check)
    }

    pub(crate) fn check_hypervisor(&self, spec: &VmSpec) -> Result<(), Violation> {
        require(
            self.shares.len() <= 8 && self.shares.iter().all(Share::is_valid),
            "shares",
            "use at most 8, each with an absolute `target`, and an absolute path or volume:NAME as its `source`",
        )?;
        require(
            self.shares.is_empty() || self.vmm().has_virtiofs(),
            "shares",
            "firecracker and kvmtool have no virtiofs; choose another hypervisor",
        )?;
        require(
            self.runner
                .as_deref()
                .is_none_or(crate::platform::is_store_path),
            "runner",
            "must be a Nix store path",
        )?;
        require(
            self.architecture
                .as_deref()
                .is_none_or(|it| ["x86_64", "aarch64"].contains(&it)),
            "architecture",
            "must be x86_64 or aarch64",
        )?;
        require(
            self.suspend_obstacle().is_none()
                || spec
                    .idle
                    .is_none_or(|it| it.then == crate::model::Rest::Sleep),
            "idle",
            "this VM cannot suspend; set `then = \"sleep\"`",
        )?;
        require(
            self.devices
                .values()
                .all(|it| (1..=PCI_DEVICES_MAX).contains(it))
                && self.devices.values().sum::<u32>() <= PCI_DEVICES_MAX,
            "devices",
            "each count must be at least 1, and the total at most 8",
        )?;
        if !self.uses_runner_driver() {
            return Ok(());
        }
        require(
            self.devices.is_empty(),
            "devices",
            "need QEMU without a flake's runner",
        )?;
        require(
            spec.cpus <= self.vmm().cpus_max(),
            "cpus",
            "firecracker allows at most 32, and the other hypervisors 254",
        )?;
        require(
            self.firmware.is_none() && self.machine_type.is_none() && self.cpu_model.is_none(),
            "firmware, machine_type and cpu_model",
            "apply only to QEMU without a flake's runner",
        )?;
        let ignored = Self {
            shares: Vec::new(),
            ..self.clone()
        };
        require(
            self.runner.is_none() || !ignored.configures_guest(),
            "hostname, ssh_keys, user_data, command, env, mounts and secrets",
            "set these in the flake's NixOS configuration",
        )
    }
}

impl HealthCheck {
    fn check(&self) -> Result<(), Violation> {
        require(
            self.port.is_some() == self.command.is_empty(),
            "health",
            "set either `port` or `command`",
        )?;
        require(
            self.path
                .as_deref()
                .is_none_or(|it| self.port.is_some() && crate::network::is_url_path(it)),
            "health.path",
            "needs a `port`, and must be a URL path such as /healthz",
        )?;
        require(
            [self.interval_s, self.timeout_s, self.failures]
                .iter()
                .all(|it| (1..=3600).contains(it)),
            "health",
            "`interval_s`, `timeout_s` and `failures` must be 1 to 3600",
        )
    }
}

/// A field, and the requirement that it violates.
pub(crate) type Violation = (&'static str, &'static str);

pub(crate) fn require(
    holds: bool,
    field: &'static str,
    must: &'static str,
) -> Result<(), Violation> {
    holds.then_some(()).ok_or((field, must))
}

/// Whether the text is one line of an `authorized_keys` file.
pub fn is_public_key(text: &str) -> bool {
    // Every key starts with the 32-bit length of its type name, which is `AAAA` in Base64.
    !text.trim().contains(['\n', '\r'])
        && text
            .split_whitespace()
            .skip(1)
            .any(|it| it.starts_with("AAAA"))
}

impl utoipa::PartialSchema for VmDefinition {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        WrittenVm::schema()
    }
}

impl ToSchema for VmDefinition {
    fn schemas(all: &mut Vec<(String, utoipa::openapi::RefOr<utoipa::openapi::Schema>)>) {
        WrittenVm::schemas(all);
    }
}
