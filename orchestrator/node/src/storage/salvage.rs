//! Saves a fenced disk's unpublished writes: to a fork of the disk, or else to a file in the format of
//! `glidefs salvage export`, which is a sparse image and a JSON list of the ranges that were written.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_api::client::Client;
use blixard_api::model::Name;
use glidefs_client::types::{
    DeleteQuery, ExportDocument, SalvageDocument, SalvageKind, SalvageRange, SalvageRanges,
};
use glidefs_client::{Call, server};

use super::{GlideFs, api, send};

/// The most that GlideFS returns for one request.
const PIECE_BYTES: u32 = 1 << 20;

/// The offset and length of each request.
fn pieces(range: &SalvageRange) -> impl Iterator<Item = (u64, u32)> {
    let end = range.at + range.len;
    let len = move |at| u32::try_from(end - at).map_or(PIECE_BYTES, |it| it.min(PIECE_BYTES));
    (range.at..end)
        .step_by(PIECE_BYTES as usize)
        .map(move |at| (at, len(at)))
}

/// Drops an export from the cache, with all of its salvage.
pub(super) fn discard(export: &Name) -> Call<ExportDocument> {
    api(export).delete(&DeleteQuery {
        accept_loss: true,
        ..DeleteQuery::default()
    })
}

/// The salvage of the volume that has this name now. Needs the store only if the name has any.
pub(super) async fn find(glidefs: &GlideFs, export: &Name) -> io::Result<Option<SalvageDocument>> {
    let all = glidefs.call(server::salvage()).await;
    let all = all.map_err(io::Error::other)?;
    if all.iter().all(|it| it.export != export.as_str()) {
        return Ok(None);
    }
    let current = glidefs.current_status(export).await;
    let current = current.map_err(|error| io::Error::other(error.why))?;
    Ok(current.and_then(|current| all.into_iter().find(|it| it.id == current.volume)))
}

/// Writes the salvage to `target`, at its original offsets.
pub(super) async fn apply(glidefs: &GlideFs, export: &Name, target: &Name) -> io::Result<()> {
    let salvage = find(glidefs, export)
        .await?
        .ok_or(io::ErrorKind::NotFound)?;
    let listing = list(&glidefs.api, salvage).await?;
    let (target, (pieces, mut queue)) = (glidefs.source(target), tokio::sync::mpsc::channel(1));
    let written = tokio::task::spawn_blocking(move || {
        glidefs_doors::stream::patch(&target, std::iter::from_fn(|| queue.blocking_recv()))
    });
    'ranges: for range in &listing.ranges {
        for (at, len) in self::pieces(range) {
            let data = match range.kind {
                SalvageKind::Data => Some(read(&glidefs.api, &listing.salvage, at, len).await?),
                SalvageKind::Zero => None,
            };
            if pieces.send((at, len, data)).await.is_err() {
                // The writer reports the cause.
                break 'ranges;
            }
        }
    }
    drop(pieces);
    written.await?.map_err(io::Error::other)
}

async fn read(
    glidefs: &Client,
    salvage: &SalvageDocument,
    at: u64,
    len: u32,
) -> io::Result<Vec<u8>> {
    let route = server::salvage_data(&salvage.id, at, len.into()).path;
    crate::credentials::glidefs(glidefs)
        .bytes(&route)
        .await
        .map(Vec::from)
        .map_err(io::Error::other)
}

/// The files are durable before GlideFS drops its copy. After a crash in between, the same files are written again.
pub(super) async fn set_aside(
    glidefs: &Client,
    disk: &Name,
    directory: &Path,
) -> io::Result<Option<PathBuf>> {
    let all = send(glidefs, server::salvage())
        .await
        .map_err(io::Error::other)?;
    let mut saved = None;
    // Earlier volumes of the same name may have left salvage too, and the delete drops all of it.
    for salvage in all.into_iter().filter(|it| it.export == disk.as_str()) {
        let image = directory.join(format!("{disk}-{}-{}.img", salvage.id, salvage.epoch));
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
        save(glidefs, list(glidefs, salvage).await?, image.clone()).await?;
        saved = Some(image);
    }
    if saved.is_some() {
        send(glidefs, discard(disk))
            .await
            .map_err(io::Error::other)?;
    }
    Ok(saved)
}

async fn list(glidefs: &Client, salvage: SalvageDocument) -> io::Result<SalvageRanges> {
    let mut listing = SalvageRanges {
        salvage,
        ranges: Vec::new(),
        next: Some(0),
    };
    while let Some(from) = listing.next {
        let page = send(glidefs, server::salvage_ranges(&listing.salvage.id, from))
            .await
            .map_err(io::Error::other)?;
        listing.ranges.extend(page.ranges);
        listing.next = page.next.filter(|next| *next > from);
    }
    Ok(listing)
}

async fn save(glidefs: &Client, listing: SalvageRanges, path: PathBuf) -> io::Result<()> {
    let image = Arc::new(File::create(&path)?);
    image.set_len(listing.salvage.size_bytes)?;
    for range in listing
        .ranges
        .iter()
        .filter(|it| it.kind == SalvageKind::Data)
    {
        for (at, len) in pieces(range) {
            let (image, data) = (
                Arc::clone(&image),
                read(glidefs, &listing.salvage, at, len).await?,
            );
            tokio::task::spawn_blocking(move || image.write_all_at(&data, at)).await??;
        }
    }
    let finish = move || {
        let mut ranges = File::create(path.with_extension("img.json"))?;
        ranges.write_all(&serde_json::to_vec_pretty(&listing)?)?;
        ranges.sync_all()?;
        image.sync_all()?;
        // The salvage directory may be new as well.
        path.ancestors()
            .skip(1)
            .take(2)
            .try_for_each(|it| File::open(it)?.sync_all())
    };
    tokio::task::spawn_blocking(finish).await?
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use blixard_api::client::Address;
    use glidefs_client::types::IoDocument;
    use serde_json::json;

    use super::*;
    use crate::storage::Storage;

    /// A server that reports this status for `db`, and has salvage of two volumes of that name.
    fn serve(directory: &Path, volume: &str, role: &str, published_at: &str) -> GlideFs {
        let export = json!({
            "name": "db", "volume": volume, "role": role, "published_at": published_at, "size_bytes": 1 << 20, "epoch": 3, "owner": "n2",
            "clients": 0, "dirty_bytes": 0, "dirty_age_ms": 0, "published_seq": 9, "last_seq": 9, "io": IoDocument::default(),
        });
        let salvage = [("old", 4096), ("new", 8192)].map(|(id, dirty_bytes)| {
            json!({
                "id": id, "export": "db", "size_bytes": 1 << 20, "epoch": 2, "first_seq": 5, "last_seq": 6, "dirty_bytes": dirty_bytes,
            })
        });
        let api = Router::new()
            .route("/api/exports", get(Json(json!([export]))))
            .route("/api/exports/db", get(Json(export)))
            .route("/api/salvage", get(Json(salvage)));
        let socket = directory.join("api.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        tokio::spawn(axum::serve(listener, api).into_future());
        let api = Client {
            address: Address::Unix(socket.clone()),
            token: None,
        };
        GlideFs { api, socket }
    }

    #[tokio::test]
    async fn a_prepared_export_does_not_hide_its_salvage() {
        let directory = tempfile::tempdir().unwrap();
        let glidefs = serve(directory.path(), "new", "prepared", "2026-01-01T00:00:00Z");
        for (export, bytes) in [("db", 8192), ("web", 0)] {
            let stranded = glidefs.stranded_bytes(&export.parse().unwrap()).await;
            assert_eq!(stranded.unwrap(), bytes, "{export}");
        }
    }

    #[tokio::test]
    async fn without_the_store_an_earlier_volume_is_not_taken_for_the_current_one() {
        let directory = tempfile::tempdir().unwrap();
        let glidefs = serve(directory.path(), "old", "closed", "");
        let stranded = glidefs.stranded_bytes(&"db".parse().unwrap()).await;
        assert!(!stranded.unwrap_err().is_final);
    }
}
