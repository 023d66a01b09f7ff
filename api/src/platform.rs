//! Hypervisors, what each one supports, and what a node offers.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::definition::VmSettings;

/// A hypervisor, named as in microvm.nix.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Vmm {
    #[default]
    Qemu,
    Firecracker,
    CloudHypervisor,
    Crosvm,
    Kvmtool,
    Stratovirt,
    Alioth,
}

/// A host facility that some VMs need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Feature {
    Kvm,
    Nix,
    Runner,
    UserNetwork,
    Virtiofs,
    Vsock,
}

/// What a node found on its host when it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Platform {
    pub architecture: String,
    pub hypervisors: BTreeSet<Vmm>,
    pub features: BTreeSet<Feature>,
}

impl Vmm {
    pub const ALL: [Self; 7] = [
        Self::Qemu,
        Self::Firecracker,
        Self::CloudHypervisor,
        Self::Crosvm,
        Self::Kvmtool,
        Self::Stratovirt,
        Self::Alioth,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Qemu => "qemu",
            Self::Firecracker => "firecracker",
            Self::CloudHypervisor => "cloud-hypervisor",
            Self::Crosvm => "crosvm",
            Self::Kvmtool => "kvmtool",
            Self::Stratovirt => "stratovirt",
            Self::Alioth => "alioth",
        }
    }

    /// The usual name of its executable.
    pub fn program(self) -> &'static str {
        match self {
            Self::Qemu => "qemu-system-x86_64",
            Self::Kvmtool => "lkvm",
            other => other.name(),
        }
    }

    pub fn cpus_max(self) -> u32 {
        match self {
            Self::Qemu => 255,
            Self::Firecracker => 32,
            _ => 254,
        }
    }

    pub(crate) fn has_virtiofs(self) -> bool {
        !matches!(self, Self::Firecracker | Self::Kvmtool)
    }
}

impl fmt::Display for Vmm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Vmm {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let name = text.to_lowercase().replace(['_', ' '], "-");
        Self::ALL
            .into_iter()
            .find(|it| it.name() == name || it.program() == name)
            .ok_or_else(|| format!("use one of {}", Self::ALL.map(Self::name).join(", ")))
    }
}

impl Feature {
    /// Says that a node lacks the feature, and how to add it.
    pub fn advice(self) -> &'static str {
        match self {
            Self::Kvm => "KVM is unavailable; enable virtualization and load the kvm module",
            Self::Vsock => "this hypervisor needs /dev/vhost-vsock; load the vhost_vsock module",
            Self::Nix => "`nix` is not on PATH; install Nix",
            Self::Runner => {
                "microvm.nix VMs and hypervisors other than QEMU need blixardd to run as root, and util-linux"
            }
            Self::UserNetwork => {
                "`slirp4netns` is not on PATH; install it, or put the VM on a named network"
            }
            Self::Virtiofs => "`virtiofsd` was not found; install it",
        }
    }
}

impl Platform {
    /// Why this node cannot run a VM with these settings.
    pub fn obstacle(&self, vm: &VmSettings) -> Option<String> {
        if let Some(wanted) = vm
            .architecture
            .as_ref()
            .filter(|it| **it != self.architecture)
        {
            return Some(format!(
                "its architecture is {}, not {wanted}",
                self.architecture
            ));
        }
        let needs = [
            (Feature::Kvm, vm.vmm() != Vmm::Qemu),
            (Feature::Runner, vm.uses_runner_driver()),
            (
                Feature::Vsock,
                !matches!(
                    vm.vmm(),
                    Vmm::Qemu | Vmm::Firecracker | Vmm::CloudHypervisor
                ),
            ),
            (Feature::Nix, vm.runner.is_some()),
            (
                Feature::UserNetwork,
                vm.uses_runner_driver() && vm.network.is_none(),
            ),
            (Feature::Virtiofs, !vm.shares.is_empty()),
        ];
        if let Some((feature, _)) = needs
            .iter()
            .find(|(it, is_needed)| *is_needed && !self.features.contains(it))
        {
            return Some(feature.advice().to_owned());
        }
        // A runner's closure includes its hypervisor.
        let missing = vm
            .hypervisor
            .filter(|it| vm.runner.is_none() && !self.hypervisors.contains(it))?;
        Some(format!(
            "`{}` is not on PATH or is too old; install it and restart blixardd",
            missing.program()
        ))
    }
}

impl VmSettings {
    pub fn vmm(&self) -> Vmm {
        self.hypervisor.unwrap_or_default()
    }

    /// Whether the VM runs under a supervisor process instead of the QEMU driver.
    pub fn uses_runner_driver(&self) -> bool {
        self.runner.is_some() || self.vmm() != Vmm::Qemu
    }

    /// Why the VM's memory cannot be saved.
    pub fn suspend_obstacle(&self) -> Option<String> {
        self.memory_obstacle(&[Vmm::Qemu, Vmm::Firecracker, Vmm::CloudHypervisor])
            .map(|it| format!("{it} cannot suspend; use `blixard vm sleep`"))
    }

    pub fn migration_obstacle(&self) -> Option<String> {
        self.memory_obstacle(&[Vmm::Qemu, Vmm::CloudHypervisor])
            .map(|it| {
                format!("{it} cannot migrate live; drain its node and run `blixard vm restart`")
            })
    }

    fn memory_obstacle(&self, capable: &[Vmm]) -> Option<String> {
        if self.runner.is_some() {
            Some("a VM with a microvm.nix runner".to_owned())
        } else if !self.shares.is_empty() {
            Some("a VM with shares".to_owned())
        } else if !self.devices.is_empty() {
            Some("a VM with PCI devices".to_owned())
        } else {
            (!capable.contains(&self.vmm())).then(|| format!("a VM on {}", self.vmm()))
        }
    }
}

/// Whether the text is exactly `/nix/store/HASH-NAME`, and not a derivation, which Nix would build.
pub fn is_store_path(text: &str) -> bool {
    let parts = text
        .strip_prefix("/nix/store/")
        .and_then(|it| it.split_once('-'));
    parts.is_some_and(|(hash, name)| {
        hash.len() == 32
            && !name.ends_with(".drv")
            && hash
                .chars()
                .chain(name.chars())
                .all(|it| it.is_ascii_alphanumeric() || "+-._?=".contains(it))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_node_names_what_it_lacks() {
        let node = Platform {
            architecture: "x86_64".into(),
            hypervisors: [Vmm::Alioth].into(),
            features: [Feature::Kvm, Feature::Runner, Feature::Nix, Feature::Vsock].into(),
        };
        for (settings, lacks) in [
            (json!({"hypervisor": "alioth", "network": "a"}), None),
            (
                json!({"hypervisor": "kvmtool", "network": "a", "runner": "r"}),
                None,
            ),
            (
                json!({"hypervisor": "kvmtool", "network": "a"}),
                Some("lkvm"),
            ),
            (json!({"hypervisor": "alioth"}), Some("slirp4netns")),
            (json!({"architecture": "aarch64"}), Some("not aarch64")),
            (
                json!({"shares": [{"source": "/a", "target": "/a"}]}),
                Some("virtiofsd"),
            ),
        ] {
            let why = node.obstacle(&serde_json::from_value(settings).unwrap());
            assert_eq!(why.is_some(), lacks.is_some(), "{why:?}");
            assert!(why.unwrap_or_default().contains(lacks.unwrap_or_default()));
        }
    }

    #[test]
    fn only_an_output_path_is_a_store_path() {
        let path = format!("/nix/store/{}-microvm-qemu-web", "a".repeat(32));
        assert!(is_store_path(&path));
        for suffix in ["/../..", ".drv", " --impure", "!out"] {
            assert!(!is_store_path(&format!("{path}{suffix}")));
        }
    }
}
