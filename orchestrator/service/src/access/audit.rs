//! Records what callers change.

use blixard_api::access::AuditRecord;
use blixard_api::model::Name;
use blixard_api::resource::Namespaced;
use hyper::StatusCode;

use crate::{Caller, Node, Result};
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::TenancyChange;

/// The released record has no field for the namespace, so it is stored after the request's path.
const NAMESPACE_MARK: &str = "?namespace=";

impl<H, S> Node<H, S> {
    /// Logs the request, and adds it to the replicated audit log if it may have had an effect. Bodies can hold secrets, so
    /// only a name or a state is taken from them.
    pub fn audit(&self, caller: &Caller, request: String, body: &[u8], status: StatusCode) {
        let body: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
        let detail = ["/name", "/spec/name", "/wanted", "/attach_to", "/to"]
            .iter()
            .find_map(|it| body.pointer(it)?.as_str())
            .map(blixard_api::guest::printable);
        let (user, request) = (
            caller.token.name.clone(),
            blixard_api::guest::printable(&request),
        );
        let namespace = caller.namespace.as_ref().map(Name::as_str);
        tracing::info!(target: "audit", %user, namespace, request, detail, status = status.as_u16());
        // A rotation that is still waiting for a node reports a conflict, but has started.
        if !status.is_client_error()
            || status == StatusCode::CONFLICT && request.ends_with("/rotate-ca")
        {
            let (cluster, node) = (self.cluster.clone(), self.cluster.node_name());
            let record = AuditRecord {
                at_ms: now_ms(),
                user,
                node,
                request: namespace.map_or(request.clone(), |it| {
                    format!("{request}{NAMESPACE_MARK}{it}")
                }),
                detail,
                status: status.as_u16(),
            };
            tokio::spawn(async move { cluster.commit(None, TenancyChange::Audit(record)).await });
        }
    }

    /// Newest first.
    pub async fn audit_log(&self, caller: &Caller) -> Result<Vec<Namespaced<AuditRecord>>> {
        let split = |record: &AuditRecord| {
            let (request, namespace) = record
                .request
                .split_once(NAMESPACE_MARK)
                .unwrap_or((&record.request, ""));
            Namespaced::new(
                namespace.parse().ok(),
                AuditRecord {
                    request: request.to_owned(),
                    ..record.clone()
                },
            )
        };
        let mut all: Vec<_> = self
            .read(|state| state.tenancy.audit.iter().rev().map(split).collect())
            .await?;
        all.retain(|it| caller.namespace.is_none() || it.namespace == caller.namespace);
        Ok(all)
    }
}
