//! What a node observes: usage, diagnoses and metrics.

pub(super) mod activity;
pub(super) mod doctor;
pub(super) mod metrics;
mod workload_metrics;
