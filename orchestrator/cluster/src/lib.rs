//! Consensus, membership and authenticated connections between nodes.
//!
//! This crate is internal to `blixardd`, and is not an API. The `orchestrator` crate has the released paths.

#![expect(
    missing_debug_implementations,
    reason = "its types are public only to the daemon"
)]

pub mod encoding;
mod heap;
pub mod identity;
pub mod invitation;
pub mod keyring;
pub mod keys;
pub mod peer_listener;
pub mod raft;
pub mod tls;
pub mod trigger;
