//! Finding damage in the store, and healing it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The background scrub of a store, whichever server runs it. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct ScrubDocument {
    /// The start of the latest pass.
    pub started_ms: Option<u64>,
    /// The end of the latest complete pass.
    pub finished_ms: Option<u64>,
    /// When the server that scrubs last reported.
    pub updated_ms: u64,
    /// While a pass is unfinished: the last volume that it has checked, or an empty string.
    pub after: Option<String>,
    /// What the latest pass has read.
    pub read_bytes: u64,
    /// One cause for each damaged `VOLUME` or `VOLUME@SNAPSHOT`, up to 1,000.
    pub damaged: BTreeMap<String, String>,
}

/// The request and the response of `PUT /api/scrub`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ScrubSetting {
    /// From the start of one pass to that of the next. 0 turns the scrub off.
    pub interval_s: u32,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct HealDocument {
    /// The keys of missing or damaged objects.
    pub objects: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[non_exhaustive]
pub struct HealedDocument {
    /// The data of those objects that is now stored in new ones.
    pub healed_bytes: u64,
}
