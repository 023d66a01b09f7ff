//! Blixard runs microVMs on a cluster and places each on a node that has its disks cached.
//!
//! ```text
//! blixard ── HTTP ──► server ──► service ──► cluster::raft ──► state (replicated on every node)
//!
//! state changes ─┬─► controllers (leader) ──► scheduler ──► cluster::raft (commands)
//!                └─► agent (every node, one step at a time) ─┬─► hypervisor (QEMU)
//!                                                            ├─► storage (GlideFS)
//!                                                            └─► cluster::raft (observed state)
//! ```
//!
//! Desired state flows down and reports flow up. `state`, `scheduler`, `controllers::reconcile` and `agent::plan` are
//! pure: values in, values out. VMs keep running while this process is down and are rediscovered at startup.
//!
//! Every node listens on the ports of all VMs (`server::ports`), and a connection wakes its VM. Idle VMs sleep or
//! suspend (`agent::idle`).
//!
//! Nodes communicate over TLS with cluster-issued certificates (`cluster::identity`, `cluster::peer_listener`). A
//! partitioned node pauses its VMs, which then fail over to other nodes.

pub mod agent;
pub mod ceph;
mod cli;
mod clock;
pub mod cluster;
mod compat;
pub mod controllers;
pub mod daemon;
mod functions;
mod guest;
pub mod hypervisor;
pub mod memory;
mod metrics;
mod network;
mod program;
pub mod scheduler;
pub mod server;
pub mod service;
#[cfg(test)]
mod sim;
pub mod state;
pub mod storage;
mod tasks;

#[doc(hidden)]
pub use cli::main;
#[doc(hidden)]
pub use compat::*;
