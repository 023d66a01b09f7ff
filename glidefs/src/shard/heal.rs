//! Uploads the data of lost or damaged objects again, from the cache.

use blockcache::Cache;
use bytes::Bytes;
use glidefs_volume::Extent;
use world::World;

use super::answer::{Answer, open};
use super::errors::{not_writable, volume_failure};
use super::gc::{may_go_on, publish_edits};
use crate::control::{HealDocument, HealedDocument};
use crate::export::open::options::OpenOptions;
use crate::export::read::frames::index;
use crate::export::read::parent_log;
use crate::export::registry::Registry;
use crate::export::{Export, Role};

/// Returns once the store has the data.
pub(super) async fn run<W: World>(
    registry: &Registry<W>,
    name: &str,
    wanted: &HealDocument,
) -> Answer<HealedDocument> {
    let (door, export) = open(registry, name, OpenOptions::default()).await?;
    export.clients.hold();
    drop(door);
    let healed = Box::pin(heal(registry, &export, wanted)).await;
    export.clients.release(registry.context().world.now());
    export.orders.wake.notify_one();
    healed
}

async fn heal<W: World>(
    registry: &Registry<W>,
    export: &std::rc::Rc<Export<W>>,
    wanted: &HealDocument,
) -> Answer<HealedDocument> {
    let volume = export.frames().volume();
    let Some(volume) = volume.filter(|_| export.role() == Role::ReadWrite) else {
        let what = "is not writable on this node; heal it on the node that owns it";
        return Err(not_writable(export, what));
    };
    let (context, mut healed, mut next) = (registry.context(), HealedDocument::default(), Some(0));
    let cached = async |extent: &Extent| Box::pin(cached(&context.cache, export, extent)).await;
    while let Some(from) = next {
        let permit = context.tidying.acquire().await;
        may_go_on(registry, export)?;
        let pass = volume.heal((&wanted.objects, from), &context.config.sync.tidy, &cached);
        let bytes;
        (bytes, next) = Box::pin(pass).await.map_err(|it| volume_failure(&it))?;
        drop(permit);
        healed.healed_bytes += bytes;
        publish_edits(export, &volume).await?;
    }
    Ok(healed)
}

async fn cached<W: World>(cache: &Cache<W>, export: &Export<W>, extent: &Extent) -> Option<Bytes> {
    let mut data = vec![0; index(extent.pages.bytes())];
    match cache
        .filled(extent.fill_key()?, extent.in_frame(), &mut data)
        .await
    {
        true => Some(data.into()),
        false => parent_log::published(export, extent.pages).await,
    }
}
