//! `glidefs export cached`: how much of each volume is in this node's cache.

use super::Remote;
use super::client::{Client, block_on, export_path};
use crate::control::CachedDocument;
use crate::program::text::{bytes_text, table};
use crate::program::{Failure, output};

pub(super) fn run(remote: &Remote, name: Option<&str>, json: bool) -> Result<(), Failure> {
    let client = Client::new(remote)?;
    let reports: Vec<CachedDocument> = match name {
        Some(name) => vec![block_on(client.look(&export_path(name, "/cache")))?.or_refused()?],
        None => block_on(client.look("/api/cache"))?.or_refused()?,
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
