//! Prepares an export on the target of a live migration. The export shows the newest published cut and is announced as
//! writable, but writes wait for the promote. Meanwhile the hot data is loaded into the cache.
//!
//! The prepared state does not survive a restart (`docs/internals/server.md`).

use world::World;

use super::answer::{Answer, open};
use super::errors::not_writable;
use super::warm::reserve;
use crate::control::{ExportDocument, PrepareDocument};
use crate::export::Role;
use crate::export::document::of_export;
use crate::export::open::options::{OpenOptions, Purpose};
use crate::export::prefetch::{hot, warm_up};
use crate::export::registry::Registry;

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
    let (_door, export) = open(registry, name, options).await?;
    match export.role() {
        Role::Prepared => {
            // Without the hint, the newest data is prefetched.
            drop(Box::pin(hot::read(registry.context(), &export)).await);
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
        _ => Err(not_writable(
            &export,
            "cannot be prepared: unpublished writes are missing on this node; inspect the export, then accept the loss",
        )),
    }
}
