//! Runs a VM's health check. Only a change of the result goes through Raft.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::definition::{Health, HealthCheck};
use blixard_guest::calls::Call;
use blixard_guest::protocol::{Process, Request};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, timeout};

use super::workload::Watcher;
use orchestrator_network::Source;
use orchestrator_runtime::tasks::Task;
use orchestrator_state::{GuestReport, VmChange};

/// Requests may be waiting for a starting VM, so it is checked more often at first.
const STARTUP_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// A VM that is still not ready after this long gets an event with the cause.
const STARTUP_QUIET: Duration = Duration::from_secs(60);

/// On a named network, a check that has failed for this long looks for a server on the loopback address.
const LOOPBACK_QUIET: Duration = Duration::from_secs(10);
const TABLE_WAIT_MAX: Duration = Duration::from_secs(2);

impl Watcher {
    pub(super) async fn check_health(&self) {
        let (started, mut failures, mut has_warned) = (Instant::now(), 0_u32, false);
        let current = || {
            self.cluster.known().look(|state| {
                let vm = state.vms.get(&self.name)?;
                Some((
                    vm.guest.settings.health.clone()?,
                    vm.guest.address,
                    vm.runs_at().map(|_| vm.guest.health),
                    vm.guest.address.is_some()
                        || vm.spec.ports.iter().any(|it| {
                            Some(it.to) == vm.guest.settings.health.as_ref().and_then(|it| it.port)
                        }) && !vm.guest.settings.uses_runner_driver(),
                ))
            })
        };
        while let Some((check, address, health, is_exposed)) = current() {
            let outcome = self.check_in_time(&check, address).await;
            // Without a named network the check goes through the agent, and so reaches more than clients do.
            let is_suspect = is_exposed
                && health == Some(Health::Starting)
                && (address.is_some() != outcome.is_ok());
            let is_due = address.is_none() || started.elapsed() > LOOPBACK_QUIET && !has_warned;
            let hidden = match check.port.filter(|_| is_suspect && is_due) {
                Some(port) => self.loopback_only(port.get()).await,
                None => None,
            };
            let is_hidden = hidden.is_some();
            let outcome = hidden.map_or(outcome, Err);
            failures = if outcome.is_ok() {
                0
            } else {
                failures.saturating_add(1)
            };
            let mut interval = Duration::from_secs(check.interval_s.into());
            match (health, outcome) {
                (Some(Health::Starting | Health::Unhealthy), Ok(())) => {
                    self.report(GuestReport::Ready).await;
                }
                (Some(Health::Ready), Err(why)) if failures >= check.failures => {
                    self.report(GuestReport::Unhealthy { why }).await;
                }
                (Some(Health::Starting), Err(why))
                    if (is_hidden || started.elapsed() > STARTUP_QUIET) && !has_warned =>
                {
                    has_warned = true;
                    self.cluster
                        .warn(
                            &self.name,
                            format!("the health check has not passed yet: {why}"),
                        )
                        .await;
                }
                (Some(Health::Starting), Err(_)) => {
                    interval = (started.elapsed() / 16).clamp(STARTUP_INTERVAL_MIN, interval);
                }
                _ => {}
            }
            sleep(interval).await;
        }
    }

    async fn check_in_time(
        &self,
        check: &HealthCheck,
        address: Option<Ipv4Addr>,
    ) -> Result<(), String> {
        match timeout(
            Duration::from_secs(check.timeout_s.into()),
            Box::pin(self.check(check, address)),
        )
        .await
        {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no result within {} s", check.timeout_s)),
        }
    }

    /// The reason, if the guest is known to listen on the port only at a loopback address.
    async fn loopback_only(&self, port: u16) -> Option<String> {
        let mut tables = String::new();
        for path in ["/proc/net/tcp", "/proc/net/tcp6"] {
            let read = timeout(TABLE_WAIT_MAX, self.link.call(&Call::Read(path.to_owned()))).await;
            tables += &String::from_utf8_lossy(&read.ok()?.ok()?.1);
        }
        is_loopback_only(&tables, port).then(|| {
            format!("the server listens on port {port} only at 127.0.0.1, which clients cannot reach; make it listen on 0.0.0.0")
        })
    }

    /// After a failure, the next check reports again.
    async fn report(&self, report: GuestReport) {
        self.cluster
            .commit(
                None,
                VmChange::Guest {
                    vm: self.name.clone(),
                    generation: self.generation,
                    report,
                },
            )
            .await
            .ok();
    }

    async fn check(
        &self,
        check: &HealthCheck,
        address: Option<Ipv4Addr>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let Some(port) = check.port.map(u16::from) else {
            let process = Process {
                command: check.command.clone(),
                ..Process::default()
            };
            return match self
                .link
                .open_probe(Request::Exec {
                    process,
                    terminal: None,
                })
                .await?
                .exit_code()
                .await?
            {
                0 => Ok(()),
                code => Err(format!("the command exited with code {code}").into()),
            };
        };
        let stream: Stream = match address {
            Some(address) => loop {
                let connected = self
                    .overlay
                    .connect(SocketAddrV4::new(address, port), Source::Gateway)
                    .await;
                match connected.ok_or("the network is down")? {
                    // A burst may have filled the guest's listen queue. The check has its own timeout.
                    Err(error) if error.kind() == std::io::ErrorKind::TimedOut => {}
                    connected => break Box::new(connected?),
                }
            },
            None => self
                .link
                .open_probe(Request::Connect { port })
                .await?
                .into_stream(),
        };
        let Some(path) = &check.path else {
            return Ok(());
        };
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let _connection = Task::spawn(async { drop(connection.await) });
        let request = hyper::Request::get(path)
            .header("host", "localhost")
            .header("connection", "close");
        match sender
            .send_request(request.body(String::new())?)
            .await?
            .status()
        {
            status if status.is_success() || status.is_redirection() => Ok(()),
            status => Err(format!("HTTP status {}", status.as_u16()).into()),
        }
    }
}

/// Reads the kernel's socket tables, which print each 32-bit word of an address in little-endian order.
fn is_loopback_only(tables: &str, port: u16) -> bool {
    const LISTEN: &str = "0A";
    let suffix = format!(":{port:04X}");
    let addresses = Vec::from_iter(tables.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        fields
            .nth(1)?
            .strip_suffix(&suffix)
            .filter(|_| fields.nth(1) == Some(LISTEN))
    }));
    let is_loopback = |address: &&str| {
        let v4 = address
            .strip_prefix("0000000000000000FFFF0000")
            .unwrap_or(address);
        v4.len() == 8 && v4.ends_with("7F") || *address == "00000000000000000000000001000000"
    };
    !addresses.is_empty() && addresses.iter().all(is_loopback)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_port_without_any_other_listener_is_hidden() {
        let tables = "0: 0100007F:0050 00000000:0000 0A\n1: 0100007F:0051 00000000:0000 0A\n2: 0F02000A:0050 0202000A:9999 01\n\
            0: 00000000000000000000000000000000:0051 0:0000 0A\n1: 00000000000000000000000001000000:0052 0:0000 0A\n";
        assert_eq!(
            [80, 81, 82, 83].map(|it| is_loopback_only(tables, it)),
            [true, false, true, false]
        );
    }
}
