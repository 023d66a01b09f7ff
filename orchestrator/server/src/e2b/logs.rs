//! A sandbox's log: the cluster's events about it, and the starts and exits of its commands.

use axum::extract::{Path, Query, State};
use axum::routing::get;
use axum::{Extension, Json, Router};
use blixard_api::guest::printable;
use blixard_api::model::Name;
use blixard_guest::calls::{Call, LogEntry};
use orchestrator_service::{Caller, Node};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Result, time};

const ENTRIES_MAX: usize = 1000;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Filter {
    /// A Unix time in milliseconds.
    #[serde(alias = "start")]
    cursor: Option<u64>,
    limit: Option<usize>,
    direction: String,
    level: String,
    search: String,
}

struct Entry {
    unix_ms: u64,
    is_error: bool,
    logger: &'static str,
    pid: Option<u32>,
    message: String,
}

pub(super) fn routes() -> Router<Node> {
    let first = async |node: State<Node>,
                       caller: Extension<Caller>,
                       id: Path<String>,
                       filter: Query<Filter>| {
        let entries = select(collect(&node, &caller, &id).await?, &filter);
        let lines = entries
            .iter()
            .map(|it| json!({"timestamp": time(it.unix_ms), "line": it.line().to_string()}));
        Result::Ok(Json(
            json!({"logs": Value::from_iter(lines), "logEntries": Value::from_iter(entries.iter().map(Entry::structured))}),
        ))
    };
    let second = async |node: State<Node>,
                        caller: Extension<Caller>,
                        id: Path<String>,
                        filter: Query<Filter>| {
        let entries = select(collect(&node, &caller, &id).await?, &filter);
        Result::Ok(Json(
            json!({"logs": Value::from_iter(entries.iter().map(Entry::structured))}),
        ))
    };
    Router::new()
        .route("/sandboxes/{id}/logs", get(first))
        .route("/v2/sandboxes/{id}/logs", get(second))
}

/// The entries of commands are in the guest's memory, so a sandbox that is paused or killed shows only its events.
async fn collect(node: &Node, caller: &Caller, id: &str) -> Result<Vec<Entry>> {
    let mut entries = node.cluster.known().look(|state| {
        // Only a sandbox of `default` has a key without its namespace. That of any other deleted VM might have had one.
        let is_own = |key: &Name| {
            key.local() == id
                && is_sandbox_id(id)
                && state.namespace_of_event(key).unwrap_or("default") == caller.home().as_str()
        };
        let events = state.events.iter().filter(|it| is_own(&it.about));
        Vec::from_iter(events.map(|it| Entry {
            unix_ms: it.at_ms,
            is_error: false,
            logger: "cluster",
            pid: None,
            message: it.what.clone(),
        }))
    });
    let (vm, sandbox) = match node.find_sandbox(caller, id) {
        Err(_) if !entries.is_empty() => return Ok(entries),
        found => found?,
    };
    let commands = async {
        let name = vm.runs_at().map(|_| &vm.spec.name)?;
        node.call_guest(name, &Call::Log, Default::default())
            .await
            .ok()?
            .all::<LogEntry>()
            .await
            .ok()
    };
    // Earlier entries are those of its template.
    let own = commands
        .await
        .into_iter()
        .flatten()
        .filter(|it| it.unix_ms >= sandbox.started_ms)
        .take(ENTRIES_MAX);
    entries.extend(own.map(|it| Entry {
        unix_ms: it.unix_ms,
        is_error: it.is_error,
        logger: "process",
        pid: Some(it.pid),
        message: printable(&it.message),
    }));
    Ok(entries)
}

fn select(mut entries: Vec<Entry>, filter: &Filter) -> Vec<Entry> {
    let is_backward = filter.direction == "backward";
    entries.retain(|it| {
        filter.cursor.is_none_or(|cursor| {
            if is_backward {
                it.unix_ms <= cursor
            } else {
                it.unix_ms >= cursor
            }
        }) && (it.is_error || !["warn", "error"].contains(&filter.level.as_str()))
            && it.message.contains(&filter.search)
    });
    entries.sort_by_key(|it| it.unix_ms);
    if is_backward {
        entries.reverse();
    }
    entries.truncate(filter.limit.unwrap_or(ENTRIES_MAX));
    entries
}

impl Entry {
    fn level(&self) -> &'static str {
        if self.is_error { "error" } else { "info" }
    }

    fn line(&self) -> Value {
        let mut line =
            json!({"level": self.level(), "logger": self.logger, "message": self.message});
        if let Some(pid) = self.pid {
            line["pid"] = pid.into();
        }
        line
    }

    fn structured(&self) -> Value {
        let mut fields = json!({"logger": self.logger});
        if let Some(pid) = self.pid {
            fields["pid"] = pid.to_string().into();
        }
        json!({"timestamp": time(self.unix_ms), "level": self.level(), "message": self.message, "fields": fields})
    }
}

fn is_sandbox_id(id: &str) -> bool {
    id.strip_prefix('s')
        .is_some_and(|it| it.len() == 24 && it.bytes().all(|it| it.is_ascii_hexdigit()))
}
