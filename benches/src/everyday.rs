//! Loads that follow a fill without waiting for its sync.

use std::path::Path;

use anyhow::{Context as _, Result};
use glidefs_benches::fio::{self, Measured, Shape, Workload};

use crate::comparison::Comparison;
use crate::marks::Wanted::{self, AtLeast, AtMost};
use crate::progress;
use crate::target::{NBDKIT_FILE, NBDKIT_MEMORY, NBDKIT_NULL, Target};

pub(crate) const NAME: &str = "everyday";
const LOAD_SECONDS: u64 = 3;
/// Long enough for a sync at the default delay.
const FLOOD_SECONDS: u64 = 12;
/// Cache size in GiB and sync delay in milliseconds.
const SETUPS: [(f64, u64); 2] = [(16.0, 8000), (4.0, 2000)];
/// The loads in order, each with its control and its target for each setup.
const SEQUENCE: [(Workload, &str, [Wanted; 2]); 5] = [
    (fio::READ_FLOOD, NBDKIT_FILE, [AtLeast(1.0), AtLeast(0.8)]),
    (fio::READ_IN_ORDER, NBDKIT_FILE, [AtLeast(0.9); 2]),
    (fio::WRITE_IN_ORDER, NBDKIT_FILE, [AtLeast(0.7); 2]),
    (fio::FLOOD, NBDKIT_MEMORY, [AtLeast(0.8); 2]),
    (fio::WRITE_ONE, NBDKIT_FILE, [AtMost(2.0); 2]),
];

pub(crate) fn round(folder: &Path, region_mib: u64) -> Result<Vec<Comparison>> {
    let file = sequence(folder, region_mib, |it| Target::nbdkit_file(it, region_mib))?;
    let memory = sequence(folder, region_mib, |it| {
        Target::nbdkit_memory(it, region_mib)
    })?;
    let mut results = Vec::new();
    for (setup, (cache_gb, delay_ms)) in SETUPS.into_iter().enumerate() {
        let ours = sequence(folder, region_mib, |it| {
            Target::glidefs_with_delay(it, region_mib, cache_gb, delay_ms)
        })?;
        for (step, (load, control_name, wanted)) in SEQUENCE.into_iter().enumerate() {
            let control = if control_name == NBDKIT_FILE {
                &file
            } else {
                &memory
            };
            let figure = |it: &Measured| {
                if load.is_latency() {
                    it.p99_us
                } else {
                    it.iops
                }
            };
            results.push(Comparison {
                load: format!("{}, {cache_gb} GiB cache", load.name),
                unit: if load.is_latency() {
                    Comparison::P99
                } else {
                    "IOPS"
                },
                glidefs: figure(&ours[step]),
                control: figure(&control[step]),
                control_name,
                wanted: Some(wanted[setup]),
            });
        }
    }
    results.push(quiet_export(folder)?);
    Ok(results)
}

/// Starts a new server each time, so that no run inherits a cache or a backlog.
fn sequence(
    folder: &Path,
    region_mib: u64,
    start: impl FnOnce(&Path) -> Result<Target>,
) -> Result<Vec<Measured>> {
    rustix::fs::sync();
    let folder = tempfile::tempdir_in(folder)?;
    let target = start(folder.path())?;
    progress(&format!("  on {}", target.name));
    let shape = Shape {
        region_mib,
        seconds: LOAD_SECONDS,
    };
    fio::fill_half_compressible(&target.uri, &shape)?;
    let run = |load| fio::run(&target.uri, load, &shape).with_context(|| target.log());
    SEQUENCE.iter().map(|(load, ..)| run(load)).collect()
}

/// The control sends the flood to a server that stores nothing, which leaves only the competition for cores.
fn quiet_export(folder: &Path) -> Result<Comparison> {
    rustix::fs::sync();
    let folder = tempfile::tempdir_in(folder)?;
    let shape = Shape {
        region_mib: 64,
        seconds: FLOOD_SECONDS,
    };
    let glidefs = Target::glidefs(folder.path(), shape.region_mib, SETUPS[0].0)?;
    let null = Target::nbdkit_null(folder.path(), shape.region_mib)?;
    fio::fill(&glidefs.uri, &shape)?;
    fio::warm(&glidefs.uri, &shape)?;
    let beside = |flooded: String| {
        glidefs.settle()?;
        let clients = [(glidefs.uri.clone(), &fio::QUIET), (flooded, &fio::FLOOD)];
        anyhow::Ok(
            fio::run_together(&clients, &shape)?
                .first()
                .context("fio ran no job")?
                .p99_us,
        )
    };
    Ok(Comparison {
        load: "quiet export beside a write flood".to_owned(),
        unit: Comparison::P99,
        control: beside(null.uri.clone())?,
        glidefs: beside(glidefs.uri_of("flood"))?,
        control_name: NBDKIT_NULL,
        wanted: Some(AtMost(2.0)),
    })
}
