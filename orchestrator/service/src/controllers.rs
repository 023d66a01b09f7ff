//! The loops that act on the cluster's state in the background. Each has only the dependencies that it uses, so that the
//! simulation can run it.

pub mod autoscaler;
pub mod backups;
pub mod certificates;
pub mod gitops;
pub mod leader;
pub mod scrub;
pub mod trash;
