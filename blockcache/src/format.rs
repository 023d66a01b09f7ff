//! The bytes on the SSD. `docs/format/log.md` and `docs/format/index.md` specify them.

pub(crate) mod checkpoint;
pub(crate) mod chunk;
pub(crate) mod codec;
#[cfg(test)]
mod golden;
pub(crate) mod predecessors;
pub(crate) mod record;
