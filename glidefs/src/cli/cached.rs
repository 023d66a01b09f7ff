//! `glidefs export cached`: how much of each volume is in this node's cache.

use glidefs_client::{Export, server};

use super::Remote;
use super::client::request;
use crate::control::CachedDocument;
use crate::program::text::{bytes_text, table};
use crate::program::{Failure, output};

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    remote: Remote,
    /// Measure only this export or EXPORT@SNAPSHOT, as the store has it now
    name: Option<String>,
    /// Set whether the node that serves the export keeps all of it cached
    #[arg(long, requires = "name", value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    whole: Option<bool>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let (remote, name) = (&arguments.remote, arguments.name.as_deref());
    if let Some((name, whole)) = name.zip(arguments.whole) {
        request(remote, Export::named(name).set_cached_whole(whole))?;
    }
    let reports: Vec<CachedDocument> = match name {
        Some(name) => vec![request(remote, Export::named(name).cached())?],
        None => request(remote, server::cached())?,
    };
    if arguments.json {
        output::json(&reports);
        return Ok(());
    }
    let row = |it: &CachedDocument| {
        let [data, cached, boot, boot_cached, hot, hot_cached] = [
            it.data_bytes,
            it.cached_bytes,
            it.boot_bytes,
            it.boot_cached_bytes,
            it.hot_bytes,
            it.hot_cached_bytes,
        ]
        .map(bytes_text);
        let whole = if it.whole { "yes" } else { "no" }.to_owned();
        [
            it.name.clone(),
            data,
            cached,
            boot,
            boot_cached,
            hot,
            hot_cached,
            whole,
        ]
    };
    let rows: Vec<_> = reports.iter().map(row).collect();
    output::line(table(
        [
            "EXPORT",
            "DATA",
            "CACHED",
            "BOOT SET",
            "BOOT CACHED",
            "HOT SET",
            "HOT CACHED",
            "WHOLE",
        ],
        &rows,
    ));
    for report in &reports {
        if let Some(note) = report.prefetch.as_ref().and_then(|it| it.note.as_ref()) {
            output::line(format!("{}: {note}", report.name));
        }
    }
    Ok(())
}
