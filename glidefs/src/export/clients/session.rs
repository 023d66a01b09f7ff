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
    /// `None` if the server could not read the root.
    generation: Option<u64>,
}

/// The state of the volume at a new connection.
#[derive(Clone, Copy, Debug)]
struct Found {
    token: Token,
    /// The epoch that made or published the last write.
    written_in: u64,
    /// This node's log knew the volume before the connection.
    was_cached: bool,
}

impl Token {
    /// Whether the volume has all of the device's acknowledged writes, and none from another owner.
    fn continues_in(&self, found: &Found) -> bool {
        let now = &found.token;
        let is_fenced = self
            .generation
            .zip(now.generation)
            .is_some_and(|(old, new)| old != new);
        // A new cache can take the volume without force only after the device's epoch has drained and released it.
        let has_writes = match found.was_cached {
            true => now.cache == self.cache,
            false => now.cache != self.cache && now.epoch.checked_sub(1) == Some(self.epoch),
        };
        now.volume == self.volume && !is_fenced && found.written_in <= self.epoch && has_writes
    }
}

pub(crate) async fn resume<W: World>(
    registry: &Registry<W>,
    name: &str,
    peer: &Peer,
    token: &[u8],
) -> Result<Resumed<Connection<W>>, ConnectError> {
    let known: Option<Token> = match token {
        [] => None,
        bytes => Some(
            postcard::from_bytes(bytes)
                .map_err(|error| ConnectError::Invalid(format!("invalid resume token: {error}")))?,
        ),
    };
    let context = registry.context();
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
    let Some(found) = describe(&export, context.owner.cache, was_cached) else {
        return Ok(Some((connection, token.to_vec())));
    };
    let is_owner = export.role() == Role::ReadWrite;
    let mut next = found.token;
    if let Some(known) = known {
        // Another node may hold the volume only briefly, to grow it. The device then gets no write access, and tries again.
        let unchanged = Found {
            token: Token {
                cache: known.cache,
                ..next
            },
            was_cached: true,
            ..found
        };
        let is_overwritten = context.config.sharing == Sharing::OneClient
            && registry.former().has_other_writer(Id(known.volume), peer);
        if is_overwritten
            || export.role() == Role::Damaged
            || !known.continues_in(if is_owner { &found } else { &unchanged })
        {
            return Ok(None);
        }
        next.generation = next.generation.or(known.generation);
    }
    if is_owner {
        registry.former().wrote(Id(next.volume), peer);
    }
    let next = if is_owner || known.is_none() {
        postcard::to_stdvec(&next).expect("a token has a fixed shape")
    } else {
        token.to_vec()
    };
    Ok(Some((connection, next)))
}

/// `None` for a snapshot, which never changes.
fn describe<W: World>(export: &Export<W>, cache: Id, was_cached: bool) -> Option<Found> {
    if export.name().contains('@') {
        return None;
    }
    let root = export.root();
    let (volume, epoch, written_in) = match export
        .content()
        .zip(export.local_state())
        .filter(|_| export.role() == Role::ReadWrite)
    {
        Some((content, local)) => (content.volume, local.epoch, content.epoch),
        None => root
            .as_ref()
            .map(|it| (it.volume, it.epoch, it.cut_epoch))?,
    };
    let token = Token {
        volume: volume.0,
        cache: cache.0,
        epoch: epoch.0,
        generation: root.map(|it| it.generation),
    };
    Some(Found {
        token,
        written_in: written_in.0,
        was_cached,
    })
}

/// Whether the refusal means that the device's writes are lost or overwritten, so that it must not retry.
async fn is_final<W: World>(
    registry: &Registry<W>,
    name: &str,
    peer: &Peer,
    why: &ConnectError,
) -> bool {
    if name.contains('@') || !matches!(why, ConnectError::Refused(_) | ConnectError::Unknown(_)) {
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
