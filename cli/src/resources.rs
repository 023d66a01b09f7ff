//! The commands of each kind of resource.

pub(crate) mod access;
pub(crate) mod backup;
pub(crate) mod deployment;
mod egress;
pub(crate) mod function;
pub(crate) mod generic;
pub(crate) mod gitops;
pub(crate) mod image;
pub(crate) mod network;
pub(crate) mod sandbox;
pub(crate) mod secret;
pub(crate) mod storage;
pub(crate) mod vm;
pub(crate) mod volume;
