//! Reports the server's state to a service manager with the `sd_notify` protocol (systemd, `Type=notify`).
//!
//! Each notification is one datagram to `NOTIFY_SOCKET`. A failure is logged, and the server keeps running.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use crate::config::Environment;

/// The service manager. Without one, notifications do nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Supervisor {
    socket: Option<String>,
    /// The manager restarts the server after this long without a watchdog ping.
    pub(super) watchdog: Option<Duration>,
}

impl Supervisor {
    pub(super) fn from(environment: &Environment) -> Self {
        let socket = environment.get("NOTIFY_SOCKET").map(str::to_owned);
        // The watchdog variables may be inherited from a parent process that the manager started.
        let own = std::process::id().to_string();
        let is_ours = environment.get("WATCHDOG_PID").is_none_or(|it| it == own);
        let micros = environment.get("WATCHDOG_USEC").filter(|_| is_ours);
        let micros = micros.and_then(|digits| digits.parse().ok());
        Self {
            watchdog: micros.filter(|it| *it > 0).map(Duration::from_micros),
            socket,
        }
    }

    pub(super) fn ready(&self) {
        self.tell("READY=1\nSTATUS=serving exports\n");
    }

    /// The state lasts until the next `ready`.
    pub(super) fn reloading(&self) {
        // With `Type=notify-reload`, the manager uses the timestamp to tell this reload from an earlier one.
        let now = monotonic_micros();
        self.tell(&format!(
            "RELOADING=1\nMONOTONIC_USEC={now}\nSTATUS=checking the configuration\n"
        ));
    }

    /// Pings the watchdog.
    pub(super) fn alive(&self) {
        self.tell("WATCHDOG=1\n");
    }

    pub(super) fn stopping(&self) {
        self.tell("STOPPING=1\nSTATUS=draining to the object store\n");
    }

    fn tell(&self, text: &str) {
        let Some(socket) = &self.socket else {
            return;
        };
        if let Err(error) = send(socket, text) {
            tracing::warn!(%socket, %error, "cannot notify the service manager");
        }
    }
}

/// Uses the same clock as the manager.
fn monotonic_micros() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds
        .saturating_mul(1_000_000)
        .saturating_add(nanos / 1000)
}

fn send(socket: &str, text: &str) -> io::Result<()> {
    let address = match socket.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let datagram = UnixDatagram::unbound()?;
    // Fail on a full queue instead of blocking startup.
    datagram.set_nonblocking(true)?;
    datagram.send_to_addr(text.as_bytes(), &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manager_that_listens_is_told() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).expect("bound");
        let variables = [("NOTIFY_SOCKET", path.to_str().expect("text"))];
        let supervisor = Supervisor::from(&variables.into_iter().collect());
        supervisor.ready();
        supervisor.reloading();
        supervisor.stopping();
        let mut text = [0; 200];
        let len = manager.recv(&mut text).expect("a datagram");
        assert!(text[..len].starts_with(b"READY=1\n"));
        let len = manager.recv(&mut text).expect("another");
        let told = String::from_utf8_lossy(&text[..len]).into_owned();
        let micros = told.strip_prefix("RELOADING=1\nMONOTONIC_USEC=");
        let micros = micros.and_then(|rest| rest.lines().next());
        let micros = micros.and_then(|digits| digits.parse::<u64>().ok());
        assert!(micros.is_some_and(|micros| micros > 0), "{told}");
        let len = manager.recv(&mut text).expect("another");
        assert!(text[..len].starts_with(b"STOPPING=1\n"));
    }

    #[test]
    fn only_the_process_that_is_watched_gives_signs_of_life() {
        let of = |pid: &str| {
            let variables = [("WATCHDOG_USEC", "30000000"), ("WATCHDOG_PID", pid)];
            Supervisor::from(&variables.into_iter().collect()).watchdog
        };
        assert_eq!(
            of(&std::process::id().to_string()),
            Some(Duration::from_secs(30))
        );
        assert_eq!(of("1"), None);
        let unclear = [("WATCHDOG_USEC", "soon")].into_iter().collect();
        assert_eq!(Supervisor::from(&unclear).watchdog, None);
    }

    #[test]
    fn nobody_and_a_manager_that_is_gone_change_nothing() {
        Supervisor::default().ready();
        assert!(send("/nowhere/at/all", "READY=1").is_err());
        assert!(send("@glidefs-test-nobody", "READY=1").is_err());
    }
}
