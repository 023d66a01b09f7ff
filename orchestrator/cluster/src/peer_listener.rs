//! Accepts connections from other nodes over mutual TLS.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio_rustls::TlsAcceptor;

use super::identity;
use super::raft::Cluster;
use super::tls::set_up;

/// Concurrent handshakes; another one evicts the oldest. Guests can reach this port, and their silent connections must
/// not lock nodes out. The limit is far above the nodes' needs, even at one connection per request.
const HANDSHAKES_MAX: usize = 2048;
/// Connections at a time; further ones wait.
const MEMBERS_MAX: usize = 1024;
const STRANGERS_MAX: usize = 16;
/// Timeout for a handshake, and for the request of a peer without a certificate.
const STRANGER_TIME: Duration = Duration::from_secs(10);
/// Delay after an accept error that may persist, such as EMFILE.
const PAUSE: Duration = Duration::from_millis(100);

/// The routes for each kind of peer.
#[derive(Clone, Debug)]
pub struct Routes {
    pub members: Router,
    pub strangers: Router,
    /// For removed nodes.
    pub gone: Router,
}

/// Accepts connections until the process exits.
pub async fn serve(
    listener: TcpListener,
    tls: watch::Receiver<Arc<ServerConfig>>,
    (routes, cluster): (Routes, Cluster),
) {
    let door = PeerListener {
        tls,
        routes,
        cluster,
        members: Arc::new(Semaphore::new(MEMBERS_MAX)),
        strangers: Arc::new(Semaphore::new(STRANGERS_MAX)),
    };
    let mut handshakes = Handshakes::default();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                tokio::spawn(door.clone().meet(stream, handshakes.begin()));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection from another node");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// Pending handshakes, oldest first.
#[derive(Debug, Default)]
struct Handshakes(VecDeque<oneshot::Sender<()>>);

impl Handshakes {
    /// Registers a handshake. The receiver completes when that handshake is evicted.
    fn begin(&mut self) -> oneshot::Receiver<()> {
        self.0.retain(|under_way| !under_way.is_closed());
        if self.0.len() == HANDSHAKES_MAX {
            self.0.pop_front();
        }
        let (goes_on, gives_way) = oneshot::channel();
        self.0.push_back(goes_on);
        gives_way
    }
}

/// Has separate connection limits so that unauthenticated peers cannot starve members.
#[derive(Clone)]
struct PeerListener {
    tls: watch::Receiver<Arc<ServerConfig>>,
    routes: Routes,
    cluster: Cluster,
    members: Arc<Semaphore>,
    strangers: Arc<Semaphore>,
}

impl PeerListener {
    async fn meet(mut self, stream: TcpStream, gives_way: oneshot::Receiver<()>) {
        set_up(&stream).ok();
        let acceptor = TlsAcceptor::from(Arc::clone(&self.tls.borrow_and_update()));
        let shaken = tokio::time::timeout(STRANGER_TIME, acceptor.accept(stream));
        let shaken = tokio::select! {
            shaken = shaken => shaken,
            _ = gives_way => return,
        };
        let Ok(Ok(stream)) = shaken else {
            return;
        };
        let certificates = stream.get_ref().1.peer_certificates();
        let is_gone = certificates.is_some_and(|it| self.is_gone(it));
        let is_member = certificates.is_some() && !is_gone;
        let builder = Builder::new(TokioExecutor::new());
        let stream = TokioIo::new(stream);
        // Connection errors are ignored: a peer that disconnects knows the cause.
        if is_member {
            let _permit = acquire(&self.members).await;
            let service = TowerToHyperService::new(self.routes.members);
            let mut serving =
                std::pin::pin!(builder.serve_connection_with_upgrades(stream, service));
            tokio::select! {
                _ = &mut serving => return,
                // The peer must authenticate again, because its CA may have been revoked.
                Ok(()) = self.tls.changed() => serving.as_mut().graceful_shutdown(),
            }
            serving.await.ok();
        } else {
            // Bound the wait, because each waiter holds a connection.
            let permit = tokio::time::timeout(STRANGER_TIME, acquire(&self.strangers)).await;
            let Ok(_permit) = permit else {
                return;
            };
            let service = TowerToHyperService::new(match is_gone {
                true => self.routes.gone,
                false => self.routes.strangers,
            });
            // Allow one request body at a time. HTTP/2 would allow hundreds.
            let builder = builder.http1_only();
            let served = builder.serve_connection(stream, service);
            tokio::time::timeout(STRANGER_TIME, served).await.ok();
        }
    }
}

impl PeerListener {
    fn is_gone(&self, certificates: &[CertificateDer<'_>]) -> bool {
        // A removed node that is still a Raft member is needed to commit its removal, and may even be the leader.
        let counts = self.cluster.left_behind();
        self.cluster.known().look(|state| {
            let mut gone = state.gone().filter(|it| !counts.contains(it));
            gone.any(|node| certificates.iter().any(|it| identity::is_of(it, node)))
        })
    }
}

async fn acquire(room: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    let permit = Arc::clone(room).acquire_owned().await;
    permit.expect("nobody closes it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_says_nothing_gives_way_to_who_comes() {
        let mut handshakes = Handshakes::default();
        let mut silent: Vec<_> = (0..HANDSHAKES_MAX).map(|_| handshakes.begin()).collect();
        let is_over = |it: &mut oneshot::Receiver<()>| {
            it.try_recv() == Err(oneshot::error::TryRecvError::Closed)
        };
        assert!(!silent.iter_mut().any(is_over));
        let mut next = handshakes.begin();
        assert!(is_over(&mut silent[0]) && !is_over(&mut silent[1]));
        // A finished handshake frees a slot, wherever it is in the queue.
        drop(silent.remove(7));
        let _another = handshakes.begin();
        assert!(!is_over(&mut silent[1]) && !is_over(&mut next));
    }
}
