//! Loads an export into the cache on request, once or for as long as it is open.

use std::rc::Rc;

use blockcache::PageRange;
use world::World;

use super::answer::{Answer, open};
use super::errors::{conflict, not_writable, refusal, unavailable};
use crate::control::{
    CacheSetting, ControlErrorKind, ExportDocument, Reason, RequestError, WarmUpDocument,
};
use crate::export::document::of_export;
use crate::export::open::decide::Seen;
use crate::export::open::options::OpenOptions;
use crate::export::prefetch::hot::{self, SettingError};
use crate::export::prefetch::warm_up::{self, Busy, Selection, Wanted};
use crate::export::prefetch::whole::NoRoom;
use crate::export::registry::{Registry, check_name};
use crate::export::{Export, Role};

/// Returns once the export is open. Its `warm` field reports the progress.
pub(super) async fn run<W: World>(
    registry: &Registry<W>,
    name: &str,
    wanted: &WarmUpDocument,
) -> Answer<ExportDocument> {
    let export = match registry.get(name).filter(|it| it.role() != Role::Leaving) {
        Some(export) => export,
        None => {
            // Validate the request first, because opening takes ownership of the volume.
            check_name(name).map_err(refusal)?;
            if let Seen::Root(root) = Box::pin(registry.context().lazy_bucket.ask(name))
                .await
                .seen
            {
                pages(wanted, root.size_bytes)?;
            }
            open(registry, name, OpenOptions::default()).await?.1
        }
    };
    if export.role() == Role::ReadOnly && !export.is_used() {
        let text = "is open on another node: prepare it here, which warms it up too";
        return Err(conflict(&export, text).because(Reason::NotOwner));
    }
    if !matches!(
        export.role(),
        Role::ReadWrite | Role::ReadOnly | Role::Prepared
    ) {
        return Err(not_writable(
            &export,
            "is not being served, so it cannot be warmed up",
        ));
    }
    let selection = pages(wanted, export.size_bytes())?.map_or(Selection::Recent, Selection::Range);
    let bytes = wanted.bytes.unwrap_or(u64::MAX);
    match warm_up::start(registry.context(), &export, Wanted { bytes, selection }) {
        Ok(()) => Ok(of_export(&export)),
        Err(Busy) => Err(conflict(
            &export,
            "is already warming up a different range; try again when that finishes",
        )),
    }
}

/// Returns once the store has the setting. The export is then loaded in the background.
pub(super) async fn set_cache<W: World>(
    registry: &Registry<W>,
    name: &str,
    setting: CacheSetting,
) -> Answer<CacheSetting> {
    // The name stays unlocked, so that clients can connect while the store is slow.
    let (_, export) = open(registry, name, OpenOptions::default()).await?;
    if export.role() != Role::ReadWrite {
        return Err(not_writable(
            &export,
            "is not writable on this node; promote it here first",
        ));
    }
    match Box::pin(hot::set_whole(registry.context(), &export, setting.whole)).await {
        Ok(()) => {
            // Only a requested warm-up keeps an export without clients open.
            if setting.whole && !export.is_used() {
                let (bytes, selection) = (u64::MAX, Selection::Whole);
                let (Ok(()) | Err(Busy)) =
                    warm_up::start(registry.context(), &export, Wanted { bytes, selection });
            }
            Ok(setting)
        }
        Err(SettingError::NoRoom(error)) => Err(no_room(&export, error)),
        Err(SettingError::Volume(error)) => Err(unavailable(format!(
            "cannot store the cache setting: {error}"
        ))),
    }
}

/// Refuses to grow an export that is cached whole beyond what the cache can hold.
pub(super) async fn reserve_growth<W: World>(
    registry: &Registry<W>,
    export: &Rc<Export<W>>,
    size_bytes: u64,
) -> Answer<()> {
    if size_bytes == export.size_bytes() {
        return Ok(());
    }
    if export.hot.wants_whole().is_none() {
        // If the store is unavailable, the resize reports that.
        drop(hot::read(registry.context(), export).await);
    }
    if export.hot.wants_whole() == Some(true) {
        reserve(registry, export, size_bytes)?;
    }
    Ok(())
}

pub(super) fn reserve<W: World>(
    registry: &Registry<W>,
    export: &Rc<Export<W>>,
    size_bytes: u64,
) -> Answer<()> {
    hot::reserve(registry.context(), export, size_bytes).map_err(|error| no_room(export, error))?;
    // Its task also ends the reservation.
    hot::start(registry.context(), export);
    Ok(())
}

fn no_room<W: World>(export: &Rc<Export<W>>, error: NoRoom) -> RequestError {
    conflict(export, &error.to_string()).because(Reason::CacheTooSmall)
}

fn pages(wanted: &WarmUpDocument, size_bytes: u64) -> Answer<Option<PageRange>> {
    if wanted.from.is_none() && wanted.to.is_none() {
        return Ok(None);
    }
    let (from, to) = (wanted.from.unwrap_or(0), wanted.to.unwrap_or(size_bytes));
    if from < to && to <= size_bytes {
        return Ok(Some(PageRange::touched_by(from, to - from)));
    }
    let text = format!("{from} to {to} is not a valid range for an export of {size_bytes} bytes");
    Err(RequestError::new(ControlErrorKind::Invalid, text))
}
