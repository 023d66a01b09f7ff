//! The service `filesystem.Filesystem`: directories, metadata and watches.

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use blixard_guest::calls::{Call, Entry, Event};
use serde::Deserialize;
use serde_json::{Value, json};

use super::connect::{self, Input};
use super::{Guest, Result, time, unsupported};

/// The fields of all methods.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "camelCase")]
struct Arguments {
    #[serde(alias = "source")]
    path: String,
    destination: String,
    depth: u32,
    recursive: bool,
    include_entry: bool,
    /// Always allowed.
    allow_network_mounts: bool,
    watcher_id: String,
}

pub(super) async fn serve(guest: &Guest, method: &str, input: Input) -> Result<Response> {
    let Arguments {
        path,
        destination,
        depth,
        recursive,
        include_entry,
        watcher_id,
        ..
    } = input.only().await?;
    let watcher = watcher_id.parse().unwrap_or(0);
    let call = match method {
        "Stat" => Call::Stat(path),
        "MakeDir" => Call::MakeDirectory(path),
        "Move" => Call::Move {
            source: path,
            target: destination,
        },
        "Remove" => Call::Remove(path),
        "ListDir" => Call::List { path, depth },
        "WatchDir" | "CreateWatcher" => Call::Watch {
            path,
            is_recursive: recursive,
            has_entries: include_entry,
            follow: method == "WatchDir",
        },
        "GetWatcherEvents" => Call::Events(watcher),
        "RemoveWatcher" => Call::Unwatch(watcher),
        _ => return Err(unsupported(format_args!("filesystem.Filesystem/{method}"))),
    };
    let mut reply = guest.call(call.clone()).await?;
    let json = match call {
        Call::Watch { follow: true, .. } => {
            reply.line::<u64>().await?;
            return Ok(connect::stream(
                guest,
                &json!({"keepalive": {}}),
                |client| async move {
                    client.send(json!({"start": {}})).await;
                    while let Some(it) = reply.line().await? {
                        client.send(json!({"filesystem": event(&it)})).await;
                    }
                    Ok(())
                },
            ));
        }
        Call::Watch { .. } => json!({"watcherId": reply.one::<u64>().await?.to_string()}),
        Call::List { .. } => return Ok(list("entries", &reply.all().await?, entry)),
        Call::Events(_) => return Ok(list("events", &reply.all().await?, event)),
        Call::Remove(_) | Call::Unwatch(_) => reply.finish().await.map(|()| json!({}))?,
        _ => json!({"entry": entry(&reply.one().await?)}),
    };
    Ok(Json(json).into_response())
}

/// Converts one item at a time, because a JSON value takes many times the memory of its text.
fn list<T>(field: &str, items: &[T], convert: fn(&T) -> Value) -> Response {
    let items = Vec::from_iter(items.iter().map(|it| convert(it).to_string())).join(",");
    (
        [("content-type", "application/json")],
        format!(r#"{{"{field}":[{items}]}}"#),
    )
        .into_response()
}

fn entry(entry: &Entry) -> Value {
    let (kind, letter) = match entry.mode & libc::S_IFMT {
        libc::S_IFDIR => ("FILE_TYPE_DIRECTORY", 'd'),
        libc::S_IFLNK => ("FILE_TYPE_SYMLINK", 'L'),
        _ => ("FILE_TYPE_FILE", '-'),
    };
    let rights = "rwxrwxrwx".char_indices().map(|(at, it)| {
        if entry.mode & (0o400 >> at) == 0 {
            '-'
        } else {
            it
        }
    });
    json!({
        "name": entry.path.rsplit('/').next(),
        "type": kind,
        "path": entry.path,
        "size": entry.size.to_string(),
        "mode": entry.mode & 0o777,
        "permissions": String::from_iter([letter].into_iter().chain(rights)),
        "owner": entry.owner,
        "group": entry.group,
        "modifiedTime": time(entry.modified_ms),
        "symlinkTarget": entry.target,
        "isSymlink": entry.target.is_some(),
        "metadata": entry.attributes,
    })
}

fn event(event: &Event) -> Value {
    json!({"name": event.name, "type": format!("EVENT_TYPE_{}", event.kind.to_ascii_uppercase()), "entry": event.entry.as_ref().map(entry)})
}
