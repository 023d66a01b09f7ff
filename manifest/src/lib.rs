//! Reads resource files below a root directory, builds the images and functions that they name, and applies them.
//!
//! The CLI and GitOps both use this crate, so a commit means what its files mean on the command line. The cluster decides
//! what has to change. Reading and building block the calling thread.

mod apply;
mod cluster;
mod files;
pub mod function;
pub mod image;
mod manifest;
pub mod nix;
mod root;

pub use apply::{Apply, Observer};
pub use cluster::{Cluster, ManifestError, Progress};
pub use manifest::Manifest;
pub use root::{Root, read_text};
