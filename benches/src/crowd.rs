//! Several exports at once: what they get together, and what a flood on one costs a quiet client of another.

use std::fmt::{self, Write as _};

use anyhow::{Context as _, Result};
use serde::Serialize;

use crate::marks::Mark;
use crate::marks::Wanted::{AtLeast, AtMost};
use crate::target::Target;
use glidefs_benches::fio::{
    self, CROWD, FLOOD, Measured, QUIET, QUIET_COMMITS, READ_FLOOD, Shape, Workload,
};

/// Exports at once.
const CROWDS: [usize; 3] = [1, 4, 16];
/// A quiet client, and a flood.
const PAIRS: [(&Workload, &Workload); 3] = [
    (&QUIET, &READ_FLOOD),
    (&QUIET, &FLOOD),
    (&QUIET_COMMITS, &FLOOD),
];
/// The region of a quiet client, and of the flood beside it.
const REGION_MIB: u64 = 64;

/// Writes last so many times as long as a run does otherwise, or all would be over before their first sync.
const WRITING_TIMES: u64 = 4;

/// What `--only` selects it by.
pub(crate) const NAME: &str = "exports at once";

#[derive(Debug, Serialize)]
pub(crate) struct Crowds {
    together: Vec<Together>,
    quiet: Vec<Quiet>,
    /// The most that a run left unpublished.
    pub(crate) dirty_bytes: u64,
}

/// So many clients, each on an export of its own.
#[derive(Debug, Serialize)]
struct Together {
    exports: usize,
    iops: f64,
    slowest_iops: f64,
    p99_us: f64,
    /// Of as many clients of a server that does nothing: what it costs that they are many.
    null_iops: f64,
}

/// A client that asks for little, beside a flood. The three are of runs in a row: the host's noise changes by the minute.
#[derive(Debug, Serialize)]
struct Quiet {
    client: &'static str,
    flood: &'static str,
    alone: Latency,
    /// The flood is on another export.
    flooded: Latency,
    /// It is on another server, which does nothing: what it costs to share the cores with it.
    beside_null: Latency,
}

/// Of the flushes, where there are any.
#[derive(Clone, Copy, Debug, Serialize)]
struct Latency {
    p50_us: f64,
    p99_us: f64,
}

impl Latency {
    fn of(workload: &Workload, measured: &Measured) -> Option<Self> {
        let (p50_us, p99_us) = match workload.flushes() {
            true => (measured.flush_p50_us?, measured.flush_p99_us?),
            false => (measured.p50_us, measured.p99_us),
        };
        Some(Self { p50_us, p99_us })
    }
}

impl Quiet {
    fn times(&self, latency: Latency) -> f64 {
        latency.p99_us / self.alone.p99_us
    }
}

impl Crowds {
    pub(crate) fn marks(&self) -> Vec<Mark> {
        let together = self.together.iter().skip(1).map(|it| {
            let (measure, one) = (
                format!("{} {NAME}: IOPS to one", it.exports),
                &self.together[0],
            );
            Mark::new(measure, AtLeast(1.0), it.iops / one.iops)
                .beside_null(it.null_iops / one.null_iops)
        });
        let quiet = self
            .quiet
            .iter()
            .filter(|it| it.flood == READ_FLOOD.name)
            .map(|it| {
                let measure = format!("{} beside {}: p99 to alone", it.client, it.flood);
                let mark = Mark::new(measure, AtMost(2.0), it.times(it.flooded));
                mark.beside_null(it.times(it.beside_null))
            });
        together.chain(quiet).collect()
    }
}

pub(crate) fn measure(
    glidefs: &Target,
    null: &Target,
    whole: &Shape,
    runs: usize,
) -> Result<Crowds> {
    let shape = Shape {
        region_mib: REGION_MIB,
        ..*whole
    };
    let writing = Shape {
        seconds: shape.seconds * WRITING_TIMES,
        ..shape
    };
    let uris: Vec<String> = names().iter().map(|name| glidefs.uri_of(name)).collect();
    for (number, uri) in uris.iter().enumerate() {
        let fewest = CROWDS.into_iter().find(|exports| number < *exports);
        let region_mib = share(whole, fewest.unwrap_or(1)).max(REGION_MIB);
        fio::fill(
            uri,
            &Shape {
                region_mib,
                ..shape
            },
        )?;
    }
    glidefs.settle_exports(&names())?;
    let (mut found, mut dirty_bytes) = (CROWDS.map(|_| Vec::new()), 0);
    // In turns, so that a slow minute of the machine meets all.
    for _ in 0..runs {
        for (exports, found) in CROWDS.into_iter().zip(&mut found) {
            let clients = uris.iter().take(exports);
            let clients: Vec<_> = clients.map(|uri| (uri.clone(), &CROWD)).collect();
            let region_mib = share(whole, exports);
            let each = Shape {
                region_mib,
                ..writing
            };
            let ours = fio::run_together(&clients, &each)?;
            dirty_bytes = glidefs.number("dirty_bytes")?.max(dirty_bytes);
            glidefs.settle_exports(&names())?;
            let control = fio::run_together(&vec![(null.uri.clone(), &CROWD); exports], &shape)?;
            found.push(summed(&ours, &control));
        }
    }
    let together = found.map(|runs| fio::median_by(runs, |it| it.iops)).into();
    let one = |(client, flood): (&Workload, &Workload)| {
        let beside = |flooded: Option<&String>, shape: &Shape| {
            let mut clients = vec![(uris[0].clone(), client)];
            clients.extend(flooded.map(|uri| (uri.clone(), flood)));
            of_first(glidefs, &clients, shape)
        };
        Ok(Quiet {
            client: client.name,
            flood: flood.name,
            alone: beside(None, &shape)?,
            flooded: beside(
                Some(&uris[1]),
                if flood.reads() { &shape } else { &writing },
            )?,
            beside_null: beside(Some(&null.uri), &shape)?,
        })
    };
    let median = |pair| {
        let found = (0..runs).map(|_| one(pair)).collect::<Result<_>>()?;
        Ok(fio::median_by(found, |it: &Quiet| it.times(it.flooded)))
    };
    let quiet = PAIRS.into_iter().map(median).collect::<Result<_>>()?;
    Ok(Crowds {
        together,
        quiet,
        dirty_bytes,
    })
}

/// The region of each of so many exports. Together they write to as many pages as one does alone: a sync sends a page once, however
/// often it was written, so with a region each the syncs of sixteen would have sixteen times the work.
fn share(whole: &Shape, exports: usize) -> u64 {
    (whole.region_mib / exports as u64).max(1)
}

fn names() -> Vec<String> {
    (0..CROWDS[CROWDS.len() - 1])
        .map(|n| format!("crowd-{n}"))
        .collect()
}

fn summed(clients: &[Measured], of_null: &[Measured]) -> Together {
    let iops = || clients.iter().map(|it| it.iops);
    Together {
        exports: clients.len(),
        null_iops: of_null.iter().map(|it| it.iops).sum(),
        iops: iops().sum(),
        slowest_iops: iops().fold(f64::INFINITY, f64::min),
        p99_us: clients.iter().map(|it| it.p99_us).fold(0.0, f64::max),
    }
}

/// What the first of the clients finds. What they read is in memory.
fn of_first(glidefs: &Target, clients: &[(String, &Workload)], shape: &Shape) -> Result<Latency> {
    for (uri, _) in clients {
        fio::warm(uri, shape)?;
    }
    let found = fio::run_together(clients, shape)?;
    glidefs.settle_exports(&names())?;
    let first = clients.first().zip(found.first());
    let latency = first.and_then(|((_, workload), measured)| Latency::of(workload, measured));
    latency.context("fio tells the latencies of the quiet client")
}

impl fmt::Display for Crowds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        writeln!(
            text,
            "| {} on each of | IOPS in all | to one | the slowest gets | p99 µs | a server that does nothing |",
            CROWD.name
        )?;
        writeln!(text, "|---|---:|---:|---:|---:|---:|")?;
        let one = self.together.first().map_or(f64::NAN, |it| it.iops);
        for it in &self.together {
            let (exports, iops, slowest, p99) = (it.exports, it.iops, it.slowest_iops, it.p99_us);
            let (ratio, null) = (iops / one, it.null_iops);
            writeln!(
                text,
                "| {exports} exports | {iops:.0} | {ratio:.2} | {slowest:.0} | {p99:.0} | {null:.0} |"
            )?;
        }
        writeln!(
            text,
            "\n| a quiet client | beside | alone, p50 / p99 µs | on another export | on a server that does nothing |"
        )?;
        writeln!(text, "|---|---|---:|---:|---:|")?;
        for it in &self.quiet {
            let all = [it.alone, it.flooded, it.beside_null];
            let all = all.map(|it| format!("{:.0} / {:.0}", it.p50_us, it.p99_us));
            writeln!(
                text,
                "| {} | {} | {} |",
                it.client,
                it.flood,
                all.join(" | ")
            )?;
        }
        f.write_str(&text)
    }
}
