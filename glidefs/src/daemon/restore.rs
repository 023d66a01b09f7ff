//! `glidefs restore`, which reads a backup copy, writes the store and needs no server.

use std::process::ExitCode;

use glidefs_volume::{Repair, VolumeError};
use jiff::tz::Offset;
use jiff::{Timestamp, civil};
use world::UnixTime;

use super::verify::with_buckets;
use crate::config::FullConfig;
use crate::program::text::bytes_text;
use crate::program::{Failure, output};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RestoreArguments {
    /// The backup copy: a store URL that the same credentials can read, or another configuration file
    #[arg(long, value_name = "COPY")]
    pub(crate) from: String,
    /// The volume or VOLUME@SNAPSHOT in the copy
    #[arg(required_unless_present = "list")]
    volume: Option<String>,
    /// Name of the new volume; defaults to the name in the copy
    target: Option<String>,
    /// Restore the newest state up to this time in UTC, such as 2027-01-02 or "2027-01-02 03:00"
    #[arg(long, value_name = "TIME", value_parser = time)]
    at: Option<UnixTime>,
    /// Restore nothing, and list the copy's volumes whose names start with VOLUME
    #[arg(long, conflicts_with_all = ["target", "at"])]
    list: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A day or a minute includes its end.
fn time(text: &str) -> Result<UnixTime, String> {
    let civil = || {
        let rest_ms = match text.matches(':').count() {
            0 => 86_399_999,
            1 => 59_999,
            _ => 999,
        };
        let start = Offset::UTC.to_timestamp(text.parse::<civil::DateTime>()?)?;
        Ok::<_, jiff::Error>(start.as_millisecond() + rest_ms)
    };
    let exact = text.parse().map(Timestamp::as_millisecond);
    let ms = exact
        .or_else(|_| civil())
        .ok()
        .and_then(|it| it.try_into().ok());
    ms.map(UnixTime).ok_or_else(|| {
        "expected a day or time since 1970, such as 2027-01-02 or \"2027-01-02 03:00\"".to_owned()
    })
}

pub(crate) fn restore(
    config: &FullConfig,
    copy: &FullConfig,
    arguments: RestoreArguments,
) -> Result<ExitCode, Failure> {
    let RestoreArguments {
        volume, at, json, ..
    } = arguments;
    let volume = volume.unwrap_or_default();
    if arguments.list {
        return list(config, copy, volume, json);
    }
    let name = volume.split_once('@').map_or(&*volume, |it| it.0);
    let target = arguments.target.unwrap_or_else(|| name.to_owned());
    let (state, name) = (volume.clone(), target.clone());
    let action = format!("restore `{volume}`");
    let restored = with_buckets(config, Some(copy), &action, async move |bucket, copy| {
        let copy = copy.expect("it was requested");
        let restore = async {
            let source = Box::pin(Repair::open_copy(&copy, &state, at)).await?;
            let progress = output::progress(source.source().root().size_bytes);
            Box::pin(source.copy_into(&bucket, &name, &|it| progress.set_position(it))).await
        };
        Ok(restore.await)
    })?;
    let report = restored.map_err(|error| {
        let hint = match error {
            VolumeError::Exists { .. } => "; add a name for the new volume",
            _ => "",
        };
        Failure::refused(format!("cannot {action}: {error}{hint}"))
    })?;
    match json {
        true => output::json(&serde_json::json!({
            "volume": target,
            "copied_bytes": report.copied_bytes,
            "published_at": report.last_published_at,
        })),
        false => output::line(format!(
            "{target}: {} restored from {volume} as of {}",
            bytes_text(report.copied_bytes),
            report.last_published_at
        )),
    }
    Ok(ExitCode::SUCCESS)
}

fn list(
    config: &FullConfig,
    copy: &FullConfig,
    prefix: String,
    json: bool,
) -> Result<ExitCode, Failure> {
    let volumes = with_buckets(config, Some(copy), "list the copy", async move |_, copy| {
        Ok(Box::pin(copy.expect("it was requested").copied_volumes(&prefix)).await?)
    })?;
    let times = volumes
        .into_iter()
        .map(|(name, time)| (name, time.to_string()));
    if json {
        output::json(&std::collections::BTreeMap::from_iter(times));
    } else {
        times.for_each(|(name, time)| output::line(format!("{name}  {time}")));
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_in_utc_unless_it_has_an_offset() {
        for (text, expected) in [
            ("2027-01-02", "2027-01-02T23:59:59.999Z"),
            ("2027-01-02 03:00", "2027-01-02T03:00:59.999Z"),
            ("2027-01-02T03:00:00.5+01:00", "2027-01-02T02:00:00.500Z"),
        ] {
            assert_eq!(time(text).unwrap().to_string(), expected);
        }
        assert!(time("yesterday").is_err() && time("1960-01-01").is_err());
    }
}
