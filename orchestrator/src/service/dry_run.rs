//! Tries a list of resources on a copy of the state, for `blixard apply --dry-run`.

use std::collections::BTreeSet;

use blixard_api::function::SecretValue;
use blixard_api::image::Image;
use blixard_api::requests::Resource;
use blixard_api::storage::VolumeSpec;

use super::{ApiError, Caller, Node, Result, admission, random_token, volumes};
use crate::hypervisor::Hypervisor;
use crate::state::{Assignment, CephChange, Command, Define, Footprint, ImageChange, State};

impl<H: Hypervisor, S> Node<H, S> {
    /// For each resource, why applying them in this order would refuse it.
    pub(crate) async fn dry_run(
        &self,
        caller: &Caller,
        resources: Vec<Resource>,
    ) -> Result<Vec<Option<String>>> {
        let (mut state, mut vms, mut refusals) = (
            Box::new(self.read(State::clone).await?),
            BTreeSet::new(),
            Vec::new(),
        );
        for resource in resources {
            refusals.push(match &resource {
                Resource::Vm(vm) if !vms.insert(vm.spec.name.clone()) => {
                    Some(format!("VM `{}` is defined twice", vm.spec.name))
                }
                _ => Box::pin(self.simulate(&mut state, caller, resource))
                    .await
                    .err()
                    .map(|it| it.1),
            });
        }
        Ok(refusals)
    }

    async fn simulate(&self, state: &mut State, caller: &Caller, resource: Resource) -> Result<()> {
        let footprint = Footprint::of(state, &resource);
        state.claim(
            &caller.check(state, &footprint)?,
            &footprint.defines,
            crate::clock::now_ms(),
        )?;
        let command = match resource {
            Resource::Image(name) => {
                let id: blixard_api::model::Name =
                    random_token()?[..16].parse().map_err(ApiError::internal)?;
                let image = Image {
                    id: id.clone(),
                    name,
                    version: 0,
                    is_ready: false,
                    created_ms: 0,
                    command_line: String::new(),
                    parts: [].into(),
                    firmware: None,
                    origin: None,
                };
                admission::simulate(state, Command::Image(ImageChange::Add(image)))
                    .map_err(ApiError::conflict)?;
                Command::Image(ImageChange::Ready { id })
            }
            Resource::Volume(spec) => return simulate_volume(state, spec),
            Resource::Bucket(spec) => {
                super::ceph::check_bucket(state, &spec)?;
                Command::Ceph(CephChange::PutBucket {
                    spec,
                    secrets: std::array::from_fn(|_| SecretValue(String::new())),
                })
            }
            Resource::Network(spec) => self.survey_host().await?.network_command(state, spec)?,
            Resource::Deployment(spec) => self.deployment_command(spec).await?,
            Resource::Service(spec) => self.service_command(spec).await?,
            Resource::Ingress(spec) => self.ingress_command(spec).await?,
            Resource::Function(spec) => return self.simulate_deploy(state, spec).await,
            Resource::Vm(vm) => {
                admission::check_change(state, &vm.spec).map_err(ApiError::conflict)?;
                self.check_spec(&vm).await?;
                // A changed VM ends up as if it had been created with the new definition.
                state.remove_for_dry_run(&vm.spec.name);
                Command::define(*vm, Define::Create)
            }
            _ => return Err(ApiError::invalid("this kind of resource has no dry run")),
        };
        admission::simulate(state, command).map_err(ApiError::conflict)
    }
}

fn simulate_volume(state: &mut State, spec: VolumeSpec) -> Result<()> {
    if let Some(backing) = super::ceph::choose_backing(state, &spec)? {
        state.ceph.volumes.insert(
            spec.disk.name.clone(),
            Assignment {
                backing,
                ..Assignment::default()
            },
        );
    }
    match state.volume(&spec.disk.name) {
        Ok(_) if spec.disk.from.is_some() => Ok(()),
        Ok(volume) => volumes::check_growth(&volume, spec.disk.size_gb),
        Err(_) => {
            state.check_volume_quota(&spec.disk)?;
            let disk = volumes::resolve_source(state, spec.disk)?;
            state.volumes.insert(disk.name, disk.size_gb);
            Ok(())
        }
    }
}
