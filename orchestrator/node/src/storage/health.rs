//! Asks this node's GlideFS about its cache and its store.

use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::model::Name;
use glidefs_client::server;
use glidefs_client::types::ExportDocument;
use tokio::time::timeout;

use super::glidefs::broken;
use super::{DiskError, GlideFs};

const PROBE_WAIT_MAX: Duration = Duration::from_secs(5);

impl GlideFs {
    /// The exports that are open or cached on this node.
    pub(crate) async fn local_exports(&self) -> Result<Vec<ExportDocument>, ClientError> {
        self.call(server::exports()).await
    }

    /// Looks up a volume that does not exist, which only the store can confirm.
    pub(super) async fn probe_store(&self) -> Result<(), DiskError> {
        let name = "probe".parse::<Name>().expect("a valid name").numbered(0);
        match timeout(PROBE_WAIT_MAX, self.status(&name)).await {
            Ok(Err(error)) if !error.is_absent() => Err(broken(&name, &error)),
            Ok(_) => Ok(()),
            Err(_late) => Err(broken(&name, &"the store did not respond within 5 s")),
        }
    }

    /// The I/O error that has stopped the cache, if any. Fails if GlideFS does not respond.
    pub(crate) async fn cache_error(&self) -> Result<Option<String>, String> {
        let server = timeout(PROBE_WAIT_MAX, super::send(&self.api, server::status())).await;
        let server = server
            .map_err(|late| late.to_string())?
            .map_err(|error| error.to_string())?;
        Ok(server.stopped)
    }
}
