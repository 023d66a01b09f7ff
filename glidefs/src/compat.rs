//! Rust paths and log targets of version 0.1.0. New code uses the paths that these point to.

pub use glidefs_nbd::{self as nbd, device};
pub use world::meter;

pub mod volume {
    pub use glidefs_volume::{MaintenanceConfig as Tidy, MaintenanceReport as Tidied, *};
}

pub(crate) mod export {
    pub use crate::export::clients::departed as former;

    pub mod shelf {
        pub use crate::export::context::lazy_bucket::{LazyBucket as Shelf, *};
    }

    pub mod siblings {
        pub use crate::export::context::shard_map::ShardMap as Siblings;
    }

    pub mod site {
        pub use crate::export::context::{ExportConfig, ShardContext as Site};
    }
}

/// Translates the modules that are now crates in a log filter.
pub(crate) fn log_filter(filter: &str) -> String {
    filter
        .replace("glidefs::volume", "glidefs_volume")
        .replace("glidefs::nbd", "glidefs_nbd")
}
