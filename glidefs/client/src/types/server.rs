//! The server's status, and error responses.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ExportDocument;

#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, ToSchema)]
pub struct ServerDocument {
    pub version: String,
    pub cache_id: String,
    pub cache_bytes: u64,
    pub cache_used_bytes: u64,
    pub dirty_bytes: u64,
    pub exports: u64,
    pub clients: u64,
    /// Set once the log has stopped after a failed write or fsync.
    pub stopped: Option<String>,
    /// Part of the log is lost, and the server still needs the store to identify the affected exports.
    #[serde(default)]
    pub forgotten: bool,
}

/// The response of `/healthz`.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, ToSchema)]
pub struct HealthDocument {
    /// `ok`, or the reason why the server is unhealthy.
    pub status: String,
    pub version: String,
    /// The number of live upgrades that this process has completed.
    #[serde(default)]
    pub upgrades: u32,
}

/// The response of `POST /api/upgrade`.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct UpgradeDocument {
    /// The version of the new binary.
    pub version: String,
    /// The value of `upgrades` in `/healthz` once the new binary is running.
    pub upgrades: u32,
}

/// The body of an error response, without its `reason`.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, ToSchema)]
pub struct ErrorDocument {
    pub error: ErrorBody,
}

#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, ToSchema)]
pub struct ErrorBody {
    /// A machine-readable code: `not_found`, `invalid`, `conflict`, `unavailable` or `failed`. The HTTP layer adds
    /// `unauthorized`, `forbidden`, `method_not_allowed`, `too_large` and `busy`.
    pub kind: String,
    /// A human-readable description of the problem and its fix.
    pub message: String,
    /// The status of the export that caused the refusal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub export: Option<Box<ExportDocument>>,
    /// The status of all members, if the export is in a group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<ExportDocument>,
}

/// The request and the response of `PUT /api/formats`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[non_exhaustive]
pub struct FormatsDocument {
    /// In the request, the newest root format that every node of the orchestrator reads. In the response, the newest
    /// that this server reads.
    pub root: u16,
}
