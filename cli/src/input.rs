//! Parses sizes, disks, ports and paths as users of kubectl and Incus write them.

use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use blixard_api::model::Name;
use blixard_manifest::{Root, read_text};
use serde_json::{Value, json};

const MIB_PER_GIB: f64 = 1024.0;

/// A size in MiB. `1G`, `1GB`, `1Gi` and `1GiB` all mean 1024. A bare number is a multiple of `default_unit_mib`.
fn size_mib(text: &str, default_unit_mib: f64) -> Result<f64, String> {
    let invalid = || format!("`{text}` is not a size; write it as 512M, 2G or 1.5GiB");
    let number = text.trim_end_matches(|it: char| it.is_ascii_alphabetic());
    let unit = match text[number.len()..].to_ascii_lowercase().as_str() {
        "" => default_unit_mib,
        "k" | "kb" | "ki" | "kib" => 1.0 / 1024.0,
        "m" | "mb" | "mi" | "mib" => 1.0,
        "g" | "gb" | "gi" | "gib" => MIB_PER_GIB,
        "t" | "tb" | "ti" | "tib" => MIB_PER_GIB * 1024.0,
        _ => return Err(invalid()),
    };
    let size = number.trim().parse::<f64>().ok().map(|it| it * unit);
    size.filter(|it| it.is_finite() && *it >= 0.0)
        .ok_or_else(invalid)
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "not negative, and the cluster refuses a saturated value"
)]
pub(crate) fn memory_mb(text: &str) -> Result<u64, String> {
    Ok(size_mib(text, 1.0)?.ceil() as u64)
}

/// `90`, `90s`, `10m` or `2h`.
pub(crate) fn seconds(text: &str) -> Result<u64, String> {
    let units = [("d", 86_400), ("h", 3600), ("m", 60), ("s", 1), ("", 1)];
    let parse = |(suffix, unit)| {
        text.strip_suffix(suffix)?
            .parse::<u64>()
            .ok()?
            .checked_mul(unit)
    };
    units
        .into_iter()
        .find_map(parse)
        .ok_or_else(|| format!("`{text}` is not a duration; write it as 90, 90s, 10m or 2h"))
}

/// `NAME[:SIZE][=FROM]`
pub(crate) fn disk(text: &str) -> Result<Value, String> {
    let (disk, from) = text
        .split_once('=')
        .map_or((text, None), |(disk, from)| (disk, Some(from)));
    let (name, size) = disk.split_once(':').unwrap_or((disk, "1"));
    let name = name.parse::<Name>().map_err(|error| error.to_string())?;
    Ok(json!({"name": name, "size_gb": size_gb(size)?, "from": from}))
}

/// `LISTEN:TO`, or one number for both.
pub(crate) fn port(text: &str) -> Result<Value, String> {
    let ports = text.strip_suffix("/tcp").unwrap_or(text);
    let (listen, to) = ports.split_once(':').unwrap_or((ports, ports));
    match (listen.parse::<NonZeroU16>(), to.parse::<NonZeroU16>()) {
        (Ok(listen), Ok(to)) => Ok(json!({"listen": listen, "to": to})),
        _ => Err(format!(
            "`{text}` is not a pair of TCP ports; write it as 8080:80"
        )),
    }
}

/// `KEY=VALUE`
pub(crate) fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write it as KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// A path relative to the working directory, made absolute because the daemon runs elsewhere.
pub(crate) fn file(text: &str) -> Result<PathBuf, String> {
    Root::working_directory().resolve(Path::new(text))
}

pub(crate) fn size_gb(text: &str) -> Result<f64, String> {
    Ok(size_mib(text, MIB_PER_GIB)? / MIB_PER_GIB)
}

/// `100`, `100M`, `100Mbit` or `2Gbit`, in Mbit/s.
pub(crate) fn bandwidth_mbit(text: &str) -> Result<std::num::NonZeroU32, &'static str> {
    let text = text.to_ascii_lowercase();
    let text = text
        .trim_end_matches("/s")
        .trim_end_matches("bit")
        .trim_end_matches("bps");
    let mbit = text.strip_suffix('g').map_or_else(
        || text.trim_end_matches('m').to_owned(),
        |it| format!("{it}000"),
    );
    mbit.parse()
        .map_err(|_invalid| "write a whole number of Mbit/s, such as 100, 100Mbit or 2Gbit")
}

/// `PORT` for a TCP check, or `PORT/PATH` for an HTTP check.
pub(crate) fn health_check(text: &str) -> Result<Value, &'static str> {
    let (port, path) = text
        .find('/')
        .map_or((text, None), |at| (&text[..at], Some(&text[at..])));
    let port: NonZeroU16 = port
        .trim_start_matches(':')
        .parse()
        .map_err(|_invalid| "write it as 5432 or 80/healthz")?;
    Ok(json!({"port": port, "path": path}))
}

pub(crate) fn failover(text: &str) -> Result<blixard_api::failover::Failover, &'static str> {
    serde_json::from_value(text.to_lowercase().into())
        .map_err(|_unknown| "write auto, lossless or manual")
}

pub(crate) fn text_file(path: &str) -> Result<String, String> {
    read_text(&file(path)?)
}

/// `SOURCE:TARGET[:ro]`, as in Docker.
pub(crate) fn share(text: &str) -> Result<blixard_api::definition::Share, String> {
    let (paths, read_only) = text
        .strip_suffix(":ro")
        .map_or((text.strip_suffix(":rw").unwrap_or(text), false), |it| {
            (it, true)
        });
    let (source, target) = paths
        .rsplit_once(':')
        .ok_or("write it as ./src:/mnt/src, or as /srv/data:/mnt/data:ro")?;
    Ok(blixard_api::definition::Share {
        source: Root::working_directory().share_source(source)?,
        target: target.to_owned(),
        read_only,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_durations_take_the_usual_suffixes() {
        for text in ["1024", "1G", "1g", "1Gi", "1GiB", "1GB", "1024M", "1 GiB"] {
            assert_eq!(memory_mb(text), Ok(1024), "{text}");
        }
        for text in ["", "G", "-1G", "1X", "NaN", "inf", "1e999", "1é"] {
            assert!(memory_mb(text).is_err(), "{text}");
        }
        assert_eq!(
            ["90", "90s", "2m", "1h"].map(seconds),
            [Ok(90), Ok(90), Ok(120), Ok(3600)]
        );
        assert!(seconds("5ms").is_err());
    }

    #[test]
    fn a_disk_may_have_both_a_size_and_a_source() {
        assert_eq!(
            disk("a:512M=base@v1"),
            Ok(json!({"name": "a", "size_gb": 0.5, "from": "base@v1"}))
        );
        assert_eq!(disk("a:10"), disk("a:10G"));
        assert_eq!(port("80"), port("80:80/tcp"));
    }
}
