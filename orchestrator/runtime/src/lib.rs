//! What every layer of the daemon needs: the time of day, tasks, child processes and metrics.
//!
//! This crate is internal to `blixardd`, and is not an API. The `orchestrator` crate has the released paths.

pub mod clock;
pub mod metrics;
pub mod program;
pub mod start_trace;
pub mod tasks;
