//! Runs functions: every instance is a copy-on-write clone of a microVM that was initialized once, at deploy time.
//! Only an instance with PCI devices boots.
//!
//! ```text
//! trigger ─► dispatch (queue, grants) ─┬─► pool ─► execute ─► instance ─► guest agent ─► handler
//!                                      └─► remote ─► dispatch on another node
//! ```
//!
//! Only definitions, grants and cron ticks go through Raft. Instances end with their daemon.

#![expect(
    clippy::disallowed_types,
    reason = "concurrent invocations share the pools, and never wait while they hold a lock"
)]

mod autoscaler;
pub mod deadline;
mod dispatch;
mod execute;
mod history;
mod log_file;
pub mod microvm;
mod placement;
mod pool;
pub mod remote;
pub mod triggers;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use blixard_api::function::{FunctionRef, PAYLOAD_BYTES_MAX, SnapshotMode, Start, Version};
use blixard_api::model::Name;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

pub use execute::{Fault, Output};
pub use history::NodeUsage;
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::{FunctionHost, ResourceError};

/// This node's part in running all functions.
#[derive(Debug)]
pub struct Functions {
    cluster: Cluster,
    driver: Arc<dyn Driver>,
    host: FunctionHost,
    /// Only functions with instances or invocations have an entry.
    pools: Mutex<BTreeMap<Name, Arc<pool::Pool>>>,
    history: Mutex<history::History>,
    peers: remote::Peers,
    is_stopping: std::sync::atomic::AtomicBool,
}

/// Starts instances.
pub trait Driver: std::fmt::Debug + Send + Sync {
    fn start<'a>(
        &'a self,
        version: &'a Version,
        setup: Setup,
    ) -> BoxFuture<'a, io::Result<Box<dyn Instance>>>;
}

/// What an instance needs besides its snapshot.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// `None` if the function was just deleted.
    network: Option<orchestrator_network::egress::Instance>,
    /// The snapshot has no runtime yet.
    needs_init: bool,
    devices: BTreeMap<Name, u32>,
}

/// Serves one invocation at a time. Dropping it stops it.
pub trait Instance: std::fmt::Debug + Send {
    /// Starts the runtime, unless the snapshot has it. The output says whether that failed.
    fn initialize<'a>(&'a mut self, _: &'a mut Output) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async { Ok(()) })
    }

    /// Resumes the instance if it is paused. After a fault, the instance is dropped.
    fn invoke<'a>(
        &'a mut self,
        event: &'a Event,
        output: &'a mut Output,
    ) -> BoxFuture<'a, Result<(), Fault>>;

    fn pause(&mut self);

    /// `None` if the instance has all its pages.
    fn paging_clock(&self) -> Option<deadline::PagingClock> {
        None
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Event {
    /// The same for every attempt to deliver the event.
    pub id: String,
    pub function: FunctionRef,
    /// One JSON value.
    #[serde(skip)]
    pub payload: Bytes,
    #[serde(default)]
    pub origin: Origin,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    #[default]
    Other,
    /// The result must describe an HTTP response.
    Http,
    /// A client of the Lambda API, with its context as ASCII JSON on one line.
    Client(String),
}

#[derive(Debug)]
pub struct Reply {
    pub head: Head,
    pub body: axum::body::Body,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Head {
    pub version: u32,
    pub start: Start,
    /// The type of the function's error. The body is then a Lambda error object.
    pub error: Option<String>,
    /// The content type, if the body is still being produced.
    pub stream: Option<String>,
    /// The last 4 KiB of the function's output, in Base64.
    pub log_tail: String,
}

/// Why an invocation has no reply from its function.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum InvokeError {
    #[error(transparent)]
    NotFound(#[from] ResourceError),
    #[error("the event is not valid JSON: {0}")]
    NotJson(String),
    #[error("the event exceeds the limit of 6 MiB; store the data elsewhere and pass a reference")]
    TooLarge,
    #[error(
        "the queue of function `{0}` is full; retry later, or raise its `max_instances` or `queue_max`"
    )]
    Throttled(Name),
    /// The handler has not seen the event, so another instance or node may take it.
    #[error("{0}")]
    NotStarted(String),
    /// The handler may have run.
    #[error("{0}")]
    Unavailable(String),
}

impl Event {
    /// An empty payload stands for `{}`, as in AWS Lambda.
    pub fn new(function: FunctionRef, payload: Bytes) -> Result<Self, InvokeError> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(InvokeError::TooLarge);
        }
        let payload = if payload.is_empty() {
            "{}".into()
        } else {
            payload
        };
        let text = std::str::from_utf8(&payload)
            .map_err(|error| InvokeError::NotJson(error.to_string()))?;
        serde_json::from_str::<serde::de::IgnoredAny>(text)
            .map_err(|error| InvokeError::NotJson(error.to_string()))?;
        Ok(Self {
            id: format!("{:032x}", u128::from_le_bytes(crate::guest::random())),
            function,
            payload,
            origin: Origin::Other,
        })
    }
}

impl Functions {
    pub fn new(cluster: Cluster, driver: Arc<dyn Driver>, host: FunctionHost) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            driver,
            host,
            pools: Mutex::default(),
            history: Mutex::default(),
            peers: remote::Peers::default(),
            is_stopping: false.into(),
        })
    }

    fn setup(&self, name: &Name, version: &Version) -> Setup {
        self.cluster.known().look(|state| {
            state.function(name).map_or_else(
                |_| Setup::default(),
                |function| Setup {
                    network: Some(orchestrator_network::egress::Instance {
                        function: name.clone(),
                        network: function
                            .spec_of(version.number)
                            .and_then(|it| it.network.clone()),
                        policy: function.spec.egress.as_deref().cloned(),
                        is_build: false,
                    }),
                    needs_init: state.functions.snapshot(function, version).mode
                        == SnapshotMode::BeforeInit,
                    devices: function.spec.devices.clone(),
                },
            )
        })
    }

    fn pool(&self, name: &Name) -> Arc<pool::Pool> {
        Arc::clone(
            lock(&self.pools)
                .entry(name.clone())
                .or_insert_with(pool::Pool::new),
        )
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
