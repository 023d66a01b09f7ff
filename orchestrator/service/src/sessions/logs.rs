//! Merges the logs of a VM or a deployment from all nodes. It works without a quorum.

use std::time::Duration;

use blixard_api::logs::{Log, LogQuery};
use blixard_api::model::{Name, NodeId};
use futures_util::future::join_all;
use orchestrator_node::logs::{RETENTION_MS, Selection, Subject, mirror};
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{Kind, ResourceError};
use serde_json::json;
use tokio::time::timeout;

use crate::{Node, Result};

const PEER_WAIT_MAX: Duration = Duration::from_secs(5);
const STORE_WAIT_MAX: Duration = Duration::from_secs(15);

impl Node {
    pub async fn vm_log(&self, name: &Name, query: LogQuery) -> Result<Log> {
        let created_ms = self.last_known_vm(name).await?.guest.created_ms;
        Ok(self
            .gather_log(Subject::Vm(name.clone(), created_ms), query)
            .await)
    }

    pub async fn deployment_log(&self, name: &Name, query: LogQuery) -> Result<Log> {
        let replica = self.cluster.current().await.unwrap_or(self.cluster.known());
        let created_ms = replica.look(|state| Some(state.deployments.get(name)?.created_ms));
        let created_ms =
            created_ms.ok_or_else(|| ResourceError::NotFound(Kind::Deployment, name.clone()))?;
        Ok(self
            .gather_log(Subject::Deployment(name.clone(), created_ms), query)
            .await)
    }

    pub async fn local_log(&self, selection: Selection) -> Log {
        self.logs
            .read(&self.cluster, &self.hypervisor, selection)
            .await
    }

    async fn gather_log(&self, subject: Subject, query: LogQuery) -> Log {
        let selection = Selection { subject, query };
        let others = self.cluster.known().look(|state| {
            let members = state.nodes.iter().filter(|it| *it.0 != self.cluster.me);
            let removed = state
                .removed_nodes()
                .iter()
                .filter(|it| now_ms() < it.1 + RETENTION_MS);
            let members = members.map(|(id, it)| (*id, format!("node `{}`", it.name), !it.is_lost));
            Vec::from_iter(
                members.chain(removed.map(|it| (*it.0, "a removed node".to_owned(), false))),
            )
        });
        let parts = others.iter().map(|(id, label, is_up)| async {
            Box::pin(self.remote_log(*id, *is_up, &selection))
                .await
                .unwrap_or_else(|why| {
                    let mut log = Log::default();
                    log.warnings
                        .push(format!("the lines from {} are missing: {why}", *label));
                    log
                })
        });
        let (parts, mut log) = tokio::join!(join_all(parts), self.local_log(selection.clone()));
        for part in parts {
            selection.merge(&mut log, part);
        }
        for line in &mut log.lines {
            line.vm = line.vm.to_local();
        }
        log
    }

    async fn remote_log(
        &self,
        node: NodeId,
        is_up: bool,
        selection: &Selection,
    ) -> Result<Log, &'static str> {
        if let Some(client) = self.cluster.client(node).ok().filter(|_| is_up) {
            let body = json!(selection);
            match timeout(
                PEER_WAIT_MAX,
                Box::pin(client.ask(hyper::Method::POST, "/cluster/logs", Some(&body))),
            )
            .await
            {
                Ok(Ok(log)) => return Ok(log),
                Ok(Err(error)) if error.is_absent() => return Err("it runs an older blixardd"),
                _ => {}
            }
        }
        if selection.query.live {
            return Ok(Log::default());
        }
        let read = Box::pin(mirror::read(
            &self.cluster,
            &self.disks,
            node,
            selection.clone(),
        ));
        let log = timeout(STORE_WAIT_MAX, read).await.ok().and_then(|it| {
            it.inspect_err(
                |error| tracing::warn!(%node, %error, "cannot read a node's logs from the store"),
            )
            .ok()
        });
        log.ok_or("it does not respond, and its copy in the store cannot be read")
    }
}
