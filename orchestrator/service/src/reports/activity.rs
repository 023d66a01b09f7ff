//! Collects the resource usage of running VMs from all nodes.

use blixard_api::model::Name;
use blixard_api::requests::Options;
use blixard_api::resources::VmActivity;
use blixard_api::workload::VmUsage;
use futures_util::future::join_all;

use crate::{ApiError, Node, Result};
use orchestrator_vmm::{Hypervisor, VmInstance};

impl<H: Hypervisor, S> Node<H, S> {
    /// Leaves out the VMs of nodes that do not respond.
    pub async fn activity(&self, options: &Options) -> Vec<VmActivity> {
        let mut found = self.local_activity().await.unwrap_or_default();
        if !options.passed_on {
            let peers = crate::peer::Peer::all(&self.cluster);
            let requests = join_all(
                peers
                    .iter()
                    .map(|it| it.get::<Vec<VmActivity>>("/v1/activity")),
            );
            found.extend(requests.await.into_iter().flatten().flatten());
            found.sort_by(|a, b| a.name.cmp(&b.name));
        }
        found
    }

    async fn local_activity(&self) -> Option<Vec<VmActivity>> {
        let instances = self.hypervisor.list().await.ok()?;
        let node = self
            .cluster
            .known()
            .look(|state| Some(state.nodes.get(&self.cluster.me)?.name.clone()))?;
        let samples = join_all(
            instances
                .into_iter()
                .map(|it| self.sample(it, node.clone())),
        );
        Some(samples.await.into_iter().flatten().collect())
    }

    async fn sample(&self, instance: VmInstance, node: Name) -> Option<VmActivity> {
        let usage = self.hypervisor.activity(&instance).await.ok()?;
        Some(VmActivity {
            name: instance.name,
            node,
            generation: instance.generation.0,
            busy_ms: u64::try_from(usage.busy.as_millis()).unwrap_or(u64::MAX),
            written_bytes: usage.written_bytes,
            connections: usage.connections,
        })
    }
}

impl Node {
    pub async fn vm_usage(&self, name: &Name, options: &Options) -> Result<VmUsage> {
        let stopped = || ApiError::not_running(format!("VM `{name}` is not running"));
        let (node, generation) = self
            .last_known_vm(name)
            .await?
            .runs_at()
            .ok_or_else(stopped)?;
        if let Some(other) = self.forward_to(Some(node), options)? {
            return other.get(&format!("/v1/vms/{name}/usage")).await;
        }
        let sample = self
            .hypervisor
            .usage(name, generation)
            .await
            .ok_or_else(stopped)?;
        let mut usage = VmUsage::default();
        usage.cpu_ms = u64::try_from(sample.cpu.as_millis()).unwrap_or(u64::MAX);
        (usage.memory_bytes, usage.read_bytes, usage.written_bytes) =
            (sample.memory_bytes, sample.read_bytes, sample.written_bytes);
        Ok(usage)
    }
}
