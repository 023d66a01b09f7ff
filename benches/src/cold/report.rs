//! What was found, as Markdown, beside what was wanted.

use std::fmt::Write as _;

use super::{READERS, WRITE_BYTES};
use crate::marks::Mark;
use crate::marks::Wanted::{AtLeast, AtMost};

/// What the store is made to give.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Model {
    /// Seconds.
    pub(crate) latency: f64,
    /// Bytes a second of one connection.
    pub(crate) rate: f64,
    pub(crate) parallel: usize,
    pub(crate) span_bytes: u64,
}

impl Model {
    /// Bytes a second, if nothing costs anything.
    fn ceiling(&self) -> f64 {
        let span = self.span_bytes as f64;
        self.parallel as f64 * span / (self.latency + span / self.rate)
    }
}

/// One read of the whole volume.
#[derive(Clone, Debug)]
pub(crate) struct InOrder {
    pub(crate) len: u32,
    pub(crate) depth: usize,
    /// Bytes a second.
    pub(crate) rate: f64,
    pub(crate) control_rate: f64,
    pub(crate) gets: u64,
    /// Bytes that came for each one that was wanted.
    pub(crate) overhead: f64,
    pub(crate) cpu_seconds: f64,
    pub(crate) peak_bytes: u64,
}

/// Reads of single pages.
#[derive(Clone, Debug)]
pub(crate) struct Random {
    pub(crate) seconds: Vec<f64>,
    /// Plain GETs of a frame, and of a page: the second is what a round trip takes, as the endpoint oversleeps.
    pub(crate) control: Vec<f64>,
    pub(crate) round_trips: Vec<f64>,
    /// For each read.
    pub(crate) gets: f64,
    pub(crate) kib: f64,
}

impl Random {
    fn in_round_trips(&self) -> f64 {
        quantile(&self.seconds, 0.5) / quantile(&self.round_trips, 0.5)
    }
}

/// From a client that connects to what it reads first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wake {
    /// Until the first page.
    pub(crate) first_seconds: f64,
    /// Until all of the boot set.
    pub(crate) all_seconds: f64,
    pub(crate) gets: u64,
    /// Bytes that came for each one that was wanted.
    pub(crate) overhead: f64,
}

/// Writes of one length, with the seconds that each took.
#[derive(Clone, Debug)]
pub(crate) struct Writes {
    pub(crate) len: usize,
    pub(crate) cold: Vec<f64>,
    pub(crate) hot: Vec<f64>,
    /// To the store, meanwhile.
    pub(crate) requests: u64,
}

#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) writes: Vec<Writes>,
    model: Model,
    pub(crate) in_order: Vec<InOrder>,
    pub(crate) random: Vec<Random>,
    pub(crate) wakes: Vec<Wake>,
    /// One after the other, before the first byte.
    pub(crate) wake_round_trips: f64,
}

impl Report {
    pub(crate) fn new(model: Model) -> Self {
        Self {
            writes: Vec::new(),
            model,
            in_order: Vec::new(),
            random: Vec::new(),
            wakes: Vec::new(),
            wake_round_trips: f64::NAN,
        }
    }

    pub(crate) fn marks(&self) -> Vec<Mark> {
        let requests: u64 = self.writes.iter().map(|it| it.requests).sum();
        let mut marks = vec![Mark::new(
            "writes to cold blocks: requests to the store",
            AtMost(0.0),
            requests as f64,
        )];
        marks.extend(WRITE_BYTES.map(|len| {
            let runs = self.writes.iter().filter(|it| it.len == len);
            let found = median(runs.map(|it| quantile(&it.cold, 0.99) / quantile(&it.hot, 0.99)));
            Mark::new(
                format!("write of {len} bytes to a cold block: p99 to hot"),
                AtMost(2.0),
                found,
            )
        }));
        marks.extend(READERS.map(|(len, depth)| {
            let runs = self.in_order.iter().filter(|it| it.len == len);
            let measure = format!(
                "cold sequential read {} KiB, depth {depth}: to the model of the store",
                len >> 10
            );
            Mark::new(
                measure,
                AtLeast(0.8),
                median(runs.map(|it| it.rate)) / self.model.ceiling(),
            )
        }));
        let random = median(self.random.iter().map(Random::in_round_trips));
        let wake = |value: fn(&Wake) -> f64| median(self.wakes.iter().map(value));
        let rest = [
            ("cold random read 4 KiB: p50, in round trips", 1.1, random),
            (
                "wake: round trips before the first byte",
                2.0,
                self.wake_round_trips,
            ),
            (
                "wake: a boot set of 10 MiB, ms",
                150.0,
                wake(|it| it.all_seconds) * 1e3,
            ),
            (
                "wake: bytes fetched to bytes read",
                1.2,
                wake(|it| it.overhead),
            ),
        ];
        marks.extend(rest.map(|(measure, max, found)| Mark::new(measure, AtMost(max), found)));
        marks
    }

    pub(crate) fn markdown(&self) -> String {
        let model = &self.model;
        let mut text = String::new();
        writeln!(
            text,
            "Store: {:.0} ms, {:.0} MB/s a connection; {} GETs of {} MiB at a time can give {:.0} MB/s.\n",
            model.latency * 1e3,
            model.rate / 1e6,
            model.parallel,
            model.span_bytes >> 20,
            model.ceiling() / 1e6
        )
        .expect("a String");
        text.push_str("| cold, in order | MB/s | plain GETs, MB/s | to them | to the model | GETs | bytes got / wanted | CPU s | peak memory, MB |\n");
        text.push_str("|---|---:|---:|---:|---:|---:|---:|---:|---:|\n");
        for kind in READERS {
            text.push_str(&self.row(kind));
        }
        text.push_str("\n| cold, at random | p50 ms | p99 ms | plain GET of a frame, p50 ms | of a page: a round trip | round trips, p50 | GETs a read | KiB a read |\n");
        text.push_str("|---|---:|---:|---:|---:|---:|---:|---:|\n");
        let of = |value: fn(&Random) -> f64| median(self.random.iter().map(value));
        let p50 = of(|run| quantile(&run.seconds, 0.5));
        writeln!(
            text,
            "| 4 KiB, depth 1 | {:.2} | {:.2} | {:.2} | {:.2} | {:.2} | {:.2} | {:.0} |",
            p50 * 1e3,
            of(|run| quantile(&run.seconds, 0.99)) * 1e3,
            of(|run| quantile(&run.control, 0.5)) * 1e3,
            of(|run| quantile(&run.round_trips, 0.5)) * 1e3,
            of(Random::in_round_trips),
            of(|run| run.gets),
            of(|run| run.kib),
        )
        .expect("a String");
        text.push_str(&self.wake());
        text
    }

    fn wake(&self) -> String {
        let of = |value: fn(&Wake) -> f64| median(self.wakes.iter().map(value));
        format!(
            "\n| wake elsewhere, store at 40 ms | first page, ms | 10 MiB that it read last time, ms | GETs | bytes got / wanted |\n|---|---:|---:|---:|---:|\n| from connecting on | {:.0} | {:.0} | {:.0} | {:.2} |\n",
            of(|wake| wake.first_seconds) * 1e3,
            of(|wake| wake.all_seconds) * 1e3,
            of(|wake| wake.gets as f64),
            of(|wake| wake.overhead),
        )
    }

    fn row(&self, (len, depth): (u32, usize)) -> String {
        let runs = || {
            let runs = self.in_order.iter();
            runs.filter(move |run| (run.len, run.depth) == (len, depth))
        };
        let of = |value: fn(&InOrder) -> f64| median(runs().map(value));
        format!(
            "| {} KiB, depth {depth} | {:.0} | {:.0} | {:.2} | {:.2} | {:.0} | {:.2} | {:.2} | {:.0} |\n",
            len >> 10,
            of(|run| run.rate) / 1e6,
            of(|run| run.control_rate) / 1e6,
            of(|run| run.rate / run.control_rate),
            of(|run| run.rate) / self.model.ceiling(),
            of(|run| run.gets as f64),
            of(|run| run.overhead),
            of(|run| run.cpu_seconds),
            of(|run| run.peak_bytes as f64) / 1e6,
        )
    }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let values: Vec<f64> = values.collect();
    quantile(&values, 0.5)
}

fn quantile(values: &[f64], part: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a place in a short list"
    )]
    let place = (sorted.len() as f64 * part) as usize;
    let last = sorted.len().saturating_sub(1);
    sorted.get(place.min(last)).copied().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_model_is_latency_and_transfer_side_by_side() {
        let model = Model {
            latency: 0.03,
            rate: 100e6,
            parallel: 8,
            span_bytes: 2_000_000,
        };
        assert!((model.ceiling() - 320e6).abs() < 1.0);
        assert!((quantile(&[3.0, 1.0, 2.0], 0.5) - 2.0).abs() < f64::EPSILON);
    }
}
