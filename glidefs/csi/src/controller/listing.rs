//! Lists the volumes and snapshots that the driver has created, from the bucket.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use glidefs_client::types::ExportDocument;
use glidefs_client::{Export, server};
use tonic::Status;

use super::{snapshots, volumes};
use crate::api::Api;
use crate::proto::*;
use crate::request::signed;
use crate::{Result, names};

/// Entries per response, whatever the caller allows. This stays below gRPC's default message size.
const ENTRIES_MAX: usize = 5000;
const LOOKUPS_MAX: usize = 32;

pub(super) async fn volume(api: &Api, id: &str) -> Result<VolumeEntry> {
    let root = volumes::existing(api, id).await?;
    let condition = match api.owner_of(&root)?.send(Export::named(id).get()).await {
        Ok(export) => crate::node::condition_of(&export),
        Err(error) => Err(error.message().to_owned()),
    };
    Ok(entry(id, root.size_bytes, condition))
}

pub(super) async fn volumes(api: &Api, page: &Page) -> Result<VolumeList> {
    let (exports, next_token) = exports(api, names::VOLUME, page, |_| true).await?;
    let entries = exports
        .iter()
        .map(|it| entry(&it.name, it.size_bytes, crate::node::condition_of(it)))
        .collect();
    Ok(VolumeList {
        entries,
        next_token,
    })
}

pub(super) async fn snapshots(api: &Api, page: &Page) -> Result<SnapshotList> {
    let is_wanted = |parent: &Option<String>| {
        page.source_volume_id.is_empty() || parent.as_ref() == Some(&page.source_volume_id)
    };
    let (found, next_token) = match page.snapshot_id.as_str() {
        "" => {
            let (exports, next_token) = exports(api, names::SNAPSHOT, page, |it| {
                it.parent.is_none() || is_wanted(&it.parent)
            })
            .await?;
            (
                exports.into_iter().map(|it| (it.name, it.parent)).collect(),
                next_token,
            )
        }
        id if names::is_snapshot(id) => (vec![(id.to_owned(), None)], String::new()),
        _ => (Vec::new(), String::new()),
    };
    let lookups = stream::iter(found).map(|(id, parent)| async move {
        // The list lacks the parent of an export that this node has cached.
        let parent = match parent {
            None => api.root(&id).await?.and_then(|it| it.parent),
            known => known,
        };
        match parent.as_ref().filter(|_| is_wanted(&parent)) {
            Some(source) => snapshots::describe(api, &id, source).await,
            None => Ok(None),
        }
    });
    let entries: Vec<_> = lookups.buffered(LOOKUPS_MAX).try_collect().await?;
    Ok(SnapshotList {
        entries: entries.into_iter().flatten().collect(),
        next_token,
    })
}

/// A page of the exports with this prefix, and the token for the next page. A token is the last name of its page.
async fn exports(
    api: &Api,
    prefix: &str,
    page: &Page,
    is_wanted: impl Fn(&ExportDocument) -> bool,
) -> Result<(Vec<ExportDocument>, String)> {
    let count_max = match usize::try_from(page.max_entries) {
        Ok(0) => ENTRIES_MAX,
        Ok(count) => count.min(ENTRIES_MAX),
        Err(_) => {
            return Err(Status::invalid_argument(
                "the number of entries must not be negative",
            ));
        }
    };
    let mut after = match page.token.as_str() {
        // A comma sorts just before the hyphen that ends the prefix.
        "" => prefix.replace('-', ","),
        token if token.starts_with(prefix) && names::is_export(token) => token.to_owned(),
        _ => {
            return Err(Status::aborted(
                "the token is invalid; start the list again",
            ));
        }
    };
    let mut found: Vec<ExportDocument> = Vec::new();
    loop {
        let stored = api.send(server::stored_exports(Some(&after))).await?;
        let next = stored
            .last()
            .map(|it| it.name.clone())
            .filter(|it| it.starts_with(prefix));
        found.extend(
            stored
                .into_iter()
                .filter(|it| it.name.starts_with(prefix) && !it.is_deleted() && is_wanted(it)),
        );
        if found.len() > count_max {
            found.truncate(count_max);
            let token = found[count_max - 1].name.clone();
            return Ok((found, token));
        }
        match next {
            Some(name) => after = name,
            None => return Ok((found, String::new())),
        }
    }
}

fn entry(id: &str, size_bytes: u64, condition: crate::node::Health) -> VolumeEntry {
    VolumeEntry {
        volume: Some(Volume {
            capacity_bytes: signed(size_bytes),
            volume_id: id.to_owned(),
            ..Volume::default()
        }),
        status: Some(VolumeStatus {
            condition: Some(condition.into()),
        }),
    }
}
