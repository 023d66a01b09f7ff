//! Sends a call to GlideFS, and translates the reason of its error into Blixard's.

use blixard_api::client::{Client, ClientError, RequestError};
use blixard_api::error::Reason;
use glidefs_client::types::Reason as GlideFsReason;
use glidefs_client::{Call, ResponseError};
use serde::de::DeserializeOwned;

/// Sends a call at once, even during a reload.
pub async fn send<T: DeserializeOwned>(glidefs: &Client, call: Call<T>) -> Result<T, ClientError> {
    send_with_reason(glidefs, call).await.map_err(|it| it.error)
}

pub(crate) async fn send_with_reason<T: DeserializeOwned>(
    glidefs: &Client,
    call: Call<T>,
) -> Result<T, RequestError> {
    let glidefs = crate::credentials::glidefs(glidefs);
    let response = glidefs.ask_with_reason(call.method, &call.path, call.body.as_ref());
    response.await.map_err(|mut failure| {
        failure.reason = translated(&failure).unwrap_or(failure.code.into());
        failure
    })
}

fn translated(failure: &RequestError) -> Option<Reason> {
    let ClientError::Refused { status, .. } = failure.error else {
        return None;
    };
    match ResponseError::parse(status, &failure.body)?.reason {
        GlideFsReason::NoRoute => Some(Reason::UpgradeRequired),
        GlideFsReason::AlreadyExists => Some(Reason::AlreadyExists),
        GlideFsReason::InUse => Some(Reason::InUse),
        GlideFsReason::Fenced => Some(Reason::DiskFenced),
        GlideFsReason::SnapshotLimit => Some(Reason::SnapshotLimit),
        _ => None,
    }
}
