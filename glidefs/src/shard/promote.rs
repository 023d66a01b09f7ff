//! Promotion: this node becomes the owner of a volume.

use std::rc::Rc;
use std::time::Duration;

use blockcache::{Epoch, Seq};
use glidefs_volume::VolumeState;
use world::World;

use super::answer::{Answer, open, wait_for};
use super::errors::{not_writable, refusal, unavailable};
use crate::control::{ControlErrorKind, ExportDocument, PromoteDocument, Reason, RequestError};
use crate::export::context::ShardContext;
use crate::export::document::{cut_text, of_export, owner_text};
use crate::export::group::Scope;
use crate::export::open::options::{Floor, IfJournalLost, OpenOptions, Purpose, outdated};
use crate::export::registry::Registry;
use crate::export::{Export, Role};

/// How long an unforced promote waits for the owner to finish a handover (rule 15), and how often it reads the root.
const DETACH_WAIT_MAX: Duration = Duration::from_secs(2);
const DETACH_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn run<W: World>(
    registry: &Registry<W>,
    name: &str,
    how: &PromoteDocument,
    if_journal_lost: IfJournalLost,
    scope: Scope,
) -> Answer<ExportDocument> {
    if how.force && how.expected_epoch.is_none() {
        let text = "`force` needs `expected_epoch`: the current owner's epoch, as shown by `glidefs export get`";
        return Err(RequestError::new(ControlErrorKind::Invalid, text));
    }
    let options = OpenOptions {
        force: how.expected_epoch.filter(|_| how.force).map(Epoch),
        generation: how.generation,
        floor: Floor {
            epoch: Epoch(how.min_epoch.unwrap_or(0)),
            seq: Seq(how.min_seq.unwrap_or(0)),
        },
        purpose: Purpose::Promote,
        if_journal_lost,
        scope,
        ..OpenOptions::default()
    };
    let mut export = attempt(registry, name, options).await?;
    let is_owned_elsewhere = matches!(export.role(), Role::ReadOnly | Role::Prepared);
    if is_owned_elsewhere && !how.force && wait_for_detach(registry.context(), name).await {
        export = attempt(registry, name, options).await?;
    }
    match export.role() {
        Role::ReadWrite => Ok(of_export(&export)),
        _ => Err(still_owned(&export, options.force)),
    }
}

/// Returns the export, which is read-write if the promotion succeeded.
async fn attempt<W: World>(
    registry: &Registry<W>,
    name: &str,
    options: OpenOptions,
) -> Answer<Rc<Export<W>>> {
    let (_lock, export) = open(registry, name, options).await?;
    // The export may have been open already, in which case the open did not check the floor.
    let root = export.root().map(|root| (root.epoch, root.cut));
    let local = export.local_state().map(|it| (it.epoch, it.published));
    if let Some((epoch, cut)) = root.or(local) {
        options.floor.check(name, epoch, cut).map_err(refusal)?;
    }
    if export.role() == Role::ReadWrite {
        if let Some(generation) = options.generation {
            publish_generation(&export, generation, options.scope).await?;
            for member in export.within(options.scope) {
                member.placed_at.set(Some(export.world().now()));
            }
        }
        for member in export.together() {
            registry.move_readers_to(&member);
        }
    }
    Ok(export)
}

async fn wait_for_detach<W: World>(context: &ShardContext<W>, name: &str) -> bool {
    let deadline = context.world.now() + DETACH_WAIT_MAX;
    while context.world.now() < deadline {
        match Box::pin(async { context.lazy_bucket.bucket().await?.root(name).await }).await {
            Ok(Some(root)) if root.state == VolumeState::Open => {
                context.world.sleep(DETACH_POLL_INTERVAL).await;
            }
            changed => return changed.is_ok(),
        }
    }
    false
}

fn still_owned<W: World>(export: &Rc<Export<W>>, expected: Option<Epoch>) -> RequestError {
    let Some(root) = export.root() else {
        return unavailable(format!(
            "`{}` was closed during the promote; try again",
            export.name()
        ));
    };
    let (name, epoch, owner) = (export.name(), root.epoch, owner_text(root.owner.as_ref()));
    let cut = cut_text(&root, export.world().unix_time());
    let missed = match expected.filter(|it| *it != epoch) {
        Some(expected) => format!(", not {expected} as you expected,"),
        None => String::new(),
    };
    let text = format!(
        "is owned by {owner} at epoch {epoch}{missed} and not detached. To move it safely, disconnect its clients on that node, \
         run `glidefs export detach {name}` there, and promote again. The store holds everything up to {cut}. \
         If that node is gone, `glidefs export promote {name} --force --expected-epoch {epoch}` continues from there and loses \
         any later writes, except flushed ones with `store` or `ceph` durability; their size is not known here"
    );
    let is_stale = expected.is_some_and(|it| it != epoch);
    not_writable(export, &text).because(is_stale.then_some(Reason::PreconditionFailed))
}

/// Returns once the root holds the generation. From then on every node refuses an older one.
async fn publish_generation<W: World>(
    export: &Rc<Export<W>>,
    generation: u64,
    scope: Scope,
) -> Answer<()> {
    let Some(root) = export.root() else {
        let text = "the volume is not published yet, or the store has been unreachable since startup; try again";
        return Err(unavailable(format!("`{}`: {text}", export.name())));
    };
    if generation < root.generation {
        return Err(refusal(outdated(export.name(), generation, &root)));
    }
    if generation == root.generation {
        return Ok(());
    }
    let failures = export.orders.failures();
    for member in export.within(scope) {
        member.orders.place(generation);
    }
    wait_for(export, failures, || export.orders.generation().is_none()).await
}
