//! `glidefs repair`, which reads and writes the store and needs no server.

use std::error::Error;
use std::process::ExitCode;

use glidefs_volume::{Bucket, Repair, RepairReport};
use world::linux::LinuxWorld;

use super::verify::{OPEN_ATTEMPTS_MAX, with_bucket};
use crate::config::FullConfig;
use crate::program::text::bytes_text;
use crate::program::{Failure, output};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RepairArguments {
    /// The damaged volume or VOLUME@SNAPSHOT, which is not changed
    volume: String,
    /// Name of the new volume
    target: String,
    /// If the writes of a recent sync are lost, also leave out all later writes, as a power cut would
    #[arg(long)]
    rewind: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn repair(config: &FullConfig, arguments: RepairArguments) -> Result<ExitCode, Failure> {
    let RepairArguments {
        volume,
        target,
        json,
        ..
    } = arguments.clone();
    let report = with_bucket(config, &format!("repair `{volume}`"), async move |bucket| {
        Box::pin(copy(&bucket, &arguments)).await
    })?;
    if json {
        output::json(&report);
        return Ok(ExitCode::SUCCESS);
    }
    let losses = losses(&report);
    let verdict = if losses.is_empty() {
        "no published data was lost"
    } else {
        "check its filesystem before you use it"
    };
    losses.into_iter().for_each(output::line);
    output::line(format!(
        "{target}: {} copied from {volume}; {verdict}",
        bytes_text(report.copied_bytes)
    ));
    Ok(ExitCode::SUCCESS)
}

async fn copy(
    bucket: &Bucket<LinuxWorld>,
    arguments: &RepairArguments,
) -> Result<RepairReport, Box<dyn Error>> {
    for _ in 0..OPEN_ATTEMPTS_MAX {
        let repair = Box::pin(Repair::open(bucket, &arguments.volume, arguments.rewind)).await?;
        if let Some(pin) = repair.source().pin_to_read("glidefs repair").await? {
            let progress = output::progress(repair.source().root().size_bytes);
            let report = Box::pin(
                repair.copy_to(&arguments.target, &|offset| progress.set_position(offset)),
            )
            .await;
            // A pin that is not removed expires after a week.
            pin.release().await.ok();
            return Ok(report?);
        }
    }
    Err("the volume keeps changing; stop its clients first".into())
}

fn losses(report: &RepairReport) -> Vec<String> {
    let periods = report.lost_writes.iter().map(|it| {
        let writes = match it.after_seq {
            Some(after) => format!("writes {} to {}", after + 1, it.until_seq),
            None => format!("the last writes up to {}", it.until_seq),
        };
        let when = match it.later_syncs {
            0 => format!("up to the last sync at {}", report.last_published_at),
            later => format!(
                "{later} syncs before the last one at {}",
                report.last_published_at
            ),
        };
        format!(
            "lost: {} from {writes} of {}, {when}: {}",
            bytes_text(it.bytes),
            report.last_seq,
            it.error
        )
    });
    let ranges = [
        ("lost, now zeros", &report.lost),
        ("possibly outdated or zeros", &report.uncertain),
    ]
    .into_iter()
    .flat_map(|(what, ranges)| {
        ranges.iter().map(move |it| {
            format!(
                "{what}: bytes {}..{}: {}",
                it.offset,
                it.offset + it.length,
                it.error
            )
        })
    });
    periods.chain(ranges).collect()
}
