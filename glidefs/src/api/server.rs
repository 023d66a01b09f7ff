//! The API's listener, which accepts a bounded number of connections.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use world::sync::{OwnedSemaphorePermit, Semaphore};

use crate::program::tls::Acceptor;

/// Concurrent connections. Further ones wait in the kernel's backlog.
pub const API_CONNECTIONS_MAX: usize = 4 * crate::control::REQUESTS_MAX;

/// The kernel drops further connection attempts, which delays them by a second.
const BACKLOG: i32 = 4096;
/// A connection that sends no request for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Avoids a busy loop when `accept` fails, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The address cannot be bound. The message names the setting to change.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(
        "`servers.api.address`: {address} is in use by another program; stop that program, or set another address (if you have no config file, `glidefs init` creates one)"
    )]
    InUse { address: SocketAddr },
    #[error("`servers.api.address`: cannot listen on {address}: {error}")]
    Other {
        address: SocketAddr,
        #[source]
        error: std::io::Error,
    },
}

pub async fn bind(address: SocketAddr) -> Result<TcpListener, BindError> {
    TcpListener::bind(address)
        .await
        .and_then(|listener| {
            rustix::net::listen(&listener, BACKLOG)?;
            Ok(listener)
        })
        .map_err(|error| match error.kind() {
            ErrorKind::AddrInUse => BindError::InUse { address },
            _ => BindError::Other { address, error },
        })
}

/// Serves until it is dropped.
pub async fn serve(listener: TcpListener, router: Router) {
    serve_with(listener, router, None).await;
}

pub(crate) async fn serve_with(listener: TcpListener, router: Router, tls: Option<Acceptor>) {
    let slots = Arc::new(Semaphore::new(API_CONNECTIONS_MAX));
    let mut is_deaf = false;
    loop {
        let slot = Arc::clone(&slots)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        match listener.accept().await {
            Ok((stream, _peer)) => {
                is_deaf = false;
                spawn(stream, router.clone(), tls.clone(), slot);
            }
            Err(error) => {
                // Log only the first of consecutive failures.
                if !std::mem::replace(&mut is_deaf, true) {
                    tracing::warn!(%error, "the API cannot accept a connection; retrying");
                }
                pause().await;
            }
        }
    }
}

fn spawn(stream: TcpStream, router: Router, tls: Option<Acceptor>, slot: OwnedSemaphorePermit) {
    // Without keepalive, a client whose host dies mid-request would hold its slot forever. Best effort.
    let _kept = sockopt::set_socket_keepalive(&stream, true)
        .and_then(|()| sockopt::set_tcp_keepidle(&stream, IDLE_MAX))
        .and_then(|()| sockopt::set_tcp_keepintvl(&stream, IDLE_MAX / 3));
    let connection = async move {
        let mut builder = auto::Builder::new(TokioExecutor::new()).http1_only();
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_MAX);
        let service = TowerToHyperService::new(router);
        // A client that disconnects mid-request is not a server error.
        let _ended = match tls {
            None => {
                builder
                    .serve_connection(TokioIo::new(stream), service)
                    .await
            }
            Some(tls) => match tls.accept(stream).await {
                Ok(stream) => {
                    builder
                        .serve_connection(TokioIo::new(stream), service)
                        .await
                }
                Err(error) => Err(error.into()),
            },
        };
        drop(slot);
    };
    #[expect(
        clippy::disallowed_methods,
        reason = "edge: HTTP connections live on the tokio runtime"
    )]
    let _detached = tokio::spawn(connection);
}

#[expect(
    clippy::disallowed_methods,
    reason = "edge: the API runs in real time only"
)]
async fn pause() {
    tokio::time::sleep(ACCEPT_PAUSE).await;
}
