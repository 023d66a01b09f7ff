//! Fits a saved VM into the cluster as it is now, where its network, secrets or ports may be gone or taken. Pure.

use blixard_api::definition::VmDefinition;
use blixard_api::model::Name;
use serde::{Deserialize, Serialize};

use super::SavedVm;
use crate::{Change, DEFAULT_POOL, DEFAULT_PREFIX, Kind, NetworkChange, Refused, State, Vm};

/// Attempts to find a free name for a disk.
const NAMES_MAX: u32 = 1000;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Surroundings {
    /// Creates the VM's deleted network again. Any other network could give the guest access that it did not have.
    pub(super) network: Option<NetworkChange>,
    /// How the VM differs from the saved one.
    pub notes: Vec<String>,
}

impl Surroundings {
    pub(super) fn adapt(
        &mut self,
        state: &State,
        namespace: &Name,
        vm: &mut VmDefinition,
        saved: &SavedVm,
    ) {
        // Another namespace may have the name by now.
        let exists =
            |kind, key: &Name| state.exists(kind, key) && state.is_visible(namespace, kind, key);
        let (VmDefinition { spec, settings }, notes) = (vm, &mut self.notes);
        let mut keep = |is_usable: bool, what: String| {
            notes.extend((!is_usable).then(|| format!("{what}, and is left out")));
            is_usable
        };
        for secrets in [&mut settings.secrets, &mut settings.secret_files] {
            secrets.retain(|_, it| {
                keep(
                    exists(Kind::Secret, it),
                    format!("secret `{}` no longer exists", it.local()),
                )
            });
        }
        settings.shares.retain(|it| {
            keep(
                it.volume().is_none_or(|it| exists(Kind::Volume, &it)),
                format!("the volume shared at {} no longer exists", it.target),
            )
        });
        if !state.vms.contains_key(&spec.name) {
            spec.ports.retain(|it| {
                keep(
                    state.port_owners(it.listen).next().is_none(),
                    format!("port {} is in use", it.listen),
                )
            });
            settings.udp_ports.retain(|it| {
                keep(
                    !state.udp_ports().contains_key(&it.listen),
                    format!("UDP port {} is in use", it.listen),
                )
            });
        }
        self.network = saved.network.clone().filter(|_| {
            settings
                .network
                .as_ref()
                .is_some_and(|it| !state.exists(Kind::Network, it))
        });
        if let Some(NetworkChange::Put { name, subnet, .. }) = &mut self.network {
            let mut candidates = std::iter::once(*subnet)
                .chain(DEFAULT_POOL.subnets(DEFAULT_PREFIX).into_iter().flatten());
            *subnet = candidates
                .find(|it| state.networks.values().all(|other| !other.overlaps(*it)))
                .unwrap_or(*subnet);
            notes.push(format!(
                "network `{}` was deleted, and is created again as {subnet}",
                name.local()
            ));
        }
    }

    /// Call this just before the VM gets its definition.
    pub(super) fn prepare(&self, state: &mut State, vm: &Name, at_ms: u64) -> Result<(), Refused> {
        if let Some(change @ NetworkChange::Put { name, .. }) = &self.network
            && !state.exists(Kind::Network, name)
        {
            state.claim(
                &state.home(Kind::Vm, vm),
                &[(Kind::Network, name.clone())],
                at_ms,
            )?;
            state.change(&Change::Network(change.clone()), at_ms)?;
        }
        self.notes
            .iter()
            .for_each(|it| state.event(vm, at_ms, it.clone()));
        Ok(())
    }
}

impl State {
    pub(super) fn save_network(&self, vm: &Vm) -> Option<NetworkChange> {
        let name = vm
            .guest
            .settings
            .network
            .clone()
            .filter(|_| self.schema >= 12)?;
        let it = self.networks.get(&name)?;
        Some(NetworkChange::Put {
            name,
            vni: it.vni,
            subnet: it.subnet,
            mtu: it.mtu,
            internal: it.internal,
        })
    }

    /// A name for a VM's copy of `disk`.
    pub(super) fn free_disk_name(
        &self,
        vm: &Name,
        disk: &Name,
        is_planned: impl Fn(&Name) -> bool,
    ) -> Result<Name, String> {
        let home = self.home(Kind::Vm, vm);
        let names = (2..NAMES_MAX).filter_map(|number| {
            format!(
                "{}-{number}",
                format!("{:.24}", disk.local()).trim_end_matches('-')
            )
            .parse()
            .ok()
        });
        names
            .map(|it| self.key_for(Some(&home), Kind::Volume, &it, self.latest_ms))
            .find(|it| {
                !self.exists(Kind::Volume, it)
                    && !self.volume_locks.contains_key(it)
                    && !is_planned(it)
            })
            .ok_or_else(|| {
                format!(
                    "there is no free name for a copy of disk `{disk}`; delete some of its copies"
                )
            })
    }
}
