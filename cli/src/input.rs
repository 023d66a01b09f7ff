//! Parses sizes, disks, ports and paths as users of kubectl and Incus write them.

use std::collections::BTreeMap;
use std::net::IpAddr;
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

/// `NAME[:SIZE][:/PATH][=FROM]`: an entry of `disks`, and its mount point.
pub(crate) fn disk(text: &str) -> Result<(Value, Option<String>), String> {
    let (disk, from) = text
        .split_once('=')
        .map_or((text, None), |(disk, from)| (disk, Some(from)));
    let (disk, path) = disk.find(":/").map_or((disk, None), |at| {
        (&disk[..at], Some(mount_point(&disk[at + 1..])))
    });
    let (name, size) = disk
        .split_once(':')
        .map_or((disk, None), |(name, size)| (name, Some(size)));
    let mut entry =
        json!({"name": name.parse::<Name>().map_err(|error| error.to_string())?, "from": from});
    if let Some(size) = size {
        entry["size_gb"] = size_gb(size)?.into();
    }
    Ok((entry, path.transpose()?))
}

pub(crate) fn mount_point(text: &str) -> Result<String, String> {
    match text.starts_with('/') && !text.ends_with(":ro") {
        true => Ok(text
            .trim_end_matches(":rw")
            .trim_end_matches('/')
            .to_owned()),
        false => Err(format!(
            "`{text}` is not a mount point; write an absolute path without options, such as /var/lib/data"
        )),
    }
}

/// A forwarded port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Port {
    pub(crate) entry: Value,
    pub(crate) is_udp: bool,
    /// The loopback address that it is limited to.
    pub(crate) address: Option<IpAddr>,
}

/// `[ADDRESS:]LISTEN:TO`, or one number for both ports, with an optional `/tcp` or `/udp`.
pub(crate) fn port(text: &str) -> Result<Port, String> {
    let invalid = || {
        format!(
            "`{text}` is not a pair of ports; write it as 8080:80, 127.0.0.1:8080:80 or 5353:53/udp"
        )
    };
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let mut parts = ports.rsplitn(3, ':');
    let to = parts.next().unwrap_or_default();
    let listen = parts.next().unwrap_or(to);
    let address = parts.next().map(|it| {
        it.trim_matches(['[', ']'])
            .replace("localhost", "127.0.0.1")
            .parse::<IpAddr>()
    });
    let address = address
        .transpose()
        .map_err(|_address| invalid())?
        .filter(|it| !it.is_unspecified());
    let (Ok(listen), Ok(to), protocol @ ("tcp" | "udp")) = (
        listen.parse::<NonZeroU16>(),
        to.parse::<NonZeroU16>(),
        &*protocol.to_lowercase(),
    ) else {
        return Err(invalid());
    };
    if address.is_some_and(|it| protocol == "udp" || !it.is_loopback()) {
        return Err("only a TCP port can have an address, and only a loopback one; for another, set `ports_on` on the nodes".to_owned());
    }
    Ok(Port {
        entry: json!({"listen": listen, "to": to}),
        is_udp: protocol == "udp",
        address,
    })
}

/// `KEY=VALUE`, or `KEY` for its value in this shell.
pub(crate) fn variable(text: &str) -> Result<(String, String), String> {
    label(text).or_else(|_alone| {
        let value = inherited(text).ok_or_else(|| {
            format!("{text} is not set in this shell; export it, or write {text}=VALUE")
        })?;
        Ok((text.to_owned(), value))
    })
}

fn inherited(name: &str) -> Option<String> {
    std::env::var_os(name)?.into_string().ok()
}

/// `FILE=SECRET`, or `SECRET` for a file of that name.
pub(crate) fn secret_file(text: &str) -> Result<(String, String), String> {
    let (file, secret) = text.split_once('=').unwrap_or((text, text));
    let secret = secret.parse::<Name>().map_err(|error| error.to_string())?;
    Ok((
        file.trim_start_matches("/run/secrets/").to_owned(),
        secret.to_string(),
    ))
}

/// A duration before now, or a time such as `2027-01-02T15:04:05Z`. Without an offset it is in UTC. Returns Unix milliseconds.
pub(crate) fn since_ms(text: &str) -> Result<u64, String> {
    let ago =
        || Some(crate::context::now_ms().saturating_sub(seconds(text).ok()?.saturating_mul(1000)));
    let time = || {
        ["", "Z", "T00:00Z"]
            .iter()
            .find_map(|it| format!("{text}{it}").parse::<jiff::Timestamp>().ok())
    };
    ago()
        .or_else(|| time()?.as_millisecond().try_into().ok())
        .ok_or_else(|| {
            format!("`{text}` is not a duration or a time; write it as 10m or 2027-01-02T15:04:05Z")
        })
}

/// The variables of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EnvFile(pub(crate) Vec<(String, String)>);

pub(crate) fn env_file(path: &str) -> Result<EnvFile, String> {
    let (file, ambiguous) = parse_env(&text_file(path)?, inherited)?;
    for name in ambiguous {
        crate::output::notice(&format!(
            "Warning: in {path}, the text after # is a part of {name}, as in Docker. To end the value before it, quote the value."
        ));
    }
    Ok(file)
}

/// Accepts the files of Docker and of Compose, but expands no variable. A name alone takes its value from `inherited`.
/// Also returns the variables whose value Compose would end at a `#`.
fn parse_env(
    text: &str,
    inherited: impl Fn(&str) -> Option<String>,
) -> Result<(EnvFile, Vec<String>), String> {
    let (mut variables, mut ambiguous, text) = (Vec::new(), Vec::new(), text.replace("\r\n", "\n"));
    let lines = text.split(['\n', '\r']).map(str::trim).zip(1..);
    for (line, number) in lines.filter(|it| !it.0.is_empty() && !it.0.starts_with('#')) {
        let line = line.strip_prefix("export ").unwrap_or(line);
        let (name, value) = line
            .split_once('=')
            .map_or((line, None), |(name, value)| (name.trim(), Some(value)));
        if value.is_some_and(|it| {
            !it.trim_start().starts_with(['"', '\'']) && (it.contains(" #") || it.contains("\t#"))
        }) {
            ambiguous.push(name.to_owned());
        }
        let value = value.map(|it| unquote(it.trim_start()));
        if name.is_empty() || name.contains(char::is_whitespace) || value == Some(None) {
            return Err(format!(
                "line {number} is not NAME=VALUE; a quoted value must end on its line"
            ));
        }
        let value = value
            .flatten()
            .map(str::to_owned)
            .or_else(|| inherited(name));
        variables.extend(value.map(|it| (name.to_owned(), it)));
    }
    Ok((EnvFile(variables), ambiguous))
}

/// A quoted value ends at the first quote that only a comment follows. One that touches a `#` or a backslash is a last resort.
fn unquote(value: &str) -> Option<&str> {
    let Some(quote @ ('"' | '\'')) = value.chars().next() else {
        return Some(value);
    };
    let ends = value[1..]
        .match_indices(quote)
        .map(|it| value[1..].split_at(it.0));
    let ends = ends.filter(|it| it.1.len() == 1 || it.1[1..].trim_start().starts_with('#'));
    Some(
        ends.min_by_key(|it| (it.1[1..].starts_with('#'), it.0.ends_with('\\')))?
            .0,
    )
}

/// `--env` wins over the files, and a later file over an earlier one.
pub(crate) fn variables(
    files: &[EnvFile],
    options: &[(String, String)],
) -> BTreeMap<String, String> {
    files
        .iter()
        .flat_map(|it| &it.0)
        .chain(options)
        .cloned()
        .collect()
}

pub(crate) fn restart_policy(
    text: &str,
) -> Result<blixard_api::workload::RestartPolicy, &'static str> {
    // Blixard never restarts a VM that was stopped.
    serde_json::from_value(
        text.to_lowercase()
            .replace("unless-stopped", "always")
            .into(),
    )
    .map_err(|_unknown| "write always, on-failure or never")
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

pub(crate) fn device(text: &str) -> Result<(Name, u32), String> {
    let (name, count) = text.split_once('=').unwrap_or((text, "1"));
    name.parse()
        .ok()
        .zip(count.parse().ok())
        .ok_or_else(|| "use a name from a node's [devices] table, such as gpu or gpu=2".to_owned())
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
    fn an_env_file_is_read_as_people_write_it() {
        let parse = |text| {
            parse_env(text, |it| (it == "HOME").then(|| "/h".to_owned()))
                .map(|it| json!(variables(&[it.0], &[])))
        };
        assert_eq!(
            parse("# note\r\nexport A=1=2\r\n\r\n B = 'x y' # why\nC=\"\"\nD=p#$q\nHOME\nUNSET\n"),
            Ok(json!({"A": "1=2", "B": "x y", "C": "", "D": "p#$q", "HOME": "/h"}))
        );
        assert_eq!(
            parse("A=\"x\" # the \"x\"\rB=2\rC=\"{\"a\":\"#f\"}\"\rD='c:\\'"),
            Ok(json!({"A": "x", "B": "2", "C": "{\"a\":\"#f\"}", "D": "c:\\"}))
        );
        assert_eq!(
            parse_env("PORT=8080 # web port\nB=p#q\nC='a #b'", |_| None)
                .unwrap()
                .1,
            ["PORT"]
        );
        for wrong in ["A=1\nB C=2", "A=1\nKEY=\"-----BEGIN", "A=1\n=2"] {
            assert!(parse(wrong).unwrap_err().starts_with("line 2"), "{wrong}");
        }
    }

    #[test]
    fn a_disk_may_have_both_a_size_and_a_source() {
        assert_eq!(
            disk("a:512M=base@v1"),
            Ok((
                json!({"name": "a", "size_gb": 0.5, "from": "base@v1"}),
                None
            ))
        );
        assert_eq!(
            disk("a:2G:/srv/x/=image:b"),
            Ok((
                json!({"name": "a", "size_gb": 2.0, "from": "image:b"}),
                Some("/srv/x".into())
            ))
        );
        assert_eq!(
            disk("a:/srv"),
            Ok((json!({"name": "a", "from": null}), Some("/srv".into())))
        );
        assert_eq!(disk("a:10"), disk("a:10G"));
        assert_eq!(port("80"), port("80:80/tcp"));
    }

    #[test]
    fn a_port_is_never_opened_more_widely_than_written() {
        let address = |text| port(text).map(|it| it.address.map(|it| it.to_string()));
        assert_eq!(address("127.0.0.1:8080:80"), Ok(Some("127.0.0.1".into())));
        assert_eq!(address("[::1]:8080:80/tcp"), Ok(Some("::1".into())));
        assert_eq!(port("0.0.0.0:8080:80"), port("8080:80"));
        for wrong in [
            "192.0.2.1:8080:80",
            "127.0.0.1:53:53/udp",
            "127.0.0.1::80",
            "a:1:2",
        ] {
            assert!(port(wrong).is_err(), "{wrong}");
        }
    }
}
