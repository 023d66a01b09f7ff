//! The HTTP reverse proxy on one port. It reads its routes from the local replica, so it works without a quorum.
//!
//! Clients may speak HTTP/1.1 or HTTP/2. Guests get HTTP/1.1, or HTTP/2 without TLS for gRPC. Bodies stream in both directions.

mod access_log;
pub mod acme;
mod headers;
mod private;
mod sandboxes;
mod shares;
mod tls;
mod upstream;

use std::convert::Infallible;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use blixard_api::client::Stream;
use blixard_api::model::Name;
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::RETRY_AFTER;
use hyper::server::conn::{http1, http2};
use hyper::upgrade::OnUpgrade;
use hyper::{Request, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use orchestrator_service::{ApiError, InFlight, Node};
pub use private::serve_networks;
pub use sandboxes::serve_sandboxes;
use upstream::Upstreams;

/// For the TLS handshake, and for each request's headers. This also closes idle connections.
const CLIENT_WAIT_MAX: Duration = Duration::from_secs(60);
const HEADER_BYTES_MAX: u16 = u16::MAX;

pub(super) struct Ingress {
    node: Node,
    port: NonZeroU16,
    tls: Option<TlsAcceptor>,
    upstreams: Upstreams,
    /// If set, this listener serves the network's functions by name, instead of the port's routes.
    network: Option<Name>,
    /// It serves sandboxes instead.
    sandboxes: Option<super::e2b::E2b>,
    /// Closes the oldest connection, once its request in progress has ended.
    crowded: Notify,
    shares: Arc<shares::Shares>,
}

/// One client's connection.
struct Connection {
    ingress: Arc<Ingress>,
    address: IpAddr,
    share: shares::Share,
    /// Both ends of a protocol switch, such as to WebSocket.
    upgrades: mpsc::Sender<(OnUpgrade, OnUpgrade, Option<InFlight>)>,
}

impl Ingress {
    pub(super) fn new(node: Node, port: NonZeroU16, has_tls: bool) -> Arc<Self> {
        let tls = has_tls.then(|| tls::acceptor(node.cluster.clone(), port));
        Arc::new(Self {
            node,
            port,
            tls,
            upstreams: Upstreams::new(),
            network: None,
            sandboxes: None,
            crowded: Notify::new(),
            shares: Arc::default(),
        })
    }

    /// Makes room for a client that waits, so that idle connections to one site cannot block the others.
    pub(super) fn close_oldest(&self) {
        self.crowded.notify_one();
    }

    /// Makes room when every connection is busy.
    pub(super) fn evict(&self) {
        self.shares.evict();
    }

    /// Returns when the connection has ended. Errors only concern that client.
    pub(super) async fn serve(self: &Arc<Self>, client: TcpStream, from: IpAddr) -> Option<()> {
        let share = self.shares.add();
        let evicted = Arc::clone(&share.evicted);
        tokio::select! {
            ended = self.serve_requests(client, from, share) => ended,
            () = evicted.notified() => None,
        }
    }

    async fn serve_requests(
        self: &Arc<Self>,
        client: TcpStream,
        from: IpAddr,
        share: shares::Share,
    ) -> Option<()> {
        // A request to close that found no connection is not meant for this one.
        self.crowded.notified().now_or_never();
        let mut crowded = pin!(self.crowded.notified());
        let (is_http2, stream) = tokio::select! {
            opened = timeout(CLIENT_WAIT_MAX, self.open(client)) => opened.ok()??,
            () = &mut crowded => return None,
        };
        let (upgrades, mut upgrade) = mpsc::channel(1);
        let connection = Arc::new(Connection {
            ingress: Arc::clone(self),
            address: from.to_canonical(),
            share,
            upgrades,
        });
        let service =
            hyper::service::service_fn(|request| Arc::clone(&connection).respond(request));
        if is_http2 {
            let mut server = http2::Builder::new(TokioExecutor::new());
            server
                .timer(TokioTimer::new())
                .keep_alive_interval(CLIENT_WAIT_MAX)
                .max_header_list_size(HEADER_BYTES_MAX.into());
            let mut serving = pin!(server.serve_connection(TokioIo::new(stream), service));
            // hyper has no idle timeout for HTTP/2. Requests in progress finish, and the client reconnects.
            tokio::select! {
                ended = timeout(5 * CLIENT_WAIT_MAX, &mut serving) => { ended.err()?; }
                () = crowded => {}
            }
            serving.as_mut().graceful_shutdown();
            return serving.await.ok();
        }
        let mut server = http1::Builder::new();
        server
            .timer(TokioTimer::new())
            .header_read_timeout(CLIENT_WAIT_MAX)
            .max_buf_size(HEADER_BYTES_MAX.into());
        let mut serving = pin!(
            server
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades()
        );
        tokio::select! {
            ended = &mut serving => ended.ok()?,
            () = crowded => {
                serving.as_mut().graceful_shutdown();
                serving.await.ok()?;
            }
        }
        // Here, so that an upgraded connection still counts against the port's limit.
        let (client, guest, _in_flight) = upgrade.try_recv().ok()?;
        tokio::io::copy_bidirectional(
            &mut TokioIo::new(client.await.ok()?),
            &mut TokioIo::new(guest.await.ok()?),
        )
        .await
        .ok()
        .map(drop)
    }

    /// Also returns whether the client speaks HTTP/2.
    async fn open(&self, client: TcpStream) -> Option<(bool, Stream)> {
        let Some(tls) = &self.tls else {
            // The preface of HTTP/2 with prior knowledge.
            let mut start = [0; 3];
            client.peek(&mut start).await.ok()?;
            return Some((start == *b"PRI", Box::new(client)));
        };
        let stream = tls.accept(client).await.ok()?;
        // A validation ends with its handshake.
        let protocol =
            Some(stream.get_ref().1.alpn_protocol()).filter(|it| *it != Some(acme::ALPN))?;
        Some((protocol == Some(b"h2"), Box::new(stream)))
    }
}

impl Connection {
    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Result<Response, Infallible> {
        let started = tokio::time::Instant::now();
        let (entry, mut route) = (access_log::Entry::begin(&request, self.address), None);
        let response = self.proxy(request, &mut route).await.unwrap_or_else(
            |ApiError {
                 status,
                 message: why,
                 ..
             }| {
                let retry = matches!(status.as_u16(), 429 | 503).then_some([(RETRY_AFTER, "1")]);
                (status, retry, format!("{why}\n")).into_response()
            },
        );
        orchestrator_runtime::metrics::METRICS
            .ingress_request_seconds
            .get_or_create(&[("code", response.status().as_u16())])
            .observe(started.elapsed().as_secs_f64());
        let (node, code) = (&self.ingress.node, response.status().as_u16());
        if let Some(entry) = entry {
            entry.finish(node, route.as_ref(), code, started.elapsed());
        }
        if let Some(route) = route {
            node.traffic.count_response(route, code, started.elapsed());
        }
        Ok(response)
    }

    /// Sets `matched` to the request's route.
    async fn proxy(
        &self,
        mut request: Request<Incoming>,
        matched: &mut Option<Name>,
    ) -> Result<Response, ApiError> {
        let Ingress {
            node,
            port,
            tls,
            upstreams,
            network,
            sandboxes,
            ..
        } = &*self.ingress;
        let is_grpc = headers::is_grpc(&request);
        let authority = headers::for_guest(
            &mut request,
            self.address,
            &node.config.network.trusted_proxies,
            if tls.is_some() { "https" } else { "http" },
        )?;
        let client = request.extensions_mut().remove::<OnUpgrade>();
        if let Some(sandboxes) = sandboxes {
            let response = sandboxes.respond(authority.host(), request.map(Body::new));
            return Ok(self.relay(client, response.await, None));
        }
        let route = node.cluster.known().look(|state| match network {
            Some(network) => {
                private::route(state, network, authority.host()).map(|it| (None, Some(it), None))
            }
            None => state
                .route(*port, authority.host(), request.uri().path())
                .map(|it| {
                    self.share.set_route(matched.insert(it.name.clone()));
                    (it.service.clone(), it.function.clone(), it.redirect_https)
                }),
        });
        let service = match route {
            Some((Some(service), ..)) => service,
            Some((.., Some(port))) => return Ok(redirect(authority.host(), port, request.uri())),
            Some((_, Some(function), _)) => {
                let mut response =
                    super::lambda::invoke_for_ingress(node, function, request.map(Body::new))
                        .await?;
                headers::remove_hop_by_hop(response.headers_mut());
                return Ok(response);
            }
            _ => return Err(ApiError::not_found("no ingress matches this host and path")),
        };

        if is_grpc {
            headers::for_grpc(&mut request, authority)?;
        }
        let mut in_flight = node.traffic.begin(&service);
        let response = upstreams
            .send(node, &service, request, &mut in_flight)
            .await?;
        Ok(self.relay(client, response.map(Body::new), Some(in_flight)))
    }

    /// The request stays in flight until its response, or its upgraded connection, has ended.
    fn relay(
        &self,
        client: Option<OnUpgrade>,
        mut response: Response,
        mut in_flight: Option<InFlight>,
    ) -> Response {
        *response.version_mut() = Version::HTTP_11;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            headers::remove_hop_by_hop(response.headers_mut());
        } else if let Some(client) = client {
            self.upgrades
                .try_send((
                    client,
                    hyper::upgrade::on(&mut response),
                    in_flight.take().map(InFlight::upgraded),
                ))
                .ok();
        }
        response.map(|body| {
            Body::new(body.map_err(move |error| {
                let _held = &in_flight;
                error
            }))
        })
    }
}

/// A 308 makes the client repeat the method and the body.
fn redirect(host: &str, port: NonZeroU16, target: &hyper::Uri) -> Response {
    let port = if port.get() == 443 {
        String::new()
    } else {
        format!(":{port}")
    };
    let location = format!("https://{host}{port}{target}");
    (
        StatusCode::PERMANENT_REDIRECT,
        [(hyper::header::LOCATION, location)],
    )
        .into_response()
}
