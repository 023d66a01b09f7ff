//! Volumes. The disks of VMs are listed as volumes too.

use blixard_api::apply::{Action, Declaration};
use blixard_api::kinds;
use blixard_api::model::DiskSpec;
use blixard_api::model::Name;
use blixard_api::requests::Options;
use blixard_api::storage::{Backing, Class, VolumeSpec};
use serde_json::Value;

use super::{Deletion, Diff, Host, Localizer, Rules, Visit, names};
use crate::actions::ceph::choose_backing;
use crate::actions::volumes::{check_growth, resolve_source};
use crate::{Node, Result, admission};
use orchestrator_state::{
    Access, Change, Done, Footprint, Kind, State, VolumeChange, VolumeOutcome,
};

impl Rules for kinds::Volume {
    const SAMPLE: [&str; 2] = [r#"{"size_gb": 1}"#, r#"{"size_gb": 2}"#];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(state.volume(key).map(|it| {
            let mut details = Self::Status::from(it);
            details.export = Some(state.export(key))
                .filter(|it| it != key)
                .map(String::from);
            details
        }))
    }

    fn localize(details: &mut Self::Status, names: &Localizer<'_>) {
        let status = &mut details.status;
        status
            .vm
            .iter_mut()
            .chain([&mut status.name])
            .for_each(|it| names.name(it));
    }

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        let it = state.volume(key).ok()?;
        Some(VolumeSpec {
            disk: DiskSpec {
                name: it.name,
                size_gb: it.size_gb,
                from: None,
                limits: None,
            },
            class: Some(it.class),
            pool: it.pool,
        })
    }

    fn references(spec: &mut Self::Spec, visit: Visit<'_>) {
        names::visit_source(&mut spec.disk, visit);
    }

    /// A fork is at least as large as its source, whatever its declaration says.
    fn complete(state: &State, spec: &mut Self::Spec, _: Option<&Value>) {
        if let Ok(volume) = state.volume(&spec.disk.name)
            && spec.disk.from.is_some()
        {
            spec.disk.size_gb = spec.disk.size_gb.max(volume.size_gb);
        }
    }

    fn validate(state: &State, spec: &Self::Spec) -> Result<()> {
        choose_backing(state, spec)?;
        match state.volume(&spec.disk.name) {
            Ok(volume) if volume.is_deleted_with_vm => Ok(()),
            Ok(volume) => check_growth(&volume, spec.disk.size_gb),
            Err(_) => resolve_source(state, spec.disk.clone()).map(drop),
        }
    }

    fn footprint(state: &State, spec: &Self::Spec) -> Footprint {
        Footprint::default().with_disk(state, &spec.disk)
    }

    fn backing(state: &State, spec: &Self::Spec) -> Backing {
        choose_backing(state, spec)
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    fn diff(state: &State, spec: &Self::Spec, _: &Declaration, all: &[Declaration]) -> Diff {
        let Ok(volume) = state.volume(&spec.disk.name) else {
            return Diff::of::<Self>(state, spec);
        };
        // The source and the limits matter only at creation.
        let disk = DiskSpec {
            from: None,
            limits: None,
            ..spec.disk.clone()
        };
        // `replicated` alone is another class than `durable`, which has a pool.
        let keeps_pool = spec
            .class
            .is_none_or(|it| it == Class::Rbd && it == volume.class);
        let diff = Diff::of::<Self>(
            state,
            &VolumeSpec {
                disk,
                class: spec.class.or(Some(volume.class)),
                pool: spec.pool.clone().or(volume.pool.filter(|_| keeps_pool)),
            },
        );
        let grows_it = |it: &Declaration| {
            let mut disks = it.spec["disks"].as_array().into_iter().flatten();
            it.kind == Kind::Vm.info().name
                && Some(it.name()) == volume.vm.as_ref().map(Name::local)
                && disks.any(|it| {
                    it["name"] == volume.name.local() && it["size_gb"] == spec.disk.size_gb
                })
        };
        if volume.is_deleted_with_vm {
            diff.with(Action::Update, "is_deleted_with_vm: true -> false")
        } else if diff.action == Action::Update && all.iter().any(grows_it) {
            Diff {
                action: Action::None,
                ..diff
            }
        } else {
            diff
        }
    }

    fn changes(state: &State, spec: Self::Spec, host: &Host) -> Result<Vec<Change>> {
        let (name, token) = (spec.disk.name.clone(), host.random.to_string());
        state.check_volume_quota(&spec.disk)?;
        if state.owner(&name).is_some() {
            return Ok(vec![Change::Volume(VolumeChange::Keep { name })]);
        }
        let outcome = VolumeOutcome::Exists {
            size_gb: state.new_disk_gb(&spec.disk),
        };
        let lock = VolumeChange::Lock {
            name: name.clone(),
            node: host.node,
            token: token.clone(),
            access: Access::Detached,
        };
        Ok(vec![
            Change::Volume(lock),
            Change::Volume(VolumeChange::Unlock {
                name,
                token,
                outcome,
            }),
        ])
    }

    fn simulate(state: &mut State, spec: Self::Spec, host: &Host) -> Result<()> {
        let assignment =
            choose_backing(state, &spec)?.map(|it| (spec.disk.name.clone(), it.into()));
        admission::simulate(state, Self::changes(state, spec, host)?)?;
        state.ceph.volumes.extend(assignment);
        Ok(())
    }

    async fn put(node: &Node, spec: Self::Spec, _: Action, options: &Options) -> Result<Done> {
        node.put_volume(spec, options).await
    }

    async fn delete(node: &Node, key: Name, how: Deletion, options: &Options) -> Result<Done> {
        node.delete_volume(key, how.purge, options).await
    }
}
