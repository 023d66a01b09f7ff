//! What this crate needs from its user: a connection to the API, and a place for progress.

use blixard_api::client::{Client, ClientError, Stream};
use blixard_api::model::Name;
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::Value;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ManifestError {
    /// Nothing was attempted.
    #[error("{0}")]
    Input(String),
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Api(#[from] ClientError),
}

pub trait Cluster {
    /// Sends a request that is safe to repeat.
    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, ClientError>;

    /// Upgrades a connection to a byte stream.
    async fn stream(&self, path: &str) -> Result<Stream, ClientError>;

    fn progress(&self) -> impl Progress {}
}

/// The display of one long operation. `()` shows nothing.
pub trait Progress {
    fn show(&mut self, _name: &Name, _status: String) {}

    /// For a status that changes all the time.
    fn update(&mut self, _name: &Name, _status: String) {}

    /// For a text that must stay visible after the operation.
    fn warn(&mut self, name: &Name, text: String) {
        self.show(name, text);
    }
}

impl Progress for () {}

impl Cluster for Client {
    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, ClientError> {
        Box::pin(self.ask(method, path, body)).await
    }

    async fn stream(&self, path: &str) -> Result<Stream, ClientError> {
        Ok(Box::new(Box::pin(self.open(path)).await?))
    }
}
