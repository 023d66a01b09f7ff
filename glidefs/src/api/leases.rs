//! Confirms the ownership of many exports in one request (rule 33).

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use glidefs_client::types::Claim;
pub(super) use glidefs_client::types::{Claims, Ownership};

use super::{Answer, Api, Body, parse};
use crate::control::{ConfirmDocument, ControlErrorKind, PlacementRequest, Request};

/// Once half of the roots are read, the rest get this long. One slow read must not cost the other exports their leases.
const STRAGGLER_WAIT: Duration = Duration::from_secs(1);

/// Responds with the outcome of each claim, in order.
pub(super) async fn confirm_all(State(api): State<Api>, body: Body) -> Answer<Vec<Ownership>> {
    let Claims { exports, .. } = parse(
        &body?,
        r#"{"exports": [{"name": "vm-alice", "generation": 7}]}"#,
    )?;
    let mut outcomes = vec![Ownership::Unknown; exports.len()];
    let mut pending: FuturesUnordered<_> = exports
        .into_iter()
        .enumerate()
        .map(|(at, claim)| confirm(&api, at, claim))
        .collect();
    let first: Vec<_> = pending
        .by_ref()
        .take(outcomes.len().div_ceil(2))
        .collect()
        .await;
    #[expect(clippy::disallowed_methods, reason = "edge: the API runs in real time")]
    let rest: Vec<_> = pending
        .take_until(tokio::time::sleep(STRAGGLER_WAIT))
        .collect()
        .await;
    for (at, ownership) in first.into_iter().chain(rest) {
        outcomes[at] = ownership;
    }
    Ok(Json(outcomes))
}

async fn confirm(
    api: &Api,
    at: usize,
    Claim {
        name, generation, ..
    }: Claim,
) -> (usize, Ownership) {
    let request = |reply| {
        Request::Placement(PlacementRequest::Confirm(
            name,
            ConfirmDocument { generation },
            reply,
        ))
    };
    match api.control.ask(request).await {
        Ok(_) => (at, Ownership::Confirmed),
        Err(error) if error.kind == ControlErrorKind::Conflict => (at, Ownership::Fenced),
        Err(_) => (at, Ownership::Unknown),
    }
}
