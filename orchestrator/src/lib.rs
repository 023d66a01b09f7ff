//! Blixard runs microVMs on a cluster and places each on a node that has its disks cached.
//!
//! This crate assembles `blixardd` from the internal crates beside it, and keeps the released Rust paths.
//!
//! ```text
//! blixard ── HTTP ──► server ──► service ──► cluster (Raft) ──► state (replicated on every node)
//!
//! state changes ─┬─► the leader's controllers ──► scheduler ──► cluster (commands)
//!                └─► node: the agent, one step per VM at a time ─┬─► vmm (QEMU or a runner)
//!                                                                ├─► storage (GlideFS or Ceph)
//!                                                                └─► cluster (observed state)
//! ```
//!
//! Desired state flows down and reports flow up. VMs keep running while this process is down, and are rediscovered at
//! startup. A partitioned node pauses its VMs, which then fail over to other nodes.

#![recursion_limit = "256"]

mod cli;
mod compat;
pub mod daemon;
#[cfg(test)]
mod sim;

#[doc(hidden)]
pub use cli::main;
pub use compat::*;
