//! Prepares an export on the target of a live migration. The export shows the newest published cut and is announced as
//! writable, but writes wait for the promote. Meanwhile the hot data is loaded into the cache.
//!
//! The prepared state does not survive a restart (`docs/internals/server.md`).

use std::rc::Rc;

use world::World;

use super::answer::{Answer, open};
use super::errors::not_writable;
use super::warm::reserve;
use crate::control::{ExportDocument, PrepareDocument};
use crate::export::document::of_export;
use crate::export::group::Door;
use crate::export::open::options::{OpenOptions, Purpose};
use crate::export::prefetch::{hot, warm_up};
use crate::export::registry::Registry;
use crate::export::{Export, Role};

/// How often the hint is read if concurrent prepares keep replacing the export.
const HINT_READS_MAX: u32 = 3;

/// Returns without waiting for the warm-up. If this node already owns the volume, this only confirms that with the
/// store.
pub(super) async fn run<W: World>(
    registry: &Registry<W>,
    name: &str,
    wanted: &PrepareDocument,
) -> Answer<ExportDocument> {
    let options = OpenOptions {
        purpose: Purpose::Prepare,
        ..OpenOptions::default()
    };
    let (door, export) = open(registry, name, options).await?;
    let (_door, export) = Box::pin(read_hint(registry, door, export)).await;
    match export.role() {
        Role::Prepared => {
            let is_whole = export.hot.wants_whole() == Some(true);
            if is_whole {
                reserve(registry, &export, export.size_bytes())?;
            }
            // A migration waits for the warm-up, so it must be able to finish even in a small cache.
            let room = warm_up::half_of_room(&registry.context().cache);
            let wanted = warm_up::Wanted {
                bytes: wanted.warm_bytes.unwrap_or(u64::MAX).min(room),
                selection: match wanted.warm_bytes {
                    Some(_) => warm_up::Selection::HotThenRecent,
                    None if is_whole => warm_up::Selection::HotThenWhole,
                    None => warm_up::Selection::HotOrRecent,
                },
            };
            // A warm-up that an operator started takes precedence. A later prepare finds its data cached.
            let (Ok(()) | Err(warm_up::Busy)) = warm_up::start(registry.context(), &export, wanted);
            Ok(of_export(&export))
        }
        Role::ReadWrite => Ok(of_export(&export)),
        Role::Damaged => Err(not_writable(
            &export,
            "cannot be prepared: unpublished writes are missing on this node; inspect the export, then accept the loss",
        )),
        _ => Err(not_writable(
            &export,
            "cannot be prepared in its current role; check its status, then retry",
        )),
    }
}

/// Reads the hint without the group's locks, so that other members and the promote do not wait for it. Returns the export
/// that has the name afterwards, locked.
async fn read_hint<W: World>(
    registry: &Registry<W>,
    mut door: Door,
    mut export: Rc<Export<W>>,
) -> (Door, Rc<Export<W>>) {
    for _ in 0..HINT_READS_MAX {
        if export.role() != Role::Prepared {
            break;
        }
        drop(door);
        // Without the hint, the newest data is prefetched.
        drop(Box::pin(hot::read(registry.context(), &export)).await);
        door = registry.door(export.name()).await;
        match registry.get(export.name()) {
            Some(current) if !Rc::ptr_eq(&current, &export) => export = current,
            _ => break,
        }
    }
    (door, export)
}
