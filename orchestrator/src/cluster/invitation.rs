//! How a node comes into a cluster: by a text that somebody brings there, good for one node and for a while.

use std::sync::Arc;

use blixard_api::client::{Address, Client, ClientError};
use blixard_api::model::NodeId;
pub use blixard_api::resources::Invitation;
use hyper::Method;
use serde_json::json;
use tokio::sync::watch;

use super::identity::{self, Identity, IdentityError};
use super::tls::Tls;

/// What the cluster knows of a secret.
pub(crate) fn hash(secret: &str) -> String {
    blake3::hash(secret.as_bytes()).to_hex().to_string()
}

/// Why it is of no use.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("{0}")]
    Refused(#[from] ClientError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Becomes somebody. May be repeated by the same node.
pub(crate) async fn accept(invitation: &Invitation, me: NodeId) -> Result<Identity, JoinError> {
    let (_, stranger) = watch::channel(identity::stranger(&invitation.cluster)?);
    let client = Client {
        address: Address::Node {
            address: invitation.address.clone(),
            node: invitation.node,
            dialer: Arc::new(Tls(stranger)),
        },
        token: None,
    };
    let body = json!({"secret": invitation.secret, "node": me});
    Ok(client.ask(Method::POST, "/join", Some(&body)).await?)
}
