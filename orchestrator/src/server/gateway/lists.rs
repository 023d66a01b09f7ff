//! Filters lists by namespace, and pages them.

use axum::Json;
use axum::extract::{Query, Request};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use blixard_api::model::Name;
use serde_json::Value;

use super::Scope;
use crate::server::NEXT_CURSOR;
use crate::service::{ApiError, Caller, ListOptions, Node};
use crate::state::State;

const PAGE_ITEMS_MAX: usize = 1000;

pub(super) async fn respond(
    node: &Node,
    caller: &Caller,
    scope: Scope,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let Query(list) =
        Query::<ListOptions>::try_from_uri(request.uri()).map_err(ApiError::invalid)?;
    if list
        .limit
        .is_some_and(|it| !(1..=PAGE_ITEMS_MAX).contains(&it))
    {
        return Err(ApiError::invalid("`limit` must be 1 to 1000"));
    }
    let (response, known) = (next.run(request).await, node.cluster.known());
    let is_whole = (&list.limit, &list.cursor, &list.search) == (&None, &None, &None);
    if !response.status().is_success()
        || is_whole && known.look(|state| state.tenancy.namespaces.is_empty())
    {
        return Ok(response);
    }
    let body = axum::body::to_bytes(response.into_body(), usize::MAX)
        .await
        .map_err(ApiError::internal)?;
    let mut items: Vec<Value> = serde_json::from_slice(&body).unwrap_or_default();
    known.look(|state| items.retain_mut(|item| label(state, caller, scope, item)));
    let cursor = match scope {
        Scope::Paged(_) => items
            .last()
            .filter(|_| Some(items.len()) == list.limit)
            .and_then(name_of)
            .map(String::from),
        _ => page(&mut items, &list)?,
    };
    Ok((cursor.map(|it| [(NEXT_CURSOR, it)]), Json(items)).into_response())
}

/// Adds the item's namespace, and returns whether the caller may see it.
fn label(state: &State, caller: &Caller, scope: Scope, item: &mut Value) -> bool {
    let kind = match scope {
        Scope::List(kind) | Scope::Paged(kind) => kind,
        Scope::Events => {
            return caller
                .namespace
                .as_ref()
                .is_none_or(|it| name_of(item).is_some_and(|about| state.shows_event(it, &about)));
        }
        _ => return true,
    };
    name_of(item).is_some_and(|name| {
        item["namespace"] = state.namespace_of(kind, &name).as_str().into();
        caller.sees(state, kind, &name)
    })
}

/// The cursor is an offset.
fn page(items: &mut Vec<Value>, list: &ListOptions) -> Result<Option<String>, ApiError> {
    items.retain(|item| {
        list.search
            .as_ref()
            .is_none_or(|it| name_of(item).is_some_and(|name| name.as_str().contains(it)))
    });
    let start = list
        .cursor
        .as_deref()
        .map_or(Ok(0), str::parse::<usize>)
        .map_err(|_invalid| ApiError::invalid("`cursor` must come from the previous page"))?;
    items.drain(..start.min(items.len()));
    let limit = list.limit.filter(|it| *it < items.len());
    items.truncate(limit.unwrap_or(usize::MAX));
    Ok(limit.map(|it| (start + it).to_string()))
}

fn name_of(item: &Value) -> Option<Name> {
    item["name"]
        .as_str()
        .or(item["about"].as_str())?
        .parse()
        .ok()
}
