//! Creates, grows and deletes volumes.

use glidefs_client::Export;
use glidefs_client::types::{DeleteQuery, MakeForkDocument, RootDocument};
use tonic::{Code, Status};

use super::attachments;
use crate::api::{Api, optional};
use crate::proto::*;
use crate::request::{self, Settings, Sizes, Use, signed};
use crate::{Result, names};

pub(super) async fn create(api: Api, call: NewVolume, names_repeat: bool) -> Result<CreatedVolume> {
    let uses = call
        .capabilities
        .iter()
        .map(|it| Use::parse(Some(it)))
        .collect::<Result<Vec<_>>>()?;
    let bytes_min = uses
        .iter()
        .map(Use::bytes_min)
        .max()
        .ok_or_else(|| request::missing("the volume capability"))?;
    let sizes = Sizes::parse(call.capacity)?;
    Settings::parse(&call.parameters)?;
    if !call.mutable_parameters.is_empty() {
        return Err(Status::invalid_argument(
            "VolumeAttributesClass is not supported; put the parameters in the StorageClass",
        ));
    }
    let source = call.origin.as_ref().map(source).transpose()?;
    let (id, found) = resolve(&api, names::VOLUME, &call.name).await?;
    if names_repeat && found.is_some() {
        return Err(Status::already_exists(format!(
            "`{id}` exists, and may belong to another Nomad namespace; choose another name. If it is yours, use `nomad volume register` with that `external_id`"
        )));
    }
    let differs = |root: &RootDocument| {
        Status::already_exists(format!(
            "`{id}` exists with {} bytes and the source {}; choose another name",
            root.size_bytes,
            root.parent.as_deref().unwrap_or("none")
        ))
    };
    let size_bytes = match (found, source) {
        (Some(root), source) if root.parent.as_deref() != source.map(|it| it.0) => {
            return Err(differs(&root));
        }
        (Some(root), _) if sizes.contains(root.size_bytes) => {
            // No node has staged it, so its owner is the server of an interrupted call.
            if root.generation == 0 {
                attachments::reclaim(&api, &root).await?;
            }
            root.size_bytes
        }
        // An earlier call forked the volume, and was interrupted before it had grown it.
        (Some(root), Some(_)) if sizes.at_least(root.size_bytes).is_ok() => {
            attachments::reclaim(&api, &root).await?;
            resize(&api, &id, sizes.at_least(root.size_bytes)?).await?
        }
        (Some(root), _) => return Err(differs(&root)),
        (None, None) => resize(&api, &id, sizes.of_new(bytes_min)?).await?,
        (None, Some((source, snapshot))) => {
            let source = existing(&api, source).await?;
            let wanted = sizes.at_least(source.size_bytes.max(bytes_min))?;
            match fork(&api, &source, snapshot, &id).await? {
                forked if forked < wanted => resize(&api, &id, wanted).await?,
                forked => forked,
            }
        }
    };
    let volume = Volume {
        capacity_bytes: signed(size_bytes),
        volume_id: id,
        context: request::own(&call.parameters),
        origin: call.origin,
    };
    Ok(CreatedVolume {
        volume: Some(volume),
    })
}

/// The export for a name, and its root if it exists.
///
/// An ID is never reused: a deleted volume keeps its name while snapshots need its data, and a delayed call must not reach
/// the new volume. The name's earlier exports are all tombstones, so a binary search finds the first that is not.
pub(super) async fn resolve(
    api: &Api,
    prefix: &str,
    name: &str,
) -> Result<(String, Option<RootDocument>)> {
    let (mut low, mut first) = (0_u32, None);
    loop {
        let uses = match first.take() {
            Some((high, found)) if high == low => return Ok(found),
            Some((high, found)) => {
                first = Some((high, found));
                low.midpoint(high)
            }
            None => low.checked_mul(2).ok_or_else(|| {
                Status::resource_exhausted("this name was used too often; choose another")
            })?,
        };
        let id = names::export(prefix, name, uses);
        match api.root_or_tombstone(&id).await? {
            Some(root) if root.is_deleted => low = uses + 1,
            root => first = Some((uses, (id, root))),
        }
    }
}

/// The export to fork, and its snapshot.
fn source(origin: &Origin) -> Result<(&str, Option<&'static str>)> {
    match (&origin.snapshot, &origin.volume) {
        (Some(it), None) if names::is_snapshot(&it.snapshot_id) => {
            Ok((&it.snapshot_id, Some(names::CONTENTS)))
        }
        (Some(it), None) => Err(request::not_found(&it.snapshot_id)),
        (None, Some(it)) => Ok((request::volume(&it.volume_id)?, None)),
        _ => Err(request::missing("the source snapshot or volume")),
    }
}

pub(super) async fn expand(api: Api, id: String, capacity: Capacity) -> Result<Expanded> {
    let root = existing(&api, &id).await?;
    let size_bytes = match Sizes::parse(Some(capacity))?.at_least(0)? {
        wanted if wanted > root.size_bytes => resize(&api.owner_of(&root)?, &id, wanted).await?,
        _ => root.size_bytes,
    };
    Ok(Expanded {
        capacity_bytes: signed(size_bytes),
        needs_node_expansion: true,
    })
}

/// Permanently deletes a volume, a snapshot or a reader's fork. Their own forks keep the data that they share.
pub(super) async fn purge(api: Api, id: String) -> Result<Empty> {
    if let Some(root) = api.root(&id).await? {
        attachments::reclaim(&api, &root).await?;
        let how = DeleteQuery {
            accept_loss: true,
            volume: Some(root.volume),
            ..DeleteQuery::default()
        };
        optional(api.send(Export::named(&id).purge(&how)).await)?;
    }
    Ok(Empty {})
}

pub(super) async fn existing(api: &Api, id: &str) -> Result<RootDocument> {
    api.root(id).await?.ok_or_else(|| request::not_found(id))
}

/// Returns the fork's size. A live volume is forked by its owner, because only that has all acknowledged writes.
pub(super) async fn fork(
    api: &Api,
    source: &RootDocument,
    snapshot: Option<&str>,
    name: &str,
) -> Result<u64> {
    let server = if snapshot.is_some() {
        api.clone()
    } else {
        api.owner_of(source)?
    };
    let has_owner = snapshot.is_none() && source.owner_host.is_some();
    let is_elsewhere = |root: RootDocument| root.owner_host.is_some() && !root.is_owned_here;
    if has_owner && is_elsewhere(existing(&server, &source.name).await?) {
        return Err(Status::unavailable(format!(
            "the cache that has `{}` open is not at {} now, so a copy could lack flushed writes; try again once the volume is staged or detached",
            source.name, server.node
        )));
    }
    let wanted = MakeForkDocument {
        name: name.to_owned(),
        snapshot: snapshot.map(str::to_owned),
        ..MakeForkDocument::default()
    };
    Ok(server
        .send(Export::named(&source.name).fork(&wanted))
        .await?
        .size_bytes)
}

/// Creates or grows an export, and returns its size.
async fn resize(server: &Api, id: &str, bytes: u64) -> Result<u64> {
    let size_gb = bytes as f64 / f64::from(1 << 30);
    let size_bytes = server.open(id, |it| it.set_size(size_gb)).await?.size_bytes;
    release_if_unused(server, id).await.map(|()| size_bytes)
}

/// A server would otherwise keep an export that it opened for a change until its grace period ends.
pub(super) async fn release_if_unused(server: &Api, id: &str) -> Result<()> {
    match server.send(Export::named(id).detach()).await {
        Err(error) if error.code() != Code::FailedPrecondition => Err(error),
        _ => Ok(()),
    }
}
