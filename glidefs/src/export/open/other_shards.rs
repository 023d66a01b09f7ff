//! Asks another shard about a volume before this shard takes over its name.
//!
//! Another node can group volumes that were on different shards here. The shard that opens the group then gets all requests
//! for its members, so it must not open it while another shard's log has writes that only a drain or a delete there can reach.

use std::rc::Rc;
use std::time::Duration;

use glidefs_nbd::device::ConnectError;
use glidefs_volume::{Members, RootView};
use world::World;
use world::race::{First, race};
use world::sync::oneshot;

use super::confirm::confirm;
use super::decide::{Plan, Refusal, Seen};
use super::options::OpenOptions;
use super::refusals::refused;
use crate::export::Role;
use crate::export::context::ShardContext;
use crate::export::context::inbox::LogRequest;

/// The other shard may need the store, to notice that it is fenced.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Asks whether a shard's log has unpublished writes to a volume that the shard no longer owns.
#[derive(Debug)]
pub(crate) struct CheckRequest {
    root: RootView,
    reply: oneshot::Sender<Result<(), ConnectError>>,
}

/// Fails if another shard's log has salvage or damaged writes of any of these volumes.
pub(super) async fn check<W: World>(
    context: &ShardContext<W>,
    members: &Members<W>,
) -> Result<(), ConnectError> {
    let siblings = &context.siblings;
    // The writes of a shard that owns the volumes are not salvage.
    let owner = members.asked().root().owner;
    if owner.is_some_and(|it| siblings.has_cache(it.cache)) {
        return Ok(());
    }
    for volume in members.volumes() {
        let root = volume.root();
        let Some(shard) = siblings.known_elsewhere(&root.name) else {
            continue;
        };
        let name = root.name.clone();
        let asked = async {
            let (reply, outcome) = oneshot::channel();
            let queue = siblings.shared().logs[shard].get()?;
            let request = LogRequest::Check(Box::new(CheckRequest { root, reply }));
            queue.send(request).await.ok()?;
            outcome.await.ok()
        };
        let First::Left(Some(outcome)) = race(asked, context.world.sleep(WAIT_MAX)).await else {
            return Err(ConnectError::Unavailable(format!(
                "`{name}` was last open on another shard of this server, which does not respond; try again shortly"
            )));
        };
        outcome?;
    }
    Ok(())
}

/// Starts answering [`check`].
pub(crate) fn start_answer<W: World>(context: Rc<ShardContext<W>>, request: CheckRequest) {
    context.world.clone().spawn(async move {
        let outcome = check_own_log(&context, request.root).await;
        // The other shard may have stopped waiting.
        drop(request.reply.send(outcome));
    });
}

async fn check_own_log<W: World>(
    context: &ShardContext<W>,
    root: RootView,
) -> Result<(), ConnectError> {
    // An export that has not noticed the takeover still accepts writes.
    if let Some(export) = context.lineage.writer(root.volume)
        && export.role() == Role::ReadWrite
    {
        confirm(context, &export).await?;
    }
    // This shard is releasing the volume, or has taken it since `root` was read.
    if context.lineage.writer(root.volume).is_some() {
        return Ok(());
    }
    let name = root.name.clone();
    // With an owner, the plan would be to read, whatever the log has.
    let unowned = Seen::Root(RootView {
        owner: None,
        ..root
    });
    match context.plan(&name, OpenOptions::default(), &unowned) {
        Plan::Refuse(refusal @ (Refusal::Salvage(_) | Refusal::Damaged(_))) => {
            Err(refused(&name, refusal))
        }
        _ => Ok(()),
    }
}
