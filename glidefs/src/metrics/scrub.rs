//! Metrics of the background scrub. A server has them once it has read the scrub's status.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use super::{Row, float};
use crate::control::ScrubDocument;

const GAUGES: [Row<ScrubDocument, u64>; 3] = [
    (
        "glidefs_scrub_damaged",
        "Volumes and snapshots in the store that the scrub has found damaged",
        |it| it.damaged.len() as u64,
    ),
    (
        "glidefs_scrub_read_bytes",
        "Bytes that the latest pass of the scrub has read",
        |it| it.read_bytes,
    ),
    (
        "glidefs_scrub_finished_timestamp_seconds",
        "When the latest complete pass of the scrub ended, or 0",
        |it| it.finished_ms.unwrap_or(0) / 1000,
    ),
];

#[derive(Debug)]
pub(super) struct Scrub(pub(super) ScrubDocument);

impl Collector for Scrub {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        for (name, help, value) in GAUGES {
            let metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            ConstGauge::new(float(value(&self.0))).encode(metric)?;
        }
        Ok(())
    }
}
