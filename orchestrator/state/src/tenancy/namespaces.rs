//! Namespaces, tokens, the audit log, and the claims on unqualified keys. Pure.
//!
//! A request claims its unqualified keys for a namespace before it creates anything. Such a key without a claim is in
//! `default`. See [`super::names`] for how a name becomes a key.

use std::collections::{BTreeMap, VecDeque};
use std::sync::LazyLock;

use blixard_api::access::{Amounts, AuditRecord, NamespaceSpec, Token, default_namespace};
use blixard_api::model::Name;
use blixard_api::network::{IngressSpec, ServiceSpec};
use serde::{Deserialize, Serialize};

use crate::{Kind, ResourceError, State, Vm};

const TOKENS_MAX: usize = 10_000;
const NAMESPACES_MAX: usize = 10_000;
/// Older records remain only in the nodes' logs.
const AUDIT_RECORDS_MAX: usize = 10_000;
/// A claim reserves its name for this long even if no such resource exists.
const RESERVED_MS: u64 = 10 * 60 * 1000;
/// Expired claims are removed at about one claim in this many.
const SWEEP_EVERY: u64 = 61;

pub(crate) static DEFAULT: LazyLock<Name> = LazyLock::new(default_namespace);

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
pub struct Tenancy {
    /// By hash.
    pub tokens: BTreeMap<String, Token>,
    /// The quota of each namespace. `default` is here only if it has been given one.
    pub namespaces: BTreeMap<Name, Amounts>,
    /// The namespace of each name, and when it was claimed.
    claims: BTreeMap<Kind, BTreeMap<Name, (Name, u64)>>,
    pub audit: VecDeque<AuditRecord>,
}

impl Tenancy {
    pub fn times(&mut self) -> impl Iterator<Item = &mut u64> {
        let claims = self.claims.values_mut().flat_map(BTreeMap::values_mut);
        claims.map(|it| &mut it.1)
    }
}

impl State {
    /// A service selects only VMs of its own namespace.
    pub fn members<'a>(&'a self, service: &'a ServiceSpec) -> impl Iterator<Item = &'a Vm> {
        let namespace = self.namespace_of(Kind::Service, &service.name);
        self.labelled(&service.selector)
            .filter(move |it| self.namespace_of(Kind::Vm, &it.spec.name) == namespace)
    }

    /// Whether one ingress could take requests or the certificate from another namespace's.
    pub(crate) fn shares_host(&self, a: &IngressSpec, b: &IngressSpec) -> bool {
        let covers = |a: &IngressSpec, b: &IngressSpec| {
            a.host_rank(b.host.as_deref().unwrap_or_default()).is_some()
        };
        // A route without a host serves only its own port.
        let is_on_all_ports = self.schema >= 13 && a.host.is_some() && b.host.is_some();
        // Routes from before schema 13 may share a host on two ports, and can still be updated.
        let is_unchanged = self
            .ingresses
            .get(&b.name)
            .is_some_and(|it| (it.port(), &it.host) == (b.port(), &b.host));
        (a.port() == b.port() || is_on_all_ports && !is_unchanged)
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
        for (kind, key) in names {
            let is_foreign = self.namespace_of(*kind, key) != namespace.as_str();
            if is_foreign && (key.qualifier().is_some() || self.is_held(*kind, key, now_ms)) {
                return Err(ResourceError::NameTaken(*kind, key.clone()));
            }
            // A derived key, such as that of a fork's disk, must not give the namespace the same name twice.
            let twin = key
                .qualifier()
                .map_or_else(|| key.qualified(namespace), |_| key.to_local());
            if self.exists(*kind, &twin)
                && !self.exists(*kind, key)
                && self.namespace_of(*kind, &twin) == namespace.as_str()
            {
                return Err(ResourceError::Exists(*kind, twin));
            }
        }
        Ok(())
    }

    pub fn claim(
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
        for (kind, name) in names
            .iter()
            .filter(|it| !self.tenancy.namespaces.is_empty() && it.1.qualifier().is_none())
        {
            self.tenancy
                .claims
                .entry(*kind)
                .or_default()
                .insert(name.clone(), (namespace.clone(), now_ms));
        }
        Ok(())
    }

    pub(crate) fn change_tenancy(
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
        let claimed = self
            .claims()
            .find(|(kind, name, owner)| *owner == namespace && self.exists(*kind, name));
        let scoped = || {
            self.any_resource_in(namespace)
                .filter(|_| self.schema >= 11)
        };
        if let Some((kind, name)) = claimed.map(|it| (it.0, it.1)).or_else(scoped) {
            return Err(ResourceError::InUse(
                Kind::Namespace,
                namespace.clone(),
                kind,
                name.clone(),
            ));
        }
        self.tenancy.namespaces.remove(namespace);
        self.archive.disown(namespace);
        // A new namespace of this name must inherit nothing.
        self.forget_orders_of(namespace);
        self.events
            .retain(|it| it.about.qualifier() != Some(namespace.as_str()));
        self.forget_stale_owners();
        self.tenancy
            .claims
            .values_mut()
            .for_each(|it| it.retain(|_, claim| claim.0 != *namespace));
        self.tenancy
            .tokens
            .retain(|_, it| it.namespace.as_ref() != Some(namespace));
        Ok(())
    }

    pub fn is_held(&self, kind: Kind, name: &Name, now_ms: u64) -> bool {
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

    pub(crate) fn claim_of(&self, kind: Kind, name: &Name) -> Option<&(Name, u64)> {
        self.tenancy.claims.get(&kind)?.get(name)
    }

    fn claims(&self) -> impl Iterator<Item = (Kind, &Name, &Name)> {
        self.tenancy
            .claims
            .iter()
            .flat_map(|(kind, all)| all.iter().map(|(name, claim)| (*kind, name, &claim.0)))
    }
}
