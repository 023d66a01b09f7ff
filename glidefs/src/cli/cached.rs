//! `glidefs export cached`: how much of each volume is in this node's cache.

use glidefs_client::{Export, server};

use super::Remote;
use super::client::request;
use crate::control::CachedDocument;
use crate::program::text::{bytes_text, table};
use crate::program::{Failure, output};

pub(super) fn run(remote: &Remote, name: Option<&str>, json: bool) -> Result<(), Failure> {
    let reports: Vec<CachedDocument> = match name {
        Some(name) => vec![request(remote, Export::named(name).cached())?],
        None => request(remote, server::cached())?,
    };
    if json {
        output::json(&reports);
        return Ok(());
    }
    let row = |it: &CachedDocument| {
        let [data, cached, boot, boot_cached] = [
            it.data_bytes,
            it.cached_bytes,
            it.boot_bytes,
            it.boot_cached_bytes,
        ]
        .map(bytes_text);
        [it.name.clone(), data, cached, boot, boot_cached]
    };
    let rows: Vec<_> = reports.iter().map(row).collect();
    output::line(table(
        ["EXPORT", "DATA", "CACHED", "BOOT SET", "BOOT CACHED"],
        &rows,
    ));
    Ok(())
}
