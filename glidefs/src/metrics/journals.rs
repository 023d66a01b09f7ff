//! Metrics of exports that use a journal.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::{Row, float};
use crate::control::DurabilityDocument;

const GAUGES: [Row<DurabilityDocument, u64>; 2] = [
    (
        "glidefs_export_journal_up",
        "1 if flushes go to the journal, 0 if they wait for a publish",
        |it| it.journaling.into(),
    ),
    (
        "glidefs_export_journal_bytes",
        "Bytes in the journal",
        |it| it.journal_bytes,
    ),
];
const COUNTERS: [Row<DurabilityDocument, u64>; 2] = [
    (
        "glidefs_export_journal_batches",
        "Batches written to the journal",
        |it| it.batches,
    ),
    (
        "glidefs_export_journal_fallback_flushes",
        "Flushes that requested a publish because the journal was unavailable, slow or full",
        |it| it.fallback_flushes,
    ),
];

#[derive(Debug)]
pub(super) struct Journals(pub(super) Vec<DurabilityDocument>);

impl Collector for Journals {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        for (name, help, value) in GAUGES {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for it in &self.0 {
                ConstGauge::new(float(value(it)))
                    .encode(family.encode_family(&[("export", it.name.as_str())])?)?;
            }
        }
        for (name, help, value) in COUNTERS {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for it in &self.0 {
                ConstCounter::new(value(it))
                    .encode(family.encode_family(&[("export", it.name.as_str())])?)?;
            }
        }
        Ok(())
    }
}
