//! What runs on each node: the agent, which alone drives VMs, with their storage, guest sessions and function instances.
//!
//! This crate is internal to `blixardd`, and is not an API. The `orchestrator` crate has the released paths.

#![expect(
    missing_debug_implementations,
    reason = "its types are public only to the daemon"
)]
#![recursion_limit = "256"]

pub mod agent;
pub mod ceph;
pub mod credentials;
pub mod functions;
pub mod guest;
pub mod logs;
pub mod operations;
pub mod snapshots;
pub mod spares;
pub mod storage;
pub mod volume_locks;
pub mod volumes;
