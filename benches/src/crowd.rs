//! Several exports at once: what they get together, and what a flood on one costs a quiet client of another.

use std::fmt::{self, Write as _};

use anyhow::{Context as _, Result};
use serde::Serialize;

use crate::marks::Mark;
use crate::marks::Wanted::{AtLeast, AtMost};
use crate::target::Target;
use glidefs_benches::fio::{self, CROWD, FLOOD, Measured, QUIET, READ_FLOOD, Shape, Workload};

/// Exports at once.
const CROWDS: [usize; 3] = [1, 4, 16];
/// Each export's region: all of them are to fit into what one has otherwise.
const REGION_MIB: u64 = 64;

/// What `--only` selects it by.
pub(crate) const NAME: &str = "exports at once";

#[derive(Debug, Serialize)]
pub(crate) struct Crowds {
    together: Vec<Together>,
    /// A client that asks for little.
    alone: Measured,
    quiet: Vec<Quiet>,
}

/// So many clients, each on an export of its own.
#[derive(Debug, Serialize)]
struct Together {
    exports: usize,
    iops: f64,
    slowest_iops: f64,
    p99_us: f64,
}

/// The same beside a flood.
#[derive(Debug, Serialize)]
struct Quiet {
    flood: &'static str,
    /// The flood is on another export.
    flooded: Measured,
    /// It is on another server, which does nothing: what it costs to share the cores with it.
    beside_null: Measured,
}

impl Crowds {
    pub(crate) fn marks(&self) -> Vec<Mark> {
        let together = self.together.iter().skip(1).map(|it| {
            Mark::new(
                format!("{} {NAME}: IOPS to one", it.exports),
                AtLeast(1.0),
                it.iops / self.together[0].iops,
            )
        });
        let quiet = self.quiet.iter().map(|it| {
            let measure = format!("a quiet client beside {}: p99 to alone", it.flood);
            let times = |it: &Measured| it.p99_us / self.alone.p99_us;
            Mark::new(measure, AtMost(2.0), times(&it.flooded)).beside_null(times(&it.beside_null))
        });
        together.chain(quiet).collect()
    }
}

pub(crate) fn measure(
    glidefs: &Target,
    null: &Target,
    seconds: u64,
    runs: usize,
) -> Result<Crowds> {
    let shape = Shape {
        region_mib: REGION_MIB,
        seconds,
    };
    let uris: Vec<String> = names().iter().map(|name| glidefs.uri_of(name)).collect();
    for uri in &uris {
        fio::fill(uri, &shape)?;
    }
    glidefs.settle_exports(&names())?;
    let mut together = Vec::new();
    for exports in CROWDS {
        let clients: Vec<_> = uris
            .iter()
            .take(exports)
            .map(|uri| (uri.clone(), &CROWD))
            .collect();
        let mut found = Vec::new();
        for _ in 0..runs {
            found.push(summed(exports, &fio::run_together(&clients, &shape)?));
            glidefs.settle_exports(&names())?;
        }
        together.push(fio::median_by(found, |it| it.iops));
    }
    let beside = |flood: Option<(&String, &Workload)>| {
        let mut clients = vec![(uris[0].clone(), &QUIET)];
        clients.extend(flood.map(|(uri, flood)| (uri.clone(), flood)));
        quiet(glidefs, &clients, &shape, runs)
    };
    let alone = beside(None)?;
    let quiet = [&READ_FLOOD, &FLOOD].into_iter().map(|flood| {
        Ok(Quiet {
            flood: flood.name,
            flooded: beside(Some((&uris[1], flood)))?,
            beside_null: beside(Some((&null.uri, flood)))?,
        })
    });
    let quiet = quiet.collect::<Result<_>>()?;
    Ok(Crowds {
        together,
        alone,
        quiet,
    })
}

fn names() -> Vec<String> {
    (0..CROWDS[CROWDS.len() - 1])
        .map(|n| format!("crowd-{n}"))
        .collect()
}

fn summed(exports: usize, clients: &[Measured]) -> Together {
    let iops = || clients.iter().map(|it| it.iops);
    Together {
        exports,
        iops: iops().sum(),
        slowest_iops: iops().fold(f64::INFINITY, f64::min),
        p99_us: clients.iter().map(|it| it.p99_us).fold(0.0, f64::max),
    }
}

/// What the first of the clients finds. What they read is in memory.
fn quiet(
    glidefs: &Target,
    clients: &[(String, &Workload)],
    shape: &Shape,
    runs: usize,
) -> Result<Measured> {
    let mut found = Vec::new();
    for _ in 0..runs {
        clients
            .iter()
            .try_for_each(|(uri, _)| fio::warm(uri, shape))?;
        let first = fio::run_together(clients, shape)?.into_iter().next();
        found.push(first.context("the quiet client")?);
        glidefs.settle_exports(&names())?;
    }
    Ok(fio::median_by(found, |it| it.p99_us))
}

impl fmt::Display for Crowds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        writeln!(
            text,
            "| {} on each of | IOPS in all | to one | the slowest gets | p99 µs |",
            CROWD.name
        )?;
        writeln!(text, "|---|---:|---:|---:|---:|")?;
        let one = self.together.first().map_or(f64::NAN, |it| it.iops);
        for it in &self.together {
            let (exports, iops, slowest, p99) = (it.exports, it.iops, it.slowest_iops, it.p99_us);
            let ratio = iops / one;
            writeln!(
                text,
                "| {exports} exports | {iops:.0} | {ratio:.2} | {slowest:.0} | {p99:.0} |"
            )?;
        }
        writeln!(
            text,
            "\n| {}, p50 / p99 µs, beside | alone | on another export | on a server that does nothing |",
            QUIET.name
        )?;
        writeln!(text, "|---|---:|---:|---:|")?;
        for it in &self.quiet {
            let all = [&self.alone, &it.flooded, &it.beside_null];
            let all = all.map(|it| format!("{:.0} / {:.0}", it.p50_us, it.p99_us));
            writeln!(text, "| {} | {} |", it.flood, all.join(" | "))?;
        }
        f.write_str(&text)
    }
}
