//! The cache state that all shards of a server share.

use std::sync::OnceLock;

use blockcache::SharedFills;
use world::sync::Sender;

use super::inbox::LogRequest;
use crate::export::prefetch::whole::Reservations;
use crate::export::read::in_flight::InFlightFetches;

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) fills: SharedFills,
    pub(crate) flights: InFlightFetches,
    pub(crate) reservations: Reservations,
    /// By shard, once it runs: its queue of requests from the other shards.
    pub(crate) logs: Box<[OnceLock<Sender<LogRequest>>]>,
}

impl Shared {
    pub(super) fn new(shards: usize) -> Self {
        Self {
            fills: SharedFills::new(shards),
            flights: InFlightFetches::default(),
            reservations: Reservations::default(),
            logs: (0..shards).map(|_| OnceLock::new()).collect(),
        }
    }
}
