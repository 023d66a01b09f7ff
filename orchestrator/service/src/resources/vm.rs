//! VMs.

use blixard_api::apply::{Action, Declaration};
use blixard_api::definition::VmDefinition;
use blixard_api::image::FROM_PREFIX;
use blixard_api::kinds;
use blixard_api::model::DiskSpec;
use blixard_api::model::Name;
use blixard_api::requests::Options;
use blixard_api::requests::{Restart, SetState};
use blixard_api::storage::SHARE_PREFIX;
use serde_json::Value;

use super::{Deletion, Diff, Host, Link, Localizer, Rules, Visit, confine_port, names};
use crate::views;
use crate::{ApiError, Node, Result, admission};
use orchestrator_state::{Change, Define, Done, Footprint, Kind, State, Vm, VmChange, Wanted};

impl Rules for kinds::Vm {
    const SAMPLE: [&str; 2] = [
        r#"{"disks": [{"name": "root"}], "secrets": {"A": "target"}}"#,
        r#"{"cpus": 2}"#,
    ];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(state.vms.get(key).map(|it| views::with_workload(state, it)))
    }

    async fn observe(node: &Node, page: &mut [(Name, Self::Status)]) {
        let mut notes = node.cluster.known().look(views::salvage_notes);
        for (key, status) in page {
            status.salvage = notes.remove(key).unwrap_or_default();
        }
    }

    fn localize(status: &mut Self::Status, names: &Localizer<'_>) {
        let (mut definition, vm) = (status.definition(), &mut status.vm);
        names.spec::<Self>(&mut definition);
        names.name(&mut vm.name);
        (vm.spec, vm.settings) = (definition.spec, definition.settings);
        vm.created_disks = vm.created_disks.iter().map(Name::to_local).collect();
        vm.why
            .iter_mut()
            .chain(&mut status.salvage)
            .for_each(|it| names.text(it));
    }

    /// A VM that is rebooting counts with the definition that it is about to get.
    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        let vm = state.vms.get(key)?;
        Some(match &vm.next {
            Some(next) => VmDefinition {
                spec: (**next).clone(),
                settings: vm.guest.next_settings.clone().unwrap_or_default(),
            },
            None => vm.definition(),
        })
    }

    fn references(spec: &mut Self::Spec, visit: Visit<'_>) {
        let written = spec.spec.clone();
        spec.spec
            .disks
            .iter_mut()
            .for_each(|it| visit(Link::Defines, Kind::Volume, &mut it.name));
        spec.follow_renamed_disks(&written);
        visit_uses(spec, visit);
    }

    fn complete(state: &State, spec: &mut Self::Spec, written: Option<&Value>) {
        keep_line_ends(
            written.and(Self::current(state, &spec.spec.name)).as_ref(),
            spec,
        );
        state.pin_image(spec, false);
        let existing = state
            .vms
            .get(&spec.spec.name)
            .map_or(&[][..], |it| &it.spec.disks);
        for disk in &mut spec.spec.disks {
            let Some(old) = existing.iter().find(|it| it.name == disk.name) else {
                continue;
            };
            // The name of the source may lead to another key by now, or to none.
            if source_name(old) == source_name(disk) {
                disk.from.clone_from(&old.from);
            }
            if written.is_some_and(|it| omits_size(it, &disk.name)) {
                disk.size_gb = old.size_gb;
            }
        }
    }

    fn follow_image(state: &State, spec: &mut Self::Spec, declared: &Self::Spec) {
        // Where the declaration has no version, `complete` has put in the source that the VM's disk has.
        let wanted = declared.spec.disks.first().and_then(DiskSpec::image);
        let vm = state.vms.get(&spec.spec.name);
        let current = |root: &Name| {
            let id = vm?.images.get(root)?;
            Some(state.image(id)?.name.clone())
        };
        if wanted.is_some_and(|it| it.version.is_none())
            && let Some(root) = spec.spec.disks.first_mut()
            && let Some(name) = root.image().map(|it| it.name).or(current(&root.name))
        {
            root.from = Some(format!("{FROM_PREFIX}{name}"));
        }
        state.pin_image(spec, true);
    }

    fn validate(state: &State, spec: &Self::Spec) -> Result<()> {
        if spec.settings.autoscale.is_some() {
            return Err(ApiError::invalid(
                "`autoscale` is for a deployment; write [[deployment]], with this VM as its template",
            ));
        }
        admission::check_change(state, &spec.spec)?;
        admission::check_init(state, &spec.spec, &spec.settings).map_err(ApiError::conflict)?;
        admission::check_image(state, spec).map_err(ApiError::conflict)
    }

    fn confine(state: &State, spec: &Self::Spec) -> Result<()> {
        let old = state.vms.get(&spec.spec.name);
        if spec.settings.listen_on.iter().any(|(port, address)| {
            old.and_then(|it| it.guest.settings.listen_on.get(port)) != Some(address)
        }) {
            return Err(ApiError::forbidden(
                "the nodes' own services use their loopback addresses, so only a token for the whole cluster can set `listen_on`",
            ));
        }
        let lists = [
            (&spec.spec.ports, old.map(|it| &it.spec.ports)),
            (
                &spec.settings.udp_ports,
                old.map(|it| &it.guest.settings.udp_ports),
            ),
        ];
        lists.into_iter().try_for_each(|(wanted, held)| {
            let ports = wanted.iter().map(|it| it.listen);
            ports
                .filter(|port| held.into_iter().flatten().all(|it| it.listen != *port))
                .try_for_each(confine_port)
        })
    }

    fn footprint(state: &State, spec: &Self::Spec) -> Footprint {
        Footprint::of_vm(
            state,
            spec,
            state.vms.get(&spec.spec.name).map(Vm::definition).as_ref(),
        )
    }

    fn diff(state: &State, spec: &Self::Spec, _: &Declaration, _: &[Declaration]) -> Diff {
        let (mut diff, replaced) = (
            Diff::of::<Self>(state, spec),
            state.replaced_image(&spec.spec),
        );
        if let Some((old, new)) = replaced {
            let fate = if state.has_trash() {
                "goes to the trash"
            } else {
                "is deleted"
            };
            let label =
                |it: &blixard_api::image::Image| format!("{}:{}", it.name.local(), it.version);
            diff = diff.with(
                Action::Update,
                &format!(
                    "image: {} -> {} (the old root disk {fate})",
                    label(old),
                    label(new)
                ),
            );
        }
        let needs_reboot = |vm: &Vm| {
            vm.placement.is_some()
                || vm.wanted == Wanted::Suspended
                    && (!vm.spec.boots_like(&spec.spec)
                        || vm.guest.settings != *spec.settings
                        || replaced.is_some())
        };
        match diff.action == Action::Update
            && state
                .vms
                .get(&spec.spec.name)
                .is_some_and(|it| !state.changes_live_to(spec) && needs_reboot(it))
        {
            true => Diff {
                action: Action::Restart,
                ..diff
            },
            false => diff,
        }
    }

    async fn prepare(node: &Node, spec: &mut Self::Spec, _: &mut Host) -> Result<()> {
        node.check_runnable(spec).await
    }

    fn changes(state: &State, spec: Self::Spec, _: &Host) -> Result<Vec<Change>> {
        let how = if state.vms.contains_key(&spec.spec.name) {
            Define::Change
        } else {
            Define::Create
        };
        Ok(vec![VmChange::define(spec, how).into()])
    }

    fn simulate(state: &mut State, spec: Self::Spec, host: &Host) -> Result<()> {
        match state.vms.contains_key(&spec.spec.name) {
            true => Ok(state.redefine_for_dry_run(spec)?),
            false => admission::simulate(state, Self::changes(state, spec, host)?),
        }
    }

    async fn put(node: &Node, spec: Self::Spec, action: Action, options: &Options) -> Result<Done> {
        let key = spec.spec.name.clone();
        match action {
            Action::Create => node.create_vm(spec, options).await,
            // One command stops, changes and starts it, so that an interrupted client leaves nothing half done.
            Action::Restart => {
                node.resume_for_reboot(&key).await?;
                node.restart(
                    key,
                    Restart {
                        at_once: false,
                        next: Some(Box::new(spec)),
                    },
                    options,
                )
                .await
            }
            _ => node.update_vm(&key, spec, options).await,
        }
    }

    fn is_deleting(state: &State, key: &Name) -> bool {
        state
            .vms
            .get(key)
            .is_some_and(|it| it.wanted == Wanted::Deleted)
    }

    async fn delete(node: &Node, key: Name, how: Deletion, options: &Options) -> Result<Done> {
        if how.purge && !how.keep_disks {
            return node.purge_vm(key, options).await;
        }
        node.set_state(
            key,
            SetState {
                wanted: Wanted::Deleted,
                at_once: false,
                keep_disks: how.keep_disks,
            },
            options,
        )
        .await
    }
}

pub(super) fn visit_uses(VmDefinition { spec, settings }: &mut VmDefinition, visit: Visit<'_>) {
    spec.disks
        .iter_mut()
        .for_each(|it| names::visit_source(it, visit));
    settings
        .network
        .iter_mut()
        .for_each(|it| visit(Link::Uses, Kind::Network, it));
    settings
        .secrets
        .values_mut()
        .chain(settings.secret_files.values_mut())
        .for_each(|it| visit(Link::Uses, Kind::Secret, it));
    for share in &mut settings.shares {
        names::visit_within(&mut share.source, SHARE_PREFIX, |it| {
            visit(Link::Uses, Kind::Volume, it);
        });
    }
}

/// Earlier versions stored a file's CRLF line ends. That difference alone must not reboot a VM.
pub(super) fn keep_line_ends(old: Option<&VmDefinition>, new: &mut VmDefinition) {
    let stored = old.and_then(|it| it.settings.user_data.as_ref());
    if stored.map(|it| it.replace("\r\n", "\n")) == new.settings.user_data {
        new.settings.user_data = stored.cloned();
    }
}

fn source_name(disk: &DiskSpec) -> Option<String> {
    let mut disk = disk.clone();
    names::visit_source(&mut disk, &mut |_, _, it| *it = it.to_local());
    disk.from
}

fn omits_size(written: &Value, disk: &Name) -> bool {
    let mut disks = written["disks"].as_array().into_iter().flatten();
    !disks.any(|it| it["name"] == disk.local() && it.get("size_gb").is_some())
}
