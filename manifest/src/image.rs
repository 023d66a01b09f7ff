//! Builds images and uploads them.

pub mod base;
pub mod build;
pub mod import;
pub(crate) mod oci;
