//! Sets the replicas of deployments by their load. The steward samples all nodes, and only a change goes through Raft.

mod policy;

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::deployment::DeploymentSpec;
use blixard_api::model::Name;
use futures_util::future::join_all;
use orchestrator_cluster::raft::Cluster;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_state::{DeploymentChange, State};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use crate::peer::{Peer, ask_all};
use crate::{Node, Traffic};
use policy::{History, Load};

const INTERVAL: Duration = Duration::from_secs(2);
const DRAIN_INTERVAL: Duration = Duration::from_millis(500);
const SAMPLE_WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct NodeLoad {
    /// The peak of each service's concurrent requests.
    requests: BTreeMap<Name, u32>,
    /// The generation and CPU time of each ready replica that scales by CPU.
    cpu: BTreeMap<Name, (u64, Duration)>,
}

pub trait Meter {
    /// This node's load since the last call.
    fn local_load(&self) -> impl Future<Output = NodeLoad>;
}

pub struct Autoscaler<M> {
    pub cluster: Cluster,
    pub traffic: Traffic,
    pub meter: M,
}

impl<M: Meter> Autoscaler<M> {
    /// Never returns.
    pub async fn run(self) {
        tokio::join!(Box::pin(self.scale()), Box::pin(self.delay_shutdowns()));
    }

    /// Keeps retired replicas running while this node has traffic in flight to them.
    async fn delay_shutdowns(&self) {
        let mut trigger = Trigger::new(&self.cluster, "replica drains", DRAIN_INTERVAL);
        loop {
            trigger.next().await;
            trigger.idle_if(self.cluster.known().look(|it| it.deployments.is_empty()));
            let (busy, now_ms) = (
                self.traffic.busy_vms(),
                orchestrator_runtime::clock::now_ms(),
            );
            let due = self.cluster.known().look(|state| {
                let changes = busy.iter().filter_map(|(vm, has_requests)| {
                    state.keep_draining(vm, *has_requests, now_ms)
                });
                Vec::from_iter(changes)
            });
            // After a failure, the next pass tries again.
            join_all(
                due.into_iter()
                    .map(|change| self.cluster.submit(None, change)),
            )
            .await;
        }
    }

    async fn scale(&self) {
        let (started, mut histories) = (Instant::now(), BTreeMap::<Name, History>::new());
        let mut last = (started, BTreeMap::new());
        let mut trigger = Trigger::new(&self.cluster, "autoscaler", INTERVAL);
        loop {
            trigger.next().await;
            let specs = self.cluster.known().look(|state| {
                let live = state
                    .deployments
                    .values()
                    .filter(|it| !it.is_deleting() && !state.automation.is_fenced);
                Vec::from_iter(
                    live.filter(|it| it.spec.autoscale().is_some())
                        .map(|it| it.spec.clone()),
                )
            });
            let is_due = !specs.is_empty() && self.cluster.is_steward();
            histories.retain(|name, _| is_due && specs.iter().any(|it| it.name == *name));
            if trigger.idle_if(!is_due) {
                continue;
            }
            let ((total, is_complete), now) = (self.cluster_load().await, Instant::now());
            let usage = |vm: &Name| {
                let (old, new): (&(u64, Duration), _) = last.1.get(vm).zip(total.cpu.get(vm))?;
                (old.0 == new.0).then(|| new.1.saturating_sub(old.1).div_duration_f64(now - last.0))
            };
            let scalings = self.cluster.known().look(|state| {
                Vec::from_iter(specs.iter().filter_map(|spec| {
                    let current = state.deployments.get(&spec.name)?.spec.replicas;
                    let load = load_of(state, spec, &total, usage);
                    let history = histories.entry(spec.name.clone()).or_default();
                    let wanted = history.decide(spec, current, load, is_complete, now - started);
                    (wanted != current).then(|| (spec.name.clone(), wanted))
                }))
            });
            last = (now, total.cpu);
            for (name, replicas) in scalings {
                // After a failure, the next sample decides again.
                let scale = DeploymentChange::Scale(name, replicas);
                self.cluster.submit(None, scale).await.ok();
            }
        }
    }

    /// Also returns whether every node has responded.
    async fn cluster_load(&self) -> (NodeLoad, bool) {
        let peers = Peer::all(&self.cluster);
        let others = ask_all::<NodeLoad>(&peers, "/cluster/load", &serde_json::Value::Null);
        let (mut total, others) = tokio::join!(self.meter.local_load(), others);
        let is_complete = others.len() >= peers.len();
        for other in others {
            total.cpu.extend(other.cpu);
            for (service, peak) in other.requests {
                *total.requests.entry(service).or_default() += peak;
            }
        }
        (total, is_complete)
    }
}

impl Meter for Node {
    async fn local_load(&self) -> NodeLoad {
        let replicas = self.cluster.known().look(|state| {
            let ready = state.on(self.cluster.me).filter(|it| it.is_ready());
            Vec::from_iter(ready.filter_map(|vm| {
                state
                    .deployments
                    .get(vm.guest.deployment.as_ref()?)?
                    .spec
                    .autoscale()?
                    .cpu_percent?;
                Some((vm.spec.name.clone(), vm.runs_at()?.1))
            }))
        });
        let samples = replicas.into_iter().map(|(vm, generation)| async move {
            let usage = timeout(SAMPLE_WAIT_MAX, self.hypervisor.usage(&vm, generation))
                .await
                .ok()??;
            Some((vm, (generation.0, usage.cpu)))
        });
        NodeLoad {
            cpu: join_all(samples).await.into_iter().flatten().collect(),
            requests: self.traffic.take_peaks(),
        }
    }
}

fn load_of(
    state: &State,
    spec: &DeploymentSpec,
    total: &NodeLoad,
    usage: impl Fn(&Name) -> Option<f64>,
) -> Load {
    let own = total.requests.iter().filter(|it| {
        state
            .services
            .get(it.0)
            .is_some_and(|it| state.selects(it, spec))
    });
    let is_replica = |vm: &&Name| {
        state
            .vms
            .get(*vm)
            .is_some_and(|it| it.guest.deployment.as_ref() == Some(&spec.name))
    };
    // Clients on a named network connect to the replicas directly. They are not counted, and could not start one.
    let mut services = state.services.values().filter(|it| state.selects(it, spec));
    let is_proxied = services.any(|it| {
        it.listen.is_some()
            || state
                .ingresses
                .values()
                .any(|route| route.service.as_ref() == Some(&it.name))
    });
    Load {
        requests: own.map(|it| it.1).sum::<u32>().max((!is_proxied).into()),
        cpus: total
            .cpu
            .keys()
            .filter(is_replica)
            .filter_map(usage)
            .collect(),
    }
}
