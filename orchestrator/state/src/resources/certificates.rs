//! The ACME orders of ingress routes. Pure.
//!
//! Any node may propose an order. The state machine accepts one for a certificate at a time, and spaces them out, so a
//! cluster stays within an authority's rate limits whichever nodes crash.

use std::collections::BTreeSet;

use blixard_api::model::Name;
use blixard_api::network::{IngressSpec, Tls};
use serde::{Deserialize, Serialize};

use crate::{Kind, NOTE_CHARS_MAX, Refused, ResourceError, State};

/// The pause after an order, which doubles with each one that brings no certificate. An order ends within it.
const PAUSE_MS_MIN: u64 = 120_000;
const PAUSE_MS_MAX: u64 = 6 * 3_600_000;
/// How long after its last order a host without routes keeps its certificate and its pause.
const UNUSED_MS: u64 = 60 * 24 * 3_600_000;
const UNUSED_MAX: usize = 1000;

/// `id` is a [`State::certificate_id`], and `order` the revision that began the order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CertificateChange {
    Order {
        id: String,
    },
    /// Every node answers TLS-ALPN-01 validations with this key authorization.
    Challenge {
        id: String,
        order: u64,
        authorization: String,
    },
    /// The key is sealed.
    Issued {
        id: String,
        order: u64,
        directory: String,
        tls: Tls,
    },
    Failed {
        id: String,
        order: u64,
        why: String,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateOrder {
    revision: u64,
    started_ms: u64,
    /// The orders since the last certificate.
    attempts: u32,
    pub authorization: Option<String>,
    /// The directory that issued the current certificate.
    pub directory: Option<String>,
    pub error: Option<String>,
    /// The certificate, while no route has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    unused: Option<Tls>,
}

impl CertificateOrder {
    pub fn allows_another(&self, now_ms: u64) -> bool {
        let pause_ms = (PAUSE_MS_MIN << self.attempts.saturating_sub(1).min(10)).min(PAUSE_MS_MAX);
        now_ms.abs_diff(self.started_ms) >= pause_ms
    }
}

impl State {
    /// The `acme` routes of one host share a certificate. Another namespace can use that host on another port, and gets
    /// its own.
    pub fn certificate_id(&self, route: &IngressSpec) -> Option<String> {
        let host = route.host.as_ref().filter(|_| route.acme)?;
        Some(format!(
            "{}/{host}",
            self.namespace_of(Kind::Ingress, &route.name)
        ))
    }

    pub fn certificate_order(&self, route: &IngressSpec) -> Option<&CertificateOrder> {
        self.certificate_orders.get(&self.certificate_id(route)?)
    }

    fn routes_with_certificate(&self, id: &str) -> impl Iterator<Item = &IngressSpec> {
        self.ingresses
            .values()
            .filter(move |it| self.certificate_id(it).as_deref() == Some(id))
    }

    /// The certificate that the cluster already has for a new or changed route.
    pub(crate) fn obtained_certificate(&self, route: &IngressSpec) -> Option<Tls> {
        let id = self.certificate_id(route)?;
        let in_use = self
            .routes_with_certificate(&id)
            .find_map(|it| it.tls.clone());
        in_use.or_else(|| self.certificate_orders.get(&id)?.unused.clone())
    }

    /// Whether another namespace has ordered a certificate for the same host.
    pub fn is_contested_certificate(&self, id: &str) -> bool {
        let host = |id: &str| id.split_once('/').map(|(_, host)| host.to_owned());
        self.certificate_orders
            .keys()
            .any(|other| other != id && host(other) == host(id))
    }

    /// Call this after a route has changed, with its earlier form.
    pub(crate) fn forget_unused_orders(&mut self, replaced: Option<IngressSpec>, at_ms: u64) {
        let used = BTreeSet::from_iter(
            self.ingresses
                .values()
                .filter_map(|it| self.certificate_id(it)),
        );
        if let Some(route) = replaced
            && let Some(id) = self.certificate_id(&route)
            && let Some(order) = self.certificate_orders.get_mut(&id)
        {
            order.unused = route.tls;
        }
        let mut unused = BTreeSet::new();
        for (id, order) in &mut self.certificate_orders {
            if used.contains(id) {
                order.unused = None;
            } else if self.schema >= 13 && at_ms < order.started_ms + UNUSED_MS {
                unused.insert((order.started_ms, id.clone()));
            }
        }
        let kept = BTreeSet::from_iter(unused.into_iter().rev().take(UNUSED_MAX).map(|(_, id)| id));
        self.certificate_orders
            .retain(|id, _| used.contains(id) || kept.contains(id));
    }

    /// A later namespace of the same name must not get its certificates.
    pub(crate) fn forget_orders_of(&mut self, namespace: &Name) {
        let prefix = format!("{namespace}/");
        self.certificate_orders
            .retain(|id, _| !id.starts_with(&prefix));
    }

    pub(crate) fn change_certificate(
        &mut self,
        change: &CertificateChange,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let (CertificateChange::Order { id }
        | CertificateChange::Challenge { id, .. }
        | CertificateChange::Issued { id, .. }
        | CertificateChange::Failed { id, .. }) = change;
        let routes = Vec::from_iter(self.routes_with_certificate(id).map(|it| it.name.clone()));
        let first = routes.first().ok_or(ResourceError::Outdated)?;
        let mut it = self.certificate_orders.get(id).cloned().unwrap_or_default();
        it.authorization = None;
        match change {
            CertificateChange::Order { .. } if it.revision == 0 || it.allows_another(at_ms) => {
                (it.revision, it.started_ms) = (self.revision, at_ms);
                it.attempts = it.attempts.saturating_add(1);
            }
            CertificateChange::Challenge {
                order,
                authorization,
                ..
            } if *order == it.revision => {
                it.authorization = Some(authorization.clone());
            }
            CertificateChange::Issued {
                order,
                directory,
                tls,
                ..
            } if *order == it.revision => {
                (it.attempts, it.error, it.directory) = (0, None, Some(directory.clone()));
                for route in self
                    .ingresses
                    .values_mut()
                    .filter(|it| routes.contains(&it.name))
                {
                    route.tls = Some(tls.clone());
                }
                self.event(first, at_ms, "obtained a certificate".to_owned());
            }
            CertificateChange::Failed { order, why, .. } if *order == it.revision => {
                it.error = Some(why.chars().take(NOTE_CHARS_MAX).collect());
            }
            _ => return Err(ResourceError::Outdated.into()),
        }
        self.certificate_orders.insert(id.clone(), it);
        Ok(())
    }
}
