//! Outgoing TLS connections to other nodes, and TCP keepalive.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::client::{Dial, Stream};
use blixard_api::model::NodeId;
use futures_util::future::BoxFuture;
use rustix::net::sockopt;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;

use super::identity::host;

/// TCP keepalive interval and probe count between nodes.
const KEEPALIVE: Duration = Duration::from_secs(2);

const KEEPALIVES: u32 = 3;

/// Connects with the node's current certificate.
#[derive(Debug)]
pub struct Tls(pub watch::Receiver<Arc<ClientConfig>>);

impl Dial for Tls {
    fn dial<'a>(&'a self, node: NodeId, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        // The handshake state is large and most callers never need it, so keep it out of their futures.
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            set_up(&stream)?;
            let name = ServerName::try_from(host(node)).map_err(io::Error::other)?;
            let tls = TlsConnector::from(Arc::clone(&self.0.borrow()));
            Ok(Box::new(tls.connect(name, stream).await?) as Stream)
        })
    }
}

/// Sets the socket options for either end of a connection between nodes.
pub fn set_up(stream: &TcpStream) -> io::Result<()> {
    // A node that loses power closes no connections, and a migration could wait for it forever.
    set_keepalive(stream, KEEPALIVE, KEEPALIVES)
}

/// Enables TCP_NODELAY and keepalive, with `questions` probes at intervals of `apart`.
pub fn set_keepalive(stream: &TcpStream, apart: Duration, questions: u32) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, apart)?;
    sockopt::set_tcp_keepintvl(stream, apart)?;
    Ok(sockopt::set_tcp_keepcnt(stream, questions)?)
}
