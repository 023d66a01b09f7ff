//! Saves a fenced disk's unpublished writes to a file, in the format of `glidefs salvage export`: a sparse image, and a
//! JSON list of the ranges that were written.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_api::client::Client;
use blixard_api::model::Name;
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The most that GlideFS returns for one request.
const PIECE_BYTES: u64 = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
struct Salvage {
    id: String,
    export: String,
    epoch: u64,
    size_bytes: u64,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Listing {
    salvage: Salvage,
    ranges: Vec<Range>,
    next: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Range {
    at: u64,
    len: u64,
    kind: String,
}

/// The files are durable before GlideFS drops its copy. After a crash in between, the same files are written again.
pub(super) async fn set_aside(
    glidefs: &Client,
    disk: &Name,
    directory: &Path,
) -> io::Result<Option<PathBuf>> {
    let all: Vec<Salvage> = glidefs
        .ask(Method::GET, "/api/salvage", None)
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
        let path = format!("/api/exports/{disk}?accept_loss=true");
        glidefs
            .ask::<Value>(Method::DELETE, &path, None)
            .await
            .map_err(io::Error::other)?;
    }
    Ok(saved)
}

async fn list(glidefs: &Client, salvage: Salvage) -> io::Result<Listing> {
    let mut listing = Listing {
        salvage,
        ranges: Vec::new(),
        next: Some(0),
    };
    while let Some(from) = listing.next {
        let path = format!("/api/salvage/{}?from={from}", listing.salvage.id);
        let page: Listing = glidefs
            .ask(Method::GET, &path, None)
            .await
            .map_err(io::Error::other)?;
        listing.ranges.extend(page.ranges);
        listing.next = page.next.filter(|next| *next > from);
    }
    Ok(listing)
}

async fn save(glidefs: &Client, listing: Listing, path: PathBuf) -> io::Result<()> {
    let image = Arc::new(File::create(&path)?);
    image.set_len(listing.salvage.size_bytes)?;
    for range in listing.ranges.iter().filter(|it| it.kind == "data") {
        let (mut at, end) = (range.at, range.at + range.len);
        while at < end {
            let len = PIECE_BYTES.min(end - at);
            let route = format!("/api/salvage/{}/data?at={at}&len={len}", listing.salvage.id);
            let data = glidefs.bytes(&route).await.map_err(io::Error::other)?;
            let image = Arc::clone(&image);
            tokio::task::spawn_blocking(move || image.write_all_at(&data, at)).await??;
            at += len;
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
