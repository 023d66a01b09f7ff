//! The machine types and CPUs that a node can provide.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::definition::Hardware;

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

    /// Whether the model shows the guest all that the host's CPU has.
    pub fn is_pass_through(model: &str) -> bool {
        matches!(model, "host" | "max")
    }
}
