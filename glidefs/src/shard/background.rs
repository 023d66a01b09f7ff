//! Runs drains, deletes and restores as background operations, for clients that do not want to wait on a connection.

use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use blockcache::Id;
use world::World;
use world::race::{First, race};

use super::answer::{Answer, drain_with_boot, explicit_drain};
use super::errors::refusal;
use super::{delete, restore};
use crate::control::{Begin, OperationDocument};
use crate::export::registry::{Registry, check_name};
use crate::operations::running;

/// Interval between progress updates.
const TELL_EVERY: Duration = Duration::from_millis(200);

/// Starts an operation. Its progress is measured in the writes that are unpublished now.
pub(super) fn run<W: World>(
    registry: &Rc<Registry<W>>,
    wanted: Begin,
) -> Answer<OperationDocument> {
    let context = registry.context();
    let (kind, name) = match &wanted {
        Begin::Drain(name) | Begin::DrainOnly(name) => ("drain", name.clone()),
        Begin::Delete(name, _) => ("delete", name.clone()),
        Begin::Restore(name, _) => ("restore", name.clone()),
    };
    check_name(&name).map_err(refusal)?;
    let id = Id(context.world.random_id()).to_string();
    let (from, to) = writes(registry, &name);
    let operation = OperationDocument {
        at: name.clone(),
        ..running(id.clone(), kind, to - from, context.world.unix_time())
    };
    context.operations.begin(operation.clone())?;
    let registry = Rc::clone(registry);
    context.world.clone().spawn(async move {
        let work = Box::pin(perform(&registry, wanted));
        // Losing the race only cancels the progress timer.
        let ended = match race(work, tell(&registry, &id, &name, from)).await {
            First::Left(ended) => ended,
            First::Right(never) => match never {},
        };
        let context = registry.context();
        let now = context.world.unix_time().to_string();
        if ended.is_ok() {
            context.operations.reached(&id, u64::MAX);
        }
        context.operations.end(&id, ended.err(), now);
    });
    Ok(operation)
}

async fn perform<W: World>(registry: &Rc<Registry<W>>, wanted: Begin) -> Answer<()> {
    match wanted {
        Begin::Drain(name) => drain_with_boot(registry, &name).await.map(drop),
        Begin::DrainOnly(name) => explicit_drain(registry, &name).await.map(drop),
        Begin::Delete(name, how) => delete::run(registry, &name, &how).await.map(drop),
        Begin::Restore(name, wanted) => restore::restore(registry, &name, wanted).await.map(drop),
    }
}

async fn tell<W: World>(registry: &Registry<W>, id: &str, name: &str, from: u64) -> Infallible {
    let context = registry.context();
    loop {
        context.world.sleep(TELL_EVERY).await;
        let (published, _) = writes(registry, name);
        context
            .operations
            .reached(id, published.saturating_sub(from));
    }
}

/// The seqs of the last published write and of the last write.
fn writes<W: World>(registry: &Registry<W>, name: &str) -> (u64, u64) {
    let local = registry.context().local_volume(name, None);
    local.map_or((0, 0), |local| {
        (local.published.0, local.last.0.max(local.published.0))
    })
}
