//! Takes a volume from a node that does not release it, for a scheduler that has moved the workload (rule 55).

use glidefs_volume::{RootView, VolumeState};
use world::World;

use super::answer::Answer;
use super::errors::{no_export, refusal, unavailable, volume_failure};
use super::{members, promote};
use crate::control::{
    ControlErrorKind, ExportDocument, FenceDocument, PromoteDocument, Reason, RequestError,
    RootDocument,
};
use crate::export::Role;
use crate::export::document::of_export;
use crate::export::group::Scope;
use crate::export::open::options::IfJournalLost;
use crate::export::registry::{Registry, check_name};

pub(super) async fn root<W: World>(registry: &Registry<W>, name: &str) -> Answer<RootDocument> {
    let root = read_root(registry, name).await?;
    let mut document = RootDocument::default();
    (document.name, document.volume) = (root.name, root.volume.to_string());
    (document.size_bytes, document.epoch) = (root.size_bytes, root.epoch.0);
    let owner = root.owner.filter(|_| root.state == VolumeState::Open);
    document.is_owned_here = owner
        .as_ref()
        .is_some_and(|it| it.cache == registry.context().owner.cache);
    document.owner_host = owner.map(|it| it.host);
    (document.parent, document.generation) = (root.parent, root.generation);
    document.is_deleted = root.state == VolumeState::Deleted;
    Ok(document)
}

/// Takes the volume, raises its generation and releases it. The generation is published first, because a client could
/// otherwise reconnect and take the released volume back. On the owner, every acknowledged write is published.
pub(super) async fn run<W: World>(
    registry: &Registry<W>,
    name: &str,
    how: FenceDocument,
) -> Answer<ExportDocument> {
    let root = read_root(registry, name).await?;
    if root.epoch.0 != how.expected_epoch {
        let text = format!(
            "`{name}` is at epoch {}, not {}, so it was not fenced; check its owner again",
            root.epoch, how.expected_epoch
        );
        return Err(
            RequestError::new(ControlErrorKind::Conflict, text).because(Reason::PreconditionFailed)
        );
    }
    let take = PromoteDocument {
        force: true,
        expected_epoch: Some(how.expected_epoch),
        ..PromoteDocument::default()
    };
    let raise = PromoteDocument {
        generation: Some(root.generation.saturating_add(1)),
        ..PromoteDocument::default()
    };
    for step in [take, raise] {
        Box::pin(promote::run(
            registry,
            name,
            &step,
            IfJournalLost::Refuse,
            Scope::Group,
        ))
        .await?;
    }
    let lost = || unavailable(format!("`{name}` was closed during the fence; try again"));
    let names: Vec<String> = registry
        .get(name)
        .ok_or_else(lost)?
        .together()
        .iter()
        .map(|it| it.name().to_owned())
        .collect();
    let _door = registry.doors(&names).await;
    let export = registry
        .get(name)
        .filter(|it| it.role() == Role::ReadWrite)
        .ok_or_else(lost)?;
    let exports = export.together();
    let released = Box::pin(members::release(registry, &exports)).await;
    exports.iter().for_each(|it| it.unpause());
    released?;
    registry.remove(name);
    tracing::warn!(
        export = name,
        epoch = how.expected_epoch,
        "fenced and released on request"
    );
    Ok(of_export(&export))
}

async fn read_root<W: World>(registry: &Registry<W>, name: &str) -> Answer<RootView> {
    check_name(name).map_err(refusal)?;
    let read = Box::pin(async {
        registry
            .context()
            .lazy_bucket
            .bucket()
            .await?
            .root(name)
            .await
    });
    let root = read.await.map_err(|error| volume_failure(&error))?;
    root.ok_or_else(|| no_export(name))
}
