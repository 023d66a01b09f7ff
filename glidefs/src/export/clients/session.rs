//! Decides whether a block device may continue on a new connection (rule 54).
//!
//! The device keeps a token from its previous connection, so the check for other nodes survives a restart of the server.

use blockcache::Id;
use glidefs_nbd::device::{ConnectError, Exports as _, Resumed};
use serde::{Deserialize, Serialize};
use world::{Peer, World};

use super::Sharing;
use crate::export::connection::Connection;
use crate::export::open::decide::{Plan, Refusal};
use crate::export::open::options::OpenOptions;
use crate::export::registry::{Registry, left_running};
use crate::export::{Export, Role};

/// The state of the volume when the device last connected. Field order is part of the format (`docs/format/nbd.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Token {
    volume: [u8; 16],
    cache: [u8; 16],
    epoch: u64,
    /// `None` if the server could not read the root, or still waited for a promote.
    generation: Option<u64>,
}

/// The state of the volume now.
#[derive(Clone, Copy, Debug)]
struct State {
    volume: Id,
    generation: Option<u64>,
    /// The epoch that made or published the last write.
    written_in: u64,
}

impl Token {
    /// Whether the volume was replaced, fenced or written by another owner.
    fn is_superseded(&self, now: State, sharing: Sharing) -> bool {
        let is_fenced = self
            .generation
            .zip(now.generation)
            .is_some_and(|(old, new)| old != new);
        now.volume.0 != self.volume
            || is_fenced
            || sharing == Sharing::OneClient && now.written_in > self.epoch
    }

    /// Whether the owner of `next` has all the writes that were acknowledged under this token.
    fn is_continued_by(&self, next: &Self, was_cached: bool) -> bool {
        match was_cached {
            true => next.cache == self.cache,
            // A new cache can take the volume without force only after this epoch has drained and released it.
            false => next.cache != self.cache && next.epoch.checked_sub(1) == Some(self.epoch),
        }
    }
}

pub(crate) async fn resume<W: World>(
    registry: &Registry<W>,
    name: &str,
    peer: &Peer,
    token: &[u8],
) -> Result<Resumed<Connection<W>>, ConnectError> {
    if name.contains('@') {
        // A snapshot never changes.
        return Ok(Some((registry.connect(name, peer).await?, Vec::new())));
    }
    let known = (!token.is_empty())
        .then(|| postcard::from_bytes::<Token>(token))
        .transpose();
    let known =
        known.map_err(|error| ConnectError::Invalid(format!("invalid resume token: {error}")))?;
    let (context, sharing) = (registry.context(), registry.context().config.sharing);
    // Check before opening too, or a stale device would take the volume from its next owner.
    if let Some(known) = known
        && stored(registry, name)
            .await
            .is_some_and(|now| known.is_superseded(now, sharing))
    {
        return Ok(None);
    }
    let was_cached = known.is_some_and(|it| {
        context
            .cache
            .volume(Id(it.volume))
            .and_then(|it| it.state())
            .is_some_and(|it| it.epoch.0 > 0)
    });
    let connection = match registry.connect(name, peer).await {
        Ok(connection) => connection,
        Err(why) if known.is_some() && is_final(registry, name, peer, &why).await => {
            return Ok(None);
        }
        Err(why) => return Err(why),
    };
    let export = connection.export();
    let (now, epoch) = describe(&export)
        .ok_or_else(|| ConnectError::Unavailable(format!("`{name}` was closed; try again")))?;
    let is_owner = export.role() == Role::ReadWrite;
    let generation = now
        .generation
        .filter(|_| is_owner)
        .or(known.and_then(|it| it.generation));
    let next = Token {
        volume: now.volume.0,
        cache: context.owner.cache.0,
        epoch,
        generation,
    };
    if let Some(known) = known {
        let is_overwritten =
            sharing == Sharing::OneClient && registry.former().has_other_writer(now.volume, peer);
        if is_overwritten || known.is_superseded(now, sharing) || export.role() == Role::Damaged {
            return Ok(None);
        }
        if !is_owner {
            // Another node may hold the volume only briefly, to grow it. The device gets no write access, and tries again.
            return Ok(Some((connection, token.to_vec())));
        }
        if !known.is_continued_by(&next, was_cached) {
            return Ok(None);
        }
    }
    if is_owner {
        registry.former().wrote(now.volume, peer);
    }
    Ok(Some((
        connection,
        postcard::to_vec(&next).expect("a token has a fixed shape"),
    )))
}

/// The state in the store. `None` if the export is open here, or its root cannot be read now.
async fn stored<W: World>(registry: &Registry<W>, name: &str) -> Option<State> {
    let context = registry.context();
    if registry
        .get(name)
        .is_some_and(|it| it.role() == Role::ReadWrite)
    {
        return None;
    }
    context.reaches_store_for(name).await.ok()?;
    let root = Box::pin(async { context.lazy_bucket.bucket().await?.root(name).await })
        .await
        .ok()??;
    Some(State {
        volume: root.volume,
        generation: Some(root.generation),
        written_in: root.cut_epoch.0,
    })
}

/// The state of an open export, and its epoch.
fn describe<W: World>(export: &Export<W>) -> Option<(State, u64)> {
    let root = export.root();
    let own = export
        .content()
        .zip(export.local_state())
        .filter(|_| export.role() == Role::ReadWrite);
    let (volume, written_in, epoch) = match own {
        Some((content, local)) => (content.volume, content.epoch, local.epoch),
        None => root
            .as_ref()
            .map(|it| (it.volume, it.cut_epoch, it.epoch))?,
    };
    Some((
        State {
            volume,
            generation: root.map(|it| it.generation),
            written_in: written_in.0,
        },
        epoch.0,
    ))
}

/// Whether the refusal means that the device's writes are lost or overwritten, so that it must not retry.
async fn is_final<W: World>(
    registry: &Registry<W>,
    name: &str,
    peer: &Peer,
    why: &ConnectError,
) -> bool {
    if !matches!(why, ConnectError::Refused(_) | ConnectError::Unknown(_)) {
        return false;
    }
    if *why == left_running(name, peer) {
        return true;
    }
    let context = registry.context();
    let seen = Box::pin(context.lazy_bucket.ask(name)).await.seen;
    matches!(
        context.plan(name, OpenOptions::default(), &seen),
        Plan::Refuse(Refusal::Salvage(_) | Refusal::Damaged(_) | Refusal::Deleted)
    )
}
