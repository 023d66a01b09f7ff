//! The object store interface. Every put is conditional: it creates an object or replaces a known version. A race
//! therefore has one winner, and the loser finds out (promise 4).

use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

/// Cap on a store's `Retry-After`. The store may recover sooner than it says, and nothing is published during the wait.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// The largest object that is read whole. An oversized object at a metadata key must not exhaust the node's memory.
pub const WHOLE_BYTES_MAX: u64 = 8 << 20;

/// Starts the keys of journals. Those objects last for seconds, so they never get a storage class with a minimum duration.
pub const JOURNALS: &str = "journal/";

/// The store's identifier for a version of an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ETag(pub String);

impl fmt::Display for ETag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An object, or the requested part of it.
#[derive(Clone, Debug)]
pub struct Object {
    pub bytes: Bytes,
    pub etag: ETag,
    /// Bytes in the whole object.
    pub size: u64,
}

/// The part of an object to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// Fails with [`StoreErrorKind::Refused`] if the object exceeds [`WHOLE_BYTES_MAX`].
    All,
    /// Exactly this range. Fails with [`StoreErrorKind::Refused`] if the object is too short.
    Range(Range<u64>),
    /// The last N bytes, or the whole object if it is shorter.
    Suffix(u64),
}

/// One row of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    pub key: String,
    pub size: u64,
}

/// A prefix in a bucket. Keys are relative to the prefix and `/`-separated. Implementations never retry, because only
/// the caller knows when that is safe (protocol rule 13).
pub trait Store: Clone + fmt::Debug + 'static {
    fn get(&self, key: &str, part: Part) -> impl Future<Output = Result<Object, StoreError>>;

    /// Creates an object. Fails with [`StoreErrorKind::Conflict`] if the key exists.
    fn create(&self, key: &str, body: Bytes) -> impl Future<Output = Result<ETag, StoreError>>;

    /// Compare-and-swap: replaces the version `seen`. Fails with [`StoreErrorKind::Conflict`] if the version differs,
    /// or [`StoreErrorKind::NotFound`] if the object is missing.
    fn replace(
        &self,
        key: &str,
        seen: &ETag,
        body: Bytes,
    ) -> impl Future<Output = Result<ETag, StoreError>>;

    /// At most `count_max` keys under `prefix` that sort after `after`, in order.
    fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        count_max: usize,
    ) -> impl Future<Output = Result<Vec<Listed>, StoreError>>;

    /// Deletes a key. Succeeds if the key is missing.
    fn delete(&self, key: &str) -> impl Future<Output = Result<(), StoreError>>;

    /// True once the response to a write has shown that the bucket is versioned, and so keeps replaced and deleted
    /// objects.
    fn keeps_versions(&self) -> bool {
        false
    }

    /// For a store whose `If-Match` creates a missing key: makes [`Store::replace`] check first that the object exists,
    /// if the implementation and its settings allow that. The check and the write are not atomic.
    fn enable_check_before_replace(&self) {}

    /// Switches to a cheaper checksum for uploads, if the store proves to verify it. May overwrite the object at `key`.
    /// Returns the number of PUT requests that it sent.
    fn probe_checksums(&self, _key: &str) -> impl Future<Output = u32> {
        std::future::ready(0)
    }

    /// If true, a caller must never delete an object that a delayed replace may still reach.
    fn checks_before_replace(&self) -> bool {
        false
    }
}

/// A failed store request.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{operation} of object `{key}`: {kind}: {message}")]
pub struct StoreError {
    pub operation: &'static str,
    pub key: String,
    pub kind: StoreErrorKind,
    /// The error text of the store or client library, for display.
    pub message: String,
    /// The store's `Retry-After`, if any, capped at [`RETRY_AFTER_MAX`]. A retry must wait at least this long.
    pub retry_after: Option<Duration>,
}

/// Starts the message of a [`StoreError`] that is due to a rate limit. The released type cannot gain a field for that.
pub(crate) const THROTTLED: &str = "throttled by the store";

impl StoreError {
    /// Whether the store is working, but asks for fewer requests.
    pub fn is_throttling(&self) -> bool {
        self.message.starts_with(THROTTLED)
    }
}

/// Errors, classified by what the caller must do.
#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
pub enum StoreErrorKind {
    /// The store reported that the key does not exist. No other failure maps to this (protocol rule 16).
    #[error("not found")]
    NotFound,
    /// The precondition failed.
    #[error("condition failed")]
    Conflict,
    /// The request had no effect, and may be retried unchanged.
    #[error("temporary failure")]
    Retry,
    /// The write may have taken effect, or may still do so. Read the object back.
    #[error("outcome unknown")]
    Unknown,
    /// An operator must act, for example on credentials, permissions or the bucket.
    #[error("refused")]
    Refused,
    /// The store does not support the operation.
    #[error("not supported by this store")]
    Unsupported,
}
