//! The console output of VMs, with timestamps and from all nodes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::Name;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct LogQuery {
    /// Only the last lines. A line that is still being written is left out.
    pub tail: Option<usize>,
    /// Only lines from this Unix time on, in milliseconds.
    pub since_ms: Option<u64>,
    /// Do not read the logs of lost nodes from the store. Set it when polling.
    pub live: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Log {
    /// Oldest first.
    pub lines: Vec<LogLine>,
    /// Why lines may be missing.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LogLine {
    pub vm: Name,
    /// Grows with each start or move of the VM.
    pub generation: u64,
    /// When the VM's node read the end of the line.
    pub at_ms: u64,
    /// With its line break, if it has one.
    pub text: String,
}

impl LogLine {
    pub fn new(vm: Name, generation: u64, at_ms: u64, text: String) -> Self {
        Self {
            vm,
            generation,
            at_ms,
            text,
        }
    }
}

impl LogQuery {
    pub fn to_query_string(self) -> String {
        let tail = self.tail.map(|it| format!("&tail={it}"));
        let since = self.since_ms.map(|it| format!("&since_ms={it}"));
        format!(
            "live={}{}{}",
            self.live,
            tail.unwrap_or_default(),
            since.unwrap_or_default()
        )
    }
}
