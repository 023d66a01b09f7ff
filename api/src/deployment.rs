//! Replicated VMs with rolling updates.

use std::num::NonZeroU32;

use serde::ser::SerializeMap as _;
use serde::{Deserialize, Serialize, Serializer};
use utoipa::ToSchema;

use crate::definition::{VmDefinition, require};
use crate::model::{Invalid, Name};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "WrittenDeployment")]
pub struct DeploymentSpec {
    pub name: Name,
    pub replicas: u32,
    /// Updates and drains keep this many replicas ready. The default is all of them.
    pub min_available: Option<u32>,
    /// An update rolls back if a new replica is not ready in this time.
    #[schema(required = false)]
    pub timeout_s: u32,
    /// How long a replica finishes its requests after it stops getting new ones.
    #[schema(required = false)]
    pub drain_s: u32,
    /// Each replica gets its own disks, which are deleted with it.
    pub template: Box<VmDefinition>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct WrittenDeployment {
    name: Name,
    replicas: Option<u32>,
    min_available: Option<u32>,
    timeout_s: Option<u32>,
    drain_s: Option<u32>,
    template: serde_json::Map<String, serde_json::Value>,
    /// Stored in the template, because [`DeploymentSpec`] is released and cannot gain a field.
    autoscale: Option<Autoscale>,
}

/// Sets a deployment's `replicas` by its load. With both targets, the one that needs more replicas wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Autoscale {
    /// With 0, an idle deployment has no replica, and the next request starts one.
    #[serde(default = "default_min")]
    pub min: u32,
    pub max: u32,
    /// The concurrent requests and connections that one replica should get through its services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub requests: Option<NonZeroU32>,
    /// The share of its vCPUs that one replica should use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub cpu_percent: Option<NonZeroU32>,
    /// How long the load must stay lower before replicas are removed.
    #[serde(default = "default_scale_down_after_s")]
    pub scale_down_after_s: u32,
}

fn default_min() -> u32 {
    1
}

fn default_scale_down_after_s() -> u32 {
    300
}

impl Autoscale {
    fn check(&self, min_available: Option<u32>) -> Result<(), crate::definition::Violation> {
        require(
            (self.min.max(1)..=1000).contains(&self.max),
            "autoscale.max",
            "must be 1 to 1000, and at least `min`",
        )?;
        require(
            self.requests.or(self.cpu_percent).is_some()
                && self.cpu_percent.is_none_or(|it| it.get() <= 100),
            "autoscale",
            "needs a target: `requests`, or a `cpu_percent` of 1 to 100",
        )?;
        require(
            self.scale_down_after_s <= 86_400,
            "autoscale.scale_down_after_s",
            "must be at most 86400",
        )?;
        require(
            min_available <= Some(self.min),
            "min_available",
            "must be at most `autoscale.min`",
        )
    }
}

impl TryFrom<WrittenDeployment> for DeploymentSpec {
    type Error = String;

    fn try_from(mut it: WrittenDeployment) -> Result<Self, String> {
        let stored = it.template.get("autoscale").map(Autoscale::deserialize);
        if let (Some(rules), Some(Ok(other))) = (it.autoscale, stored)
            && rules != other
        {
            return Err(
                "`autoscale` and `template.autoscale` differ; send only one of them".to_owned(),
            );
        }
        it.template
            .insert("name".to_owned(), it.name.as_str().into());
        it.template.extend(
            it.autoscale
                .map(|it| ("autoscale".to_owned(), serde_json::json!(it))),
        );
        let template = serde_json::from_value(it.template.into())
            .map_err(|error| format!("template: {error}"))?;
        let spec = Self {
            name: it.name,
            replicas: it
                .replicas
                .unwrap_or(it.autoscale.map_or(1, |it| it.min.max(1))),
            min_available: it.min_available,
            timeout_s: it.timeout_s.unwrap_or(300),
            drain_s: it.drain_s.unwrap_or(5),
            template,
        };
        spec.check()
            .map_err(|(field, must)| format!("deployment `{}`: {field}: {must}", spec.name))?;
        Ok(spec)
    }
}

impl DeploymentSpec {
    pub fn autoscale(&self) -> Option<&Autoscale> {
        self.template.settings.autoscale.as_deref()
    }

    fn check(&self) -> Result<(), crate::definition::Violation> {
        self.autoscale()
            .iter()
            .try_for_each(|it| it.check(self.min_available))?;
        require(self.replicas <= 1000, "replicas", "must be at most 1000")?;
        require(
            self.min_available <= Some(self.replicas),
            "min_available",
            "must be at most `replicas`",
        )?;
        require(
            (1..=86_400).contains(&self.timeout_s) && self.drain_s <= 3600,
            "timeout_s and drain_s",
            "must be 1 to 86400, and at most 3600",
        )?;
        require(
            self.template.settings.health.is_some(),
            "template.health",
            "is required, because it gates updates",
        )?;
        require(
            self.template.spec.ports.is_empty() && self.template.settings.udp_ports.is_empty(),
            "template.ports",
            "replicas cannot share a port; use a service",
        )?;
        require(
            replica(&self.template, "000000").is_ok(),
            "name",
            "is too long to name replicas and their disks",
        )
    }
}

/// The VM `NAME-SUFFIX`, with disks that are named after it.
pub fn replica(template: &VmDefinition, suffix: &str) -> Result<VmDefinition, Invalid> {
    let name = format!("{}-{suffix}", template.spec.name).parse()?;
    // Nodes of every release must accept the same templates.
    template.spec.check_plain_disk_names(&name)?;
    let mut vm = template.fork(&name, None)?;
    for (disk, original) in vm.spec.disks.iter_mut().zip(&template.spec.disks) {
        disk.from.clone_from(&original.from);
    }
    Ok(vm)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Rollout {
    Progressing,
    Complete,
    RolledBack,
}

/// Its JSON also has the template's `autoscale` and `storage_class`, as a user writes them.
#[derive(Debug, Clone, PartialEq, Deserialize, ToSchema)]
pub struct DeploymentStatus {
    pub name: Name,
    pub spec: DeploymentSpec,
    pub rollout: Rollout,
    /// Why it rolled back or cannot add a replica.
    pub why: Option<String>,
    pub revision: u64,
    pub replicas: u32,
    pub ready: usize,
    /// Ready replicas of the current revision.
    pub updated: usize,
    pub vms: Vec<Name>,
    /// The template names an image without a version, and a newer one exists. Applying it again starts an update.
    pub has_newer_image: bool,
}

/// The added fields are outside `spec`, because a released client changes `spec.template.autoscale` and sends the spec back.
impl Serialize for DeploymentStatus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("name", &self.name)?;
        map.serialize_entry("spec", &self.spec)?;
        map.serialize_entry("rollout", &self.rollout)?;
        map.serialize_entry("why", &self.why)?;
        map.serialize_entry("revision", &self.revision)?;
        map.serialize_entry("replicas", &self.replicas)?;
        map.serialize_entry("ready", &self.ready)?;
        map.serialize_entry("updated", &self.updated)?;
        map.serialize_entry("vms", &self.vms)?;
        map.serialize_entry("has_newer_image", &self.has_newer_image)?;
        if let Some(rules) = self.spec.autoscale() {
            map.serialize_entry("autoscale", rules)?;
        }
        if let Some(backing) = self.spec.template.settings.backing() {
            map.serialize_entry("storage_class", &backing.to_string())?;
        }
        map.end()
    }
}
