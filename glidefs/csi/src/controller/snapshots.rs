//! Creates snapshots. Each is a fork of its volume, with one GlideFS snapshot inside.

use glidefs_client::types::{SnapshotDocument, TakeSnapshotDocument};
use glidefs_client::{Export, Scope};
use tonic::Status;

use super::{attachments, volumes};
use crate::api::{Api, optional};
use crate::proto::*;
use crate::request::{self, signed};
use crate::{Result, names};

pub(super) async fn create(api: Api, call: NewSnapshot) -> Result<SnapshotEntry> {
    let source = request::required(&call.source_volume_id, "the source volume ID")?;
    if let Some(key) = request::own(&call.parameters).keys().next() {
        return Err(Status::invalid_argument(format!(
            "unknown parameter `{key}`; a snapshot class takes none"
        )));
    }
    let (id, found) = volumes::resolve(&api, names::SNAPSHOT, &call.name).await?;
    match found {
        Some(root) if root.parent.as_deref() != Some(source) => {
            return Err(Status::already_exists(format!(
                "`{id}` is a snapshot of another volume; choose another name"
            )));
        }
        Some(root) => {
            if let Some(entry) = describe(&api, &id, source).await? {
                return Ok(entry);
            }
            attachments::reclaim(&api, &root).await?;
        }
        None => {
            let source = volumes::existing(&api, request::volume(source)?).await?;
            volumes::fork(&api, &source, None, &id).await?;
        }
    }
    let wanted = TakeSnapshotDocument {
        name: Some(names::CONTENTS.to_owned()),
        request_id: Some(id.clone()),
    };
    let contents = api
        .send(Export::named(&id).take_snapshot(&wanted, Scope::Group))
        .await?;
    volumes::release_if_unused(&api, &id).await?;
    Ok(entry(contents, source))
}

/// `None` if the snapshot is incomplete or does not exist.
pub(super) async fn describe(api: &Api, id: &str, source: &str) -> Result<Option<SnapshotEntry>> {
    let contents = optional(api.send(Export::named(id).snapshot(names::CONTENTS)).await)?;
    Ok(contents.map(|it| entry(it, source)))
}

fn entry(contents: SnapshotDocument, source: &str) -> SnapshotEntry {
    let taken = contents.taken_at.parse::<jiff::Timestamp>().ok();
    let snapshot = Snapshot {
        size_bytes: signed(contents.size_bytes),
        snapshot_id: contents.export,
        source_volume_id: source.to_owned(),
        created: taken.map(|it| Time {
            seconds: it.as_second(),
            nanos: it.subsec_nanosecond(),
        }),
        ready: true,
    };
    SnapshotEntry {
        snapshot: Some(snapshot),
    }
}
