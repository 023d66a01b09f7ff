//! The loads of which fio takes a whole core, by a client that takes half as much: whether a mark is missed because of the client.
//!
//! No mark is judged by it.

mod client;

use std::fmt;
use std::time::Duration;

use anyhow::Result;
use glidefs_benches::fio::{self, Shape};
use glidefs_benches::process;
use serde::Serialize;

use crate::target::{EXPORT, Target};
use client::Load;

/// What `--only` selects it by.
pub(crate) const NAME: &str = "a light client";

/// With their connections, and so many times the length of other runs: writes would be over before their first sync.
const LOADS: [(&str, Load, usize, u64); 4] = [
    (fio::RANDOM_READ_DEEP, Load::Reads, 1, 1),
    (fio::RANDOM_WRITE_DEEP, Load::Writes, 1, 4),
    ("write + flush of 16 clients", Load::Commits, 16, 1),
    ("write + flush of 64 clients", Load::Commits, 64, 1),
];

#[derive(Debug, Serialize)]
pub(crate) struct Light(Vec<Row>);

#[derive(Debug, Serialize)]
struct Row {
    load: &'static str,
    target: &'static str,
    iops: f64,
    /// Processor time for each; the server's until it rests.
    server_us: f64,
    client_us: f64,
}

/// The targets take turns.
pub(crate) fn measure(targets: [&Target; 3], whole: &Shape, runs: usize) -> Result<Light> {
    let mut rows = Vec::new();
    for (name, load, connections, times) in LOADS {
        let exports: Vec<String> = match connections {
            1 => vec![EXPORT.to_owned()],
            _ => crate::disk::names(connections),
        };
        let region_mib = whole.region_mib / connections as u64;
        let length = Duration::from_secs(whole.seconds * times);
        let mut found = targets.map(|_| Vec::new());
        for _ in 0..runs {
            for (target, found) in targets.iter().zip(&mut found) {
                if load == Load::Reads {
                    fio::warm(&target.uri, whole)?;
                }
                let before = process::cpu_seconds(target.pid())?;
                let done = client::run((&target.socket, &exports), load, region_mib, length)?;
                target.settle_exports(&exports)?;
                let each_us = |seconds: f64| seconds * 1e6 / done.requests as f64;
                found.push(Row {
                    load: name,
                    target: target.name,
                    iops: done.requests as f64 / done.seconds,
                    server_us: each_us(process::cpu_seconds(target.pid())? - before),
                    client_us: each_us(done.cpu_seconds),
                });
            }
        }
        rows.extend(found.map(|runs| fio::median_by(runs, |it| it.iops)));
    }
    Ok(Light(rows))
}

impl fmt::Display for Light {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "| by {NAME} | server | a second | processor for each: the server's, µs | the client's |\n|---|---|---:|---:|---:|"
        )?;
        self.0.iter().try_for_each(|it| {
            writeln!(
                f,
                "| {} | {} | {:.0} | {:.1} | {:.1} |",
                it.load, it.target, it.iops, it.server_us, it.client_us
            )
        })
    }
}
