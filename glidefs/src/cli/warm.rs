//! `glidefs warm`: has the server load an export into its cache, and shows the progress.

use std::ops::Range;
use std::process::ExitCode;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use glidefs_client::Export;

use super::WarmArguments;
use super::client::{Client, block_on, within};
use crate::control::{WarmDocument, WarmState, WarmUpDocument};
use crate::program::text::bytes_text;
use crate::program::{Failure, output};

/// Poll interval.
const LOOK_EVERY: Duration = Duration::from_millis(200);

pub(super) fn run(arguments: &WarmArguments) -> Result<ExitCode, Failure> {
    let named = &arguments.named;
    let wanted = WarmUpDocument {
        from: arguments.range.as_ref().map(|range| range.start),
        to: arguments.range.as_ref().map(|range| range.end),
        bytes: arguments.bytes,
    };

    let client = Client::new(&named.remote)?;
    let warm = block_on(warmed(&client, &named.name, &wanted))?;
    if named.json {
        output::json(&warm);
    } else {
        output::line(text(&named.name, &warm));
    }
    Ok(match warm.state {
        WarmState::Stopped => ExitCode::FAILURE,
        WarmState::Running | WarmState::Done => ExitCode::SUCCESS,
    })
}

/// Starts the warm-up and polls until it ends.
async fn warmed(
    client: &Client<'_>,
    name: &str,
    wanted: &WarmUpDocument,
) -> Result<WarmDocument, Failure> {
    let mut said = client.send(Export::named(name).warm(wanted)).await?;
    let bar = progress();
    loop {
        let warm = said.or_refused()?.warm;
        let warm = warm.ok_or_else(|| {
            let text = format!("export `{name}` was closed or promoted while warming");
            Failure::refused(text)
        })?;
        if warm.state != WarmState::Running {
            bar.finish_and_clear();
            return Ok(warm);
        }
        bar.set_length(warm.bytes_max);
        bar.set_position(warm.bytes);
        // Sleep.
        within(LOOK_EVERY, std::future::pending::<()>()).await;
        said = client.send(Export::named(name).get()).await?;
    }
}

fn progress() -> ProgressBar {
    let target = match output::is_watched() {
        true => ProgressDrawTarget::stderr(),
        false => ProgressDrawTarget::hidden(),
    };
    let template = "{bar:30} {binary_bytes} of at most {binary_total_bytes}, {elapsed}";
    let style = ProgressStyle::with_template(template).expect("a template of known fields");
    let bar = ProgressBar::with_draw_target(Some(1), target).with_style(style);
    bar.enable_steady_tick(LOOK_EVERY);
    bar
}

fn text(name: &str, warm: &WarmDocument) -> String {
    let text = match (warm.state, warm.bytes) {
        // Unpublished data is already in the cache and is not counted.
        (WarmState::Done, 0) => format!("{name}: no data to fetch from the store"),
        (_, bytes) => format!("{name}: {} are in the cache", bytes_text(bytes)),
    };
    match &warm.note {
        Some(note) => format!("{text}; {note}"),
        None => text,
    }
}

/// `4096`, `512M`: a number of bytes, with K, M, G or T for powers of 1024.
pub(super) fn bytes(text: &str) -> Result<u64, String> {
    let (digits, shift) = match text.char_indices().last() {
        Some((at, 'K')) => (&text[..at], 10),
        Some((at, 'M')) => (&text[..at], 20),
        Some((at, 'G')) => (&text[..at], 30),
        Some((at, 'T')) => (&text[..at], 40),
        _ => (text, 0),
    };
    let number: Option<u64> = digits.parse().ok();
    let bytes = number.and_then(|number| number.checked_mul(1 << shift));
    bytes.ok_or_else(|| "expected a number of bytes, such as 4096, 512M or 4G".to_owned())
}

/// `FROM..TO`, each as [`bytes`].
pub(super) fn range(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text
        .split_once("..")
        .ok_or("expected FROM..TO, such as 0..4G")?;
    let range = bytes(from)?..bytes(to)?;
    match range.is_empty() {
        true => Err("the range is empty".to_owned()),
        false => Ok(range),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_and_ranges_are_what_people_write() {
        for (text, expected) in [("0", 0), ("4096", 4096), ("3K", 3072), ("2T", 2 << 40)] {
            assert_eq!(bytes(text), Ok(expected), "{text}");
        }
        for text in ["", "K", "-1", "1.5G", "1GB", "99999999999T", "ä"] {
            assert!(bytes(text).is_err(), "{text}");
        }
        assert_eq!(range("1M..2M"), Ok(1 << 20..2 << 20));
        for text in ["1M", "2M..1M", "1..1", "..", "1..x"] {
            assert!(range(text).is_err(), "{text}");
        }
    }
}
