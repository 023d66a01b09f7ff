//! `glidefs repair`, which heals a volume in place as far as it can, and may then copy what survives.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::process::ExitCode;

use glidefs_volume::{Bucket, Repair, RepairReport, Scrub, VolumeName, VolumeState};
use serde::Serialize;
use world::linux::LinuxWorld;

use super::verify::{OPEN_ATTEMPTS_MAX, with_buckets};
use crate::config::FullConfig;
use crate::program::text::bytes_text;
use crate::program::{Failure, output};

/// Each round can uncover the damage below a map object that it has healed.
const ROUNDS_MAX: u32 = 8;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RepairArguments {
    /// The damaged volume or VOLUME@SNAPSHOT
    volume: String,
    /// After healing, copy what survives to a new volume of this name
    target: Option<String>,
    /// Heal from this backup copy: a store URL that the same credentials can read, or another configuration file
    #[arg(long, value_name = "COPY")]
    pub(crate) from: Option<String>,
    /// If the writes of a recent sync are lost, also leave out all later writes, as a power cut would
    #[arg(long, requires = "target")]
    rewind: bool,
    /// Exit with 1 if the new volume lacks any data
    #[arg(long)]
    fail_on_loss: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    /// From the backup copy.
    healed_objects: u64,
    /// From the cache, or from the intact frames of a damaged object.
    healed_bytes: u64,
    /// The states that are still damaged, with a cause.
    damaged: BTreeMap<String, String>,
    #[serde(flatten)]
    copy: Option<RepairReport>,
}

/// `from_cache` asks the server to heal these objects of a volume, and returns the bytes that it has uploaded.
pub(crate) fn repair(
    config: &FullConfig,
    backup: Option<&FullConfig>,
    arguments: RepairArguments,
    from_cache: impl Fn(&str, &BTreeSet<String>) -> Result<u64, Failure> + 'static,
) -> Result<ExitCode, Failure> {
    let (action, ours) = (format!("repair `{}`", arguments.volume), arguments.clone());
    let report = with_buckets(config, backup, &action, async move |bucket, backup| {
        let mut report = Box::pin(heal(&bucket, backup, &ours.volume, from_cache)).await?;
        if let Some(target) = &ours.target {
            report.copy = Some(Box::pin(copy(&bucket, &ours, target)).await?);
        }
        Ok(report)
    })?;
    let has_failed = match &report.copy {
        Some(copy) => arguments.fail_on_loss && !losses(copy).is_empty(),
        None => !report.damaged.is_empty(),
    };
    match arguments.json {
        true => output::json(&report),
        false => print(&arguments, &report),
    }
    Ok(ExitCode::from(u8::from(has_failed)))
}

fn print(RepairArguments { volume, target, .. }: &RepairArguments, report: &Report) {
    let is_healed = report.healed_objects + report.healed_bytes > 0;
    if is_healed {
        output::line(format!(
            "{volume}: healed {} objects from the backup copy, and uploaded {} again from the server",
            report.healed_objects,
            bytes_text(report.healed_bytes)
        ));
    }
    let Some((target, copy)) = target.as_ref().zip(report.copy.as_ref()) else {
        for (state, cause) in &report.damaged {
            output::line(format!("{state} is damaged: {cause}"));
        }
        return output::line(match report.damaged.is_empty() {
            true => format!("{volume}: no damage{}", if is_healed { " remains" } else { "" }),
            false => "If another backup copy has the rest, name it with --from. Otherwise add a name, to copy what survives to a new volume".to_owned(),
        });
    };
    let losses = losses(copy);
    let verdict = if losses.is_empty() {
        "no published data was lost"
    } else {
        "check its filesystem before you use it"
    };
    losses.into_iter().for_each(output::line);
    output::line(format!(
        "{target}: {} copied from {volume}; {verdict}",
        bytes_text(copy.copied_bytes)
    ));
}

/// The backup copy goes first, because its objects also heal snapshots and forks.
async fn heal(
    bucket: &Bucket<LinuxWorld>,
    backup: Option<Bucket<LinuxWorld>>,
    state: &str,
    from_cache: impl Fn(&str, &BTreeSet<String>) -> Result<u64, Failure>,
) -> Result<Report, Box<dyn Error>> {
    let (name, snapshot) = state.split_once('@').unwrap_or((state, ""));
    let root = bucket
        .root(name)
        .await?
        .filter(|it| it.state != VolumeState::Deleted);
    let root = root.ok_or("the store has no such volume; see `glidefs export list --all`")?;
    if !snapshot.is_empty()
        && bucket
            .open_snapshot(name, snapshot)
            .await
            .is_ok_and(|it| it.is_none())
    {
        return Err(
            format!("there is no such snapshot; see `glidefs snapshot list {name}`").into(),
        );
    }
    let (name, scrub) = (VolumeName::parse(name)?, Scrub::new(bucket));
    let progress = output::progress(root.size_bytes);
    let read = async |bytes| progress.inc(bytes);
    let check = async || Box::pin(scrub.volume(&name, &read)).await;
    let (mut report, mut damage) = (Report::default(), check().await?);
    for backup in backup
        .iter()
        .flat_map(|it| (0..ROUNDS_MAX).map(move |_| it))
    {
        match Box::pin(bucket.heal_from(backup.store(), &name, &damage.objects)).await? {
            0 => break,
            healed => report.healed_objects += healed,
        }
        damage = check().await?;
    }
    if damage.states.contains_key(state) && snapshot.is_empty() {
        match from_cache(state, &damage.objects) {
            Ok(bytes) => report.healed_bytes = bytes,
            Err(why) => output::notice(format!("Cannot heal from the server's cache: {why}")),
        }
        damage = check().await?;
    }
    damage
        .states
        .retain(|it, _| snapshot.is_empty() || it == state);
    report.damaged = damage.states;
    Ok(report)
}

async fn copy(
    bucket: &Bucket<LinuxWorld>,
    arguments: &RepairArguments,
    target: &str,
) -> Result<RepairReport, Box<dyn Error>> {
    for _ in 0..OPEN_ATTEMPTS_MAX {
        let repair = Box::pin(Repair::open(bucket, &arguments.volume, arguments.rewind)).await?;
        if let Some(pin) = repair.source().pin_to_read("glidefs repair").await? {
            let progress = output::progress(repair.source().root().size_bytes);
            let report =
                Box::pin(repair.copy_to(target, &|offset| progress.set_position(offset))).await;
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
