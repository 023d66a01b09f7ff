//! Shows background operations, with the reason of each that failed.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use glidefs_client::types::OperationStatus;

use super::{Answer, Api, Name};
use crate::control::{
    OPERATION_ID_SEPARATOR, OperationDocument, PlacementRequest, Reason, Request,
};

pub(super) async fn list(State(api): State<Api>) -> Answer<Vec<OperationStatus>> {
    let all = api.control.call(Request::Operations).await?;
    let reasons = reasons(&api, &all).await;
    Ok(Json(
        all.into_iter().map(|it| status(it, &reasons)).collect(),
    ))
}

pub(super) async fn get(State(api): State<Api>, id: Name) -> Answer<OperationStatus> {
    let Path(id) = id?;
    let operation = api
        .control
        .call(|reply| Request::Operation(id, reply))
        .await?;
    let reasons = reasons(&api, std::slice::from_ref(&operation)).await;
    Ok(Json(status(operation, &reasons)))
}

/// Empty if a shard stops meanwhile. The operations are still worth showing then.
async fn reasons(api: &Api, operations: &[OperationDocument]) -> BTreeMap<String, Reason> {
    if operations.iter().all(|it| it.error.is_none()) {
        return BTreeMap::new();
    }
    let request = |reply| Request::Placement(PlacementRequest::FailedOperations(reply));
    api.control.call(request).await.unwrap_or_default()
}

fn status(operation: OperationDocument, reasons: &BTreeMap<String, Reason>) -> OperationStatus {
    let reason = operation.error.as_ref().map(|_| {
        let mut parts = operation.id.split(OPERATION_ID_SEPARATOR);
        *parts
            .find_map(|id| reasons.get(id))
            .unwrap_or(&Reason::Failed)
    });
    OperationStatus::new(operation, reason)
}
