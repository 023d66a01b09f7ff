//! Live upgrade: replaces the process with the installed binary while clients stay connected.

use axum::Json;
use axum::extract::State;
use glidefs_client::types::UpgradeDocument;
use world::sync::{Sender, oneshot};

use super::{Answer, Api};
use crate::control::{ControlError, ControlErrorKind, Reply, RequestError};

/// Sends upgrade requests to the daemon, which replies before it replaces the process.
pub type Upgrades = Sender<Reply<UpgradeDocument>>;

pub(super) async fn upgrade(State(api): State<Api>) -> Answer<UpgradeDocument> {
    // An upgrade does not drain, and the new process could not open a deleted cache.
    if let Some(fault) = api.fault.borrow().as_ref() {
        let text = format!(
            "cannot upgrade in place: {fault}; stop the server with SIGTERM so that it drains, then start the new version"
        );
        return Err(ControlError::new(ControlErrorKind::Conflict, text).into());
    }
    let (reply, answer) = oneshot::channel();
    if let Some(upgrades) = &api.upgrades {
        // If the server is shutting down, the reply channel is dropped, which is reported below.
        drop(upgrades.send(reply).await);
    } else {
        drop(reply);
    }
    let ending = |_gone| {
        let text = "the server is shutting down or has already been replaced; see `glidefs status`";
        RequestError::shutting_down().reworded(|_| text.to_owned())
    };
    Ok(Json(answer.await.map_err(ending)??))
}
