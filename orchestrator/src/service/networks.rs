//! Creates, lists and deletes named networks.

use std::net::{IpAddr, Ipv4Addr};

use blixard_api::model::Name;
use blixard_api::network::{NetworkSpec, NetworkStatus};
use blixard_api::requests::Options;
use ipnet::Ipv4Net;

use super::{ApiError, IfExists, Node, Result, random_token};
use crate::network::host;
use crate::state::{Command, Done, Kind, NetworkChange, State};

const DEFAULT_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 208, 0, 0), 12);
const DEFAULT_PREFIX: u8 = 20;

/// What a new network has to fit in with on this host.
pub(super) struct Survey {
    /// The host's routes and the nodes' addresses.
    taken: Vec<Ipv4Net>,
    mtu: u16,
}

impl<H, S> Node<H, S> {
    pub(crate) async fn list_networks(&self) -> Result<Vec<NetworkStatus>> {
        self.read(|state| {
            let statuses = state.networks.iter().map(|(name, it)| NetworkStatus {
                name: name.clone(),
                subnet: it.subnet,
                gateway: it.gateway(),
                mtu: it.mtu,
                internal: it.internal,
                vms: it
                    .vms
                    .iter()
                    .map(|(address, vm)| (vm.clone(), *address))
                    .collect(),
            });
            statuses.collect()
        })
        .await
    }

    pub(crate) async fn put_network(
        &self,
        spec: NetworkSpec,
        if_exists: IfExists,
        options: &Options,
    ) -> Result<Done> {
        self.admit(options, |state| {
            if_exists.check(
                state.networks.contains_key(&spec.name),
                Kind::Network,
                &spec.name,
            )
        })
        .await?;
        let survey = self.survey_host().await?;
        self.propose(
            self.cluster
                .known()
                .look(|state| survey.network_command(state, spec))?,
            options,
        )
        .await
    }

    pub(crate) async fn delete_network(&self, name: Name, options: &Options) -> Result<Done> {
        self.propose(Command::Network(NetworkChange::Delete { name }), options)
            .await
    }

    pub(super) async fn survey_host(&self) -> Result<Survey> {
        host::check_privileges().map_err(ApiError::conflict)?;
        let mut taken: Vec<Ipv4Net> = host::routes()
            .await
            .map_err(ApiError::conflict)?
            .into_iter()
            .map(|(route, _)| route)
            .collect();
        for address in self.cluster.addresses().values() {
            if let Some(IpAddr::V4(address)) = host::resolve(address).await {
                taken.push(address.into());
            }
        }
        let own = host::resolve(self.address.as_deref().unwrap_or_default()).await;
        Ok(Survey {
            taken,
            mtu: host::overlay_mtu(own).await.map_err(ApiError::conflict)?,
        })
    }
}

impl Survey {
    pub(super) fn network_command(&self, state: &State, spec: NetworkSpec) -> Result<Command> {
        let existing = state.networks.get(&spec.name);
        let subnet = match spec
            .subnet
            .map(|it| it.trunc())
            .or(existing.map(|it| it.subnet))
        {
            // The state machine accepts it for the same network, and names any other.
            Some(subnet) if state.networks.values().any(|it| it.overlaps(subnet)) => subnet,
            Some(subnet) => self.check(subnet).map(|()| subnet)?,
            None => self.free_subnet(state)?,
        };
        let mtu = spec.mtu.or(existing.map(|it| it.mtu)).unwrap_or(self.mtu);
        if !(576..=9000).contains(&mtu) {
            return Err(ApiError::invalid("`mtu` must be 576 to 9000"));
        }
        let vni = u32::from_str_radix(&random_token()?[..6], 16)
            .map_err(ApiError::internal)?
            .max(1);
        Ok(Command::Network(NetworkChange::Put {
            name: spec.name,
            vni,
            subnet,
            mtu,
            internal: spec.internal,
        }))
    }

    /// Starts at a random block, so that concurrent requests and clusters on one host rarely collide.
    fn free_subnet(&self, state: &State) -> Result<Ipv4Net> {
        let blocks = DEFAULT_POOL
            .subnets(DEFAULT_PREFIX)
            .map_err(ApiError::internal)?;
        let start = usize::from_str_radix(&random_token()?[..2], 16).map_err(ApiError::internal)?;
        let free = blocks.skip(start).chain(blocks).find(|it| {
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
