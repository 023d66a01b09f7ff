//! What the Raft log stores: commands, their schemas and their outcomes. Pure.

pub(crate) mod change;
pub(crate) mod command;
#[cfg(test)]
mod golden;
pub(crate) mod refusal;
pub(crate) mod request_ids;
pub(crate) mod schema;
mod variant;
