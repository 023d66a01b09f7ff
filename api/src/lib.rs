//! Blixard's resource types, node configuration and HTTP client, shared by the CLI and the daemon.

pub mod access;
pub mod client;
pub mod config;
pub mod definition;
pub mod deployment;
pub mod failover;
pub mod function;
pub mod guest;
pub mod hardware;
pub mod image;
pub mod model;
pub mod network;
pub mod operations;
pub mod paths;
pub mod platform;
pub mod recovery;
pub mod requests;
pub mod requirements;
pub mod resources;
pub mod storage;
pub mod tailscale;
pub mod volume;
