//! Joining a cluster with an invitation: an expiring token that admits one node.

use std::sync::Arc;

use blixard_api::client::{Address, Client, ClientError};
use blixard_api::model::NodeId;
#[doc(hidden)]
pub use blixard_api::resources::Invitation;
use hyper::Method;
use serde_json::json;
use tokio::sync::watch;

use super::identity::{self, Identity, IdentityError};
use super::tls::Tls;

/// The cluster stores only this hash of an invitation's secret.
pub fn hash(secret: &str) -> String {
    blake3::hash(secret.as_bytes()).to_hex().to_string()
}

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("{0}")]
    Refused(#[from] ClientError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Exchanges the invitation for an identity. The same node may retry.
pub async fn accept(invitation: &Invitation, me: NodeId) -> Result<Identity, JoinError> {
    let client = stranger(&invitation.cluster, invitation.node, &invitation.address)?;
    let body = json!({"secret": invitation.secret, "node": me});
    let mut joined = client.ask(Method::POST, "/join", Some(&body)).await;
    if let Err(ClientError::Unreachable { why, .. }) = &mut joined {
        why.push_str("; check that the inviting node is reachable. After `cluster rotate-ca` or a node's removal, create a new invitation");
    }
    Ok(joined?)
}

/// A client without a certificate, for a node of the cluster with this CA.
pub fn stranger(ca: &str, node: NodeId, address: &str) -> Result<Client, IdentityError> {
    let (_, config) = watch::channel(identity::stranger(ca)?);
    Ok(Client {
        address: Address::Node {
            address: address.to_owned(),
            node,
            dialer: Arc::new(Tls(config)),
        },
        token: None,
    })
}
