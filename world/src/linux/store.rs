//! Object stores on Linux: cloud stores through the `object_store` crate, RADOS, a directory (`file://`) and memory
//! (`memory://`). Requests run on the edge (tokio) runtime, and a shard only awaits the result.
//!
//! Guarantees:
//! - Nothing is retried here. A lost response is reported to the caller (protocol rule 13).
//! - Dropping a future cancels its request. The outcome of a cancelled write is unknown.
//! - [`StoreErrorKind::NotFound`] means that the store reported a missing key, never a missing bucket, directory or
//!   permission.
//! - Rotated credentials are picked up without a restart (`keys.rs`).
//! - A store's `Retry-After` is passed to the caller (`retry_after.rs`).
//!
//! `docs/reference/stores.md` lists the stores that are tested.

mod aws_credentials;
mod aws_profile;
mod bulk;
mod checksum;
mod clients;
mod cloud;
mod downloads;
mod failure;
mod files;
mod keys;
mod object_lock;
mod options;
mod rados;
mod retry_after;
mod transport;
mod validate;

use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::store::{ETag, Listed, Object, Part, Store, StoreError, StoreErrorKind};
use crate::sync::Semaphore;
use cloud::Cloud;
use failure::Failure;
use files::Files;
pub use keys::{ReadKeys, StoreKeys};
pub use options::{AddressingStyle, ClientOptionError, StoreOptions};
use rados::objects::Rados;
pub use rados::{RadosConfig, RadosJournal};

/// Requests of one lane never wait for those of another, so a backlog of uploads cannot delay a lease confirmation.
#[derive(Clone, Copy)]
enum Lane {
    /// Ranged reads.
    Data,
    /// Listings, and reads of whole objects such as roots.
    Metadata,
    Put,
    Delete,
}

/// For each [`Lane`], the requests in flight through one [`LinuxStore`] and its clones. Further requests wait.
const CLOUD_REQUESTS_MAX: [usize; 4] = [256, 512, 512, 128];
/// Each request to a directory or to RADOS occupies a thread.
const BLOCKING_REQUESTS_MAX: [usize; 4] = [128, 32, 64, 32];

/// The location of a store, and how to connect to it.
#[derive(Clone)]
pub struct StoreConfig {
    /// `s3://bucket/prefix`, `gs://…`, `az://container/prefix`, `rados://pool/prefix`, `memory://` or
    /// `file:///directory`. A `file://` path may be relative, and is not percent-encoded.
    pub url: String,
    /// The endpoint of an S3-compatible store other than AWS. For `rados://`, the path of `ceph.conf`.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// For Azure, the account name. For `rados://`, the cephx user. With `None`, a cloud store takes its credentials
    /// from the environment, by that cloud's usual rules.
    pub access_key_id: Option<String>,
    pub secret_access_key: Option<String>,
    pub session_token: Option<String>,
    /// S3 only: reloads the three credentials above, so that they can be rotated. With `None` they are fixed.
    pub read_keys: Option<ReadKeys>,
    /// Allow an endpoint without TLS.
    pub allow_http: bool,
    /// A request fails after this long without sending or receiving any data.
    pub request_timeout: Duration,
}

impl StoreConfig {
    /// The store at `url`, with credentials from the environment.
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            endpoint: None,
            region: None,
            access_key_id: None,
            secret_access_key: None,
            session_token: None,
            read_keys: None,
            allow_http: false,
            request_timeout: Duration::from_secs(30),
        }
    }
}

impl fmt::Debug for StoreConfig {
    /// Omits the secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreConfig")
            .field("url", &self.url)
            .field("endpoint", &self.endpoint)
            .field("region", &self.region)
            .field("access_key_id", &self.access_key_id)
            .field("allow_http", &self.allow_http)
            .field("request_timeout", &self.request_timeout)
            .finish_non_exhaustive()
    }
}

/// The configuration does not yield a usable store client.
#[derive(Debug, thiserror::Error)]
pub enum StoreConfigError {
    #[error("store url `{url}`: {why}")]
    Url { url: String, why: String },
    #[error("store `{url}`: {}", why_no_client(.source))]
    Client {
        url: String,
        source: object_store::Error,
    },
    #[error("store directory {}: {source}", path.display())]
    Folder {
        path: PathBuf,
        source: std::io::Error,
    },
}

/// On a host without CA certificates the library reports only "builder error", even if it would need none.
fn why_no_client(error: &object_store::Error) -> String {
    let why = failure::words_of(error);
    match why.contains("certificate") {
        true => {
            format!("{why}; install `ca-certificates`, or set SSL_CERT_FILE to a CA bundle")
        }
        false => why,
    }
}

/// An object store. Cheap to clone, and any number of shards may share it.
#[derive(Clone)]
pub struct LinuxStore {
    url: Arc<str>,
    backend: Backend,
    edge: Handle,
    lanes: Arc<[Semaphore; 4]>,
}

#[derive(Clone)]
enum Backend {
    Cloud(Arc<Cloud>),
    Files(Arc<Files>),
    Rados(Rados),
}

impl LinuxStore {
    /// Prepares a store without sending a request. For `file://`, creates the directory if it is missing. Requests run
    /// on `edge`, which must have its I/O and time drivers enabled.
    pub fn open(config: &StoreConfig, edge: Handle) -> Result<Self, StoreConfigError> {
        Self::open_with(config, &StoreOptions::default(), edge)
    }

    /// Like [`Self::open`], with further settings for a cloud.
    pub fn open_with(
        config: &StoreConfig,
        options: &StoreOptions,
        edge: Handle,
    ) -> Result<Self, StoreConfigError> {
        let backend = if let Some(folder) = config.url.strip_prefix("file://") {
            let path = PathBuf::from(folder);
            let files = Files::open(&path);
            let files = files.map_err(|source| StoreConfigError::Folder { path, source })?;
            Backend::Files(Arc::new(files))
        } else if let Some(location) = config.url.strip_prefix("rados://") {
            Backend::Rados(Rados::new(location, config, edge.clone()))
        } else {
            Backend::Cloud(Arc::new(Cloud::open(config, options)?))
        };
        let limits = match backend {
            Backend::Cloud(_) => CLOUD_REQUESTS_MAX,
            Backend::Files(_) | Backend::Rados(_) => BLOCKING_REQUESTS_MAX,
        };
        Ok(Self {
            url: config.url.as_str().into(),
            backend,
            edge,
            lanes: Arc::new(limits.map(Semaphore::new)),
        })
    }

    /// Runs a request on the edge runtime, and adds the operation and key to its error.
    async fn request<T: Send + 'static>(
        &self,
        lane: Lane,
        operation: &'static str,
        key: &str,
        request: Request<T>,
    ) -> Result<T, StoreError> {
        // The semaphore is never closed, and an error would only bypass the limit.
        let permit = self.lanes[lane as usize].acquire().await.ok();
        let task = match (request, &self.backend) {
            (Request::Cloud(future), _) => self.edge.spawn(future),
            (Request::Upload(bytes, future), _) => {
                bulk::runtime_for(bytes).unwrap_or(&self.edge).spawn(future)
            }
            (Request::Files(work), Backend::Files(files)) => {
                let files = Arc::clone(files);
                self.edge.spawn_blocking(move || work(&files))
            }
            (Request::Files(_), Backend::Cloud(_) | Backend::Rados(_)) => {
                unreachable!("a request is made for the backend of its store")
            }
        };
        let outcome = GivenUpOnDrop(task).await;
        drop(permit);
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(error) => {
                    let why = format!("the process is exiting: {error}");
                    Err(Failure::new(StoreErrorKind::Unknown, why))
                }
            },
        };
        outcome.map_err(|failure| StoreError {
            operation,
            key: key.to_owned(),
            kind: failure.kind,
            message: failure.message,
            retry_after: failure.retry_after,
        })
    }
}

/// Work for the edge runtime: a future for a cloud store or RADOS, or a blocking call for a directory.
enum Request<T> {
    Cloud(CloudWork<T>),
    /// With the size of its body.
    Upload(usize, CloudWork<T>),
    Files(FilesWork<T>),
}

type CloudWork<T> = Pin<Box<dyn Future<Output = Result<T, Failure>> + Send>>;
type FilesWork<T> = Box<dyn FnOnce(&Files) -> Result<T, Failure> + Send>;

struct GivenUpOnDrop<T>(JoinHandle<T>);

impl<T> Future for GivenUpOnDrop<T> {
    type Output = Result<T, tokio::task::JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx)
    }
}

impl<T> Drop for GivenUpOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Store for LinuxStore {
    async fn get(&self, key: &str, part: Part) -> Result<Object, StoreError> {
        let lane = if part == Part::All {
            Lane::Metadata
        } else {
            Lane::Data
        };
        let name = key.to_owned();
        let request = match &self.backend {
            Backend::Cloud(cloud) => {
                let cloud = Arc::clone(cloud);
                Request::Cloud(Box::pin(async move { cloud.get(&name, part).await }))
            }
            Backend::Files(_) => Request::Files(Box::new(move |files| files.get(&name, &part))),
            Backend::Rados(rados) => rados.request(move |it| it.get(&name, &part)),
        };
        self.request(lane, "get", key, request).await
    }

    async fn create(&self, key: &str, body: Bytes) -> Result<ETag, StoreError> {
        let name = key.to_owned();
        let request = match &self.backend {
            Backend::Cloud(cloud) => {
                let cloud = Arc::clone(cloud);
                Request::Upload(
                    body.len(),
                    Box::pin(async move { cloud.create(&name, body).await }),
                )
            }
            Backend::Files(_) => Request::Files(Box::new(move |files| files.create(&name, &body))),
            Backend::Rados(rados) => rados.request(move |it| it.create(&name, &body)),
        };
        self.request(Lane::Put, "create", key, request).await
    }

    async fn replace(&self, key: &str, seen: &ETag, body: Bytes) -> Result<ETag, StoreError> {
        let (name, seen) = (key.to_owned(), seen.clone());
        let request = match &self.backend {
            Backend::Cloud(cloud) => {
                let cloud = Arc::clone(cloud);
                let replace = async move { cloud.replace(&name, &seen, body).await };
                Request::Cloud(Box::pin(replace))
            }
            Backend::Files(_) => {
                Request::Files(Box::new(move |files| files.replace(&name, &seen, &body)))
            }
            Backend::Rados(rados) => rados.request(move |it| it.replace(&name, &seen, &body)),
        };
        self.request(Lane::Put, "replace", key, request).await
    }

    async fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        count_max: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        let (under, after) = (prefix.to_owned(), after.unwrap_or_default().to_owned());
        let request = match &self.backend {
            Backend::Cloud(cloud) => {
                let cloud = Arc::clone(cloud);
                let list = async move { cloud.list(&under, &after, count_max).await };
                Request::Cloud(Box::pin(list))
            }
            Backend::Files(_) => {
                Request::Files(Box::new(move |files| files.list(&under, &after, count_max)))
            }
            Backend::Rados(rados) => rados.request(move |it| it.list(&under, &after, count_max)),
        };
        self.request(Lane::Metadata, "list", prefix, request).await
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        let name = key.to_owned();
        let request = match &self.backend {
            Backend::Cloud(cloud) => {
                let cloud = Arc::clone(cloud);
                Request::Cloud(Box::pin(async move { cloud.delete(&name).await }))
            }
            Backend::Files(_) => Request::Files(Box::new(move |files| files.delete(&name))),
            Backend::Rados(rados) => rados.request(move |it| it.delete(&name)),
        };
        self.request(Lane::Delete, "delete", key, request).await
    }

    async fn probe_checksums(&self, key: &str) -> u32 {
        let Backend::Cloud(cloud) = &self.backend else {
            return 0;
        };
        let (cloud, name) = (Arc::clone(cloud), key.to_owned());
        self.request(
            Lane::Put,
            "probe",
            key,
            Request::Cloud(Box::pin(async move { cloud.probe_checksums(&name).await })),
        )
        .await
        .unwrap_or(0)
    }

    fn enable_check_before_replace(&self) {
        if let Backend::Cloud(cloud) = &self.backend {
            cloud.enable_check_before_replace();
        }
    }

    fn checks_before_replace(&self) -> bool {
        matches!(&self.backend, Backend::Cloud(cloud) if cloud.checks_before_replace())
    }

    fn keeps_versions(&self) -> bool {
        match &self.backend {
            Backend::Cloud(cloud) => cloud.keeps_versions(),
            Backend::Files(_) | Backend::Rados(_) => false,
        }
    }
}

impl fmt::Debug for LinuxStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LinuxStore").field(&self.url).finish()
    }
}
