//! The simulated object store, shared by all hosts: strongly consistent, with random latency and injected faults.
//!
//! A request takes effect atomically, and its response arrives later. The seed chooses among these faults:
//!
//! - Lost request: `Retry`, with no effect. An outage is the same, except that a write may also get `Unknown`, because
//!   a timeout does not show whether the request arrived.
//! - Throttling: `Retry`, sometimes with a `Retry-After` that the caller must honour.
//! - Authentication failure, such as an expired token or clock skew: `Refused`.
//! - Spurious conflict: a conditional write fails with no effect, although there is no competing writer.
//! - Lost response: the request takes effect, and a write or delete gets `Unknown`.
//! - Late write: the caller gets `Unknown`, and the write takes effect much later, even if the process has died.
//! - Duplicate request: it takes effect, and the caller gets the response to the second copy. For a conditional write,
//!   that is a conflict.
//! - Process death: a request in flight may or may not arrive.
//!
//! Preconditions are exact, listings show every applied write, and an `ETag` is never reused.

mod objects;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;

pub(super) use objects::Objects;
pub use objects::StoreStats;
use objects::{Answer, Refusal, Request, What};

use super::{Chance, HostId, Odds, Sim, SimWorld, Spread};
use crate::store::{Part, RETRY_AFTER_MAX};
use crate::sync::oneshot;
use crate::{ETag, Listed, Object, Store, StoreError, StoreErrorKind};

/// The probability of each store fault. All default to zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreFaults {
    /// The request fails without effect.
    pub lost_request: Odds,
    /// The request is throttled without effect.
    pub throttled: Odds,
    /// Like `throttled`, with a `Retry-After`.
    pub asks_to_wait: Odds,
    /// The request fails authentication without effect.
    pub refused: Odds,
    /// A conditional write has no effect and reports a spurious conflict.
    pub false_conflict: Odds,
    /// The request takes effect, but the response is lost.
    pub lost_answer: Odds,
    /// A write takes effect long after its caller was told that the outcome is unknown.
    pub late: Odds,
    /// The request is applied twice, and the caller gets the second response.
    pub repeated: Odds,
}

/// How long a late request takes.
const LATE: Spread = Spread::micros(50_000, 30_000_000);
/// How long it takes to notice that the store cannot be reached.
const OUTAGE: Spread = Spread::micros(1_000, 2_000_000);

/// `Retry-After` values, in whole seconds. Most are short enough for a request's own retry loop to wait out. A few are
/// so long that the error reaches that loop's caller.
const ASKS_LONG_ONE_IN: u64 = 8;
const ASKS_SHORT_S_MAX: u64 = 2;
const ASKS_LONG_S_MAX: u64 = RETRY_AFTER_MAX.as_secs();

/// How to damage an object.
#[derive(Clone, Debug)]
pub enum Corruption {
    /// One bit of one byte.
    FlipBit {
        at: u64,
        bit: u8,
    },
    Truncate {
        len: u64,
    },
    /// Replaces the contents and keeps the `ETag`.
    Replace(Bytes),
    /// Replaces the contents with those of the named object.
    CopyOf(String),
}

/// The fault, if any, that is chosen for a request when it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Answered,
    LostRequest,
    Throttled,
    AsksToWait(Duration),
    Refused,
    FalseConflict,
    LostAnswer,
    Late,
    Repeated,
}

impl StoreFaults {
    fn fate(self, request: &Request, chance: &mut Chance) -> Fate {
        if chance.hit(self.lost_request) {
            Fate::LostRequest
        } else if chance.hit(self.throttled) {
            Fate::Throttled
        } else if chance.hit(self.asks_to_wait) {
            Fate::AsksToWait(asked(chance))
        } else if chance.hit(self.refused) {
            Fate::Refused
        } else if request.has_condition() && chance.hit(self.false_conflict) {
            Fate::FalseConflict
        } else if chance.hit(self.lost_answer) {
            Fate::LostAnswer
        } else if request.unclear() == StoreErrorKind::Unknown && chance.hit(self.late) {
            Fate::Late
        } else if chance.hit(self.repeated) {
            Fate::Repeated
        } else {
            Fate::Answered
        }
    }
}

fn asked(chance: &mut Chance) -> Duration {
    let longest = if chance.one_in(ASKS_LONG_ONE_IN) {
        ASKS_LONG_S_MAX
    } else {
        ASKS_SHORT_S_MAX
    };
    Duration::from_secs(chance.between(1, longest))
}

/// A client of the simulated store, for a process or the scenario.
#[derive(Clone)]
pub struct SimStore {
    sim: Sim,
    host: HostId,
    /// `None` for a client that belongs to the host and outlives its processes.
    world: Option<SimWorld>,
}

impl SimStore {
    pub(super) fn of_process(world: &SimWorld) -> Self {
        Self {
            sim: world.sim.clone(),
            host: world.host(),
            world: Some(world.clone()),
        }
    }

    fn is_alive(&self) -> bool {
        self.world.as_ref().is_none_or(SimWorld::is_alive)
    }

    async fn ask(&self, key: &str, what: What) -> Result<Answer, StoreError> {
        if !self.is_alive() {
            std::future::pending::<()>().await;
        }
        self.sim.begin(self.host);
        let request = Request {
            key: key.to_owned(),
            what,
        };
        let (sender, receiver) = oneshot::channel();
        self.send(request, sender);
        match receiver.await {
            Ok(answer) => answer,
            // The process died, and the request with it.
            Err(_) => std::future::pending().await,
        }
    }

    /// Schedules the request, which proceeds even if the caller stops waiting.
    fn send(&self, request: Request, reply: Reply) {
        let sim = &self.sim;
        let there = sim.delay(|delays| delays.store);
        let silence = sim.shared.store.borrow().silence;
        if let Some(spread) = silence {
            return self.fail(spread, &request, self.outage_refusal(&request), reply);
        }
        if sim.store_is_out(self.host) {
            return self.fail(OUTAGE, &request, self.outage_refusal(&request), reply);
        }
        let faults = sim.shared.store.borrow().faults;
        let fate = sim.chance(|chance| faults.fate(&request, chance));
        let unclear = Refusal(request.unclear(), "the answer was lost");
        match fate {
            Fate::Answered => self.arrive(there, request, 1, Some(reply)),
            Fate::Repeated => self.arrive(there, request, 2, Some(reply)),
            Fate::LostRequest => {
                let refusal = Refusal(StoreErrorKind::Retry, "the request was lost");
                self.fail(sim.shared.config.delays.store, &request, refusal, reply);
            }
            Fate::Throttled => {
                let refusal = Refusal(StoreErrorKind::Retry, crate::store::THROTTLED);
                self.fail(sim.shared.config.delays.store, &request, refusal, reply);
            }
            Fate::AsksToWait(asked) => self.ask_to_wait(asked, &request, reply),
            Fate::Refused => {
                let refusal = Refusal(StoreErrorKind::Refused, "the token has expired");
                self.fail(sim.shared.config.delays.store, &request, refusal, reply);
            }
            Fate::FalseConflict => {
                let refusal = Refusal(StoreErrorKind::Conflict, "409 for no reason");
                self.fail(sim.shared.config.delays.store, &request, refusal, reply);
            }
            Fate::LostAnswer => {
                let hears = there + sim.delay(|delays| delays.store);
                self.fail_after(hears, &request, unclear, reply);
                self.arrive(there, request, 1, None);
            }
            Fate::Late => {
                let late = there + sim.chance(|chance| chance.delay(LATE));
                self.fail_after(there, &request, unclear, reply);
                self.arrive(late, request, 1, None);
            }
        }
    }

    fn ask_to_wait(&self, asked: Duration, request: &Request, reply: Reply) {
        let refusal = Refusal(StoreErrorKind::Retry, "503 slow down, and come again later");
        let error = StoreError {
            retry_after: Some(asked),
            ..request.failed(&refusal)
        };
        let sim = &self.sim;
        sim.shared.store.borrow_mut().stats.asked_to_wait = Some(asked);
        let after = sim.delay(|delays| delays.store);
        self.tell_after(after, error, reply);
    }

    fn outage_refusal(&self, request: &Request) -> Refusal {
        let unclear = self.sim.chance(|chance| chance.one_in(2));
        if unclear {
            Refusal(request.unclear(), "no answer from the store")
        } else {
            Refusal(StoreErrorKind::Retry, "the store cannot be reached")
        }
    }

    fn fail(&self, spread: Spread, request: &Request, refusal: Refusal, reply: Reply) {
        let after = self.sim.chance(|chance| chance.delay(spread));
        self.fail_after(after, request, refusal, reply);
    }

    fn fail_after(&self, after: Duration, request: &Request, refusal: Refusal, reply: Reply) {
        self.tell_after(after, request.failed(&refusal), reply);
    }

    fn tell_after(&self, after: Duration, error: StoreError, reply: Reply) {
        let label = self.label();
        self.sim.later(after, move |sim| {
            sim.trace_line(&label, format_args!("{error}"));
            drop(reply.send(Err(error)));
        });
    }

    /// Applies the request `times` times after the delay `there`. Sends the last response to `reply`, if given.
    fn arrive(&self, there: Duration, request: Request, times: u32, reply: Option<Reply>) {
        let store = self.clone();
        self.sim.later(there, move |sim| {
            if !store.is_alive() && sim.chance(|chance| chance.one_in(2)) {
                sim.trace_line(
                    &store.label(),
                    format_args!("{request} died with its process"),
                );
                return;
            }
            for _ in 1..times {
                drop(sim.shared.store.borrow_mut().apply(&request));
            }
            let outcome = sim.shared.store.borrow_mut().apply(&request);
            let outcome = outcome.map_err(|refusal| request.failed(&refusal));
            let told = outcome
                .as_ref()
                .map_or_else(|error| error.kind.to_string(), Answer::told);
            sim.trace_line(&store.label(), format_args!("{request}: {told}"));
            if let Some(reply) = reply {
                let back = sim.delay(|delays| delays.store);
                sim.later(back, move |_| drop(reply.send(outcome)));
            }
        });
    }

    fn label(&self) -> String {
        match &self.world {
            Some(world) => world.process.label.clone(),
            None => self.sim.host_name(self.host),
        }
    }
}

type Reply = oneshot::Sender<Result<Answer, StoreError>>;

impl fmt::Debug for SimStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimStore({})", self.label())
    }
}

impl Store for SimStore {
    async fn get(&self, key: &str, part: Part) -> Result<Object, StoreError> {
        match self.ask(key, What::Get(part)).await? {
            Answer::Object(object) => Ok(object),
            _ => unreachable!("a get is answered by an object"),
        }
    }

    async fn create(&self, key: &str, body: Bytes) -> Result<ETag, StoreError> {
        self.ask(key, What::Create(body)).await.map(Answer::written)
    }

    async fn replace(&self, key: &str, seen: &ETag, body: Bytes) -> Result<ETag, StoreError> {
        let what = What::Replace(seen.clone(), body);
        self.ask(key, what).await.map(Answer::written)
    }

    async fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        count_max: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        let after = after.map(str::to_owned);
        match self.ask(prefix, What::List { after, count_max }).await? {
            Answer::Listed(rows) => Ok(rows),
            _ => unreachable!("a list is answered by rows"),
        }
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.ask(key, What::Delete).await.map(|_| ())
    }
}

/// Store controls for scenarios.
impl Sim {
    /// A store client on a host, for the driver. It survives the death of the host's processes.
    pub fn store(&self, host: HostId) -> SimStore {
        SimStore {
            sim: self.clone(),
            host,
            world: None,
        }
    }

    pub fn set_store_faults(&self, faults: StoreFaults) {
        self.shared.store.borrow_mut().faults = faults;
    }

    /// Refuses new objects that would make the store larger than this.
    pub fn set_store_quota(&self, bytes_max: Option<u64>) {
        self.shared.store.borrow_mut().bytes_max = bytes_max;
    }

    /// Starts or ends an outage for one host, or with `None` for all. Requests already in flight still arrive.
    pub fn set_store_outage(&self, host: Option<HostId>, outage: bool) {
        self.note(format_args!("store outage of {host:?}: {outage}"));
        match host {
            Some(host) => self.with_host(host, |host| host.store_outage = outage),
            None => self.shared.store.borrow_mut().outage = outage,
        }
    }

    /// Starts an outage in which each request hangs for `timeout` and then fails. `None` ends it.
    pub fn set_store_silence(&self, timeout: Option<Duration>) {
        self.note(format_args!("store silence: {timeout:?}"));
        let micros = timeout.map(|it| u64::try_from(it.as_micros()).unwrap_or(u64::MAX));
        self.shared.store.borrow_mut().silence = micros.map(|it| Spread::micros(it, it));
    }

    fn store_is_out(&self, host: HostId) -> bool {
        self.shared.store.borrow().outage || self.with_host(host, |host| host.store_outage)
    }

    pub fn store_stats(&self) -> StoreStats {
        self.shared.store.borrow().stats
    }

    /// The keys of all objects, in order.
    pub fn keys(&self) -> Vec<String> {
        self.shared.store.borrow().entries.keys().cloned().collect()
    }

    pub fn object(&self, key: &str) -> Option<Bytes> {
        let objects = self.shared.store.borrow();
        objects.entries.get(key).map(|entry| entry.bytes.clone())
    }

    /// All objects as they are now.
    pub fn objects(&self) -> BTreeMap<String, Bytes> {
        let objects = self.shared.store.borrow();
        let entries = objects.entries.iter();
        entries
            .map(|(key, entry)| (key.clone(), entry.bytes.clone()))
            .collect()
    }

    /// Restores all objects with new `ETag`s, like a bucket restored from a backup.
    pub fn restore_objects(&self, saved: &BTreeMap<String, Bytes>) {
        self.note("restores the object store");
        let mut objects = self.shared.store.borrow_mut();
        objects.entries.clear();
        for (key, bytes) in saved {
            objects.put(key, bytes);
        }
    }

    /// Silently corrupts an object and keeps its `ETag`. False if the object does not exist.
    pub fn corrupt(&self, key: &str, how: &Corruption) -> bool {
        self.note(format_args!("corrupts `{key}`"));
        let source = match how {
            Corruption::CopyOf(other) => self.object(other),
            _ => None,
        };
        let mut objects = self.shared.store.borrow_mut();
        let Some(entry) = objects.entries.get_mut(key) else {
            return false;
        };
        let index = |at: u64| usize::try_from(at).expect("an offset in memory");
        match how {
            Corruption::FlipBit { at, bit } => {
                let mut bytes = entry.bytes.to_vec();
                bytes[index(*at)] ^= 1 << bit;
                entry.bytes = bytes.into();
            }
            Corruption::Truncate { len } => entry.bytes.truncate(index(*len)),
            Corruption::Replace(bytes) => entry.bytes = bytes.clone(),
            Corruption::CopyOf(_) => {
                let Some(bytes) = source else { return false };
                entry.bytes = bytes;
            }
        }
        true
    }

    /// Deletes an object directly, without a request. False if it does not exist.
    pub fn delete_object(&self, key: &str) -> bool {
        self.note(format_args!("deletes `{key}`"));
        self.shared.store.borrow_mut().entries.remove(key).is_some()
    }
}
