//! Tokens, roles, namespaces and the audit log.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::Name;

/// Each role includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum AccessRole {
    /// Reads resources and logs.
    Viewer,
    /// Manages and enters workloads.
    Operator,
    /// Manages the cluster, and may name host paths.
    Admin,
}

impl std::fmt::Display for AccessRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

/// An API client's identity. The secret is never part of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Token {
    pub name: Name,
    pub role: AccessRole,
    /// The only namespace that it can use. Without one, it can use all.
    pub namespace: Option<Name>,
    /// Unix time.
    pub expires_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NamespaceSpec {
    pub name: Name,
    /// A missing amount is unlimited.
    #[serde(default)]
    pub quota: Amounts,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct NamespaceStatus {
    pub name: Name,
    pub quota: Amounts,
    pub used: Amounts,
}

/// Stopped and sleeping VMs count, so a wake never exceeds a quota. A function counts at its `max_instances`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Amounts {
    pub vms: Option<u64>,
    pub functions: Option<u64>,
    pub cpus: Option<u64>,
    pub memory_mb: Option<u64>,
    pub storage_mb: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditRecord {
    pub at_ms: u64,
    /// The token's name, or `local` for a node's socket.
    pub user: Name,
    pub node: String,
    /// The method and path.
    pub request: String,
    /// The resource or state that the body named.
    pub detail: Option<String>,
    pub status: u16,
}

pub fn default_namespace() -> Name {
    Name("default".to_owned())
}

/// On a node's socket, a bearer token of this prefix and a namespace gives up all rights but those of an operator there.
pub const OPERATOR_OF: &str = "operator-of:";
