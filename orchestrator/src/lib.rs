//! Blixard: microVMs on a cluster of machines, each placed where the cache of its disks is warm.
//!
//! ```text
//! blixard ── HTTP ──► api ──► raft ──► state (one pure value, on every node)
//!                                        │ changes
//!                  ┌─────────────────────┴───────────────┐
//!                  ▼ on the leader                       ▼ on every node
//!              reconcile: what is missing?            agent: what is wanted here, and what runs?
//!                  │ asks schedule                       │ one step at a time
//!                  └──► raft                             ├──► vmm (QEMU)   ├──► disks (GlideFS)
//!                                                        └──► raft: what was found
//! ```
//!
//! Wanted state flows down, reports flow up. `state`, `schedule`, `reconcile` and `agent/plan` are pure: values in, values out. Machines
//! go on running while this process does not; it finds them again.
//!
//! Every node listens at the ports of all machines (`ports`), and who comes by one wakes its machine; one that nobody uses is let rest
//! (`agent/idle`).
//!
//! Nodes talk to each other over TLS with certificates that the cluster issues (`identity`, `door`). A node that is cut off holds its
//! machines, and then they are started elsewhere.

pub mod agent;
mod clock;
pub mod cluster;
mod compat;
pub mod controllers;
pub mod daemon;
pub mod hypervisor;
pub mod scheduler;
pub mod server;
pub mod service;
#[cfg(test)]
mod sim;
pub mod state;
pub mod storage;

#[doc(hidden)]
pub use compat::*;
