//! The HTTP transport under `object_store`. A request times out when it stops making progress, not when it takes long.
//!
//! The library's own timeouts limit the total time of an upload, so a large segment on a slow uplink would be sent and
//! abandoned forever.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{CONNECTION, HeaderValue, SERVER};
use object_store::client::{
    HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpResponseBody,
};
use object_store::{ClientConfigKey, ClientOptions};
use tokio::time::{Instant, timeout_at};

use super::bulk;
use super::object_lock::ObjectLock;
use crate::sync::watch;

/// Uploads report progress in pieces of this size. hyper queues at most 16 pieces before the socket.
const PIECE_BYTES: usize = 16 << 10;
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// Limit on the time allowed for the socket buffers to drain, as a multiple of the stall timeout.
const DRAIN_TIMEOUTS_MAX: u32 = 4;
/// MinIO closes the connection after it rejects a PUT. Below this size it does not announce that, and the next request
/// on the connection would fail.
const MINIO_SILENT_CLOSE_BYTES: usize = 256 << 10;

#[derive(Debug, thiserror::Error)]
#[error("request timed out: no data was transferred for {:.1} s", .0.as_secs_f64())]
struct Stalled(Duration);

#[derive(Debug)]
pub(super) struct Transport {
    client: reqwest::Client,
    /// For the threads of [`bulk`]. Built on first use, because a client loads the CA certificates.
    bulk_client: OnceLock<Option<reqwest::Client>>,
    settings: ClientSettings,
    is_minio: AtomicBool,
    object_lock: ObjectLock,
    stall_timeout: Duration,
}

#[derive(Debug)]
struct ClientSettings {
    roots: Option<Vec<reqwest::Certificate>>,
    is_https_only: bool,
    connect_timeout: Duration,
}

impl ClientSettings {
    fn build(&self) -> reqwest::Result<reqwest::Client> {
        let mut builder = reqwest::Client::builder();
        if let Some(roots) = self.roots.clone() {
            builder = builder.tls_certs_only(roots);
        }
        builder
            .user_agent(concat!("glidefs/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            .https_only(self.is_https_only)
            .connect_timeout(self.connect_timeout)
            .dns_resolver(Arc::new(RoundRobin::default()))
            .no_gzip()
            .no_brotli()
            .no_zstd()
            .no_deflate()
            .build()
    }
}

impl Transport {
    pub(super) fn new(
        options: &ClientOptions,
        stall_timeout: Duration,
        roots: Option<Vec<reqwest::Certificate>>,
    ) -> reqwest::Result<Self> {
        // The library overrides these two options for its requests to credential services.
        let allow_http = options.get_config_value(&ClientConfigKey::AllowHttp);
        let connect_timeout = options
            .get_config_value(&ClientConfigKey::ConnectTimeout)
            .and_then(|text| text.strip_suffix('s')?.parse().ok())
            .map_or(CONNECT_TIMEOUT_MAX, Duration::from_secs);
        let settings = ClientSettings {
            roots,
            is_https_only: allow_http.as_deref() != Some("true"),
            connect_timeout: connect_timeout.min(stall_timeout),
        };
        Ok(Self {
            client: settings.build()?,
            bulk_client: OnceLock::new(),
            settings,
            is_minio: AtomicBool::new(false),
            object_lock: ObjectLock::default(),
            stall_timeout,
        })
    }

    pub(super) async fn execute(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.object_lock.send(request, |it| self.send(it)).await
    }

    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        super::checksum::damage_if_probe(&mut request);
        let checksum = request.headers().get(super::checksum::HEADER).cloned();
        if self.is_minio.load(Ordering::Relaxed)
            && request.method() == hyper::Method::PUT
            && request.body().content_length() < MINIO_SILENT_CLOSE_BYTES
        {
            request
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let (progress, last_progress) = watch::channel(Instant::now());
        let request = request.map(|body| match body.as_bytes() {
            // reqwest follows a redirect only if it can send the body again.
            Some(bytes) => reqwest::Body::from(bytes.clone()),
            None => reqwest::Body::wrap(Upload {
                body,
                pending: Bytes::new(),
                progress,
            }),
        });
        let bulk_client =
            bulk::is_current().then(|| self.bulk_client.get_or_init(|| self.settings.build().ok()));
        let client = bulk_client.and_then(Option::as_ref).unwrap_or(&self.client);
        let response = client.execute(request.try_into().map_err(http_error)?);
        let response = self.until_stalled(response, &last_progress).await?;
        let mut response: hyper::Response<reqwest::Body> = response.map_err(http_error)?.into();
        if checksum.is_some()
            && checksum.as_ref() == response.headers().get(super::checksum::HEADER)
        {
            response.extensions_mut().insert(super::checksum::Confirmed);
        }
        if response
            .headers()
            .get(SERVER)
            .is_some_and(|it| it == "MinIO")
        {
            self.is_minio.store(true, Ordering::Relaxed);
        }
        Ok(response.map(|body| download(body, self.stall_timeout)))
    }

    async fn until_stalled<T>(
        &self,
        response: impl Future<Output = T>,
        last_progress: &watch::Receiver<Instant>,
    ) -> Result<T, HttpError> {
        let started = Instant::now();
        let mut response = pin!(response);
        loop {
            let last = *last_progress.borrow();
            // Progress is invisible once the data is in the socket buffers. The slower the upload has been so far, the
            // longer they need to drain.
            let drain = (last - started).min(self.stall_timeout * DRAIN_TIMEOUTS_MAX);
            let allowed = self.stall_timeout + drain;
            match timeout_at(last + allowed, &mut response).await {
                Ok(response) => return Ok(response),
                Err(_) if *last_progress.borrow() > last => {}
                Err(_) => return Err(HttpError::new(HttpErrorKind::Timeout, Stalled(allowed))),
            }
        }
    }
}

/// A request body that records when the connection last accepted a piece of it.
struct Upload {
    body: HttpRequestBody,
    pending: Bytes,
    progress: watch::Sender<Instant>,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        while self.pending.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => self.pending = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        self.progress.send_replace(Instant::now());
        let len = self.pending.len().min(PIECE_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.pending.split_to(len)))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.body.size_hint().lower() + self.pending.len() as u64)
    }
}

fn download(body: reqwest::Body, stall_timeout: Duration) -> HttpResponseBody {
    let frames = futures_util::stream::try_unfold(body, move |mut body| async move {
        match timeout_at(Instant::now() + stall_timeout, body.frame()).await {
            Ok(Some(frame)) => Ok(Some((frame.map_err(http_error)?, body))),
            Ok(None) => Ok(None),
            Err(_) => Err(HttpError::new(
                HttpErrorKind::Timeout,
                Stalled(stall_timeout),
            )),
        }
    });
    HttpResponseBody::new(StreamBody::new(frames))
}

/// Callers only distinguish a failed connect, after which the request certainly had no effect.
fn http_error(error: reqwest::Error) -> HttpError {
    let kind = match error.is_connect() {
        true => HttpErrorKind::Connect,
        false => HttpErrorKind::Unknown,
    };
    HttpError::new(kind, error.without_url())
}

/// Spreads connections over all addresses of a host. S3 limits the throughput of each address.
#[derive(Default)]
struct RoundRobin(AtomicUsize);

impl reqwest::dns::Resolve for RoundRobin {
    fn resolve(&self, name: reqwest::dns::Name) -> reqwest::dns::Resolving {
        let turn = self.0.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            let mut addresses: Vec<SocketAddr> =
                tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            let first = turn % addresses.len().max(1);
            addresses.rotate_left(first);
            Ok(Box::new(addresses.into_iter()) as reqwest::dns::Addrs)
        })
    }
}
