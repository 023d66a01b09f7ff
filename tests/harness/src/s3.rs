//! A real S3 endpoint over HTTP, for tests and benchmarks: signed requests, ETags, ranges, lists.
//!
//! `s3s` speaks the protocol, and each object is a plain file. Conditional writes are atomic. The endpoint counts and
//! [traces](trace) requests, and adds the latency of a [`profile`], rate limits and other [`Faults`]. Network faults are
//! in [`weather`], authentication in [`keys`] and [`clock`], and TLS in [`door`].
//!
//! Deliberately absent: durability, multipart uploads, object metadata, conditions on dates, checksums other than
//! CRC64-NVME and a second bucket.

pub mod clock;
mod control;
pub mod door;
mod endpoint;
pub mod identity;
pub mod keys;
mod objects;
mod operations;
pub mod profile;
mod throttle;
pub mod trace;
pub mod weather;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::DerefMut;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use anyhow::{Context, Result, bail};
use s3s::service::{S3Service, S3ServiceBuilder};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{oneshot, watch};

use clock::Clock;
use door::Door;
use endpoint::Endpoint;
use keys::{Doorkeeper, Keys};
use objects::Objects;
use profile::Profile;
use trace::Trace;
use weather::Weather;

pub const BUCKET: &str = "test-bucket";
pub const ACCESS_KEY: &str = "test-access-key";
pub const SECRET_KEY: &str = "test-secret-key";
pub const REGION: &str = "us-east-1";
/// A full node opens hundreds of connections at once, and each one beyond the backlog would wait for a second.
const BACKLOG: u32 = 4096;

/// What the server shall do wrong. All numbers may change while it runs; 0 is "never".
#[derive(Debug, Default)]
pub struct Faults {
    /// Requests have the latency of [`Profile::Cloud`].
    pub cloud: AtomicBool,
    /// Requests above this rate get 503 SlowDown.
    pub requests_per_second: AtomicU64,
    /// A write within a second of the previous write to its key gets 429, as on R2 and GCS.
    pub one_write_per_second: AtomicBool,
    /// Every request answers 503, and nothing happens.
    pub outage: AtomicBool,
    pub delay_ms: AtomicU64,
    /// Every n-th request fails before its effect.
    pub before_every: AtomicU64,
    /// Every n-th request fails after its effect.
    pub after_every: AtomicU64,
    /// So many of the next writes fail after their effect.
    pub lost_answers: AtomicU64,
    /// The bucket keeps old versions: answers to writes name the version.
    pub versioned: AtomicBool,
    /// Conditions of writes are ignored, without a word. So does Garage 2.5, which also names versions.
    pub careless: AtomicBool,
    /// A PUT with If-Match on a key that is absent creates it.
    pub creates_absent: AtomicBool,
    /// A PUT with If-Match is refused whatever it says: so it is behind a proxy that changes ETags.
    pub refuses_if_match: AtomicBool,
    /// The credentials lack the permission to delete.
    pub denies_deletes: AtomicBool,
    /// Only the keys with the suffix `-next` are valid.
    pub revokes_first_key: AtomicBool,
    requests: AtomicU64,
}

impl Faults {
    /// Applies `NAME=NUMBER`, where the name is that of a field.
    pub fn set(&self, option: &str) -> Result<()> {
        let parsed = option
            .split_once('=')
            .and_then(|(name, value)| Some((name, value.parse::<u64>().ok()?)));
        let (name, value) = parsed.with_context(|| format!("`{option}` is not NAME=NUMBER"))?;
        match name {
            "cloud" => self.cloud.store(value != 0, Ordering::SeqCst),
            "requests_per_second" => self.requests_per_second.store(value, Ordering::SeqCst),
            "one_write_per_second" => self
                .one_write_per_second
                .store(value != 0, Ordering::SeqCst),
            "denies_deletes" => self.denies_deletes.store(value != 0, Ordering::SeqCst),
            "revokes_first_key" => self.revokes_first_key.store(value != 0, Ordering::SeqCst),
            "outage" => self.outage.store(value != 0, Ordering::SeqCst),
            "delay_ms" => self.delay_ms.store(value, Ordering::SeqCst),
            "before_every" => self.before_every.store(value, Ordering::SeqCst),
            "after_every" => self.after_every.store(value, Ordering::SeqCst),
            "careless" => self.careless.store(value != 0, Ordering::SeqCst),
            "creates_absent" => self.creates_absent.store(value != 0, Ordering::SeqCst),
            "refuses_if_match" => self.refuses_if_match.store(value != 0, Ordering::SeqCst),
            "versioned" => self.versioned.store(value != 0, Ordering::SeqCst),
            "lost_answers" => self.lost_answers.store(value, Ordering::SeqCst),
            _ => bail!("unknown option `{name}`; see `Faults` in tests/harness/src/s3.rs"),
        }
        Ok(())
    }
}

/// How many requests of each kind arrived, faulty ones included.
#[derive(Debug, Default)]
pub struct Counts {
    pub put: AtomicU64,
    pub get: AtomicU64,
    pub head: AtomicU64,
    pub list: AtomicU64,
    pub delete: AtomicU64,
    /// Requests of any kind that a rate limit refused.
    pub throttled: AtomicU64,
    /// Requests with a revoked key.
    pub revoked: AtomicU64,
    pub put_bytes: AtomicU64,
    pub get_bytes: AtomicU64,
}

impl Counts {
    /// All of them by name.
    pub fn snapshot(&self) -> BTreeMap<&'static str, u64> {
        let all = [
            ("put", &self.put),
            ("get", &self.get),
            ("head", &self.head),
            ("list", &self.list),
            ("delete", &self.delete),
            ("throttled", &self.throttled),
            ("revoked", &self.revoked),
            ("put_bytes", &self.put_bytes),
            ("get_bytes", &self.get_bytes),
        ];
        let load = |(name, count): (&'static str, &AtomicU64)| (name, count.load(Ordering::SeqCst));
        all.into_iter().map(load).collect()
    }

    /// Requests of all kinds.
    pub fn requests(&self) -> u64 {
        let kinds = [&self.put, &self.get, &self.head, &self.list, &self.delete];
        kinds.map(|it| it.load(Ordering::SeqCst)).iter().sum()
    }
}

/// The endpoint, on a thread of its own; dropping it stops it.
#[derive(Debug)]
pub struct S3Server {
    pub address: SocketAddr,
    pub faults: Arc<Faults>,
    pub weather: Arc<Weather>,
    pub counts: Arc<Counts>,
    /// What requests must be signed with, from now on.
    pub keys: watch::Sender<Keys>,
    /// What dates of signatures and keys are held against.
    pub clock: Arc<Clock>,
    /// How connections come in, from now on. Those that are there end with each change.
    pub door: watch::Sender<Door>,
    endpoint: Endpoint,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl S3Server {
    /// Serves the folder on a free port of the loopback, or on the port given, without latency.
    pub fn start(folder: &Path, port: u16) -> Result<Self> {
        Self::start_at(folder, (Ipv4Addr::LOCALHOST, port).into(), Profile::Instant)
    }

    /// Serves the folder at any address, with the latency of the profile.
    #[expect(
        clippy::disallowed_methods,
        reason = "the endpoint is another machine: not in our world"
    )]
    pub fn start_at(folder: &Path, address: SocketAddr, profile: Profile) -> Result<Self> {
        let endpoint = Endpoint::new(Objects::open(folder.join(BUCKET))?);
        let (faults, counts) = (Arc::clone(&endpoint.faults), Arc::clone(&endpoint.counts));
        faults
            .cloud
            .store(profile == Profile::Cloud, Ordering::SeqCst);
        let weather = Arc::new(Weather::default());
        let clock = Arc::new(Clock::default());
        let through = Arc::clone(&weather);
        let (keys, current) = watch::channel(Keys::default());
        let (door, now) = watch::channel(Door::default());
        let doorkeeper = Doorkeeper {
            keys: current,
            faults: Arc::clone(&faults),
            counts: Arc::clone(&counts),
            clock: Arc::clone(&clock),
            weather: Arc::clone(&weather),
        };
        let service = service(&endpoint, doorkeeper);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?;
        let listener = runtime
            .block_on(async { listen(address) })
            .with_context(|| format!("listening on {address}"))?;
        let address = listener.local_addr()?;
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    () = door::serve(listener, service, through, now) => {}
                    _ = stopped => {}
                }
            });
        });
        Ok(Self {
            address,
            faults,
            weather,
            counts,
            keys,
            clock,
            door,
            endpoint,
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Requests wait until the result is dropped.
    pub fn trace(&self) -> impl DerefMut<Target = Trace> {
        self.endpoint.trace()
    }

    /// Waits for ever: what the binary does.
    pub fn join(mut self) {
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the endpoint's thread does not panic");
        }
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        // Dropping the sender is the signal.
        self.stop.take();
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the endpoint's thread does not panic");
        }
    }
}

fn service(endpoint: &Endpoint, doorkeeper: Doorkeeper) -> S3Service {
    let mut builder = S3ServiceBuilder::new(endpoint.clone());
    builder.set_auth(doorkeeper.clone());
    builder.set_access(doorkeeper);
    builder.set_route(endpoint.clone());
    builder.build()
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
