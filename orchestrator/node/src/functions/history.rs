//! The logs and counters of this node's invocations. [`super::log_file`] saves the logs.

use std::collections::{BTreeMap, VecDeque};

use blixard_api::function::{LogRecord, Start, Usage};
use blixard_api::model::Name;
use serde::{Deserialize, Serialize};

use super::execute::Log;
use super::{Functions, lock};
use orchestrator_state::State;

/// For one function, and for all. Beyond the second limit, the function with the most logs loses its oldest.
const FUNCTION_LOG_BYTES_MAX: usize = 2 << 20;
pub(super) const LOG_BYTES_MAX: usize = 16 << 20;
const RECORD_OVERHEAD_BYTES: usize = 512;
const LATENCY_SAMPLES_MAX: usize = 200;
/// The ID of a record that is not about an invocation.
pub(super) const INIT_ID: &str = "init";

#[derive(Debug, Default)]
pub(super) struct History {
    functions: BTreeMap<Name, Entry>,
    bytes: usize,
    pub(super) sequence: u64,
    running: Vec<(Name, LogRecord, Log)>,
}

#[derive(Debug, Default)]
struct Entry {
    counts: Usage,
    records: VecDeque<LogRecord>,
    latencies_ms: VecDeque<f64>,
    bytes: usize,
}

/// One node's figures for one function.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct NodeUsage {
    counts: Usage,
    latencies_ms: Vec<f64>,
}

impl History {
    pub(super) fn count_throttle(&mut self, name: &Name) {
        self.functions
            .entry(name.clone())
            .or_default()
            .counts
            .throttled += 1;
    }

    pub(super) fn record(&mut self, name: &Name, mut record: LogRecord) {
        // Based on the time, so that it keeps increasing after a restart.
        self.sequence = (self.sequence + 1).max(record.at_ms * 1000);
        record.sequence = self.sequence;
        let entry = self.functions.entry(name.clone()).or_default();
        if record.id != INIT_ID {
            *match record.start {
                Start::Cold => &mut entry.counts.cold,
                Start::Resumed => &mut entry.counts.resumed,
                Start::Warm => &mut entry.counts.warm,
            } += 1;
            entry.counts.errors += u64::from(record.error.is_some());
            entry.latencies_ms.push_front(record.duration_ms);
            entry.latencies_ms.truncate(LATENCY_SAMPLES_MAX);
        }
        self.keep(name, record);
    }

    pub(super) fn begin(&mut self, name: &Name, record: LogRecord, log: Log) {
        self.running.push((name.clone(), record, log));
    }

    pub(super) fn end(&mut self, log: &Log) {
        self.running.retain(|it| !it.2.is(log));
    }

    /// The records after this sequence number.
    pub(super) fn since(&self, sequence: u64) -> Vec<(Name, LogRecord)> {
        let all = self.functions.iter().flat_map(|(name, entry)| {
            let new = entry
                .records
                .iter()
                .rev()
                .take_while(move |it| it.sequence > sequence);
            new.map(|it| (name.clone(), it.clone()))
        });
        let mut records = Vec::from_iter(all);
        records.sort_by_key(|it| it.1.sequence);
        records
    }

    /// Adds a record without counting it.
    pub(super) fn keep(&mut self, name: &Name, record: LogRecord) {
        self.sequence = self.sequence.max(record.sequence);
        let entry = self.functions.entry(name.clone()).or_default();
        entry.bytes += size(&record);
        self.bytes += size(&record);
        entry.records.push_back(record);
        while entry.bytes > FUNCTION_LOG_BYTES_MAX {
            self.bytes -= entry.drop_oldest();
        }
        while self.bytes > LOG_BYTES_MAX
            && let Some(largest) = self.functions.values_mut().max_by_key(|it| it.bytes)
        {
            self.bytes -= largest.drop_oldest();
        }
    }

    pub(super) fn forget_deleted(&mut self, state: &State) {
        let is_deploying = |name: &Name| state.functions.builds.values().any(|it| it.0 == *name);
        self.bytes -= self
            .functions
            .extract_if(.., |name, _| {
                !state.functions.all.contains_key(name) && !is_deploying(name)
            })
            .map(|it| it.1.bytes)
            .sum::<usize>();
    }
}

impl Entry {
    fn drop_oldest(&mut self) -> usize {
        let freed = self.records.pop_front().as_ref().map_or(0, size);
        self.records.shrink_to(2 * self.records.len());
        self.bytes -= freed;
        freed
    }
}

fn size(record: &LogRecord) -> usize {
    record.output.len() + RECORD_OVERHEAD_BYTES
}

impl Functions {
    /// `cursors` has the last sequence number that the reader has seen from each node.
    pub fn logs(&self, name: &Name, cursors: &BTreeMap<String, u64>) -> Vec<LogRecord> {
        let history = lock(&self.history);
        let records = history
            .functions
            .get(name)
            .into_iter()
            .flat_map(|it| &it.records);
        records
            .filter(|it| Some(&it.sequence) > cursors.get(&it.node))
            .cloned()
            .collect()
    }

    /// The invocations in progress, with their output so far.
    pub fn running(&self, name: &Name) -> Vec<LogRecord> {
        let history = lock(&self.history);
        let own = history.running.iter().filter(|it| it.0 == *name);
        own.map(|(_, record, log)| LogRecord {
            output: log.text(),
            ..record.clone()
        })
        .collect()
    }

    pub fn usage(&self) -> BTreeMap<Name, NodeUsage> {
        let summarize = |entry: &Entry| NodeUsage {
            counts: entry.counts.clone(),
            latencies_ms: entry.latencies_ms.clone().into(),
        };
        let mut all: BTreeMap<Name, NodeUsage> = lock(&self.history)
            .functions
            .iter()
            .map(|(name, it)| (name.clone(), summarize(it)))
            .collect();
        for (name, pool) in lock(&self.pools).iter() {
            let (counts, slots) = (
                &mut all.entry(name.clone()).or_default().counts,
                lock(&pool.slots),
            );
            counts.paused = slots.idle.iter().filter(|it| it.is_paused).count() as u64;
            counts.running = u64::from(slots.instances()) - counts.paused;
        }
        all
    }
}

impl NodeUsage {
    pub fn total(nodes: &[&Self]) -> Usage {
        let mut latencies: Vec<f64> = nodes
            .iter()
            .flat_map(|it| &it.latencies_ms)
            .copied()
            .collect();
        latencies.sort_by(f64::total_cmp);
        let percentile = |rank: usize| latencies.get(latencies.len() * rank / 100).copied();
        let sum = |field: fn(&Usage) -> u64| nodes.iter().map(|it| field(&it.counts)).sum();
        Usage {
            running: sum(|it| it.running),
            paused: sum(|it| it.paused),
            cold: sum(|it| it.cold),
            resumed: sum(|it| it.resumed),
            warm: sum(|it| it.warm),
            errors: sum(|it| it.errors),
            throttled: sum(|it| it.throttled),
            p50_ms: percentile(50),
            p99_ms: percentile(99),
        }
    }
}
