//! An exhaustively checked model of the protocol between nodes that share a volume in the object store. Within stated
//! bounds, it covers every interleaving, crash and delayed request.
//!
//! `owners` checks ownership, `space` garbage collection, `groups` consistency groups, and `joins` group membership
//! changes. Each has *scenes* (bounded configurations) and *mistakes* (deliberate protocol bugs that the checker must
//! find). `docs/internals/model.md` maps the names here to the implementation.
//!
//! A `*_may` function lists the enabled steps, and a `*_does` function applies one. A *zombie* is a former owner that
//! does not yet know that it is fenced.

pub mod check;
pub mod groups;
pub mod inline;
pub mod joins;
pub mod journal;
pub mod lax_store;
pub mod live_forks;
pub mod owners;
mod segments;
pub mod space;
pub mod store_journal;
