//! Keeps one team from using up a limit of the whole cluster. Pure.
//!
//! A namespace other than `default` may have half of what the other namespaces leave.

use std::ops::Bound;

use blixard_api::definition::VmDefinition;
use blixard_api::model::Name;
use blixard_api::namespace::DEFAULT;

use crate::resources::{deployments, functions, images, networks, services};
use crate::{
    CephChange, Change, DeploymentChange, FunctionChange, ImageChange, Kind, NetworkChange,
    ResourceError, RouteChange, State,
};

/// The node ports that teams can choose from.
const PORTS_MAX: usize = 32_768 - 1024;

impl State {
    pub(crate) fn check_shares(&self, command: &Change) -> Result<(), ResourceError> {
        let (kind, key, limit) = match command {
            Change::Network(NetworkChange::Put { name, .. }) => {
                (Kind::Network, name, networks::NETWORKS_MAX)
            }
            Change::Route(RouteChange::PutService(it)) => {
                (Kind::Service, &it.name, services::ROUTES_MAX)
            }
            Change::Function(FunctionChange::Begin { name, .. }) => {
                (Kind::Function, name, functions::FUNCTIONS_MAX)
            }
            Change::Function(FunctionChange::Secret {
                name,
                value: Some(_),
            }) => (Kind::Secret, name, functions::SECRETS_MAX),
            Change::Deployment(DeploymentChange::Put(it)) => {
                (Kind::Deployment, &it.name, deployments::DEPLOYMENTS_MAX)
            }
            Change::Ceph(CephChange::PutBucket { spec, .. }) => {
                let mut secrets = spec.secrets().into_iter().flatten();
                return secrets
                    .try_for_each(|it| self.check_new(Kind::Secret, &it, functions::SECRETS_MAX));
            }
            Change::Image(ImageChange::Add(image)) => {
                let versions = self.images().map(|it| &it.name);
                return self.check_share(
                    (Kind::Image, &image.name),
                    versions,
                    images::VERSIONS_MAX,
                    "image versions",
                );
            }
            _ => return Ok(()),
        };
        self.check_new(kind, key, limit)
    }

    pub fn check_new(&self, kind: Kind, key: &Name, limit: usize) -> Result<(), ResourceError> {
        match self.contains(kind, key) {
            true => Ok(()),
            false => self.check_share(
                (kind, key),
                self.keys(kind, Bound::Unbounded),
                limit,
                kind.info().plural,
            ),
        }
    }

    pub(crate) fn check_port_share(&self, vm: &VmDefinition) -> Result<(), ResourceError> {
        let (key, tcp, udp) = (
            (Kind::Vm, &vm.spec.name),
            &self.index.ports,
            &self.index.udp_ports,
        );
        // Skip the scan while fewer than half of the ports are in use: no namespace can have reached its limit.
        if !vm.spec.ports.is_empty() && tcp.len() >= PORTS_MAX / 2 {
            self.check_share(key, tcp.values(), PORTS_MAX, "ports")?;
        }
        if !vm.settings.udp_ports.is_empty() && udp.len() >= PORTS_MAX / 2 {
            self.check_share(key, udp.values().map(|it| &it.0), PORTS_MAX, "UDP ports")?;
        }
        Ok(())
    }

    fn check_share<'a>(
        &self,
        (kind, key): (Kind, &Name),
        holders: impl Iterator<Item = &'a Name>,
        limit: usize,
        unit: &str,
    ) -> Result<(), ResourceError> {
        let namespace = self.namespace_of(kind, key);
        if self.schema < 11 || namespace == DEFAULT {
            return Ok(());
        }
        // The namespace may have been deleted since the request was checked.
        self.require(Kind::Namespace, &self.home(kind, key))?;
        let weighted: usize = holders
            .map(|it| 1 + usize::from(self.namespace_of(kind, it) == namespace))
            .sum();
        match weighted < limit {
            true => Ok(()),
            false => Err(ResourceError::OverShare(
                self.home(kind, key),
                limit,
                unit.to_owned(),
            )),
        }
    }
}
