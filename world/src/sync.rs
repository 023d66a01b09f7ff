//! The tokio synchronization primitives that need no runtime.
//!
//! They work under any executor and across threads. They wake in FIFO order, which keeps simulations deterministic.
//! Other crates import them from here, and so need not depend on tokio.

pub use tokio::sync::mpsc::{Receiver, Sender, channel};
pub use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit, oneshot, watch};
