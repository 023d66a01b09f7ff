//! Tokens, the audit log, and the namespace of each resource. Pure.
//!
//! Names are unique across the cluster. A request claims its names for a namespace before it creates anything. A resource
//! without a claim is in `default`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::LazyLock;

use blixard_api::access::{Amounts, AuditRecord, NamespaceSpec, Token, default_namespace};
use blixard_api::model::Name;
use blixard_api::network::{IngressSpec, ServiceSpec};
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceError, State, Vm};

const TOKENS_MAX: usize = 10_000;
const NAMESPACES_MAX: usize = 10_000;
/// Older records remain only in the nodes' logs.
const AUDIT_RECORDS_MAX: usize = 10_000;
/// A claim reserves its name for this long even if no such resource exists.
const RESERVED_MS: u64 = 10 * 60 * 1000;
/// Expired claims are removed at about one claim in this many.
const SWEEP_EVERY: u64 = 61;

static DEFAULT: LazyLock<Name> = LazyLock::new(default_namespace);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TenancyChange {
    /// `hash` is the BLAKE3 hash of the secret.
    CreateToken {
        token: Token,
        hash: String,
    },
    RevokeToken(Name),
    PutNamespace(Box<NamespaceSpec>),
    DeleteNamespace(Name),
    Claim {
        namespace: Name,
        names: Vec<(Kind, Name)>,
    },
    Audit(AuditRecord),
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Tenancy {
    /// By hash.
    pub(crate) tokens: BTreeMap<String, Token>,
    /// The quota of each namespace. `default` is here only if it has been given one.
    pub(crate) namespaces: BTreeMap<Name, Amounts>,
    /// The namespace of each name, and when it was claimed.
    claims: BTreeMap<Kind, BTreeMap<Name, (Name, u64)>>,
    pub(crate) audit: VecDeque<AuditRecord>,
}

impl Tenancy {
    pub(super) fn times(&mut self) -> impl Iterator<Item = &mut u64> {
        let claims = self.claims.values_mut().flat_map(BTreeMap::values_mut);
        claims.map(|it| &mut it.1)
    }
}

impl State {
    pub(crate) fn namespace_of(&self, kind: Kind, name: &Name) -> &Name {
        self.claim_of(kind, name).map_or(&DEFAULT, |it| &it.0)
    }

    /// Every namespace may use the images of `default`.
    pub(crate) fn is_visible(&self, namespace: &Name, kind: Kind, name: &Name) -> bool {
        let owner = self.namespace_of(kind, name);
        owner == namespace || kind == Kind::Image && *owner == *DEFAULT
    }

    /// An event names its subject but not its kind, so every resource of that name must be in the namespace.
    pub(crate) fn shows_event(&self, namespace: &Name, about: &Name) -> bool {
        let kinds = [Kind::Vm, Kind::Function, Kind::Deployment].into_iter();
        let mut known = kinds.filter(|it| self.exists(*it, about)).peekable();
        known.peek().is_some() && known.all(|it| self.namespace_of(it, about) == namespace)
    }

    pub(crate) fn exists(&self, kind: Kind, name: &Name) -> bool {
        match kind {
            Kind::Vm => self.vms.contains_key(name),
            Kind::Volume => {
                self.volumes.contains_key(name)
                    || self.index.disks.contains_key(name)
                    || self.volume_locks.contains_key(name)
            }
            Kind::Network => self.networks.contains_key(name),
            Kind::Service => self.services.contains_key(name),
            Kind::Ingress => self.ingresses.contains_key(name),
            Kind::Function => {
                self.functions.all.contains_key(name)
                    || self.functions.builds.values().any(|it| it.0 == *name)
            }
            Kind::Secret => self.functions.secrets.contains_key(name),
            Kind::Bucket => self.ceph.buckets.contains_key(name),
            Kind::Image => self.images().any(|it| it.name == *name),
            Kind::Deployment => self.deployments.contains_key(name),
            Kind::Namespace => *name == *DEFAULT || self.tenancy.namespaces.contains_key(name),
            Kind::Token => self.tenancy.tokens.values().any(|it| it.name == *name),
            Kind::Gitops => self.operations.git.contains_key(name),
            Kind::Backup => self.operations.backups.contains_key(name),
        }
    }

    pub(crate) fn require(&self, kind: Kind, name: &Name) -> Result<(), ResourceError> {
        self.exists(kind, name)
            .then_some(())
            .ok_or_else(|| ResourceError::NotFound(kind, name.clone()))
    }

    /// A service selects only VMs of its own namespace.
    pub(crate) fn members<'a>(&'a self, service: &'a ServiceSpec) -> impl Iterator<Item = &'a Vm> {
        let namespace = self.namespace_of(Kind::Service, &service.name);
        self.labelled(&service.selector)
            .filter(move |it| self.namespace_of(Kind::Vm, &it.spec.name) == namespace)
    }

    /// Whether one ingress could take requests or the certificate from another namespace's.
    pub(super) fn shares_host(&self, a: &IngressSpec, b: &IngressSpec) -> bool {
        let covers = |a: &IngressSpec, b: &IngressSpec| {
            a.host_rank(b.host.as_deref().unwrap_or_default()).is_some()
        };
        a.port() == b.port()
            && (covers(a, b) || covers(b, a))
            && self.namespace_of(Kind::Ingress, &a.name)
                != self.namespace_of(Kind::Ingress, &b.name)
    }

    pub(crate) fn may_claim(
        &self,
        namespace: &Name,
        names: &[(Kind, Name)],
        now_ms: u64,
    ) -> Result<(), ResourceError> {
        self.require(Kind::Namespace, namespace)?;
        match names.iter().find(|(kind, name)| {
            self.namespace_of(*kind, name) != namespace && self.is_held(*kind, name, now_ms)
        }) {
            Some((kind, name)) => Err(ResourceError::NameTaken(*kind, name.clone())),
            None => Ok(()),
        }
    }

    pub(crate) fn claim(
        &mut self,
        namespace: &Name,
        names: &[(Kind, Name)],
        now_ms: u64,
    ) -> Result<(), ResourceError> {
        self.may_claim(namespace, names, now_ms)?;
        if self.revision.is_multiple_of(SWEEP_EVERY) {
            let expired: Vec<_> = self
                .claims()
                .filter(|(kind, name, _)| !self.is_held(*kind, name, now_ms))
                .map(|it| (it.0, it.1.clone()))
                .collect();
            for (kind, name) in expired {
                self.tenancy.claims.entry(kind).or_default().remove(&name);
            }
        }
        for (kind, name) in names.iter().filter(|_| !self.tenancy.namespaces.is_empty()) {
            self.tenancy
                .claims
                .entry(*kind)
                .or_default()
                .insert(name.clone(), (namespace.clone(), now_ms));
        }
        Ok(())
    }

    pub(super) fn change_tenancy(
        &mut self,
        change: &TenancyChange,
        now_ms: u64,
    ) -> Result<(), ResourceError> {
        match change.clone() {
            TenancyChange::CreateToken { token, .. } if self.exists(Kind::Token, &token.name) => {
                return Err(ResourceError::TokenExists(token.name));
            }
            TenancyChange::CreateToken { .. } if self.tenancy.tokens.len() >= TOKENS_MAX => {
                return Err(ResourceError::TooMany(Kind::Token, TOKENS_MAX));
            }
            TenancyChange::CreateToken { token, hash } => {
                token
                    .namespace
                    .iter()
                    .try_for_each(|it| self.require(Kind::Namespace, it))?;
                self.tenancy.tokens.insert(hash, token);
            }
            TenancyChange::RevokeToken(name) => {
                self.require(Kind::Token, &name)?;
                self.tenancy.tokens.retain(|_, it| it.name != name);
            }
            TenancyChange::PutNamespace(spec)
                if self.tenancy.namespaces.len() >= NAMESPACES_MAX
                    && !self.exists(Kind::Namespace, &spec.name) =>
            {
                return Err(ResourceError::TooMany(Kind::Namespace, NAMESPACES_MAX));
            }
            TenancyChange::PutNamespace(spec) => {
                self.tenancy.namespaces.insert(spec.name, spec.quota);
            }
            TenancyChange::DeleteNamespace(name) => self.delete_namespace(&name)?,
            TenancyChange::Claim { namespace, names } => self.claim(&namespace, &names, now_ms)?,
            TenancyChange::Audit(record) => {
                if self.tenancy.audit.len() == AUDIT_RECORDS_MAX {
                    self.tenancy.audit.pop_front();
                }
                self.tenancy.audit.push_back(record);
            }
        }
        Ok(())
    }

    /// Also revokes its tokens.
    fn delete_namespace(&mut self, namespace: &Name) -> Result<(), ResourceError> {
        self.require(Kind::Namespace, namespace)?;
        if let Some((kind, name, _)) = self
            .claims()
            .find(|(kind, name, owner)| *owner == namespace && self.exists(*kind, name))
        {
            return Err(ResourceError::InUse(
                Kind::Namespace,
                namespace.clone(),
                kind,
                name.clone(),
            ));
        }
        self.tenancy.namespaces.remove(namespace);
        self.archive.disown(namespace);
        self.tenancy
            .claims
            .values_mut()
            .for_each(|it| it.retain(|_, claim| claim.0 != *namespace));
        self.tenancy
            .tokens
            .retain(|_, it| it.namespace.as_ref() != Some(namespace));
        Ok(())
    }

    fn is_held(&self, kind: Kind, name: &Name, now_ms: u64) -> bool {
        let is_pending_disk = || {
            kind == Kind::Volume
                && self
                    .nodes
                    .keys()
                    .flat_map(|it| self.on(*it))
                    .chain(self.waiting(None))
                    .filter_map(|it| it.next.as_ref())
                    .any(|it| it.disks.iter().any(|it| it.name == *name))
        };
        self.exists(kind, name)
            || self
                .claim_of(kind, name)
                .is_some_and(|it| now_ms < it.1 + RESERVED_MS || is_pending_disk())
    }

    fn claim_of(&self, kind: Kind, name: &Name) -> Option<&(Name, u64)> {
        self.tenancy.claims.get(&kind)?.get(name)
    }

    fn claims(&self) -> impl Iterator<Item = (Kind, &Name, &Name)> {
        self.tenancy
            .claims
            .iter()
            .flat_map(|(kind, all)| all.iter().map(|(name, claim)| (*kind, name, &claim.0)))
    }
}
