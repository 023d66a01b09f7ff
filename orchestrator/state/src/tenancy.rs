//! Namespaces: their names, owners, quotas and shares of the cluster. Pure.

pub(crate) mod footprint;
pub(crate) mod function_quotas;
pub(crate) mod names;
pub(crate) mod namespaces;
pub(crate) mod owners;
pub(crate) mod quotas;
pub(crate) mod shares;
pub(crate) mod totals;
pub(crate) mod usage;
