//! Reads and changes the durability of an export.

use world::World;

use super::answer::{Answer, check_seen, open, wait_for};
use super::errors::{conflict, no_export, not_writable, refusal};
use crate::control::{DurabilityLevel, DurabilityStatus};
use crate::export::journal::{self, Journal};
use crate::export::open::options::OpenOptions;
use crate::export::registry::{Registry, check_name};
use crate::export::{Export, Role};

pub(super) fn list<W: World>(registry: &Registry<W>) -> Vec<crate::control::DurabilityDocument> {
    let exports = registry.exports();
    let documents = exports
        .iter()
        .filter(|it| it.role() == Role::ReadWrite)
        .map(|it| document(it));
    documents
        .filter(|it| match it.durability {
            DurabilityLevel::Ceph => true,
            // It starts with the first flush.
            DurabilityLevel::Store => it.journaling || it.error.is_some(),
            _ => false,
        })
        .map(Into::into)
        .collect()
}

/// Reads the durability, after changing it if a level is given.
pub(super) async fn request<W: World>(
    registry: &Registry<W>,
    name: &str,
    level: Option<DurabilityLevel>,
) -> Answer<DurabilityStatus> {
    match level {
        Some(level) => Box::pin(set(registry, name, level)).await,
        None => Box::pin(get(registry, name)).await,
    }
}

async fn get<W: World>(registry: &Registry<W>, name: &str) -> Answer<DurabilityStatus> {
    check_name(name).map_err(refusal)?;
    if let Some(export) = registry.get(name).filter(|it| it.role() == Role::ReadWrite) {
        return Ok(document(&export));
    }
    let found = registry.context().lazy_bucket.ask(name).await;
    check_seen(&found.seen)?;
    let volume = found.volume.ok_or_else(|| no_export(name))?;
    let durability = registry.context().journal.mode_of(&[volume]);
    let mut document = DurabilityStatus::default();
    (document.name, document.durability) = (name.to_owned(), durability);
    Ok(document)
}

/// Applies to the export's whole group, and returns once the root records it.
async fn set<W: World>(
    registry: &Registry<W>,
    name: &str,
    mode: DurabilityLevel,
) -> Answer<DurabilityStatus> {
    let (_lock, export) = open(registry, name, OpenOptions::default()).await?;
    if export.role() != Role::ReadWrite {
        return Err(not_writable(
            &export,
            "is not writable on this node; promote it here first",
        ));
    }
    if mode == DurabilityLevel::Ceph {
        journal::pool_id(registry.context())
            .await
            .map_err(|why| conflict(&export, &format!("cannot use `ceph` durability: {why}")))?;
    }
    let failures = export.orders.failures();
    let journal = Journal::start(registry.context(), &export.together());
    journal.set_mode_of_all(mode);
    wait_for(&export, failures, || journal.is_recorded(mode)).await?;
    Ok(document(&export))
}

fn document<W: World>(export: &Export<W>) -> DurabilityStatus {
    let state = export.journal.get().map(|(journal, _)| journal.document());
    let mut document = state.unwrap_or_default();
    document.name = export.name().to_owned();
    document
}
