//! Blixard's resource types, node configuration and HTTP client, shared by the CLI and the daemon.

pub mod client;
pub mod config;
pub mod image;
pub mod model;
pub mod paths;
pub mod requests;
pub mod resources;
