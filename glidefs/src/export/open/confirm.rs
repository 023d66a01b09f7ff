//! Verifies that this node still owns a volume, before reporting so to a caller that is about to start or migrate a
//! guest.
//!
//! ```text
//! GET root: last written by this log? -> yes: this node is the owner
//!                 | no, or unknown
//!                 '-> the sync task publishes: it succeeds, or the export is fenced or vanished
//! ```
//!
//! This module draws no other conclusion from the root. Only the sync task stops an export, so that no leftover task
//! can record the end of an epoch after a later one has begun.

use world::World;

use glidefs_nbd::device::ConnectError;
use glidefs_volume::VolumeError;

use super::decide::owns;
use crate::export::context::ShardContext;
use crate::export::{Export, Role};

/// Returns once a `ReadWrite` export is confirmed as the owner or has lost that role. Fails if ownership cannot be
/// determined now.
pub(crate) async fn confirm<W: World>(
    context: &ShardContext<W>,
    export: &Export<W>,
) -> Result<(), ConnectError> {
    if export.is_pending_fork() {
        // The fork is not in the store yet.
        return Ok(());
    }
    let name = export.name();
    let unclear = |why: String| {
        ConnectError::Unavailable(format!(
            "cannot confirm that this node still owns `{name}`: {why}"
        ))
    };
    let failed = |error: VolumeError| unclear(error.to_string());
    let bucket = context.lazy_bucket.bucket().await.map_err(failed)?;
    let root = Box::pin(bucket.root(name)).await.map_err(failed)?;
    // Read local state after the response, when every earlier publish is recorded or has a durable intent. A publish
    // just after the response may cause a mismatch, which only costs an extra publish.
    let local = export.local_state();
    let is_owner = root.zip(local);
    if is_owner.is_some_and(|(root, local)| owns(&root, &local, context.owner.cache)) {
        return Ok(());
    }
    let failures = export.orders.failures();
    export.orders.carry();
    loop {
        let news = export.orders.news.notified();
        if export.role() != Role::ReadWrite || !export.orders.is_carrying() {
            return Ok(());
        }
        if let Some(why) = export.halted() {
            return Err(unclear(why));
        }
        if export.orders.failures() > failures {
            return Err(unclear(export.orders.last_failure()));
        }
        news.await;
    }
}
