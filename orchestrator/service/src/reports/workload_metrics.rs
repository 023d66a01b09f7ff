//! The series of each local VM, and of each ingress route.

use std::time::Duration;

use futures_util::future::join_all;
use orchestrator_state::Kind;
use tokio::time::timeout;

use super::metrics::{Labels, Scrape, identity, label};
use crate::Node;
use crate::controllers::certificates::Verdict;

/// A guest can stall its hypervisor. Its VM then has no series in this scrape.
const SAMPLE_WAIT_MAX: Duration = Duration::from_secs(2);

impl Node {
    /// Sandboxes are left out: each would add short-lived series.
    pub(super) async fn vm_metrics(&self, scrape: &mut Scrape) {
        let vms = self.cluster.known().look(|state| {
            let local = state
                .on(self.cluster.me)
                .filter(|it| it.guest.role.is_none());
            Vec::from_iter(local.filter_map(|vm| {
                let generation = vm.runs_at().filter(|it| it.0 == self.cluster.me)?.1;
                let mut labels = identity(state, "vm", Kind::Vm, &vm.spec.name);
                labels.extend(
                    vm.guest
                        .deployment
                        .iter()
                        .flat_map(|it| label("deployment", it.local())),
                );
                Some((vm.spec.name.clone(), generation, labels))
            }))
        });
        let samples = join_all(vms.iter().map(|(vm, generation, labels)| async move {
            Some((
                labels,
                timeout(SAMPLE_WAIT_MAX, self.hypervisor.usage(vm, *generation))
                    .await
                    .ok()??,
            ))
        }));
        let samples = samples.await;
        let usage = || {
            samples
                .iter()
                .flatten()
                .map(|(labels, it)| (Labels::clone(labels), it))
        };
        scrape.seconds(
            "vm_cpu_seconds",
            "CPU time of the VM's hypervisor",
            usage().map(|it| (it.0, it.1.cpu)),
        );
        scrape.gauges(
            "vm_memory_bytes",
            "Resident memory of the VM's hypervisor",
            usage().map(|it| (it.0, it.1.memory_bytes as f64)),
        );
        scrape.counters(
            "vm_disk_read_bytes",
            "Read from the VM's disks",
            usage().filter_map(|it| Some((it.0, it.1.read_bytes?))),
        );
        scrape.counters(
            "vm_disk_written_bytes",
            "Written to the VM's disks",
            usage().map(|it| (it.0, it.1.written_bytes)),
        );
        let traffic = orchestrator_network::traffic();
        let traffic = || {
            vms.iter()
                .filter_map(|it| Some((it.2.clone(), traffic.get(&it.1)?)))
        };
        scrape.counters(
            "vm_network_received_bytes",
            "Received from the VM's named network",
            traffic().map(|it| (it.0, it.1.0)),
        );
        scrape.counters(
            "vm_network_sent_bytes",
            "Sent to the VM's named network",
            traffic().map(|it| (it.0, it.1.1)),
        );
    }

    pub(super) fn ingress_metrics(&self, scrape: &mut Scrape) {
        let findings = crate::controllers::certificates::findings(&self.cluster);
        self.cluster.known().look(|state| {
            let route = |key| identity(state, "route", Kind::Ingress, key);
            let responses = self
                .traffic
                .responses(|it| state.ingresses.contains_key(it));
            let rows = || {
                responses
                    .iter()
                    .map(|((key, code), it)| ([route(key), label("code", code)].concat(), it))
            };
            scrape.counters(
                "ingress_route_requests",
                "Responses, by route and status code",
                rows().map(|it| (it.0, it.1.0)),
            );
            scrape.seconds(
                "ingress_route_seconds",
                "Time to the headers of those responses",
                rows().map(|it| (it.0, it.1.1)),
            );
            scrape.gauges(
                "ingress_certificate_valid",
                "0 if the route's certificate is missing, expired or for another host",
                findings
                    .iter()
                    .map(|it| (route(&it.route), (it.verdict >= Verdict::Expiring).into())),
            );
            scrape.gauges(
                "ingress_certificate_expiring",
                "1 if the route's certificate is close to its end",
                findings
                    .iter()
                    .map(|it| (route(&it.route), (it.verdict == Verdict::Expiring).into())),
            );
            scrape.gauges(
                "ingress_certificate_expiry_timestamp_seconds",
                "End of the route's certificate",
                findings
                    .iter()
                    .filter_map(|it| Some((route(&it.route), it.not_after? as f64))),
            );
        });
    }
}
