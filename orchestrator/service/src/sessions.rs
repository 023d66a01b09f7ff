//! Connections into guests: consoles, the agent, ports and services.

pub(super) mod balancer;
pub(super) mod calls;
pub(super) mod console_lock;
pub(super) mod consoles;
pub(super) mod datagrams;
pub(super) mod guests;
pub(super) mod logs;
pub(super) mod traffic;
