//! The routes that an orchestrator uses to place VMs.

use axum::Json;
use axum::extract::{Path, State};

use super::{Answer, Api, Body, Name, parse};
use crate::control::{
    CachedDocument, ConfirmDocument, ExportDocument, PlacementRequest, Reply, Request,
};

pub(super) async fn list_cached(State(api): State<Api>) -> Answer<Vec<CachedDocument>> {
    send(&api, PlacementRequest::ListCached).await
}

pub(super) async fn cached(State(api): State<Api>, name: Name) -> Answer<CachedDocument> {
    let Path(name) = name?;
    send(&api, |reply| PlacementRequest::Cached(name, reply)).await
}

pub(super) async fn detach(State(api): State<Api>, name: Name) -> Answer<ExportDocument> {
    let Path(name) = name?;
    send(&api, |reply| PlacementRequest::Detach(name, reply)).await
}

pub(super) async fn confirm(
    State(api): State<Api>,
    name: Name,
    body: Body,
) -> Answer<ConfirmDocument> {
    let Path(name) = name?;
    let claim = parse(&body?, "{\"generation\": 7}")?;
    send(&api, |reply| PlacementRequest::Confirm(name, claim, reply)).await
}

async fn send<T>(api: &Api, request: impl FnOnce(Reply<T>) -> PlacementRequest) -> Answer<T> {
    Ok(Json(
        api.control
            .ask(|reply| Request::Placement(request(reply)))
            .await?,
    ))
}
