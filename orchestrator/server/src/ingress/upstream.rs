//! Sends requests to the VMs of a service over pooled connections.

#![expect(
    clippy::disallowed_types,
    reason = "all connections of a port share the pool, and never wait while they hold it"
)]

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use blixard_api::model::Name;
use bytes::Bytes;
use http_body_util::{Either, Empty};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::client::conn::http2;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::time::{Instant, sleep, timeout};

use orchestrator_runtime::tasks::Task;
use orchestrator_service::{ApiError, Balancer, Endpoint, InFlight, Node};

/// Below the keep-alive timeout of common servers, so that they do not close a connection while a request is on its way.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// Until the response's headers. Its body may take any time.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(600);
const ATTEMPTS_MAX: usize = 3;

type Sender = SendRequest<Either<Incoming, Empty<Bytes>>>;

pub(super) struct Upstreams {
    pool: Arc<Mutex<Pool>>,
    _expiry: Task,
}

#[derive(Default)]
struct Pool {
    balancers: BTreeMap<Name, Arc<Balancer>>,
    /// Oldest first. A connection is here from its response's headers on, and is ready once the body has ended.
    connections: BTreeMap<Endpoint, VecDeque<(Sender, Instant)>>,
    /// Calls share a connection only while it is new, so that long streams cannot use up the server's limit.
    grpc: BTreeMap<Endpoint, (http2::SendRequest<Incoming>, Instant)>,
}

impl Upstreams {
    pub(super) fn new() -> Self {
        let pool = Arc::<Mutex<Pool>>::default();
        let shared = Arc::clone(&pool);
        let expire = async move {
            loop {
                sleep(IDLE_MAX / 2).await;
                lock(&shared).grpc.retain(|_, it| it.1.elapsed() < IDLE_MAX);
                lock(&shared).connections.retain(|_, open| {
                    open.retain(|(_, since)| since.elapsed() < IDLE_MAX);
                    !open.is_empty()
                });
            }
        };
        Self {
            pool,
            _expiry: Task::spawn(expire),
        }
    }

    /// Repeats a request only if it was never sent, or if it is a read without a body.
    pub(super) async fn send(
        &self,
        node: &Node,
        service: &Name,
        request: Request<Incoming>,
        in_flight: &mut InFlight,
    ) -> Result<Response<Incoming>, ApiError> {
        let balancer = self.balancer(node, service);
        if request.version() == Version::HTTP_2 {
            let (endpoint, mut sender) = balancer
                .connect(node, |it| self.grpc_connection(node, it))
                .await?;
            in_flight.set_request_to(&endpoint.vm);
            // A stream's headers may come at any time, and the client has its own deadline.
            return sender.send_request(request).await.map_err(|error| {
                ApiError::new(
                    StatusCode::BAD_GATEWAY,
                    format!("service `{service}` does not respond to gRPC without TLS: {error}"),
                )
            });
        }
        let (parts, body) = request.into_parts();
        let copy = (parts.method.is_safe() && body.is_end_stream()).then(|| parts.clone());
        let mut next = Some(Request::from_parts(parts, Either::Left(body)));
        for _ in 0..ATTEMPTS_MAX {
            let Some(request) = next.take().or_else(|| {
                Some(Request::from_parts(
                    copy.clone()?,
                    Either::Right(Empty::new()),
                ))
            }) else {
                break;
            };
            let (endpoint, mut sender) = balancer
                .connect(node, |it| self.connection(node, it))
                .await?;
            in_flight.set_request_to(&endpoint.vm);
            match timeout(RESPONSE_WAIT_MAX, sender.try_send_request(request)).await {
                Ok(Ok(response)) => {
                    lock(&self.pool)
                        .connections
                        .entry(endpoint)
                        .or_default()
                        .push_back((sender, Instant::now()));
                    return Ok(response);
                }
                Ok(Err(mut failure)) => {
                    next = failure.take_message();
                    tracing::debug!(vm = %endpoint.vm, error = ?failure.into_error(), "a proxied request failed");
                }
                Err(_) => {
                    return Err(ApiError::new(
                        StatusCode::GATEWAY_TIMEOUT,
                        format!("service `{service}` did not respond in time"),
                    ));
                }
            }
        }
        Err(ApiError::new(
            StatusCode::BAD_GATEWAY,
            format!("service `{service}` closed the connection or sent an invalid response"),
        ))
    }

    fn balancer(&self, node: &Node, service: &Name) -> Arc<Balancer> {
        let balancers = &mut lock(&self.pool).balancers;
        if !balancers.contains_key(service) {
            node.cluster
                .known()
                .look(|state| balancers.retain(|name, _| state.services.contains_key(name)));
            balancers.insert(service.clone(), Arc::new(Balancer::new(service.clone())));
        }
        Arc::clone(&balancers[service])
    }

    async fn grpc_connection(
        &self,
        node: &Node,
        endpoint: Endpoint,
    ) -> Result<(Endpoint, http2::SendRequest<Incoming>), String> {
        let pooled = lock(&self.pool).grpc.get(&endpoint).map(|it| it.0.clone());
        if let Some(sender) = pooled.filter(|it| !it.is_closed()) {
            return Ok((endpoint, sender));
        }
        let stream = TokioIo::new(node.connect_endpoint(&endpoint).await?);
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream)
            .await
            .map_err(|error| error.to_string())?;
        tokio::spawn(connection);
        lock(&self.pool)
            .grpc
            .insert(endpoint.clone(), (sender.clone(), Instant::now()));
        Ok((endpoint, sender))
    }

    async fn connection(
        &self,
        node: &Node,
        endpoint: Endpoint,
    ) -> Result<(Endpoint, Sender), String> {
        let pooled = lock(&self.pool)
            .connections
            .get_mut(&endpoint)
            .and_then(|open| {
                while open.pop_front_if(|(it, _)| it.is_closed()).is_some() {}
                open.remove(open.iter().position(|(it, _)| it.is_ready())?)
            });
        if let Some((sender, _)) = pooled {
            return Ok((endpoint, sender));
        }
        let stream = node.connect_endpoint(&endpoint).await?;
        let (sender, connection) = handshake(TokioIo::new(stream))
            .await
            .map_err(|error| error.to_string())?;
        tokio::spawn(connection.with_upgrades());
        Ok((endpoint, sender))
    }
}

fn lock(pool: &Mutex<Pool>) -> MutexGuard<'_, Pool> {
    pool.lock().unwrap_or_else(PoisonError::into_inner)
}
