//! Records the exits and restarts of a VM's workload in the cluster state.

use std::io;
use std::time::Duration;

use blixard_api::guest::printable;
use blixard_api::model::{Generation, Name};
use blixard_api::workload::{Workload, WorkloadState};
use blixard_guest::protocol::{AGENT, Message, WATCH};
use tokio::time::sleep;

use super::{Link, as_root};
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::LiveChange;
use orchestrator_vmm::Hypervisor;

/// Limits the Raft entries that a guest can cause.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
const LINE_BYTES_MAX: usize = 1024;
const OUTPUT_BYTES_MAX: u64 = 8192;
const OUTPUT_LINES: usize = 3;
/// The supervisor prints this after each exit.
const EXIT_LINE: &str = "blixard: the workload exited";

/// Follows one instance through its agent.
pub(super) struct Watcher {
    pub(super) cluster: Cluster,
    pub(super) overlay: orchestrator_network::Overlay,
    pub(super) link: Link,
    pub(super) name: Name,
    pub(super) generation: Generation,
}

impl Watcher {
    /// Never returns.
    pub(super) async fn run(&self, hypervisor: &impl Hypervisor) {
        loop {
            self.link.connected().await;
            let disconnected = self.link.disconnected();
            match self.follow(hypervisor).await {
                // There is no workload, or the agent is too old to report it.
                Ok(()) => disconnected.await,
                Err(_) => sleep(REPORT_INTERVAL).await,
            }
        }
    }

    async fn follow(&self, hypervisor: &impl Hypervisor) -> io::Result<()> {
        let (mut session, mut text) = (
            self.link.open_probe(as_root([AGENT, WATCH])).await?,
            Vec::new(),
        );
        loop {
            match session.receiver.next().await? {
                Message::Data(data) => text.extend(data),
                Message::Exit(_) => return Ok(()),
                _ => continue,
            }
            self.link.allow_all_connections();
            // Only the newest complete line counts.
            let mut lines = text.rsplit(|it| *it == b'\n');
            let rest = lines
                .next()
                .filter(|it| it.len() < LINE_BYTES_MAX)
                .ok_or(io::ErrorKind::InvalidData)?
                .to_vec();
            if let Some(line) = lines.next() {
                let workload: Option<Box<Workload>> = serde_json::from_slice(line)?;
                let is_finished = workload
                    .as_ref()
                    .is_some_and(|it| it.state == WorkloadState::Finished);
                let has_changed = self
                    .record(workload.filter(|it| it.exit_code.is_some()), hypervisor)
                    .await?;
                if is_finished {
                    session.sender.send(Message::Data(vec![b'.'])).await?;
                }
                sleep(if has_changed {
                    REPORT_INTERVAL
                } else {
                    REPORT_INTERVAL / 100
                })
                .await;
            }
            text = rest;
        }
    }

    /// Returns whether the state has changed.
    async fn record(
        &self,
        mut workload: Option<Box<Workload>>,
        hypervisor: &impl Hypervisor,
    ) -> io::Result<bool> {
        let old = self
            .cluster
            .known()
            .look(|state| state.vms.get(&self.name)?.guest.workload.clone());
        if let Some(new) = &mut workload {
            // The log may have moved on, or be on the node that the VM came from.
            new.last_output =
                last_output(&hypervisor.console_tail(&self.name, OUTPUT_BYTES_MAX).await)
                    .or_else(|| Some(old.as_ref()?.last_output.clone()))
                    .unwrap_or_default();
        }
        if workload == old {
            return Ok(false);
        }
        let change = LiveChange::Workload {
            vm: self.name.clone(),
            generation: self.generation,
            workload,
        };
        self.cluster
            .submit(None, change)
            .await
            .map(|_| true)
            .map_err(io::Error::other)
    }
}

/// The lines of the last run that has ended, if the log has its end.
fn last_output(log: &[u8]) -> Option<Vec<String>> {
    let log = String::from_utf8_lossy(log);
    let lines = log
        .rsplit_once(EXIT_LINE)?
        .0
        .lines()
        .rev()
        .take_while(|it| !it.contains(EXIT_LINE));
    let mut last = Vec::from_iter(
        lines
            .map(|it| printable(it.trim()))
            .filter(|it| !it.is_empty())
            .take(OUTPUT_LINES),
    );
    last.reverse();
    Some(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_output_is_that_of_the_last_run_that_ended() {
        let log = format!(
            "first\r\n{EXIT_LINE} with 1\r\nsecond\r\n\r\nno \x07key{EXIT_LINE} with 7\r\nthird\r\n"
        );
        assert_eq!(last_output(log.as_bytes()).unwrap(), ["second", "no key"]);
        assert_eq!(last_output(b"still running"), None);
    }
}
