//! Moves the right to write between nodes. The volume's root is the only record of an attachment.

use glidefs_client::Export;
use glidefs_client::types::{DurabilityLevel, RootDocument};
use tonic::{Code, Status};

use super::volumes;
use crate::api::Api;
use crate::proto::{Attached, Empty};
use crate::request::{Access, GENERATION};
use crate::{Result, names};

/// Makes the volume available to a node. A writer gets the next generation, with which it takes the volume when it stages it,
/// even if an earlier node has returned by then (rule 19).
pub(super) async fn publish(
    api: Api,
    volume: String,
    node: String,
    access: Access,
) -> Result<Attached> {
    let root = volumes::existing(&api, &volume).await?;
    if !api.on(&node)?.is_reachable().await {
        return Err(Status::not_found(format!(
            "no GlideFS server responds at `{node}`; the node ID must be the server's `servers.api.advertised_host`"
        )));
    }
    if access == Access::Read {
        let reader = names::reader(&volume, &node);
        if api.root(&reader).await?.is_none() {
            volumes::fork(&api, &root, None, &reader).await?;
        }
        return Ok(Attached::default());
    }
    let root = match root.owner_host.as_ref().is_some_and(|it| *it != node) {
        true => {
            reclaim(&api, &root).await?;
            volumes::existing(&api, &volume).await?
        }
        false => root,
    };
    // Forcing an open volume would drop the writes of a cache that is only unmounted. The node decides about that.
    let generation = root
        .generation
        .saturating_add(root.owner_host.is_none().into());
    Ok(Attached {
        publish_context: [(GENERATION.to_owned(), generation.to_string())].into(),
    })
}

/// Takes the volume from a node, also if that never unstaged it. Without a node, takes it from its owner.
pub(super) async fn unpublish(api: Api, volume: String, node: String) -> Result<Empty> {
    let reader = names::reader(&volume, &node);
    let (of_reader, of_volume) = tokio::try_join!(api.root(&reader), api.root(&volume))?;
    for root in of_reader.iter().chain(&of_volume) {
        if root
            .owner_host
            .as_ref()
            .is_some_and(|it| *it == node || node.is_empty())
        {
            evict(&api, root).await?;
        }
    }
    match of_reader {
        Some(_) => volumes::purge(api, reader).await,
        None => Ok(Empty {}),
    }
}

/// Releases a volume that, according to the orchestrator, no node uses. Fails if its owner has a client after all.
pub(super) async fn reclaim(api: &Api, root: &RootDocument) -> Result<()> {
    let Some(host) = &root.owner_host else {
        return Ok(());
    };
    let (owner, name) = (api.owner_of(root)?, &root.name);
    if owner.is_reachable().await {
        return owner
            .send(Export::named(name).detach())
            .await
            .map(drop)
            .map_err(|error| match error.code() {
                Code::FailedPrecondition => Status::failed_precondition(format!(
                    "`{name}` is in use on node {host}, and can have only one writer ({})",
                    error.message()
                )),
                _ => error,
            });
    }
    // A static volume's owner may be a healthy server outside this cluster.
    if !names::is_managed(name) {
        return Err(Status::failed_precondition(format!(
            "`{name}` is open on {host}, which does not respond; run `glidefs export detach {name}` there, or if that host is gone, \
             `glidefs export promote {name} --force --expected-epoch {}` on a node",
            root.epoch
        )));
    }
    fence(api, root).await
}

/// Prefers the owner's own server, which can publish its last writes first.
async fn evict(api: &Api, root: &RootDocument) -> Result<()> {
    let (owner, export) = (api.owner_of(root)?, Export::named(&root.name));
    if !owner.is_reachable().await {
        return fence(api, root).await;
    }
    match owner.send(export.detach()).await {
        Err(error) if error.code() == Code::FailedPrecondition => fence(&owner, root).await,
        // The owner cannot publish. That is worth waiting for only if it has flushed writes that the store lacks.
        Err(error)
            if error.code() == Code::Unavailable
                && api.send(export.durability()).await?.durability != DurabilityLevel::Local =>
        {
            fence(api, root).await
        }
        outcome => outcome.map(drop),
    }
}

async fn fence(server: &Api, root: &RootDocument) -> Result<()> {
    tracing::warn!(
        export = root.name,
        owner = root.owner_host,
        "fencing the node, which has not released the volume"
    );
    server
        .open(&root.name, |it| it.fence(root.epoch))
        .await
        .map(drop)
}
