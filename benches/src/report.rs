//! The numbers as one table, and the marks that they are held against.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::Result;
use glidefs_benches::conditions::Conditions;
use serde::Serialize;

use crate::cold;
use crate::comparison::Comparison;
use crate::crowd::Crowds;
use crate::disk::BesideDisk;
use crate::light::Light;
use crate::marks::Mark;
use crate::marks::Wanted::{self, AtLeast, AtMost};
use crate::target::{GLIDEFS, GLIDEFS_SLEEPING, NBDKIT_FILE, NBDKIT_MEMORY, NBDKIT_NULL};
use glidefs_benches::fio::{Measured, RANDOM_READ_DEEP, RANDOM_READ_ONE, RANDOM_WRITE_ONE};

/// Something that a run tells, with its name.
type Figure = (&'static str, fn(&Measured) -> f64);

const IOPS: Figure = ("IOPS", |it| it.iops);
const FOR_A_CORE: Figure = ("IOPS for a server core", Measured::iops_per_core);
const P50: Figure = ("p50", |it| it.p50_us);

/// Ratios that the product sets itself: of a workload's figure on a server, to that on a control.
const RATIOS: [(&str, Figure, [&str; 2], Wanted); 6] = [
    (RANDOM_READ_DEEP, IOPS, TO_MEMORY, AtLeast(1.1)),
    (RANDOM_READ_DEEP, FOR_A_CORE, TO_MEMORY, AtLeast(1.1)),
    (RANDOM_READ_ONE, P50, TO_MEMORY, AtMost(1.1)),
    (RANDOM_WRITE_ONE, P50, TO_MEMORY, AtMost(1.1)),
    (RANDOM_READ_ONE, P50, SLEEPING_TO_MEMORY, AtMost(1.6)),
    (RANDOM_WRITE_ONE, P50, SLEEPING_TO_MEMORY, AtMost(1.6)),
];
const TO_MEMORY: [&str; 2] = [GLIDEFS, NBDKIT_MEMORY];
const SLEEPING_TO_MEMORY: [&str; 2] = [GLIDEFS_SLEEPING, NBDKIT_MEMORY];

/// Memory of GlideFS beside the index of what its cache holds.
const MEMORY_BYTES_MAX: u64 = 100_000_000;
/// Memory of the index per page of 4 KiB in the cache: a position and a checksum.
const INDEX_BYTES_PER_PAGE: u64 = 8;
/// And of each write that is not published; of a page at least.
const INDEX_BYTES_PER_WRITE: u64 = 40;

/// All that one run found.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    #[serde(flatten)]
    conditions: Conditions,
    pub(crate) comparisons: Vec<Comparison>,
    pub(crate) rows: Vec<Row>,
    peak_memory_bytes: BTreeMap<String, u64>,
    /// Of GlideFS's cache, at its end: never less than at any time before.
    pub(crate) cache_used_bytes: u64,
    /// The most of it that random writes of a page left unpublished.
    pub(crate) dirty_bytes: u64,
    /// GlideFS's peak memory during each part, in bytes.
    pub(crate) peaks: Vec<(&'static str, u64)>,
    pub(crate) crowds: Option<Crowds>,
    pub(crate) beside_disk: Option<BesideDisk>,
    pub(crate) light: Option<Light>,
    pub(crate) aged: Option<cold::aged::Aged>,
    #[serde(skip)]
    pub(crate) cold: Option<cold::Report>,
    #[serde(skip)]
    pub(crate) limits: Vec<Mark>,
    /// Of all parts, once they are measured.
    marks: Vec<Mark>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Row {
    pub(crate) workload: String,
    pub(crate) target: String,
    pub(crate) measured: Measured,
}

impl Report {
    pub(crate) fn new(conditions: &str) -> Result<Self> {
        Ok(Self {
            conditions: Conditions::begin(conditions)?,
            comparisons: Vec::new(),
            rows: Vec::new(),
            peak_memory_bytes: BTreeMap::new(),
            cache_used_bytes: 0,
            dirty_bytes: 0,
            peaks: Vec::new(),
            crowds: None,
            beside_disk: None,
            light: None,
            aged: None,
            cold: None,
            limits: Vec::new(),
            marks: Vec::new(),
        })
    }

    pub(crate) fn add_memory(&mut self, target: &str, bytes: u64) {
        self.peak_memory_bytes.insert(target.to_owned(), bytes);
    }

    pub(crate) fn finish(&mut self) -> Result<()> {
        let ratios =
            RATIOS
                .into_iter()
                .filter_map(|(workload, figure, [target, control], wanted)| {
                    let ratio = |target| self.ratio(workload, figure, [target, control]);
                    let mark = Mark::new(
                        format!("{workload}: {} of {target} to {control}", figure.0),
                        wanted,
                        ratio(target)?,
                    );
                    Some(match ratio(NBDKIT_NULL) {
                        Some(null) => mark.beside_null(null),
                        None => mark,
                    })
                });
        self.marks = ratios
            .chain(self.comparisons.iter().filter_map(Comparison::mark))
            .chain(self.beside_disk.iter().flat_map(BesideDisk::marks))
            .chain(self.cold.iter().flat_map(cold::Report::marks))
            .chain(self.crowds.iter().flat_map(Crowds::marks))
            .chain(self.limits.iter().cloned())
            .chain(self.memory_mark())
            .collect();
        self.conditions.end()
    }

    pub(crate) fn markdown(&self) -> String {
        let mut text = String::new();
        self.write_all(&mut text)
            .expect("a String takes everything");
        text
    }

    fn write_all(&self, text: &mut String) -> std::fmt::Result {
        writeln!(text, "{}", self.conditions)?;
        if !self.comparisons.is_empty() {
            writeln!(text, "{}", Comparison::HEAD)?;
            self.comparisons
                .iter()
                .try_for_each(|it| writeln!(text, "{it}"))?;
            writeln!(text)?;
        }
        if !self.rows.is_empty() {
            writeln!(
                text,
                "| workload | server | IOPS | MB/s | p50 µs | p99 µs | flush p50 µs | IOPS per server core | fio's processor for each, µs | peak memory, MiB | to nbdkit memory | to nbdkit file |"
            )?;
            writeln!(
                text,
                "|---|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|"
            )?;
        }
        for row in &self.rows {
            self.write_row(text, row)?;
        }
        if let Some(crowds) = &self.crowds {
            write!(text, "\n{crowds}")?;
        }
        if let Some(beside) = &self.beside_disk {
            write!(text, "\n{beside}")?;
        }
        if let Some(light) = &self.light {
            write!(text, "\n{light}")?;
        }
        if !self.peaks.is_empty() {
            writeln!(
                text,
                "\n| during | peak memory of GlideFS, MB |\n|---|---:|"
            )?;
        }
        for (part, bytes) in &self.peaks {
            writeln!(text, "| {part} | {} |", bytes / 1_000_000)?;
        }
        if let Some(cold) = &self.cold {
            write!(text, "\n{}", cold.markdown())?;
        }
        if let Some(aged) = &self.aged {
            write!(text, "\n{aged}")?;
        }
        writeln!(text, "\n{}", Mark::HEAD)?;
        self.marks
            .iter()
            .try_for_each(|mark| writeln!(text, "{mark}"))
    }

    /// What the cache holds is not in the process: it is the kernel's page cache. Its index is.
    fn memory_mark(&self) -> Option<Mark> {
        let megabytes = |bytes: u64| (bytes / 1_000_000) as f64;
        let index = self.cache_used_bytes / 4096 * INDEX_BYTES_PER_PAGE
            + self.dirty_bytes / 4096 * INDEX_BYTES_PER_WRITE;
        let measure = format!(
            "peak memory, MB (100, and the index of {} MB of cache, {} MB of it dirty)",
            megabytes(self.cache_used_bytes),
            megabytes(self.dirty_bytes)
        );
        let found = megabytes(*self.peak_memory_bytes.get(GLIDEFS)?);
        Some(Mark::new(
            measure,
            AtMost(megabytes(MEMORY_BYTES_MAX + index)),
            found,
        ))
    }

    fn write_row(&self, text: &mut String, row: &Row) -> std::fmt::Result {
        let it = &row.measured;
        // A flush is a column of its own: in other workloads nobody asked for one.
        let flush = it.flush_p50_us.filter(|us| *us > 0.0);
        let flush = flush.map_or_else(String::new, |us| format!("{us:.0}"));
        let memory = self.peak_memory_bytes.get(&row.target);
        let memory = memory.map_or_else(String::new, |bytes| (bytes >> 20).to_string());
        let ratio = |control| {
            let ratio = self.ratio(&row.workload, IOPS, [&row.target, control]);
            ratio.map_or_else(String::new, |ratio| format!("{ratio:.2}"))
        };
        writeln!(
            text,
            "| {} | {} | {:.0} | {:.0} | {:.0} | {:.0} | {flush} | {:.0} | {:.1} | {memory} | {} | {} |",
            row.workload,
            row.target,
            it.iops,
            it.megabytes_per_second,
            it.p50_us,
            it.p99_us,
            it.iops_per_core(),
            it.client_cpu_seconds * 1e6 / it.requests,
            ratio(NBDKIT_MEMORY),
            ratio(NBDKIT_FILE),
        )
    }

    fn ratio(
        &self,
        workload: &str,
        (_, figure): Figure,
        [target, control]: [&str; 2],
    ) -> Option<f64> {
        let of = |name: &str| {
            let mut rows = self.rows.iter();
            let row = rows.find(|row| row.workload == workload && row.target == name)?;
            Some(figure(&row.measured))
        };
        Some(of(target)? / of(control)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(target: &str, iops: f64) -> Row {
        Row {
            workload: RANDOM_READ_DEEP.to_owned(),
            target: target.to_owned(),
            measured: Measured {
                iops,
                megabytes_per_second: 1.0,
                p50_us: 1.0,
                p99_us: 2.0,
                flush_p50_us: None,
                flush_p99_us: None,
                requests: 10.0,
                cpu_seconds: 1.0,
                client_cpu_seconds: 1.0,
            },
        }
    }

    fn finished(report: &mut Report) -> String {
        report.finish().expect("this machine has facts");
        report.markdown()
    }

    #[test]
    fn marks_are_judged_by_ratio() {
        let mut report = Report::new("a test").expect("this machine has facts");
        report.rows = vec![row(NBDKIT_MEMORY, 100.0), row(GLIDEFS, 50.0)];
        assert!(finished(&mut report).contains("| ≥ 1.1 | 0.50 | **missed** |"));
        report.rows[1].measured.iops = 400.0;
        assert!(finished(&mut report).contains("| ≥ 1.1 | 4.00 | reached |"));
    }

    #[test]
    fn memory_is_judged_without_the_index_of_the_cache() {
        let mut report = Report::new("a test").expect("this machine has facts");
        report.add_memory(GLIDEFS, 130_000_000);
        assert!(finished(&mut report).contains("| ≤ 100 | 130.00 | **missed** |"));
        report.cache_used_bytes = 18 << 30;
        assert!(finished(&mut report).contains("| ≤ 137 | 130.00 | reached |"));
    }
}
