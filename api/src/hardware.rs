//! The machine types and CPUs that a node can provide.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::definition::Hardware;
use crate::model::Name;

/// A message names at most this many CPU features.
const NAMED_MAX: usize = 5;

/// What a node's QEMU reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Abilities {
    pub machine_types: BTreeSet<String>,
    pub deprecated_machine_types: BTreeSet<String>,
    pub cpu: Cpu,
    /// The features that this QEMU knows and the CPU lacks. One that QEMU has dropped stops no VM.
    pub missing_features: BTreeSet<String>,
    /// The named models that the CPU can provide in full.
    pub cpu_models: BTreeSet<String>,
    /// How many PCI devices of each name the node can pass through.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<Name, u32>,
}

/// The CPU that the model `host` gives a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Cpu {
    /// `None` without KVM.
    pub vendor: Option<String>,
    pub features: BTreeSet<String>,
}

impl Abilities {
    /// `cpu_model` may end with features, as in `EPYC,+aes`.
    pub fn lacks_model(&self, cpu_model: &str) -> Option<String> {
        let model = cpu_model
            .split(',')
            .next()
            .filter(|it| !Self::is_pass_through(it))?;
        (self.cpu.vendor.is_some() && !self.cpu_models.contains(model))
            .then(|| format!("its CPU cannot provide the model {model}"))
    }

    pub fn lacks_machine_type(&self, machine_type: &str) -> Option<String> {
        let machine_type = machine_type.split(',').next()?;
        (!self.machine_types.contains(machine_type))
            .then(|| format!("its QEMU lacks the machine type {machine_type}"))
    }

    pub fn lacks_cpu(&self, seen: &Cpu, hardware: &Hardware) -> Option<String> {
        let kind = |it: &Cpu| it.vendor.clone().unwrap_or("emulated".to_owned());
        if seen.vendor != self.cpu.vendor {
            return Some(format!(
                "its CPU is {}, and the VM booted on one that is {}",
                kind(&self.cpu),
                kind(seen)
            ));
        }
        let missing = seen
            .features
            .intersection(&self.missing_features)
            .take(NAMED_MAX);
        let missing = Vec::from_iter(missing.map(String::as_str)).join(", ");
        let has_seen_all = hardware
            .cpu_model
            .split(',')
            .next()
            .is_some_and(Self::is_pass_through);
        (has_seen_all && !missing.is_empty())
            .then(|| format!("its CPU lacks features that the VM has seen, such as {missing}"))
    }

    /// The model that shows a guest no more than the CPU that it booted on, so that it can return there.
    pub fn model_as_seen(&self, seen: &Cpu, cpu_model: &str) -> String {
        let is_named = !cpu_model
            .split(',')
            .next()
            .is_some_and(Self::is_pass_through);
        let unseen = self.cpu.features.difference(&seen.features);
        let unseen = unseen.filter(|_| !is_named);
        unseen.fold(cpu_model.to_owned(), |model, it| {
            format!("{model},{it}=off")
        })
    }

    /// Whether the model shows the guest all that the host's CPU has.
    pub fn is_pass_through(model: &str) -> bool {
        matches!(model, "host" | "max")
    }
}

/// The address of a PCI function, such as `0000:01:00.0`. It may be written as `lspci` prints it, without the domain.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct PciAddress(String);

impl PciAddress {
    /// The name of its directory in sysfs.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for PciAddress {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let domain = if text.len() == "01:00.0".len() {
            "0000:"
        } else {
            ""
        };
        let address = format!("{domain}{}", text.to_ascii_lowercase());
        let shape = address.replace(|it: char| it.is_ascii_hexdigit(), "0");
        match shape == "0000:00:00.0" {
            true => Ok(Self(address)),
            false => Err(format!(
                "`{text}` is not a PCI address such as 0000:01:00.0; see `lspci -D`"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(features: &[&str]) -> Cpu {
        Cpu {
            vendor: None,
            features: features.iter().map(|it| (*it).to_owned()).collect(),
        }
    }

    #[test]
    fn a_guest_on_a_newer_cpu_sees_only_the_features_that_it_booted_with() {
        let newer = Abilities {
            cpu: cpu(&["aes", "avx2", "avx512f"]),
            ..Abilities::default()
        };
        let older = cpu(&["aes"]);
        assert_eq!(
            newer.model_as_seen(&older, "host"),
            "host,avx2=off,avx512f=off"
        );
        assert_eq!(newer.model_as_seen(&newer.cpu, "host"), "host");
        assert_eq!(newer.model_as_seen(&older, "EPYC,+aes"), "EPYC,+aes");
    }
}
