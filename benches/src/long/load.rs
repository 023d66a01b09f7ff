//! One mixed load for long: each window beside the first.

use std::fmt;
use std::path::Path;

use anyhow::{Context as _, Result};
use glidefs_benches::fio::{self, GUESTS, Measured, Shape};
use glidefs_benches::process::{self, Memory};
use glidefs_tests::server::Server;

use crate::{EXPORT, begin, progress};

/// Of the cache: more than the volume, less than all that is written to it.
const CACHE_GIB: u64 = 8;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// Of a window.
    pub(crate) seconds: u64,
    pub(crate) windows: u64,
    pub(crate) rate: Option<u32>,
    pub(crate) mib: u64,
}

pub(crate) struct Found {
    windows: Vec<Window>,
}

struct Window {
    number: u64,
    measured: Measured,
    memory: Memory,
    dirty_bytes: u64,
    cache_used_bytes: u64,
    load_average: String,
}

pub(crate) fn measure(folder: &Path, plan: Plan) -> Result<Found> {
    let (_store, settings) = begin(folder, CACHE_GIB, plan.mib)?;
    let server = Server::start(&folder.join("node"), &settings)?;
    let shape = Shape {
        region_mib: plan.mib,
        seconds: plan.seconds,
    };
    progress("filling");
    fio::fill(&server.unix_uri(EXPORT), &shape)?;
    progress(&format!("{} windows of {} s", plan.windows, plan.seconds));
    let mut windows = Vec::new();
    for number in 1..=plan.windows {
        let before = process::cpu_seconds(server.pid())?;
        process::reset_peak_memory(server.pid())?;
        let measured = fio::run(&server.unix_uri(EXPORT), &GUESTS.at_most(plan.rate), &shape);
        let mut measured = measured.with_context(|| server.log_tail())?;
        measured.cpu_seconds = process::cpu_seconds(server.pid())? - before;
        let numbers = server.numbers()?;
        let count = |name: &str| numbers[name].as_u64().with_context(|| name.to_owned());
        let window = Window {
            number,
            measured,
            memory: process::memory(server.pid())?,
            dirty_bytes: count("dirty_bytes")?,
            cache_used_bytes: count("cache_used_bytes")?,
            load_average: process::load_average()?,
        };
        progress(&window.to_string());
        windows.push(window);
    }
    Ok(Found { windows })
}

impl fmt::Display for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "| {} | requests | a second | for a server core | p50 / p99 µs | heap, MB | peak, MB | cache used, MB | dirty, MB | load average |\n|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|",
            GUESTS.name
        )?;
        self.windows.iter().try_for_each(|it| writeln!(f, "{it}"))
    }
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let megabytes = |bytes: u64| bytes / 1_000_000;
        write!(
            f,
            "| window {} | {:.0} | {:.0} | {:.0} | {:.0} / {:.0} | {} | {} | {} | {} | {} |",
            self.number,
            self.measured.requests,
            self.measured.iops,
            self.measured.iops_per_core(),
            self.measured.p50_us,
            self.measured.p99_us,
            megabytes(self.memory.anonymous_bytes),
            megabytes(self.memory.peak_bytes),
            megabytes(self.cache_used_bytes),
            megabytes(self.dirty_bytes),
            self.load_average,
        )
    }
}
