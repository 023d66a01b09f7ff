//! Loads an export into the cache on request.

use blockcache::PageRange;
use world::World;

use super::answer::{Answer, open};
use super::errors::{conflict, not_writable, refusal};
use crate::control::{ControlErrorKind, ExportDocument, Reason, RequestError, WarmUpDocument};
use crate::export::Role;
use crate::export::document::of_export;
use crate::export::open::decide::Seen;
use crate::export::open::options::OpenOptions;
use crate::export::prefetch::warm_up::{self, Busy, Wanted};
use crate::export::registry::{Registry, check_name};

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
    let pages = pages(wanted, export.size_bytes())?;
    let bytes = wanted.bytes.unwrap_or(u64::MAX);
    match warm_up::start(registry.context(), &export, Wanted { bytes, pages }) {
        Ok(()) => Ok(of_export(&export)),
        Err(Busy) => Err(conflict(
            &export,
            "is already warming up a different range; try again when that finishes",
        )),
    }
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
