//! The requests that an orchestrator needs to place VMs: cache reports, detach, and confirmation of ownership.

use std::rc::Rc;
use std::time::Duration;

use world::World;

use glidefs_volume::VolumeState;
use world::race::{First, race};

use super::answer::{Answer, check_unused, closed, drain, leave, open};
use super::errors::{no_export, refusal, unavailable};
use crate::control::{
    ConfirmDocument, ControlErrorKind, ExportDocument, PlacementRequest, Reason, RequestError,
    Responder,
};
use crate::export::Role;
use crate::export::document::{of_export, owner_text};
use crate::export::group::Scope;
use crate::export::open::options::{IfJournalLost, OpenOptions};
use crate::export::prefetch::residency;
use crate::export::read::diff;
use crate::export::registry::{Registry, check_name};

/// How long an export publishes without the sync delay after a confirmation request.
const NO_DELAY_FOR: Duration = Duration::from_secs(10);
/// A confirmation that takes longer renews no lease.
const CONFIRM_WAIT_MAX: Duration = Duration::from_secs(5);

#[expect(clippy::too_many_lines, reason = "one arm for each request")]
pub(super) async fn perform<W: World>(
    registry: &Rc<Registry<W>>,
    request: PlacementRequest,
    responder: Responder,
) {
    match request {
        PlacementRequest::ListCached(reply) => {
            responder.send(reply, Ok(residency::report(registry).await));
        }
        PlacementRequest::Cached(name, reply) => responder.send(
            reply,
            residency::measure(registry, &name).await.map_err(refusal),
        ),
        PlacementRequest::SetCache(name, setting, reply) => {
            responder.send(
                reply,
                Box::pin(super::warm::set_cache(registry, &name, setting)).await,
            );
        }
        PlacementRequest::Flatten(name, wanted, reply) => {
            responder.send(
                reply,
                Box::pin(super::gc::shorten_chain(registry, &name, wanted)).await,
            );
        }
        PlacementRequest::Heal(name, wanted, reply) => {
            responder.send(
                reply,
                Box::pin(super::heal::run(registry, &name, &wanted)).await,
            );
        }
        PlacementRequest::Durability(name, mode, reply) => {
            let status = super::durability::request(registry, &name, mode.map(Into::into)).await;
            responder.send(reply, status.map(Into::into));
        }
        PlacementRequest::DurabilityLevel(name, level, reply) => {
            responder.send(
                reply,
                super::durability::request(registry, &name, level).await,
            );
        }
        PlacementRequest::AllowFormats(mut formats, reply) => {
            registry.context().placed_root_format.set(formats.root);
            formats.root = glidefs_volume::journal::FORMAT_JOURNAL;
            responder.send(reply, Ok(formats));
        }
        PlacementRequest::AdmitGuest(name, guest, reply) => {
            let admit = |()| registry.admit_guest(&name, guest.generation, guest.guest_generation);
            responder.send(
                reply,
                check_name(&name)
                    .map(admit)
                    .map(|()| guest)
                    .map_err(refusal),
            );
        }
        PlacementRequest::ListJournals(reply) => {
            responder.send(reply, Ok(super::durability::list(registry)));
        }
        PlacementRequest::FailedOperations(reply) => {
            responder.send(reply, Ok(registry.context().operations.reasons()));
        }
        PlacementRequest::Space(name, reply) => {
            responder.send(reply, super::space::report(registry, &name).await);
        }
        PlacementRequest::Root(name, reply) => {
            responder.send(reply, super::fence::root(registry, &name).await);
        }
        PlacementRequest::Fence(name, how, reply) => responder.send(
            reply,
            Box::pin(super::fence::run(registry, &name, how)).await,
        ),
        PlacementRequest::Diff(name, query, reply) => responder.send(
            reply,
            Box::pin(diff::page(registry, &name, &query))
                .await
                .map_err(refusal),
        ),
        PlacementRequest::Member(name, request) => {
            Box::pin(super::members::perform(registry, &name, request, responder)).await;
        }
        PlacementRequest::DiscardWorkingSet(name, reply) => {
            registry.get(&name).inspect(|it| it.working_set.forget());
            responder.send(reply, Box::pin(super::answer::get(registry, &name)).await);
        }
        PlacementRequest::Detach(name, reply) => {
            responder.send(reply, detach(registry, &name).await);
        }
        PlacementRequest::PromoteWithoutJournal(name, how, reply) => {
            let promoted =
                super::promote::run(registry, &name, &how, IfJournalLost::Continue, Scope::Group);
            responder.send(reply, Box::pin(promoted).await);
        }
        PlacementRequest::AcceptLossWithoutJournal(name, how, reply) => {
            let accepted = super::loss::accept_loss(registry, &name, &how, IfJournalLost::Continue);
            responder.send(reply, Box::pin(accepted).await);
        }
        PlacementRequest::Confirm(name, claim, reply) => {
            responder.send(reply, confirm(registry, &name, claim).await);
        }
    }
}

/// Drains a volume and releases its ownership. Unlike a delete, this keeps its data in the cache.
async fn detach<W: World>(registry: &Registry<W>, name: &str) -> Answer<ExportDocument> {
    let context = registry.context();
    if let Some(export) = registry.get(name) {
        check_unused(&export)?;
        if export.role() == Role::Leaving {
            registry.wait_left(&export).await;
        }
    }
    // An open intent can be a detach that never reached the store.
    let may_own = context
        .local_volume(name, None)
        .is_some_and(|it| it.attached || !it.intents.is_empty());
    if !may_own && registry.get(name).is_none() {
        // Fails if another node owns the volume, and opens it if this log still has writes to publish.
        let drained = Box::pin(drain(registry, name)).await?;
        if registry.get(name).is_none() {
            return Ok(drained);
        }
    }
    let (lock, export) = open(registry, name, OpenOptions::default()).await?;
    if export.role() != Role::ReadWrite {
        drop(lock);
        // The drain reports why this node cannot publish.
        Box::pin(drain(registry, name)).await?;
        return closed(registry, name, &context.lazy_bucket.ask(name).await.seen);
    }
    leave(registry, &export).await?;
    registry.remove(name);
    Ok(of_export(&export))
}

/// Succeeds only if a root that was read after this call began names this node and this generation (rule 33).
///
/// The caller has lost contact with its cluster and may be fenced at any moment, so the export also stops delaying syncs.
async fn confirm<W: World>(
    registry: &Registry<W>,
    name: &str,
    claim: ConfirmDocument,
) -> Answer<ConfirmDocument> {
    check_name(name).map_err(refusal)?;
    let context = registry.context();
    if let Some(export) = registry.get(name) {
        export
            .orders
            .skip_delay_until(context.world.now() + NO_DELAY_FOR);
    }
    let read = Box::pin(async { context.lazy_bucket.bucket().await?.root(name).await });
    let root = match race(read, context.world.sleep(CONFIRM_WAIT_MAX)).await {
        First::Left(root) => root.map_err(|error| error.to_string()),
        First::Right(()) => Err("the store did not respond in time".to_owned()),
    };
    let root =
        root.map_err(|why| unavailable(format!("cannot confirm the owner of `{name}`: {why}")))?;
    let root = root.ok_or_else(|| no_export(name))?;
    let is_owner = root
        .owner
        .as_ref()
        .is_some_and(|it| it.cache == context.owner.cache);
    if is_owner && root.state == VolumeState::Open && root.generation == claim.generation {
        return Ok(claim);
    }
    let text = format!(
        "this node does not own `{name}` at generation {}: the owner is {} at generation {}",
        claim.generation,
        owner_text(root.owner.as_ref()),
        root.generation
    );
    Err(RequestError::new(ControlErrorKind::Conflict, text).because(Reason::NotOwner))
}
