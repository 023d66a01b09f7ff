//! Asks this node's GlideFS about its cache and its store.

use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::model::Name;
use blixard_api::volume::ExportName;
use hyper::Method;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;

use super::glidefs::broken;
use super::{DiskError, GlideFs};

const PROBE_WAIT_MAX: Duration = Duration::from_secs(5);

/// An export that is open or cached on this node.
#[derive(Debug, Deserialize)]
pub(crate) struct LocalExport {
    pub(crate) name: ExportName,
    dirty_bytes: u64,
    last_seq: u64,
    published_seq: u64,
    damage: Option<Value>,
}

impl LocalExport {
    pub(crate) fn has_unpublished(&self) -> bool {
        self.dirty_bytes > 0 || self.last_seq > self.published_seq || self.damage.is_some()
    }
}

impl GlideFs {
    pub(crate) async fn local_exports(&self) -> Result<Vec<LocalExport>, ClientError> {
        self.request(Method::GET, "/api/exports", None).await
    }

    /// Looks up a volume that does not exist, which only the store can confirm.
    pub(super) async fn probe_store(&self) -> Result<(), DiskError> {
        let name = "probe".parse::<Name>().expect("a valid name").numbered(0);
        match timeout(PROBE_WAIT_MAX, self.ask(Method::GET, name.as_str(), None)).await {
            Ok(Err(error)) if !error.is_absent() => Err(broken(&name, &error)),
            Ok(_) => Ok(()),
            Err(_late) => Err(broken(&name, &"the store did not respond within 5 s")),
        }
    }

    /// The I/O error that has stopped the cache, if any. Fails if GlideFS does not respond.
    pub(crate) async fn cache_error(&self) -> Result<Option<String>, String> {
        let server = timeout(
            PROBE_WAIT_MAX,
            self.api.ask::<Value>(Method::GET, "/api/server", None),
        )
        .await;
        let server = server
            .map_err(|late| late.to_string())?
            .map_err(|error| error.to_string())?;
        Ok(server["stopped"].as_str().map(str::to_owned))
    }
}
