//! Consensus, membership and authenticated connections between nodes.

pub(crate) mod encoding;
pub mod identity;
pub mod invitation;
pub(crate) mod keyring;
pub(crate) mod keys;
pub(crate) mod peer_listener;
pub mod raft;
pub(crate) mod tls;
