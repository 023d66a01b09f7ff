//! `glidefs diff`: the ranges in which two snapshots differ.

use std::process::ExitCode;

use clap::Args;
use glidefs_client::Export;
use indicatif::ProgressBar;

use super::Remote;
use super::client::request;
use crate::control::DiffDocument;
use crate::program::text::{bytes_text, table};
use crate::program::{Failure, output};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The older state: EXPORT@SNAPSHOT, or an export without unpublished writes
    base: String,
    /// The newer state, which may belong to another export, such as a fork
    target: String,
    #[command(flatten)]
    remote: Remote,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Arguments {
    pub(super) fn run(&self) -> Result<ExitCode, Failure> {
        let progress = ProgressBar::no_length();
        let mut diff = DiffDocument::default();
        diff.next = Some(0);
        while let Some(from) = diff.next {
            let page = request(
                &self.remote,
                Export::named(&self.target).diff(Some(&self.base), from),
            );
            let page = page.inspect_err(|_| progress.finish_and_clear())?;
            page.ranges
                .iter()
                .for_each(|it| diff.push(it.offset, it.length, it.zero));
            (diff.size_bytes, diff.next) = (page.size_bytes, page.next);
            progress.set_length(page.size_bytes >> 20);
            progress.set_position(page.next.unwrap_or(page.size_bytes) >> 20);
        }
        progress.finish_and_clear();
        match self.json {
            true => output::json(&diff),
            false => output::line(text(&diff)),
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn text(diff: &DiffDocument) -> String {
    if diff.ranges.is_empty() {
        return "No changes".to_owned();
    }
    let rows: Vec<_> = diff
        .ranges
        .iter()
        .map(|it| {
            [
                it.offset.to_string(),
                it.length.to_string(),
                if it.zero { "zeros" } else { "data" }.to_owned(),
            ]
        })
        .collect();
    let changed = bytes_text(diff.ranges.iter().map(|it| it.length).sum());
    format!(
        "{}\n{changed} of {} changed",
        table(["OFFSET", "LENGTH", "CONTENT"], &rows),
        bytes_text(diff.size_bytes)
    )
}
