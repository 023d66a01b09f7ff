//! The NBD server: many clients, each with many requests in flight and out-of-order replies.
//!
//! - [`wire`]: the wire format. Pure.
//! - `handshake`: option negotiation. Pure.
//! - `decoder`: splits the byte stream into requests. Pure.
//! - `request`: validates a request, calls the device and builds the reply.
//! - `connection`: one task per connection, which reads, executes and replies concurrently.
//! - `memory_budget`: divides request memory among connections. Pure.
//! - `listener`: accepts and limits connections, and handles shutdown ([`Server`]).
//!
//! Guarantees:
//!
//! - An acknowledged write, zero or flush has the semantics of [`crate::device::BlockDevice`].
//! - No client input can harm another client or grow memory beyond [`Limits`].
//! - A started request completes even after a disconnect, unless it stalls for longer than [`ORPHAN_TIMEOUT`].
//! - A stalled request blocks no other request.
//!
//! Deliberately unsupported: oldstyle negotiation, extended headers and export descriptions. See
//! `docs/format/nbd.md`.

pub mod buffers;
mod connection;
mod decoder;
pub mod device;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
#[cfg(test)]
mod golden;
mod handshake;
mod listener;
mod memory_budget;
mod request;
#[cfg(test)]
mod testing;
pub mod tls;
pub mod wire;

use std::time::Duration;

pub use connection::Handed;
pub use listener::{Server, Visitor};

/// Concurrent connections. Further ones are closed as soon as they are accepted.
pub const CONNECTIONS_MAX: usize = 32_768;
/// In-flight requests per connection. At the limit, no request starts until one completes.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 256;
/// In-flight read and write bytes per connection, including stalled writes (protocol rule 10). At the limit no further
/// request starts. A single request always fits.
pub const PAYLOAD_IN_FLIGHT_MAX_BYTES: u64 = 64 << 20;
/// In-flight bytes across all connections. One export gets a third to a half of this, and less under contention. Even
/// above the limit, each export may hold [`PAYLOAD_OF_ONE_MIN_BYTES`] or one request.
pub const PAYLOAD_OF_ALL_MAX_BYTES: u64 = 512 << 20;
pub const PAYLOAD_OF_ONE_MIN_BYTES: u64 = 16 << 20;
/// Pending handshakes per user or host. Root is exempt.
pub const HANDSHAKES_OF_ONE_MAX: usize = CONNECTIONS_MAX / 4;
/// How long a client may take between connecting and its last option. Opening the export does not
/// count.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a closing connection waits for the client to accept outstanding replies.
pub const LINGER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a disconnected client's requests may keep running before they are dropped unacknowledged. Until then the
/// client counts as connected, so the next client sees each write entirely or not at all, and no late write.
pub const ORPHAN_TIMEOUT: Duration = Duration::from_secs(10);

/// A server's limits. The defaults are this module's constants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    pub connections_max: usize,
    pub requests_in_flight_max: usize,
    pub payload_in_flight_max_bytes: u64,
    pub payload_of_all_max_bytes: u64,
    pub handshakes_of_one_max: usize,
    pub handshake_timeout: Duration,
    pub linger_timeout: Duration,
    pub orphan_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_max: CONNECTIONS_MAX,
            requests_in_flight_max: REQUESTS_IN_FLIGHT_MAX,
            payload_in_flight_max_bytes: PAYLOAD_IN_FLIGHT_MAX_BYTES,
            payload_of_all_max_bytes: PAYLOAD_OF_ALL_MAX_BYTES,
            handshakes_of_one_max: HANDSHAKES_OF_ONE_MAX,
            handshake_timeout: HANDSHAKE_TIMEOUT,
            linger_timeout: LINGER_TIMEOUT,
            orphan_timeout: ORPHAN_TIMEOUT,
        }
    }
}
