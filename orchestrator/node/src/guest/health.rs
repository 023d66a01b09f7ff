//! Runs a VM's health check. Only a change of the result goes through Raft.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::definition::{Health, HealthCheck};
use blixard_api::model::{Generation, Name};
use blixard_guest::protocol::{Process, Request};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, timeout};

use super::Link;
use orchestrator_cluster::raft::Cluster;
use orchestrator_network::{Overlay, Source};
use orchestrator_runtime::tasks::Task;
use orchestrator_state::{GuestReport, VmChange};

/// Requests may be waiting for a starting VM, so it is checked more often at first.
const STARTUP_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// A VM that is still not ready after this long gets an event with the cause.
const STARTUP_QUIET: Duration = Duration::from_secs(60);

pub(super) struct Probe {
    pub(super) cluster: Cluster,
    pub(super) overlay: Overlay,
    pub(super) link: Link,
    pub(super) name: Name,
    pub(super) generation: Generation,
}

impl Probe {
    pub(super) async fn run(self) {
        let (started, mut failures, mut has_warned) = (Instant::now(), 0_u32, false);
        let current = || {
            self.cluster.known().look(|state| {
                let vm = state.vms.get(&self.name)?;
                Some((
                    vm.guest.settings.health.clone()?,
                    vm.guest.address,
                    vm.runs_at().map(|_| vm.guest.health),
                ))
            })
        };
        while let Some((check, address, health)) = current() {
            let outcome = match timeout(
                Duration::from_secs(check.timeout_s.into()),
                Box::pin(self.check(&check, address)),
            )
            .await
            {
                Ok(outcome) => outcome.map_err(|error| error.to_string()),
                Err(_) => Err(format!("no result within {} s", check.timeout_s)),
            };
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
                    if started.elapsed() > STARTUP_QUIET && !has_warned =>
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
