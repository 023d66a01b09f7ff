//! Releases exports at a graceful shutdown, so that other nodes can open them.
//!
//! Each export's sync task does the work ([`crate::sync`]): it rechecks that there are no clients and no dirty data,
//! stops accepting writes, then detaches. A `Retry-After` from the store is honored for only part of the available
//! time. An export that fails to detach stays owned, as after a kill, and the next start with this cache resumes it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use blockcache::LocalVolume;
use futures_util::{StreamExt, stream};
use world::race::race;
use world::{Instant, World};

use super::purge::is_note;
use crate::export::registry::Registry;
use crate::export::{Export, Role};
use crate::sync::ENDING_ASKED_MAX;

/// Concurrent detaches.
const DETACHES_MAX: usize = 256;
/// If no detach succeeds for this long, the remaining exports stay owned.
const DETACH_WAIT_MAX: Duration = Duration::from_secs(10);
/// Throttling extends that time by at most this much.
const THROTTLED_WAIT_MAX: Duration = Duration::from_secs(180);
// A detach that waits for `Retry-After` must get another attempt within the timeout.
const _: () = assert!(ENDING_ASKED_MAX.as_secs() * 2 <= DETACH_WAIT_MAX.as_secs());

/// Releases every export that can be released, and waits until each has finished or timed out. Returns the names of
/// those whose detach has an unknown outcome.
pub(super) async fn leave_all<W: World>(registry: &Registry<W>) -> Vec<String> {
    let exports = registry.exports();
    let world = &registry.context().world;

    // Each success restarts the timeout, so that it scales with the number of exports.
    let give_up_at = Cell::new(world.now() + DETACH_WAIT_MAX);
    stream::iter(&exports)
        .for_each_concurrent(DETACHES_MAX, async |export| {
            if leave(registry, export, &give_up_at).await == Role::Closed {
                give_up_at.set(world.now() + DETACH_WAIT_MAX);
            }
        })
        .await;
    let unclear = exports.iter().filter(|e| e.role() == Role::Leaving);
    unclear.map(|export| export.name().to_owned()).collect()
}

/// Waits until the export has detached, cannot detach, or times out. Returns its role at that point.
async fn leave<W: World>(
    registry: &Registry<W>,
    export: &Rc<Export<W>>,
    give_up_at: &Cell<Instant>,
) -> Role {
    let (world, store) = (&registry.context().world, &registry.context().lazy_bucket);
    export.orders.leave();
    loop {
        let news = export.orders.news.notified();
        let role = export.role();
        let is_held = export.is_used() || export.halted().is_some();
        if !matches!(role, Role::ReadWrite | Role::Leaving) || is_held {
            return role;
        }
        let until = (store.throttled_until() + DETACH_WAIT_MAX)
            .clamp(give_up_at.get(), give_up_at.get() + THROTTLED_WAIT_MAX);
        if world.now() >= until {
            return role;
        }
        race(news, world.sleep_until(until)).await;
    }
}

/// The sorted names of the volumes that another node cannot open without force: those still attached, and those whose
/// detach may not have reached the store.
pub(super) fn owned(volumes: Vec<LocalVolume>, mut unclear: Vec<String>) -> Vec<String> {
    // The log records a detach before the store does, so while an intent is open the root may still name this node.
    let held = volumes
        .into_iter()
        .filter(|local| local.attached || !local.intents.is_empty() && !is_note(local));
    unclear.extend(held.map(|local| local.name));
    unclear.sort();
    unclear.dedup();
    unclear
}
