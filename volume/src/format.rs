//! The names and bytes of stored objects. `docs/format/` specifies them.

pub(crate) mod boot;
pub(crate) mod compression;
pub(crate) mod container;
pub(crate) mod envelope;
pub(crate) mod extent;
pub(crate) mod hint;
pub(crate) mod inline;
pub(crate) mod limits;
pub(crate) mod name;
pub(crate) mod pin;
pub(crate) mod root;
pub(crate) mod row;
pub(crate) mod segment;
