//! Named networks, and the choice of their subnets.

use std::net::IpAddr;

use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::network::NetworkStatus;
use blixard_api::requests::Options;
use ipnet::Ipv4Net;
use serde_json::{Value, json};

use super::{Deletion, Host, Localizer, Rules};
use crate::{ApiError, Node, Result};
use orchestrator_network::host;
use orchestrator_state::{Change, Done, NetworkChange, State};
use orchestrator_state::{DEFAULT_POOL, DEFAULT_PREFIX};

/// What a new network has to fit in with on this host.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The host's routes, and the addresses of the nodes and of the hosts that they depend on.
    taken: Vec<Ipv4Net>,
    mtu: u16,
}

impl Rules for kinds::Network {
    const SAMPLE: [&str; 2] = ["{}", r#"{"internal": true}"#];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(state.networks.get(key).map(|it| {
            NetworkStatus {
                name: key.clone(),
                subnet: it.subnet,
                gateway: it.gateway(),
                mtu: it.mtu,
                internal: it.internal,
                vms: it
                    .vms
                    .iter()
                    .map(|(address, vm)| (vm.to_local(), *address))
                    .collect(),
            }
        }))
    }

    fn localize(status: &mut Self::Status, names: &Localizer<'_>) {
        names.name(&mut status.name);
    }

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        let it = state.networks.get(key)?;
        serde_json::from_value(
            json!({"name": key, "subnet": it.subnet, "mtu": it.mtu, "internal": it.internal}),
        )
        .ok()
    }

    fn complete(state: &State, spec: &mut Self::Spec, _: Option<&Value>) {
        let existing = state.networks.get(&spec.name);
        spec.subnet = spec
            .subnet
            .map(|it| it.trunc())
            .or(existing.map(|it| it.subnet));
        spec.mtu = spec.mtu.or(existing.map(|it| it.mtu));
    }

    /// Every node gets a route for the subnet, which would hide any host with such an address.
    fn confine(state: &State, spec: &Self::Spec) -> Result<()> {
        let granted = Vec::from_iter(
            state
                .health
                .settings
                .team_subnets
                .iter()
                .chain([&DEFAULT_POOL]),
        );
        let is_granted = |subnet: Ipv4Net| {
            subnet.prefix_len() >= DEFAULT_PREFIX && granted.iter().any(|it| it.contains(&subnet))
        };
        if spec.subnet.is_none_or(is_granted) || state.networks.contains_key(&spec.name) {
            return Ok(());
        }
        Err(ApiError::forbidden(format!(
            "a team's subnet must be a /20 or smaller in {}; omit --subnet, or ask an admin to grant the range with `blixard cluster settings --team-subnets`",
            Vec::from_iter(granted.iter().map(ToString::to_string)).join(" or ")
        )))
    }

    async fn prepare(node: &Node, _: &mut Self::Spec, host: &mut Host) -> Result<()> {
        host.survey = Survey::of(node).await?;
        Ok(())
    }

    fn changes(state: &State, spec: Self::Spec, host: &Host) -> Result<Vec<Change>> {
        let subnet = match spec.subnet {
            // The state machine accepts it for the same network, and names any other.
            Some(subnet) if state.networks.values().any(|it| it.overlaps(subnet)) => subnet,
            Some(subnet) => host.survey.check(subnet).map(|()| subnet)?,
            None => host
                .survey
                .free_subnet(state, host.random.to_le_bytes()[3])?,
        };
        let mtu = spec.mtu.unwrap_or(host.survey.mtu);
        if !(576..=9000).contains(&mtu) {
            return Err(ApiError::invalid("`mtu` must be 576 to 9000"));
        }
        let vni = ((host.random & 0xff_ffff) as u32).max(1);
        Ok(vec![Change::Network(NetworkChange::Put {
            name: spec.name,
            vni,
            subnet,
            mtu,
            internal: spec.internal,
        })])
    }

    async fn delete(node: &Node, key: Name, _: Deletion, options: &Options) -> Result<Done> {
        node.propose(NetworkChange::Delete { name: key }, options)
            .await
    }
}

impl Survey {
    async fn of(node: &Node) -> Result<Self> {
        host::check_privileges().map_err(ApiError::conflict)?;
        let mut taken: Vec<Ipv4Net> = host::routes()
            .await
            .map_err(ApiError::conflict)?
            .into_iter()
            .map(|(route, _)| route)
            .collect();
        for address in node.cluster.addresses().values() {
            if let Some(IpAddr::V4(address)) = host::resolve(address).await {
                taken.push(address.into());
            }
        }
        taken.extend(host::peers().into_iter().map(Ipv4Net::from));
        let own = host::resolve(node.address.as_deref().unwrap_or_default()).await;
        Ok(Self {
            taken,
            mtu: host::overlay_mtu(own).await.map_err(ApiError::conflict)?,
        })
    }

    /// Starts at a random block, so that concurrent requests and clusters on one host rarely collide.
    fn free_subnet(&self, state: &State, start: u8) -> Result<Ipv4Net> {
        let blocks = DEFAULT_POOL
            .subnets(DEFAULT_PREFIX)
            .map_err(ApiError::internal)?;
        let free = blocks.skip(start.into()).chain(blocks).find(|it| {
            self.check(*it).is_ok() && !state.networks.values().any(|other| other.overlaps(*it))
        });
        free.ok_or_else(|| {
            ApiError::conflict(format!(
                "{DEFAULT_POOL} has no free subnet; choose one with --subnet"
            ))
        })
    }

    fn check(&self, subnet: Ipv4Net) -> Result<()> {
        if !(12..=28).contains(&subnet.prefix_len())
            || !subnet.network().is_private()
            || !subnet.broadcast().is_private()
        {
            return Err(ApiError::invalid(format!(
                "cannot use {subnet}: choose a /12 to /28 in 10.0.0.0/8, 172.16.0.0/12 or 192.168.0.0/16"
            )));
        }
        match self
            .taken
            .iter()
            .find(|it| it.contains(&subnet) || subnet.contains(*it))
        {
            Some(taken) => Err(ApiError::conflict(format!(
                "{subnet} overlaps {taken}, which this node already uses; choose another subnet"
            ))),
            None => Ok(()),
        }
    }
}
