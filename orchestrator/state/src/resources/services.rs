//! Services, ingress routes, and the node ports that they share with VMs. Pure.

use std::num::NonZeroU16;

use blixard_api::definition::Health;
use blixard_api::model::Name;
use blixard_api::network::{IngressSpec, ServiceSpec};
use serde::{Deserialize, Serialize};

use crate::{Kind, Phase, Refused, ResourceError, State, Vm, Wanted};

/// For services, and separately for ingress routes.
pub(crate) const ROUTES_MAX: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteChange {
    PutService(ServiceSpec),
    DeleteService(Name),
    PutIngress(IngressSpec),
    DeleteIngress(Name),
}

/// Where a service's traffic goes, in order of preference.
#[derive(Debug)]
pub enum Endpoints<'a> {
    /// Never empty.
    Ready(Vec<&'a Vm>),
    Starting(&'a Vm),
    Asleep(&'a Vm),
    None,
}

impl<'a> Endpoints<'a> {
    pub fn of(members: impl Iterator<Item = &'a Vm>) -> Self {
        let (ready, others): (Vec<&Vm>, Vec<&Vm>) = members.partition(|it| it.is_ready());
        let is_starting = |vm: &Vm| {
            vm.restarts
                || vm.wanted == Wanted::Running
                    && vm.phase != Phase::Failed
                    && (vm.guest.health != Health::Unhealthy || vm.placement.is_none())
        };
        if !ready.is_empty() {
            Self::Ready(ready)
        } else if let Some(vm) = others.iter().find(|it| is_starting(it)) {
            Self::Starting(vm)
        } else {
            others
                .into_iter()
                .find(|it| it.wakes_on_traffic())
                .map_or(Self::None, Self::Asleep)
        }
    }
}

impl State {
    /// Removes the labels by which a service would select a fork of `source`, and send it the original's traffic.
    pub fn leave_services(&self, source: &Name, labels: &mut blixard_api::model::Labels) {
        let namespace = self.namespace_of(Kind::Vm, source);
        let own = self
            .services
            .values()
            .filter(|it| self.namespace_of(Kind::Service, &it.name) == namespace);
        let selecting = Vec::from_iter(own.filter(|it| {
            it.selector
                .iter()
                .all(|(key, value)| labels.get(key) == Some(value))
        }));
        labels.retain(|key, _| selecting.iter().all(|it| !it.selector.contains_key(key)));
    }

    pub(crate) fn change_route(&mut self, change: &RouteChange, at_ms: u64) -> Result<(), Refused> {
        let missing = |kind, name: &Name| ResourceError::NotFound(kind, name.clone());
        match change {
            RouteChange::PutService(service) => {
                if let Some(port) = service.listen {
                    self.check_port(port, (Kind::Service, &service.name), |kind, name| {
                        kind == Kind::Service && *name == service.name
                    })?;
                }
                if self.services.len() >= ROUTES_MAX && !self.services.contains_key(&service.name) {
                    return Err(ResourceError::TooMany(Kind::Service, ROUTES_MAX).into());
                }
                self.services.insert(service.name.clone(), service.clone());
            }
            RouteChange::DeleteService(name) => {
                if let Some(ingress) = self
                    .ingresses
                    .values()
                    .find(|it| it.service.as_ref() == Some(name))
                {
                    return Err(ResourceError::InUse(
                        Kind::Service,
                        name.clone(),
                        Kind::Ingress,
                        ingress.name.clone(),
                    )
                    .into());
                }
                self.services
                    .remove(name)
                    .ok_or_else(|| missing(Kind::Service, name))?;
            }
            RouteChange::PutIngress(ingress) => {
                if let Some(service) = &ingress.service {
                    self.services
                        .get(service)
                        .ok_or_else(|| missing(Kind::Service, service))?;
                }
                if let Some(target) = &ingress.function {
                    self.function(&target.name)?
                        .resolve(target.qualifier.as_ref(), 0)?;
                }
                self.check_ingress(ingress)?;
                let mut stored = ingress.clone();
                stored.tls = stored.tls.or_else(|| self.obtained_certificate(ingress));
                let replaced = self.ingresses.insert(ingress.name.clone(), stored);
                self.forget_unused_orders(replaced, at_ms);
            }
            RouteChange::DeleteIngress(name) => {
                let removed = self.ingresses.remove(name);
                let removed = removed.ok_or_else(|| missing(Kind::Ingress, name))?;
                self.forget_unused_orders(Some(removed), at_ms);
            }
        }
        Ok(())
    }

    /// Routes can share a port if all or none of them use TLS.
    pub(crate) fn check_ingress(&self, new: &IngressSpec) -> Result<(), Refused> {
        self.check_port(new.port(), (Kind::Ingress, &new.name), |kind, name| {
            kind == Kind::Ingress
                && (*name == new.name || self.ingresses[name].has_tls() == new.has_tls())
        })?;
        let mut others = self.ingresses.values().filter(|it| it.name != new.name);
        if others.clone().any(|it| self.shares_host(it, new)) {
            return Err(ResourceError::HostTaken.into());
        }
        self.check_new(Kind::Ingress, &new.name, ROUTES_MAX)?;
        if others.clone().count() >= ROUTES_MAX {
            return Err(ResourceError::TooMany(Kind::Ingress, ROUTES_MAX).into());
        }
        match others
            .find(|it| (it.port(), &it.host, it.prefix()) == (new.port(), &new.host, new.prefix()))
        {
            Some(other) => Err(ResourceError::RouteTaken(other.name.clone()).into()),
            None => Ok(()),
        }
    }

    /// Fails if the TCP port has an owner that `may_share` does not accept.
    pub(crate) fn check_port(
        &self,
        port: NonZeroU16,
        requester: (Kind, &Name),
        may_share: impl Fn(Kind, &Name) -> bool,
    ) -> Result<(), Refused> {
        self.port_owners(port)
            .find(|(kind, name)| !may_share(*kind, name))
            .map_or(Ok(()), |owner| {
                Err(self.port_conflict(port, requester, owner))
            })
    }

    /// The VM, service or ingresses that listen on a TCP port.
    pub fn port_owners(&self, port: NonZeroU16) -> impl Iterator<Item = (Kind, &Name)> {
        let vm = self.index.ports.get(&port).map(|it| (Kind::Vm, it));
        let services = self
            .services
            .values()
            .filter(move |it| it.listen == Some(port))
            .map(|it| (Kind::Service, &it.name));
        let ingresses = self
            .ingresses
            .values()
            .filter(move |it| it.port() == port)
            .map(|it| (Kind::Ingress, &it.name));
        vm.into_iter().chain(services).chain(ingresses)
    }

    pub(crate) fn port_conflict(
        &self,
        port: NonZeroU16,
        requester: (Kind, &Name),
        owner: (Kind, &Name),
    ) -> Refused {
        match owner {
            _ if !self.may_name(requester, owner) => {
                ResourceError::TakenElsewhere(format!("port {port}")).into()
            }
            (Kind::Vm, vm) => Refused::PortTaken {
                port,
                vm: vm.clone(),
            },
            (kind, name) => ResourceError::PortTaken(port, kind, name.clone()).into(),
        }
    }

    /// The closest route for a request.
    pub fn route(&self, port: NonZeroU16, host: &str, path: &str) -> Option<&IngressSpec> {
        let ranked = self
            .ingresses
            .values()
            .filter(|it| it.port() == port)
            .filter_map(|it| Some((it.rank(host, path)?, it)));
        Some(ranked.max_by_key(|(rank, _)| *rank)?.1)
    }
}
