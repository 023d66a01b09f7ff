//! The request and response of `POST /v1/apply`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::error::{ErrorCode, Reason};
use crate::model::Name;

pub const RESOURCES_MAX: usize = 100_000;
pub const REQUEST_BYTES_MAX: usize = 64 << 20;

/// The cluster checks all resources first. If it would refuse one, nothing changes.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ApplyRequest {
    pub resources: Vec<Declaration>,
    pub dry_run: bool,
    /// Reboot the VMs whose change needs that.
    pub restart: bool,
    /// Becomes the owner of the resources. No other source can then declare them.
    pub source: Option<Name>,
    /// Delete what the source owns and no longer declares. By default the source only releases it.
    pub prune: bool,
    /// Prune even if the source would keep none of its resources.
    pub allow_prune_all: bool,
    /// Resources, as `KIND/NAME`, that are neither pruned nor released.
    pub keep: BTreeSet<String>,
    /// The source declares more than these resources, so nothing is pruned or released.
    pub partial: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Declaration {
    pub kind: String,
    pub spec: Value,
    /// Of an image's table or a function's code. Another digest than the cluster's needs an upload.
    pub digest: Option<Name>,
    /// For a container VM whose image has no version: replace its root disk if the image has a newer version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_image: bool,
}

/// What an apply did, or would do, to one resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Outcome {
    pub kind: String,
    pub name: String,
    pub action: Action,
    /// Such as `cpus: 1 -> 2`.
    pub changes: Vec<String>,
    /// The change needs a reboot, which the request does not allow.
    pub is_left: bool,
    pub error: Option<String>,
    pub code: Option<ErrorCode>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// The fields that the declaration leaves to operators, with the values that they keep.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kept: BTreeMap<String, Value>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Action {
    #[default]
    None,
    Create,
    Update,
    /// An update that reboots a running or suspended VM.
    Restart,
    /// The client has to import the image or deploy the function.
    Upload,
    Prune,
    /// It is not declared, and `keep` saves it from pruning.
    Keep,
}

impl Declaration {
    pub fn new(kind: &str, spec: Value) -> Self {
        Self {
            kind: kind.to_owned(),
            spec,
            digest: None,
            follows_image: false,
        }
    }

    pub fn name(&self) -> &str {
        self.spec["name"].as_str().unwrap_or_default()
    }
}

impl Outcome {
    pub fn new(kind: &str, name: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            name: name.to_owned(),
            ..Self::default()
        }
    }

    /// `KIND/NAME`.
    pub fn reference(&self) -> String {
        format!("{}/{}", self.kind, self.name)
    }
}

/// These fields are long or may hold secrets, so a change does not show their values.
const HIDDEN: [&str; 5] = ["env", "ssh_keys", "tls", "user_data", "value"];

/// The fields that differ, as `cpus: 1 -> 2`.
pub fn differences(old: &Value, new: &Value) -> Vec<String> {
    let [old, new] = &[old, new].map(|spec| {
        let mut spec = spec.clone();
        crate::written::restore(&mut spec);
        spec
    });
    let fields = [old, new]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(|it| it.keys());
    let changed = BTreeSet::from_iter(fields)
        .into_iter()
        .filter(|it| old[it] != new[it]);
    let lines = changed.flat_map(|field| match field.as_str() {
        "template" => differences(&old[field], &new[field]),
        hidden if HIDDEN.contains(&hidden) => vec![format!("{field}: changed")],
        _ => vec![format!("{field}: {} -> {}", old[field], new[field])],
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_difference_names_its_field_and_hides_secrets() {
        let old = json!({"cpus": 1, "same": 1, "template": {"env": {"KEY": "old"}}});
        let new = json!({"cpus": 2, "same": 1, "idle": 5, "template": {"env": {"KEY": "new"}}});
        assert_eq!(
            differences(&old, &new),
            ["cpus: 1 -> 2", "idle: null -> 5", "env: changed"]
        );
    }
}
