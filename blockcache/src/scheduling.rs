//! Decides when writes may proceed, and in which order.

pub(crate) mod dirty_budget;
pub(crate) mod fairness;
pub(crate) mod flush_prediction;
pub(crate) mod prezero;
pub(crate) mod write_order;
