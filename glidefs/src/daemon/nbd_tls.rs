//! Terminates TLS for NBD clients on the edge, and relays the plaintext to the first shard through a socket pair.
//!
//! The shard enforces the client's list of exports. TLS state cannot pass to another process, so an upgrade disconnects
//! these clients.
#![expect(
    clippy::disallowed_methods,
    reason = "edge: connections and their timeouts"
)]

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use glidefs_nbd::tls::{self, AllowedExports, Next};
use glidefs_nbd::wire::{OPTION_HEADER_BYTES, OptionHeader};
use glidefs_nbd::{HANDSHAKE_TIMEOUT, Visitor};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::task::JoinHandle;
use world::Address;
use world::linux::{LinuxWorld, LooseStream};
use world::sync::{Receiver, Semaphore, Sender, channel};
use x509_parser::extensions::GeneralName;

use super::ports::bind_once_free;
use super::shard_thread::door_text;
use crate::config::FullConfig;
use crate::program::Failure;
use crate::program::tls::Acceptor;

/// Handshakes per listener. One more ends the oldest, so that silent connections cannot lock clients out.
const HANDSHAKES_MAX: usize = 1024;
const OPTION_BYTES_MAX: u32 = 64 << 10;
const RELAY_BUFFER_BYTES: usize = 64 << 10;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Failed handshakes are logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

type Client = Visitor<LinuxWorld>;

struct Proxy {
    acceptor: Acceptor,
    shard: Sender<Client>,
    logging: Semaphore,
}

/// Starts the listeners, if TLS is configured. Returns their addresses and their authenticated clients.
pub(super) async fn listen(
    config: &FullConfig,
) -> Result<(Vec<SocketAddr>, Option<Receiver<Client>>), Failure> {
    let Some(settings) = &config.nbd_tls else {
        return Ok((Vec::new(), None));
    };
    let ((shard, clients), mut bound) = (channel(1), Vec::new());
    let proxy = Arc::new(Proxy {
        acceptor: Acceptor::reloading(settings)?,
        shard,
        logging: Semaphore::new(1),
    });
    for address in &config.nbd_addresses {
        let is_in_use = |error: &io::Error| error.kind() == io::ErrorKind::AddrInUse;
        let listener = bind_once_free(*address, TcpListener::bind, is_in_use).await;
        let listener = listener.map_err(|error| {
            Failure::unusable(door_text(
                "servers.nbd.address",
                &Address::Tcp(*address),
                &error,
            ))
        })?;
        bound.push(listener.local_addr().unwrap_or(*address));
        tokio::spawn(Arc::clone(&proxy).accept(listener));
    }
    Ok((bound, Some(clients)))
}

impl Proxy {
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let mut handshakes: VecDeque<JoinHandle<()>> = VecDeque::new();
        loop {
            let Ok((stream, peer)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            handshakes.retain(|it| !it.is_finished());
            if handshakes.len() == HANDSHAKES_MAX
                && let Some(oldest) = handshakes.pop_front()
            {
                oldest.abort();
            }
            let proxy = Arc::clone(&self);
            handshakes.push_back(tokio::spawn(async move {
                if let Err(error) = proxy.admit(stream).await
                    && error.kind() != io::ErrorKind::UnexpectedEof
                    && let Ok(_permit) = proxy.logging.try_acquire()
                {
                    tracing::warn!(%peer, %error, "an NBD TLS handshake failed");
                    tokio::time::sleep(LOG_INTERVAL).await;
                }
            }));
        }
    }

    async fn admit(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let flags = tokio::time::timeout(HANDSHAKE_TIMEOUT, negotiate(&mut stream)).await??;
        let mut client = self.acceptor.accept(stream).await?;
        let (socket, session) = client.get_ref();
        let names = session
            .peer_certificates()
            .and_then(|chain| names(chain.first()?))
            .unwrap_or_default();
        let allowed = Vec::from_iter(
            names
                .iter()
                .filter_map(|it| self.acceptor.settings.clients.get(it))
                .flatten()
                .cloned(),
        );
        tracing::info!(?names, ?allowed, "an NBD client authenticated");
        let (loose, ours) = LooseStream::relaying(socket.as_fd())?;
        let mut shard = UnixStream::from_std(ours.into())?;
        let visitor = Visitor::authenticated(loose, flags, AllowedExports(allowed))
            .map_err(io::Error::other)?;
        self.shard
            .send(visitor)
            .await
            .or(Err(io::Error::other("the server is stopping")))?;
        tokio::spawn(async move {
            let ((from_client, mut to_client), (from_shard, mut to_shard)) =
                (tokio::io::split(&mut client), shard.split());
            let requests = async {
                relay(from_client, &mut to_shard).await;
                std::future::pending::<()>().await;
            };
            // The shard decides when a connection is over, and so its connection limit covers the relays.
            tokio::select! {
                () = relay(from_shard, &mut to_client) => {}
                () = requests => {}
            }
        });
        Ok(())
    }
}

/// Passes an error on as the end of the stream.
async fn relay(
    mut from: impl tokio::io::AsyncRead + Unpin,
    to: &mut (impl tokio::io::AsyncWrite + Unpin),
) {
    let mut buffer = Vec::with_capacity(RELAY_BUFFER_BYTES);
    while let Ok(1..) = from.read_buf(&mut buffer).await
        && to.write_all(&buffer).await.is_ok()
        && to.flush().await.is_ok()
    {
        buffer.clear();
    }
    to.shutdown().await.ok();
}

/// Returns the client's flags. Reads are unbuffered, so no plaintext can pass for part of the TLS session.
async fn negotiate(stream: &mut TcpStream) -> io::Result<[u8; 4]> {
    stream.write_all(&tls::greeting()).await?;
    let (flags, mut header) = (
        stream.read_u32().await?.to_be_bytes(),
        [0; OPTION_HEADER_BYTES],
    );
    loop {
        stream.read_exact(&mut header).await?;
        let option = OptionHeader::parse(&header).map_err(io::Error::other)?;
        if option.length > OPTION_BYTES_MAX {
            return Err(io::Error::other("an option is longer than 64 KiB"));
        }
        stream
            .read_exact(&mut vec![0; option.length as usize])
            .await?;
        let (reply, next) = tls::plaintext_option(&option);
        stream.write_all(&reply).await?;
        match next {
            Next::ReadOption => {}
            Next::StartTls => return Ok(flags),
            Next::Close => return Err(io::Error::other("the client did not start TLS")),
        }
    }
}

/// The common names and DNS names of a verified certificate.
fn names(certificate: &[u8]) -> Option<Vec<String>> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let alternatives = certificate
        .subject_alternative_name()
        .ok()?
        .into_iter()
        .flat_map(|it| &it.value.general_names);
    let dns = alternatives.filter_map(|it| match it {
        GeneralName::DNSName(name) => Some(*name),
        _ => None,
    });
    Some(
        certificate
            .subject()
            .iter_common_name()
            .filter_map(|it| it.as_str().ok())
            .chain(dns)
            .map(str::to_owned)
            .collect(),
    )
}
