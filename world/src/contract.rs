//! Conformance suites, one per interface, that both the Linux and the simulated implementation must pass.
//!
//! A suite panics on a violation. Each needs a clean environment (an empty directory, a free address, an empty store)
//! and no injected faults. No result depends on how long an operation takes.

mod basics;
mod disk;
mod journal;
mod net;
mod store;

pub use basics::{chance, clock, tasks};
pub use disk::disk;
pub use journal::journal;
pub use net::net;
pub use store::{Losers, store};
