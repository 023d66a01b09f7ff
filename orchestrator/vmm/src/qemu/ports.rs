//! Port forwarding into guests. QEMU's user-mode network listens on [`FORWARD_ADDRESS`] for each forwarded port.
//!
//! QEMU accepts a connection before the guest does, and drops it if the guest refuses. A booting guest listens only
//! after a while, so each attempt is verified until one succeeds. The host port is then cached in the VM's directory.

#![expect(
    clippy::disallowed_types,
    reason = "nothing waits while it holds the lock"
)]

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::RecvFlags;
use serde_json::json;
use socket2::{Domain, Socket, Type};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::qmp;
use crate::HypervisorError;
use crate::Result;

/// A loopback address that the firewall rules open only to root.
pub const FORWARD_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 98, 108, 120);
/// How long to wait for a booting guest to listen. The caller may retry.
const ENTER_WAIT_MAX: Duration = Duration::from_secs(20);
/// Timeout per attempt. A guest whose network is not up drops the SYN, and retransmissions back off.
const HEAR_WAIT_MAX: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_millis(20);
const TRY_EVERY: Duration = Duration::from_millis(100);
const REFUSED_FOR: Duration = Duration::from_secs(30);
const BACKLOG_PAUSE: Duration = Duration::from_micros(500);
const ACCEPT_WAIT_MAX: Duration = Duration::from_secs(10);

static TURNS: Mutex<BTreeMap<PathBuf, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

/// One line of QEMU's `info usernet`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Way<'a> {
    state: &'a str,
    address: &'a str,
    here: u16,
    there: u16,
}

/// Connects to a port of the guest, and waits for it to listen.
pub(super) async fn enter(folder: &Path, port: NonZeroU16) -> Result<TcpStream> {
    let began = Instant::now();
    loop {
        match attempt(folder, port).await? {
            Some(stream) => return Ok(stream),
            None if began.elapsed() >= ENTER_WAIT_MAX => return Err(not_listening(port)),
            None => tokio::time::sleep(TRY_EVERY).await,
        }
    }
}

/// Makes one attempt. After a refusal, as by a server on the guest's loopback address, it makes none for a while.
pub(super) async fn try_connect(folder: &Path, port: NonZeroU16) -> Result<TcpStream> {
    let (_turn, refused) = (
        turn(folder, &format!("try-{port}")).await,
        folder.join(format!("refused-{port}")),
    );
    if refused
        .metadata()
        .and_then(|it| it.modified())
        .is_ok_and(|it| it.elapsed().is_ok_and(|it| it < REFUSED_FOR))
    {
        return Err(not_listening(port));
    }
    attempt(folder, port).await?.ok_or_else(|| {
        std::fs::write(refused, "").ok();
        not_listening(port)
    })
}

pub(super) async fn forward_udp(folder: &Path, port: NonZeroU16) -> Result<u16> {
    let (_turn, known) = (
        turn(folder, "udp").await,
        folder.join(format!("udp-forward-{port}")),
    );
    if let Some(here) = read_port(&known) {
        return Ok(here);
    }
    let here = host_port(folder, "UDP", port).await?;
    std::fs::write(&known, here.to_string()).map_err(super::failed(&known))?;
    Ok(here)
}

/// Returns `None` if the guest does not accept the connection.
async fn attempt(folder: &Path, port: NonZeroU16) -> Result<Option<TcpStream>> {
    let (_turn, known) = (
        turn(folder, &port.to_string()).await,
        folder.join(format!("forward-{port}")),
    );
    if let Some(here) = read_port(&known) {
        return connect(here).await.map(Some);
    }
    let here = host_port(folder, "TCP", port).await?;
    let stream = connect(here).await?;
    if !is_accepted(folder, port, &stream).await? {
        return Ok(None);
    }
    std::fs::write(&known, here.to_string()).map_err(super::failed(&known))?;
    Ok(Some(stream))
}

fn read_port(file: &Path) -> Option<u16> {
    std::fs::read_to_string(file).ok()?.parse().ok()
}

/// Adds the forward if the VM lacks it.
async fn host_port(folder: &Path, protocol: &str, port: NonZeroU16) -> Result<u16> {
    let find = |table: &str| {
        sockets(table, protocol)
            // A VM that an older release started has forwards on 127.0.0.1.
            .find(|it| {
                it.state == "HOST_FORWARD"
                    && it.there == port.get()
                    && it.address.parse() == Ok(FORWARD_ADDRESS)
            })
            .map(|it| it.here)
    };
    if let Some(here) = find(&tell(folder).await?) {
        return Ok(here);
    }
    let command = format!(
        "hostfwd_add network {}:{FORWARD_ADDRESS}:0-:{port}",
        protocol.to_lowercase()
    );
    let output = qmp::tell(
        folder,
        "human-monitor-command",
        json!({"command-line": command}),
    )
    .await?;
    find(&tell(folder).await?)
        .ok_or_else(|| HypervisorError(format!("QEMU cannot forward port {port}: {output}")))
}

/// Waits until no other task has the same key for this VM.
async fn turn(folder: &Path, key: &str) -> Option<OwnedSemaphorePermit> {
    let semaphore = {
        let mut all = TURNS.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, it| Arc::strong_count(it) > 1);
        Arc::clone(
            all.entry(folder.join(key))
                .or_insert_with(|| Arc::new(Semaphore::new(1))),
        )
    };
    semaphore.acquire_owned().await.ok()
}

fn not_listening(port: NonZeroU16) -> HypervisorError {
    HypervisorError(format!(
        "the guest is not listening on port {port}, or only on 127.0.0.1"
    ))
}

/// QEMU does not show which connection is ours. An earlier, retransmitted attempt may be accepted just after this one
/// was refused, so a closed stream means failure even if another is established. The guest responds in order: if this
/// attempt is still open when another is accepted, it will be accepted too.
async fn is_accepted(folder: &Path, port: NonZeroU16, stream: &TcpStream) -> Result<bool> {
    let began = Instant::now();
    while began.elapsed() < HEAR_WAIT_MAX {
        let said = tell(folder).await?;
        if has_ended(stream) {
            return Ok(false);
        }
        let mut ways = ways(&said).filter(|it| it.there == port.get());
        if ways.any(|it| it.state == "ESTABLISHED") {
            return Ok(true);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Ok(false)
}

/// Checks for a closed stream without blocking or consuming data.
fn has_ended(stream: &TcpStream) -> bool {
    let look = RecvFlags::PEEK | RecvFlags::DONTWAIT;
    match rustix::net::recv(stream, &mut [0_u8; 1][..], look) {
        Ok((_, bytes)) => bytes == 0,
        Err(error) => error != Errno::AGAIN && error != Errno::INTR,
    }
}

/// Counts open connections to forwarded ports.
pub(super) async fn connections(folder: &Path) -> Result<usize> {
    let said = tell(folder).await?;
    let listens = ways(&said).filter(|it| it.state == "HOST_FORWARD");
    let listens: Vec<u16> = listens.map(|it| it.here).collect();
    let open = ways(&said).filter(|it| it.state != "HOST_FORWARD" && listens.contains(&it.here));
    Ok(open.count())
}

async fn tell(folder: &Path) -> Result<String> {
    let command = json!({"command-line": "info usernet"});
    let said = qmp::tell(folder, "human-monitor-command", command).await?;
    Ok(said.as_str().unwrap_or_default().to_owned())
}

/// QEMU's listen backlog is 1. On loopback, a handshake completes at once unless that is full, and the kernel would then
/// wait a second before it tries again. So this starts over instead. Two callers at once could both pass the check of the
/// backlog, and one would hang for half a minute.
async fn connect(here: u16) -> Result<TcpStream> {
    let (began, address) = (
        Instant::now(),
        SocketAddr::from((FORWARD_ADDRESS, here)).into(),
    );
    let connecting = async {
        while began.elapsed() < ACCEPT_WAIT_MAX {
            let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
            match socket.connect(&address) {
                Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Err(error),
                _ if socket.peer_addr().is_ok() => {}
                _ => tokio::time::sleep(BACKLOG_PAUSE).await,
            }
            socket.take_error()?.map_or(Ok(()), Err)?;
            if socket.peer_addr().is_ok() {
                socket.set_tcp_nodelay(true)?;
                return TcpStream::from_std(socket.into());
            }
        }
        Err(std::io::ErrorKind::TimedOut.into())
    };
    connecting.await.map_err(|error| {
        HypervisorError(format!("cannot connect to loopback port {here}: {error}"))
    })
}

fn ways(said: &str) -> impl Iterator<Item = Way<'_>> {
    sockets(said, "TCP")
}

/// Parses `TCP[STATE] FD ADDRESS PORT ADDRESS PORT …`. For inbound connections, the first address is the host's.
fn sockets<'a>(table: &'a str, protocol: &'a str) -> impl Iterator<Item = Way<'a>> {
    table.lines().filter_map(move |line| {
        let (state, rest) = line
            .trim()
            .strip_prefix(protocol)?
            .strip_prefix('[')?
            .split_once(']')?;
        let mut words = rest.split_whitespace().skip(1);
        let address = words.next()?;
        let here = words.next()?.parse().ok()?;
        let there = words.nth(1)?.parse().ok()?;
        Some(Way {
            state,
            address,
            here,
            there,
        })
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[tokio::test]
    async fn a_line_that_was_dropped_has_ended_and_one_that_spoke_has_not() {
        let guest = std::net::TcpListener::bind((FORWARD_ADDRESS, 0)).expect("a port");
        let port = guest.local_addr().expect("its address").port();
        let stream = connect(port).await.expect("it listens");
        let (mut accepted, _) = guest.accept().expect("somebody came");
        assert!(!has_ended(&stream), "nobody has said anything yet");
        accepted.write_all(b"SSH").expect("it is open");
        stream.readable().await.expect("it is open");
        assert!(!has_ended(&stream));

        let refused = connect(port).await.expect("it listens");
        drop(guest.accept().expect("somebody came"));
        refused.readable().await.expect("its end can be read");
        assert!(has_ended(&refused));
    }

    #[test]
    fn ways_are_read_as_qemu_prints_them() {
        let said = "Hub -1 (network):\r\n  Protocol[State]    FD  Source Address  Port   Dest. Address  Port RecvQ SendQ\r\n  TCP[HOST_FORWARD]   9       127.0.0.1 46067       10.0.2.15    80     0     0\r\n  TCP[SYN_SENT]  12       127.0.0.1 46067       10.0.2.15    80     0     0\r\n  UDP[236 sec]  13       10.0.2.15 50000       192.0.2.1    53     0     0\r\n";
        let found: Vec<_> = ways(said).collect();
        let way = |state| Way {
            state,
            address: "127.0.0.1",
            here: 46067,
            there: 80,
        };
        assert_eq!(found, [way("HOST_FORWARD"), way("SYN_SENT")]);
    }
}
