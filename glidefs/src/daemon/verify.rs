//! `glidefs verify`, which reads the store and needs no server.

use std::error::Error;
use std::process::ExitCode;

use futures_util::future::OptionFuture;
use glidefs_volume::{Bucket, Keyslots, Metered, VerifyReport, VolumeState};
use world::linux::LinuxWorld;

use super::settings::{self, StoreSettings};
use super::shard_thread::{linux, ring_text};
use super::{EDGE_END_WAIT_MAX, edge};
use crate::config::FullConfig;
use crate::program::text::bytes_text;
use crate::program::{Failure, output};

/// The owner may compact the map between an open and its pin.
pub(super) const OPEN_ATTEMPTS_MAX: u32 = 8;

/// Runs `work` on the configured bucket. `action` names the work in an error.
pub(super) fn with_bucket<T: 'static>(
    config: &FullConfig,
    action: &str,
    work: impl AsyncFnOnce(Bucket<LinuxWorld>) -> Result<T, Box<dyn Error>> + 'static,
) -> Result<T, Failure> {
    with_buckets(config, None, action, async |bucket, _| work(bucket).await)
}

/// Like [`with_bucket`], and also opens a backup copy for reading.
pub(super) fn with_buckets<T: 'static>(
    config: &FullConfig,
    copy: Option<&FullConfig>,
    action: &str,
    work: impl AsyncFnOnce(Bucket<LinuxWorld>, Option<Bucket<LinuxWorld>>) -> Result<T, Box<dyn Error>>
    + 'static,
) -> Result<T, Failure> {
    let runtime = edge()?;
    let open = |config: &FullConfig| {
        let store = StoreSettings::new(config).open(runtime.handle().clone());
        Ok::<_, Failure>((store.map_err(Failure::unusable)?, settings::bucket(config)))
    };
    let ((store, settings), copy) = (open(config)?, copy.map(open).transpose()?);
    let outcome = world::linux::run(linux(runtime.handle().clone()), |world: LinuxWorld| {
        Box::pin(async move {
            // Opening an empty prefix would initialize it.
            Keyslots::read(&world, &store, None).await?;
            let metered = |store| Metered::new(world.clone(), store);
            let bucket = Bucket::open_as_allowed(world.clone(), metered(store), settings);
            let bucket = Box::pin(bucket).await?;
            let copy = copy.map(|(store, settings)| {
                Box::pin(Bucket::open_to_read(
                    world.clone(),
                    metered(store),
                    settings,
                ))
            });
            let copy = OptionFuture::from(copy).await.transpose();
            let copy = copy.map_err(|error| format!("cannot open the copy: {error}"))?;
            Box::pin(work(bucket, copy)).await
        })
    });
    runtime.shutdown_timeout(EDGE_END_WAIT_MAX);
    outcome
        .map_err(|error| Failure::unusable(ring_text(&error)))?
        .map_err(|error| Failure::unusable(format!("cannot {action}: {error}")))
}

pub(crate) fn verify(config: &FullConfig, name: &str, json: bool) -> Result<ExitCode, Failure> {
    let target = name.to_owned();
    let report = with_bucket(config, &format!("verify `{name}`"), async move |bucket| {
        Box::pin(check(&bucket, &target)).await
    })?;
    if json {
        let mut document = serde_json::json!(report);
        document["volume"] = name.into();
        output::json(&document);
    } else {
        for range in &report.damaged {
            output::line(format!(
                "bytes {}..{}: {}",
                range.offset,
                range.offset + range.length,
                range.error
            ));
        }
        let verdict = match report.damaged.is_empty() {
            true => "no damage".to_owned(),
            false => format!(
                "{} damaged; `glidefs repair` heals it, or copies the rest to a new volume (docs/runbooks/volume-vanished.md)",
                bytes_text(report.damaged_bytes)
            ),
        };
        output::line(format!(
            "{name}: {} of data verified, {verdict}",
            bytes_text(report.verified_bytes)
        ));
    }
    Ok(ExitCode::from(u8::from(!report.damaged.is_empty())))
}

async fn check(bucket: &Bucket<LinuxWorld>, target: &str) -> Result<VerifyReport, Box<dyn Error>> {
    let (name, snapshot) = target
        .split_once('@')
        .map_or((target, None), |(name, it)| (name, Some(it)));
    for _ in 0..OPEN_ATTEMPTS_MAX {
        let root = match bucket.root(name).await {
            Err(error) if error.is_unreadable() => return Ok(VerifyReport::unreadable(0, &error)),
            root => root?
                .filter(|it| it.state != VolumeState::Deleted)
                .ok_or("the store has no such volume; see `glidefs export list --all`")?,
        };
        let opened = match snapshot {
            Some(snapshot) => Box::pin(bucket.open_snapshot(name, snapshot))
                .await
                .transpose()
                .ok_or("there is no such snapshot; see `glidefs snapshot list`")?,
            None => Box::pin(bucket.open_volume(name)).await,
        };
        let volume = match opened {
            Err(error)
                if error.is_missing() && bucket.root(name).await?.as_ref() != Some(&root) =>
            {
                continue;
            }
            Err(error) if error.is_unreadable() => {
                return Ok(VerifyReport::unreadable(root.size_bytes, &error));
            }
            opened => opened?,
        };
        if let Some(pin) = volume.pin_to_read("glidefs verify").await? {
            let progress = output::progress(root.size_bytes);
            let report = Box::pin(volume.verify(&|offset| progress.set_position(offset))).await;
            // A pin that is not removed expires after a week.
            pin.release().await.ok();
            let report = report?;
            // Read-only credentials cannot pin a snapshot against repacking.
            if report.damaged.is_empty() || !Box::pin(volume.follow_snapshot()).await? {
                return Ok(report);
            }
        }
    }
    Err("the volume keeps changing; verify a snapshot of it".into())
}
