//! Response bodies of the HTTP API. Field names and enum values are stable.
//!
//! The replicated state also stores `Wanted`, `Phase`, `Event` and `Done`, so changing those needs a new cluster
//! schema.

mod cluster;
mod plan;
mod vm;

pub use cluster::{Done, Event, Invitation, LastKnown, NodeDocument, Role};
pub use plan::{Plan, PlanDetails, Verdict, WhyNot};
pub use vm::{Phase, Snapshot, VmActivity, VmDocument, Wanted};
