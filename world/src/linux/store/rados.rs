//! A lazy connection to a Ceph pool, and the journal store on it. [`objects`] is the object store.

#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "edge: librados blocks its threads in real time"
)]

mod binding;
pub(super) mod objects;

use std::ffi::CStr;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use tokio::runtime::Handle;

use super::failure::Failure;
use crate::journal::{Change, JournalStore, Pending, WriterId};
use crate::store::{StoreError, StoreErrorKind};
use crate::sync::Semaphore;
use binding::{Pool, Step};

/// Each request in flight occupies a thread. Further requests wait, so a Ceph outage cannot exhaust the thread pool.
const REQUESTS_MAX: usize = 128;
const EPOCH: &CStr = c"glidefs.epoch";
const WRITER: &CStr = c"glidefs.writer";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RadosConfig {
    /// Path of `ceph.conf`, which names the monitors and the keyring.
    pub conf: String,
    /// The cephx user, without `client.`.
    pub user: String,
    pub pool: String,
}

impl RadosConfig {
    /// Missing values get Ceph's defaults.
    pub fn new(pool: &str, conf: Option<&str>, user: Option<&str>) -> Self {
        let user = user.unwrap_or("admin");
        Self {
            conf: conf.unwrap_or("/etc/ceph/ceph.conf").to_owned(),
            user: user.strip_prefix("client.").unwrap_or(user).to_owned(),
            pool: pool.to_owned(),
        }
    }
}

enum Link {
    Closed,
    Failed(Instant, String),
    Open(Arc<Pool>),
}

pub(super) struct Connection {
    config: RadosConfig,
    link: Mutex<Link>,
    requests: Arc<Semaphore>,
    edge: Handle,
}

impl Connection {
    fn new(config: RadosConfig, edge: Handle) -> Arc<Self> {
        Arc::new(Self {
            config,
            link: Mutex::new(Link::Closed),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            edge,
        })
    }

    async fn run<T: Send + 'static>(
        self: Arc<Self>,
        work: impl FnOnce(&Pool) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let permit = Arc::clone(&self.requests).acquire_owned().await;
        let task = self.edge.clone().spawn_blocking(move || {
            let _permit = permit;
            let pool = self
                .pool()
                .map_err(|why| Failure::new(StoreErrorKind::Retry, why))?;
            work(&pool).map_err(|error| {
                // This client was blocklisted. A new connection has a new address.
                if error.raw_os_error() == Some(libc::ESHUTDOWN) {
                    *self.link.lock().unwrap_or_else(PoisonError::into_inner) = Link::Closed;
                }
                Failure::new(
                    kind_of(&error),
                    format!("Ceph pool `{}`: {error}", self.config.pool),
                )
            })
        });
        task.await
            .map_err(|error| Failure::new(StoreErrorKind::Unknown, error.to_string()))?
    }

    /// Callers that queued behind a failed attempt share its error.
    fn pool(&self) -> Result<Arc<Pool>, String> {
        let requested = Instant::now();
        let mut link = self.link.lock().unwrap_or_else(PoisonError::into_inner);
        match &*link {
            Link::Open(pool) => return Ok(Arc::clone(pool)),
            Link::Failed(at, why) if *at >= requested => return Err(why.clone()),
            Link::Failed(..) | Link::Closed => {}
        }
        let pool = Pool::connect(&self.config)
            .map(Arc::new)
            .map_err(|error| error.to_string());
        *link = pool
            .clone()
            .map_or_else(|why| Link::Failed(Instant::now(), why), Link::Open);
        pool
    }
}

fn kind_of(error: &io::Error) -> StoreErrorKind {
    match error.raw_os_error() {
        Some(libc::ENOENT) => StoreErrorKind::NotFound,
        Some(libc::EEXIST | libc::ECANCELED) => StoreErrorKind::Conflict,
        Some(libc::EOPNOTSUPP) => StoreErrorKind::Unsupported,
        Some(libc::EAGAIN) => StoreErrorKind::Retry,
        None
        | Some(
            libc::EPERM
            | libc::EACCES
            | libc::ENOSPC
            | libc::EDQUOT
            | libc::EFBIG
            | libc::EMSGSIZE
            | libc::ENODATA,
        ) => StoreErrorKind::Refused,
        Some(_) => StoreErrorKind::Unknown,
    }
}

/// Journals in a replicated RADOS pool. Connects on first use.
#[derive(Clone)]
pub struct RadosJournal(Arc<Connection>);

impl RadosJournal {
    pub fn new(config: RadosConfig, edge: Handle) -> Self {
        Self(Connection::new(config, edge))
    }

    fn request<T: Send + 'static>(
        &self,
        operation: &'static str,
        object: &str,
        work: impl FnOnce(&Pool, &str) -> io::Result<T> + Send + 'static,
    ) -> Pending<T> {
        let (key, object) = (object.to_owned(), object.to_owned());
        let running = Arc::clone(&self.0).run(move |pool| work(pool, &object));
        Box::pin(async move {
            running.await.map_err(|failure| StoreError {
                operation,
                key,
                kind: failure.kind,
                message: failure.message,
                retry_after: None,
            })
        })
    }
}

impl JournalStore for RadosJournal {
    fn identity(&self) -> Pending<String> {
        self.request("open", &self.0.config.pool, |pool, _| pool.identity())
    }

    fn claim(&self, object: &str, epoch: u64, writer: WriterId) -> Pending<()> {
        // Padding makes text order equal numeric order.
        let (epoch, writer) = (format!("{epoch:020}"), hex(writer));
        self.request("claim", object, move |pool, object| {
            let claim = |condition| {
                pool.write(
                    object,
                    &[
                        condition,
                        Step::SetAttribute(EPOCH, &epoch),
                        Step::SetAttribute(WRITER, &writer),
                    ],
                )
            };
            match claim(Step::CreateNew) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    claim(Step::AttributeAtMost(EPOCH, &epoch))
                }
                outcome => outcome,
            }
        })
    }

    fn change(&self, object: &str, writer: WriterId, change: Change) -> Pending<()> {
        self.request("write", object, move |pool, object| {
            let step = match &change {
                Change::Write { offset, bytes } => Step::Write(*offset, bytes),
                Change::Clear => Step::Replace(&[]),
                Change::Remove => Step::Remove,
            };
            pool.write(object, &[Step::AttributeIs(WRITER, &hex(writer)), step])
        })
    }

    fn read(&self, object: &str) -> Pending<Bytes> {
        self.request("read", object, |pool, object| {
            pool.read(object, 0, pool.size(object)?).map(Bytes::from)
        })
    }
}

impl std::fmt::Debug for RadosJournal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.config.fmt(f)
    }
}

fn hex(id: [u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(id))
}
