//! Interfaces to everything a process does not control: time, randomness, tasks, disk, sockets and the object store.
//!
//! The other crates are written against [`World`] alone, so the production code runs both on `io_uring` ([`linux`]) and
//! in a deterministic simulation ([`sim`]), where one seed determines every delay, fault and crash. `contract` has a
//! conformance suite for each interface, which runs on both.
//!
//! Deliberately absent: unconditional object puts, decisions based on wall-clock time, and blocking calls on a shard.

pub mod buf;
pub mod contract;
pub mod disk;
pub mod exec;
pub mod journal;
pub mod linux;
pub mod log_throttle;
pub mod meter;
pub mod net;
pub mod race;
pub mod sim;
pub mod steps;
pub mod store;
pub mod sync;
pub mod time;

use std::fmt::Debug;
use std::future::Future;
use std::path::Path;

pub use buf::{Buf, Loan};
pub use disk::{DiskError, DiskErrorKind, File, OpenMode};
pub use net::{Address, Listener, Peer, Stream};
pub use store::{ETag, Listed, Object, Store, StoreError, StoreErrorKind};
pub use time::{Instant, UnixTime};

/// One shard's interface to its environment. Cheap to clone.
///
/// A world belongs to one thread. Its futures are not `Send` and need no locks.
pub trait World: Clone + Debug + 'static {
    type File: File;
    type Stream: Stream;
    type Listener: Listener<Stream = Self::Stream>;
    type Store: Store;

    /// Monotonic time since an arbitrary origin of this process.
    fn now(&self) -> Instant;

    /// Wall-clock time, for display only. No decision may depend on it.
    fn unix_time(&self) -> UnixTime;

    /// Returns at or shortly after `deadline`.
    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()>;

    /// Fills `bytes` with random data. This is the only permitted source of randomness.
    fn fill_random(&self, bytes: &mut [u8]);

    /// Starts a task on this shard. It cannot be cancelled, and runs until it returns or the process ends (in
    /// simulation, until its host crashes).
    fn spawn(&self, task: impl Future<Output = ()> + 'static);

    /// Lets every other ready task run before the caller continues.
    fn yield_now(&self) -> impl Future<Output = ()>;

    /// Yields before a step of background work. A shard runs one such step at a time. Unless `is_urgent`, the step
    /// waits until the shard is idle or a maximum delay has passed. Affects only timing.
    fn yield_to_clients(&self, _is_urgent: bool) -> impl Future<Output = ()> {
        self.yield_now()
    }

    /// Runs CPU-bound work (compression, hashing, encryption) off the shard thread, so that it never delays a request.
    /// In simulation it runs inline.
    fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T>;

    /// Runs the work that `prepare` returns on a CPU that is otherwise idle. Returns `None` as soon as `is_urgent`, or if
    /// that is not possible. The caller then repeats the work with [`World::compute`], while the first run may continue.
    fn compute_when_idle<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        &self,
        _prepare: impl FnOnce() -> F,
        _is_urgent: impl Fn() -> bool,
    ) -> impl Future<Output = Option<T>> {
        std::future::ready(None)
    }

    /// Opens a file. Depending on `mode`, creates it and its parent directories.
    fn open(
        &self,
        path: &Path,
        mode: OpenMode,
    ) -> impl Future<Output = Result<Self::File, DiskError>>;

    /// Opens a file that another shard of this process has open, for buffered reads only. Takes no lock.
    fn open_to_read(&self, path: &Path) -> Result<Self::File, DiskError> {
        Err(DiskError {
            operation: "share",
            path: path.to_owned(),
            kind: DiskErrorKind::Io(libc::EOPNOTSUPP),
        })
    }

    /// Binds an address. Replaces a stale Unix socket file that has no listener.
    fn listen(&self, at: &Address) -> impl Future<Output = std::io::Result<Self::Listener>>;

    fn connect(&self, to: &Address) -> impl Future<Output = std::io::Result<Self::Stream>>;

    /// Adopts a connection that another shard of this process released with [`Stream::let_go`].
    fn take_up(&self, loose: <Self::Stream as Stream>::Loose) -> std::io::Result<Self::Stream>;

    /// A random 128-bit id, which never repeats (protocol rule 12).
    fn random_id(&self) -> [u8; 16] {
        let mut id = [0; 16];
        self.fill_random(&mut id);
        id
    }

    fn sleep(&self, duration: std::time::Duration) -> impl Future<Output = ()> {
        self.sleep_until(self.now() + duration)
    }
}
