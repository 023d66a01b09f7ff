//! A replicated store of small mutable objects with fenced writes: RADOS, or a simulation of it.

use std::fmt::Debug;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;

use crate::StoreError;

/// Identifies one writer session.
pub type WriterId = [u8; 16];
pub type Pending<T> = LocalBoxFuture<'static, Result<T, StoreError>>;

#[derive(Debug, Clone)]
pub enum Change {
    Write { offset: u64, bytes: Bytes },
    Clear,
    Remove,
}

/// Each operation is atomic, and replicated when it returns. One that failed or was dropped may still take effect
/// later.
pub trait JournalStore: Debug {
    /// Differs between pools, including two with the same name.
    fn identity(&self) -> Pending<String>;

    /// Makes `writer` the object's only writer, creating the object if needed. Fails with `Conflict` if a later epoch
    /// has claimed it.
    fn claim(&self, object: &str, epoch: u64, writer: WriterId) -> Pending<()>;

    /// Fails unless `writer` made the last claim.
    fn change(&self, object: &str, writer: WriterId, change: Change) -> Pending<()>;

    /// Reads a whole object. Claim it first, so that it cannot change.
    fn read(&self, object: &str) -> Pending<Bytes>;
}
