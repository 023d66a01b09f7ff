//! Preparing an export for a promotion to come: the other end of a live migration. It is announced writable, at the
//! newest published cut, its writes wait, and what was written last is brought into the cache meanwhile.
//!
//! It is not remembered over a restart (`docs/internals/server.md`).

use world::World;

use super::answer::{Answer, conflict, open};
use crate::control::{ExportDocument, PrepareDocument};
use crate::export::Role;
use crate::export::document::of_export;
use crate::export::open::options::{OpenOptions, Purpose};
use crate::export::prefetch::warm_up;
use crate::export::registry::Registry;

/// Returns at once; of a volume that this node owns already nothing has to be prepared, and the store was asked whether
/// it still does.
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
            // A migration waits until it is done, also with a small cache.
            let room = warm_up::half_of_room(&registry.context().cache);
            let wanted = warm_up::Wanted {
                bytes: wanted
                    .warm_bytes
                    .unwrap_or(warm_up::BYTES_DEFAULT)
                    .min(room),
                pages: None,
            };
            // What an operator wants to be warm comes first; a later preparation finds it here.
            let (Ok(()) | Err(warm_up::Busy)) = warm_up::start(registry.context(), &export, wanted);
            Ok(of_export(&export))
        }
        Role::ReadWrite => Ok(of_export(&export)),
        _ => Err(conflict(
            &export,
            "cannot be prepared: unpublished writes are missing on this node; inspect the export, then accept the loss",
        )),
    }
}
