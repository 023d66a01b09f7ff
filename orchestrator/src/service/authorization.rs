//! Decides whether a caller may touch the resources of a request, and records what callers change.

use blixard_api::access::{AccessRole, AuditRecord, Token, default_namespace};
use blixard_api::image::BUILT_IN;
use blixard_api::model::Name;
use blixard_api::recovery::policy_of;
use blixard_api::requests::Resource;
use blixard_api::storage::{Backing, Class};
use hyper::StatusCode;

use super::{ApiError, Node, Result};
use crate::clock::now_ms;
use crate::state::{Command, Footprint, Kind, State, TenancyChange};

pub(super) const LOCAL_USER: &str = "local";

#[derive(Debug, Clone)]
pub(crate) struct Caller {
    pub(crate) token: Token,
    /// The token's namespace, or else the request's. Without one, the caller sees all.
    pub(crate) namespace: Option<Name>,
}

impl Caller {
    /// The node's socket, or another node.
    pub(crate) fn local() -> Self {
        Self {
            token: Token {
                name: LOCAL_USER.parse().expect("a valid name"),
                role: AccessRole::Admin,
                namespace: None,
                expires_ms: None,
            },
            namespace: None,
        }
    }

    pub(crate) fn local_operator(namespace: Name) -> Self {
        let token = Token {
            role: AccessRole::Operator,
            namespace: Some(namespace.clone()),
            ..Self::local().token
        };
        Self {
            token,
            namespace: Some(namespace),
        }
    }

    pub(crate) fn with_secret(state: &State, secret: &str) -> Option<Self> {
        let token = state
            .tenancy
            .tokens
            .get(blake3::hash(secret.as_bytes()).to_hex().as_str())?;
        token
            .expires_ms
            .is_none_or(|it| it > now_ms())
            .then(|| Self {
                token: token.clone(),
                namespace: token.namespace.clone(),
            })
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.token.role == AccessRole::Admin
    }

    pub(crate) fn require_admin(&self, action: &str) -> Result<()> {
        let refused = || ApiError::forbidden(format!("only an admin may {action}"));
        self.is_admin().then_some(()).ok_or_else(refused)
    }

    /// A snapshot with a backup's name counts toward the policy's retention, so creating one could displace a backup.
    pub(crate) fn may_change_snapshot(&self, snapshot: &str) -> Result<()> {
        policy_of(snapshot).map_or(Ok(()), |_| {
            self.require_admin("create or delete a backup's snapshot")
        })
    }

    pub(crate) fn sees(&self, state: &State, kind: Kind, name: &Name) -> bool {
        self.namespace
            .as_ref()
            .is_none_or(|it| state.is_visible(it, kind, name))
    }

    /// Returns the namespace that the request acts in.
    pub(crate) fn check(&self, state: &State, footprint: &Footprint) -> Result<Name> {
        if let Some(what) = footprint.privilege.filter(|_| !self.is_admin()) {
            return Err(ApiError::forbidden(format!(
                "only an admin may name {what}"
            )));
        }
        let namespace = match (footprint.defines.first(), &self.namespace) {
            (Some((Kind::Image, name)), _) if BUILT_IN.contains(&name.as_str()) => {
                let text = format!(
                    "all namespaces share the image `{name}`; an admin can import it by using it once"
                );
                Some(default_namespace())
                    .filter(|it| self.token.namespace.as_ref().is_none_or(|own| own == it))
                    .ok_or_else(|| ApiError::forbidden(text))?
            }
            (_, Some(namespace)) => namespace.clone(),
            (Some((kind, name)), None) if state.exists(*kind, name) => {
                state.namespace_of(*kind, name).clone()
            }
            (_, None) => default_namespace(),
        };
        footprint.check(state, &namespace, now_ms())?;
        Ok(namespace)
    }
}

impl<H, S> Node<H, S> {
    pub(super) async fn authorize_resource(
        &self,
        caller: &Caller,
        resource: &Resource,
    ) -> Result<()> {
        self.claim(
            caller,
            self.read(|state| Footprint::of(state, resource)).await?,
        )
        .await
    }

    /// Checks the footprint against the state just read, and claims its new names.
    pub(crate) async fn claim(&self, caller: &Caller, footprint: Footprint) -> Result<()> {
        let known = self.cluster.known();
        let namespace = known.look(|state| caller.check(state, &footprint))?;
        if known.look(|state| {
            !state.tenancy.namespaces.is_empty()
                && footprint
                    .defines
                    .iter()
                    .any(|(kind, name)| !state.exists(*kind, name))
        }) {
            self.cluster
                .ask(
                    None,
                    Command::Tenancy(TenancyChange::Claim {
                        namespace,
                        names: footprint.defines,
                    }),
                )
                .await?;
        }
        Ok(())
    }

    /// Logs the request, and adds it to the replicated audit log if it may have had an effect. Bodies can hold secrets, so
    /// only a name or a state is taken from them.
    pub(crate) fn audit(&self, caller: &Caller, request: String, body: &[u8], status: StatusCode) {
        let body: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
        let detail = ["/name", "/spec/name", "/wanted", "/attach_to", "/to"]
            .iter()
            .find_map(|it| body.pointer(it)?.as_str())
            .map(blixard_api::guest::printable);
        let (user, request) = (
            caller.token.name.clone(),
            blixard_api::guest::printable(&request),
        );
        tracing::info!(target: "audit", %user, request, detail, status = status.as_u16());
        // A rotation that is still waiting for a node reports a conflict, but has started.
        if !status.is_client_error()
            || status == StatusCode::CONFLICT && request.ends_with("/rotate-ca")
        {
            let (cluster, node) = (self.cluster.clone(), self.cluster.node_name());
            let record = AuditRecord {
                at_ms: now_ms(),
                user,
                node,
                request,
                detail,
                status: status.as_u16(),
            };
            tokio::spawn(async move {
                cluster
                    .ask(None, Command::Tenancy(TenancyChange::Audit(record)))
                    .await
            });
        }
    }
}

impl Node {
    /// Naming a new volume adopts any data of that name that the cluster does not manage. Only admins may do that.
    pub(crate) async fn check_adoption(
        &self,
        footprint: &Footprint,
        requested: Option<Backing>,
    ) -> Result<()> {
        let backing = requested.unwrap_or(Backing {
            class: Class::Glidefs,
            pool: None,
        });
        for (kind, name) in &footprint.defines {
            let is_new = *kind == Kind::Volume
                && !self.cluster.known().look(|state| state.exists(*kind, name));
            if is_new
                && Box::pin(self.disks.find_in(name, &backing))
                    .await?
                    .is_some()
            {
                return Err(ApiError::forbidden(format!(
                    "the store has unmanaged data named `{name}`, which only an admin may adopt; choose another name"
                )));
            }
        }
        Ok(())
    }

    /// The backing of a request that creates a volume.
    pub(crate) fn requested_backing(&self, body: &[u8]) -> Option<Backing> {
        let spec = serde_json::from_slice(body).ok()?;
        self.cluster
            .known()
            .look(|state| super::ceph::choose_backing(state, &spec))
            .ok()?
    }
}
