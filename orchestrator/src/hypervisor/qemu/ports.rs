//! Port forwarding into guests. QEMU's user-mode network listens on loopback for each forwarded port.
//!
//! QEMU accepts a connection before the guest does, and drops it if the guest refuses. A booting guest listens only
//! after a while, so each attempt is verified until one succeeds. The host port is then cached in the VM's directory.

use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::RecvFlags;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::qmp;
use crate::hypervisor::HypervisorError;

/// How long to wait for a booting guest to listen. The caller may retry.
const ENTER_WAIT_MAX: Duration = Duration::from_secs(20);
/// Timeout per attempt. A guest whose network is not up drops the SYN, and retransmissions back off.
const HEAR_WAIT_MAX: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_millis(20);
const TRY_EVERY: Duration = Duration::from_millis(100);

/// One TCP line of QEMU's `info usernet`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Way<'a> {
    state: &'a str,
    here: u16,
    there: u16,
}

/// Connects to a port of the guest.
pub(super) async fn enter(folder: &Path, port: NonZeroU16) -> Result<TcpStream, HypervisorError> {
    let known = folder.join(format!("port-{port}"));
    let here = std::fs::read_to_string(&known).unwrap_or_default();
    if let Ok(here) = here.parse::<u16>() {
        return connect(here).await;
    }
    let began = Instant::now();
    while began.elapsed() < ENTER_WAIT_MAX {
        let said = tell(folder).await?;
        let listens = ways(&said).find(|it| it.state == "HOST_FORWARD" && it.there == port.get());
        let no_way = || {
            HypervisorError(format!(
                "the VM was started without forwarding for port {port}"
            ))
        };
        let here = listens.ok_or_else(no_way)?.here;
        let stream = connect(here).await?;
        if is_accepted(folder, port, &stream).await? {
            std::fs::write(&known, here.to_string()).map_err(super::failed(&known))?;
            return Ok(stream);
        }
        drop(stream);
        tokio::time::sleep(TRY_EVERY).await;
    }
    Err(HypervisorError(format!(
        "the guest is not listening on port {port}"
    )))
}

/// QEMU does not show which connection is ours. An earlier, retransmitted attempt may be accepted just after this one
/// was refused, so a closed stream means failure even if another is established. The guest responds in order: if this
/// attempt is still open when another is accepted, it will be accepted too.
async fn is_accepted(
    folder: &Path,
    port: NonZeroU16,
    stream: &TcpStream,
) -> Result<bool, HypervisorError> {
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
pub(super) async fn connections(folder: &Path) -> Result<usize, HypervisorError> {
    let said = tell(folder).await?;
    let listens = ways(&said).filter(|it| it.state == "HOST_FORWARD");
    let listens: Vec<u16> = listens.map(|it| it.here).collect();
    let open = ways(&said).filter(|it| it.state != "HOST_FORWARD" && listens.contains(&it.here));
    Ok(open.count())
}

async fn tell(folder: &Path) -> Result<String, HypervisorError> {
    let command = json!({"command-line": "info usernet"});
    let said = qmp::tell(folder, "human-monitor-command", command).await?;
    Ok(said.as_str().unwrap_or_default().to_owned())
}

async fn connect(here: u16) -> Result<TcpStream, HypervisorError> {
    let connected = TcpStream::connect((Ipv4Addr::LOCALHOST, here)).await;
    connected.map_err(|error| {
        HypervisorError(format!("cannot connect to loopback port {here}: {error}"))
    })
}

/// Parses `TCP[STATE] FD ADDRESS PORT ADDRESS PORT …`. For inbound connections, the first address is the host's.
fn ways(said: &str) -> impl Iterator<Item = Way<'_>> {
    said.lines().filter_map(|line| {
        let (state, rest) = line.trim().strip_prefix("TCP[")?.split_once(']')?;
        let mut words = rest.split_whitespace().skip(2);
        let here = words.next()?.parse().ok()?;
        let there = words.nth(1)?.parse().ok()?;
        Some(Way { state, here, there })
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[tokio::test]
    async fn a_line_that_was_dropped_has_ended_and_one_that_spoke_has_not() {
        let guest = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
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
            here: 46067,
            there: 80,
        };
        assert_eq!(found, [way("HOST_FORWARD"), way("SYN_SENT")]);
    }
}
