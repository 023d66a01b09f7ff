//! The routes that an orchestrator uses to place VMs.

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};

use super::{Answer, Api, Body, Name, parse};
use crate::control::{
    CacheSetting, CachedDocument, ConfirmDocument, DiffDocument, DiffQuery, DurabilityDocument,
    DurabilityStatus, ExportDocument, FlattenDocument, FormatsDocument, GuestDocument,
    HealedDocument, PlacementRequest, Reply, Request, RootDocument, ScrubDocument, ScrubSetting,
    SetDurability, SpaceDocument,
};

pub(super) async fn list_cached(State(api): State<Api>) -> Answer<Vec<CachedDocument>> {
    send(&api, PlacementRequest::ListCached).await
}

pub(super) async fn cached(State(api): State<Api>, name: Name) -> Answer<CachedDocument> {
    let Path(name) = name?;
    send(&api, |reply| PlacementRequest::Cached(name, reply)).await
}

pub(super) async fn set_cache(
    State(api): State<Api>,
    name: Name,
    body: Body,
) -> Answer<CacheSetting> {
    let Path(name) = name?;
    let setting = parse(&body?, "{\"whole\": true}")?;
    send(&api, |reply| {
        PlacementRequest::SetCache(name, setting, reply)
    })
    .await
}

pub(super) async fn flatten(
    State(api): State<Api>,
    name: Name,
    body: Body,
) -> Answer<FlattenDocument> {
    let Path(name) = name?;
    let wanted = parse(&body?, "{\"ancestors\": 4}")?;
    send(&api, |reply| PlacementRequest::Flatten(name, wanted, reply)).await
}

pub(super) async fn heal(State(api): State<Api>, name: Name, body: Body) -> Answer<HealedDocument> {
    let Path(name) = name?;
    let wanted = parse(&body?, "{\"objects\": [\"nbd/db/seg/KEY\"]}")?;
    send(&api, |reply| PlacementRequest::Heal(name, wanted, reply)).await
}

pub(super) async fn scrub(State(api): State<Api>) -> Json<Option<ScrubDocument>> {
    Json(api.scrub.borrow().clone())
}

pub(super) async fn schedule_scrub(State(api): State<Api>, body: Body) -> Answer<ScrubSetting> {
    let setting: ScrubSetting = parse(&body?, "{\"interval_s\": 2592000}")?;
    api.scrub_setting
        .send_if_modified(|it| std::mem::replace(it, setting) != setting);
    Ok(Json(setting))
}

pub(super) async fn space(State(api): State<Api>, name: Name) -> Answer<SpaceDocument> {
    let Path(name) = name?;
    send(&api, |reply| PlacementRequest::Space(name, reply)).await
}

pub(super) async fn root(State(api): State<Api>, name: Name) -> Answer<RootDocument> {
    let Path(name) = name?;
    send(&api, |reply| PlacementRequest::Root(name, reply)).await
}

pub(super) async fn fence(
    State(api): State<Api>,
    name: Name,
    body: Body,
) -> Answer<ExportDocument> {
    let Path(name) = name?;
    let how = parse(&body?, "{\"expected_epoch\": 7}")?;
    send(&api, |reply| PlacementRequest::Fence(name, how, reply)).await
}

pub(super) async fn diff(
    State(api): State<Api>,
    name: Name,
    query: Result<Query<DiffQuery>, QueryRejection>,
) -> Answer<DiffDocument> {
    let (Path(name), Query(query)) = (name?, query?);
    send(&api, |reply| PlacementRequest::Diff(name, query, reply)).await
}

pub(super) async fn discard_working_set(
    State(api): State<Api>,
    name: Name,
) -> Answer<ExportDocument> {
    let Path(name) = name?;
    send(&api, |reply| {
        PlacementRequest::DiscardWorkingSet(name, reply)
    })
    .await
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

pub(super) async fn admit_guest(
    State(api): State<Api>,
    name: Name,
    body: Body,
) -> Answer<GuestDocument> {
    let Path(name) = name?;
    let guest = parse(&body?, "{\"generation\": 9, \"guest_generation\": 7}")?;
    send(&api, |reply| {
        PlacementRequest::AdmitGuest(name, guest, reply)
    })
    .await
}

pub(super) async fn durability(State(api): State<Api>, name: Name) -> Answer<DurabilityStatus> {
    let Path(name) = name?;
    send(&api, |reply| {
        PlacementRequest::DurabilityLevel(name, None, reply)
    })
    .await
}

pub(super) async fn set_durability(
    State(api): State<Api>,
    name: Name,
    body: Body,
) -> Answer<DurabilityStatus> {
    let Path(name) = name?;
    let wanted: SetDurability = parse(&body?, "{\"durability\": \"ceph\"}")?;
    send(&api, |reply| {
        PlacementRequest::DurabilityLevel(name, Some(wanted.durability), reply)
    })
    .await
}

pub(super) async fn allow_formats(State(api): State<Api>, body: Body) -> Answer<FormatsDocument> {
    let formats = parse(&body?, "{\"root\": 4}")?;
    send(&api, |reply| PlacementRequest::AllowFormats(formats, reply)).await
}

pub(super) async fn list_journals(State(api): State<Api>) -> Answer<Vec<DurabilityDocument>> {
    let Json(mut journals) = send(&api, PlacementRequest::ListJournals).await?;
    journals.retain(|it| it.durability == crate::control::DurabilityMode::Ceph);
    Ok(Json(journals))
}

async fn send<T>(
    api: &Api,
    request: impl FnOnce(Reply<T>) -> PlacementRequest + Clone,
) -> Answer<T> {
    Ok(Json(
        api.control
            .call(|reply| Request::Placement(request(reply)))
            .await?,
    ))
}
