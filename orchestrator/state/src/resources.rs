//! The kinds of resource other than VMs, and their changes. Pure.

pub(crate) mod automation;
pub(crate) mod ceph;
pub(crate) mod certificates;
pub(crate) mod deployments;
pub(crate) mod functions;
pub(crate) mod grants;
pub(crate) mod images;
pub(crate) mod kind;
pub(crate) mod networks;
pub(crate) mod services;
pub(crate) mod volumes;
