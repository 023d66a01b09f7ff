//! `glidefs backup`, which works on the stores and needs no server.

use std::cell::Cell;
use std::process::ExitCode;
use std::time::Duration;

use glidefs_volume::journal::JournalBucket;
use glidefs_volume::{BackupOptions, BackupReport, Bucket, Keyslots, Metered};
use world::World;
use world::linux::LinuxWorld;

use super::shard_thread::{linux, ring_text};
use super::{EDGE_END_WAIT_MAX, edge, settings};
use crate::config::FullConfig;
use crate::program::text::bytes_text;
use crate::program::{Failure, output};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) fn back_up(
    source: &FullConfig,
    target: &FullConfig,
    mut options: BackupOptions,
    json: bool,
) -> Result<ExitCode, Failure> {
    let runtime = edge()?;
    let open = |config| {
        settings::StoreSettings::new(config)
            .open(runtime.handle().clone())
            .map_err(Failure::unusable)
    };
    options.sync_delay = source.nbd.sync_delay;
    let journals = settings::StoreSettings::of_journal(source)
        .map(|it| it.open_journal(runtime.handle().clone()));
    let journals = journals.transpose().map_err(Failure::unusable)?;
    let (bucket, source, target) = (settings::bucket(source), open(source)?, open(target)?);
    let copy = |world: LinuxWorld| {
        Box::pin(async move {
            // Opening an empty prefix would initialize it.
            Keyslots::read(&world, &source, None).await?;
            let bucket = Box::pin(Bucket::open_as_allowed(
                world.clone(),
                Metered::new(world.clone(), source),
                bucket,
            ))
            .await?;
            let shown = Cell::new(world.now());
            let progress = |report: &BackupReport| {
                if world.now() - shown.get() >= PROGRESS_INTERVAL {
                    shown.set(world.now());
                    output::notice(format!("{} copied", bytes_text(report.copied_bytes)));
                }
            };
            let journals = journals.map(|it| JournalBucket::new(world.clone(), it, "backup"));
            Box::pin(bucket.back_up_with_journals(&target, &options, journals, &progress)).await
        })
    };
    let outcome = world::linux::run(linux(runtime.handle().clone()), copy);
    runtime.shutdown_timeout(EDGE_END_WAIT_MAX);
    let report = outcome
        .map_err(|error| Failure::refused(ring_text(&error)))?
        .map_err(|error| Failure::refused(error.to_string()))?;
    match json {
        true => output::json(&report),
        false => output::line(format!(
            "{} volumes backed up: {} objects copied ({}), {} deleted",
            report.volumes,
            report.copied_objects,
            bytes_text(report.copied_bytes),
            report.deleted_objects
        )),
    }
    for (name, why) in &report.failed {
        output::notice(format!("`{name}` {why}"));
    }
    Ok(ExitCode::from(u8::from(!report.failed.is_empty())))
}
