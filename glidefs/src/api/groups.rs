//! `/api/groups`: exports that preserve write order across each other. A path identifies a group by id or name.

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::routing::{get, post};
use serde::Deserialize;
use utoipa::ToSchema;

use super::{Answer, Api, Body, Name, parse, parse_or_default};
use crate::control::{
    EndGroupQuery, GroupDocument, GroupRequest, GroupSnapshotDocument, OperationDocument, Request,
};
use crate::control::{MemberRequest, RegroupedDocument};

/// Query parameters for listing groups.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListQuery {
    /// Return the page that follows this id.
    #[serde(default)]
    after: String,
}

async fn list(
    State(api): State<Api>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Answer<Vec<GroupDocument>> {
    let Query(query) = query?;
    let request = |reply| Request::Group(GroupRequest::List(query.after, reply));
    Ok(Json(api.control.call(request).await?))
}

async fn get_one(State(api): State<Api>, which: Name) -> Answer<GroupDocument> {
    let Path(which) = which?;
    let request = |reply| Request::Group(GroupRequest::Get(which, reply));
    Ok(Json(api.control.call(request).await?))
}

async fn form(State(api): State<Api>, body: Body) -> Answer<OperationDocument> {
    let example = "{\"name\": \"db\", \"members\": [\"db-log\", \"db-data\"]}";
    let wanted = parse(&body?, example)?;
    let request = |reply| Request::Group(GroupRequest::Form(wanted, reply));
    Ok(Json(api.control.call(request).await?))
}

async fn end(
    State(api): State<Api>,
    which: Name,
    query: Result<Query<EndGroupQuery>, QueryRejection>,
) -> Answer<OperationDocument> {
    let (Path(which), Query(how)) = (which?, query?);
    let request = |reply| Request::Group(GroupRequest::End(which, how, reply));
    Ok(Json(api.control.call(request).await?))
}

async fn fork(State(api): State<Api>, which: Name, body: Body) -> Answer<GroupDocument> {
    let Path(which) = which?;
    let example =
        "{\"name\": \"db2\", \"members\": {\"db-log\": \"db2-log\", \"db-data\": \"db2-data\"}}";
    let wanted = parse(&body?, example)?;
    let request = |reply| Request::Group(GroupRequest::Fork(which, wanted, reply));
    Ok(Json(api.control.call(request).await?))
}

async fn list_snapshots(State(api): State<Api>, which: Name) -> Answer<Vec<GroupSnapshotDocument>> {
    let Path(which) = which?;
    let request = |reply| Request::Group(GroupRequest::Snapshots(which, reply));
    Ok(Json(api.control.call(request).await?))
}

async fn take_snapshot(
    State(api): State<Api>,
    which: Name,
    body: Body,
) -> Answer<GroupSnapshotDocument> {
    let Path(which) = which?;
    let wanted = parse_or_default(&body?, "{\"name\": \"before-upgrade\"}")?;
    let request = |reply| Request::Group(GroupRequest::TakeSnapshot(which, wanted, reply));
    Ok(Json(api.control.call(request).await?))
}

async fn restore(State(api): State<Api>, which: Name, body: Body) -> Answer<OperationDocument> {
    let Path(which) = which?;
    let wanted = parse(&body?, "{\"snapshot\": \"before-upgrade\"}")?;
    let request = |reply| Request::Group(GroupRequest::Restore(which, wanted, reply));
    Ok(Json(api.control.call(request).await?))
}

async fn regroup(State(api): State<Api>, name: Name, body: Body) -> Answer<RegroupedDocument> {
    let Path(name) = name?;
    let wanted = parse(&body?, "{\"with\": [\"db-log\"]}")?;
    Ok(Json(
        api.control
            .call(|reply| MemberRequest::Regroup(wanted, reply).about(name))
            .await?,
    ))
}

pub(super) fn routes() -> axum::Router<Api> {
    axum::Router::new()
        .route("/api/exports/{name}/group", axum::routing::put(regroup))
        .route("/api/groups", get(list).post(form))
        .route("/api/groups/{which}", get(get_one).delete(end))
        .route("/api/groups/{which}/fork", post(fork))
        .route(
            "/api/groups/{which}/snapshots",
            get(list_snapshots).post(take_snapshot),
        )
        .route("/api/groups/{which}/restore", post(restore))
}
