//! Who may do what, and the record of what they did.

pub(super) mod audit;
pub(super) mod authorization;
