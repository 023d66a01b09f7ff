//! Sends typed calls to a node's GlideFS server, and turns its errors into gRPC statuses.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use glidefs_client::types::{DeleteQuery, DurabilityLevel, RootDocument};
use glidefs_client::{Call, Export, ResponseError, server};
use reqwest::StatusCode;
use serde::de::DeserializeOwned;
use tonic::{Code, Status};
use url::Url;

use crate::Result;
use crate::client::{CONNECT_WAIT_MAX, Credentials, ReloadingClient};

/// A server is unreachable after this many probes, each of which takes 2 to 7 s.
const PROBES_MAX: u32 = 3;
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Every release that has this driver reads format 4. The server's `journal.enabled` decides whether it writes format 5.
const ROOT_FORMAT: u16 = 5;
const FORMAT_INTERVAL: Duration = Duration::from_secs(2);

/// The server of one node.
#[derive(Clone, Debug)]
pub(crate) struct Api {
    client: Arc<ReloadingClient>,
    url: Url,
    pub(crate) node: String,
}

impl Api {
    pub(crate) fn new(url: &Url, node: &str, credentials: Credentials) -> anyhow::Result<Self> {
        ensure!(
            ["http", "https"].contains(&url.scheme()),
            "--api must start with http:// or https://"
        );
        Ok(Self {
            client: Arc::new(ReloadingClient::new(url.scheme() == "http", credentials)?),
            url: url.clone(),
            node: node.to_owned(),
        })
    }

    /// The server of another node, or of this one.
    pub(crate) fn on(&self, node: &str) -> Result<Self> {
        let mut url = self.url.clone();
        let is_valid = node == self.node
            || match node.parse::<IpAddr>() {
                Ok(address) => url.set_ip_host(address).is_ok(),
                Err(_) => !node.contains(':') && url.set_host(Some(node)).is_ok(),
            };
        match is_valid {
            true => Ok(Self {
                client: Arc::clone(&self.client),
                url,
                node: node.to_owned(),
            }),
            false => Err(Status::not_found(format!(
                "`{node}` is not a node's host name or address"
            ))),
        }
    }

    /// The server that has the volume open, or this one if the volume is detached.
    pub(crate) fn owner_of(&self, root: &RootDocument) -> Result<Self> {
        self.on(root.owner_host.as_deref().unwrap_or(&self.node))
    }

    pub(crate) async fn send<T: DeserializeOwned>(&self, call: Call<T>) -> Result<T> {
        let unreachable = |error: reqwest::Error| {
            Status::unavailable(format!(
                "the GlideFS server of node {} does not respond: {:#}",
                self.node,
                anyhow::Error::from(error)
            ))
        };
        let response = self.request(call).send().await.map_err(unreachable)?;
        let status = response.status();
        let body = response.bytes().await.map_err(unreachable)?;
        if status.is_success() {
            return serde_json::from_slice(&body).map_err(|error| {
                Status::internal(format!("unexpected response from {}: {error}", self.url))
            });
        }
        let Some(error) = ResponseError::parse(status, &body) else {
            return Err(Status::internal(format!(
                "{} is not a GlideFS server: {status}",
                self.url
            )));
        };
        let code = match status {
            // An older server lacks the route, which must not look like a deleted volume.
            StatusCode::NOT_FOUND if error.is_not_found() => Code::NotFound,
            StatusCode::BAD_REQUEST => Code::InvalidArgument,
            StatusCode::CONFLICT => Code::FailedPrecondition,
            StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
            _ => Code::Internal,
        };
        Err(Status::new(
            code,
            format!("node {}: {}", self.node, error.message),
        ))
    }

    /// Whether anything responds at the server's address, even with an error.
    pub(crate) async fn is_reachable(&self) -> bool {
        for _ in 0..PROBES_MAX {
            if self
                .request(server::status())
                .timeout(CONNECT_WAIT_MAX)
                .send()
                .await
                .is_ok()
            {
                return true;
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
        false
    }

    /// `None` if the export does not exist.
    pub(crate) async fn root(&self, export: &str) -> Result<Option<RootDocument>> {
        Ok(self
            .root_or_tombstone(export)
            .await?
            .filter(|it| !it.is_deleted))
    }

    pub(crate) async fn root_or_tombstone(&self, export: &str) -> Result<Option<RootDocument>> {
        optional(self.send(Export::named(export).root()).await)
    }

    /// Keeps this node's server using the newest root format. It would otherwise assume that a volume with a generation may
    /// move to an older release, and it forgets the permission at each restart.
    pub(crate) async fn allow_formats(self) {
        loop {
            self.send(server::allow_formats(ROOT_FORMAT)).await.ok();
            tokio::time::sleep(FORMAT_INTERVAL).await;
        }
    }

    /// Runs a call that opens the export. Writes that this node could not publish before it was fenced would block that, so
    /// they are dropped if none of them was flushed.
    pub(crate) async fn open<T: DeserializeOwned>(
        &self,
        name: &str,
        call: impl Fn(Export<'_>) -> Call<T>,
    ) -> Result<T> {
        let export = Export::named(name);
        let refusal = match self.send(call(export)).await {
            Err(refusal) if refusal.code() == Code::FailedPrecondition => refusal,
            outcome => return outcome,
        };
        let salvage = self.send(server::salvage()).await?;
        if !salvage
            .iter()
            .any(|it| it.export == name && it.damage.is_none())
            || self.send(export.durability()).await?.durability == DurabilityLevel::Local
        {
            return Err(refusal);
        }
        tracing::warn!(
            export = name,
            node = self.node,
            "dropping unflushed writes from before the node was fenced"
        );
        self.send(export.delete(&DeleteQuery {
            accept_loss: true,
            ..DeleteQuery::default()
        }))
        .await?;
        self.send(call(export)).await
    }

    fn request<T>(&self, call: Call<T>) -> reqwest::RequestBuilder {
        let request = self.client.current().request(
            call.method,
            format!("{}{}", self.url.origin().ascii_serialization(), call.path),
        );
        request.body(call.body.map(|it| it.to_string()).unwrap_or_default())
    }
}

/// Turns "not found" into `None`.
pub(crate) fn optional<T>(outcome: Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(error) if error.code() == Code::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}
