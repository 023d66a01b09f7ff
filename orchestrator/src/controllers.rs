//! The leader's control loops: placement, failover, drain and the set of voters.

pub(crate) mod leader;
pub mod reconcile;
