//! Checks a request against the cluster's state before it is proposed. Pure.

use blixard_api::model::{Name, VmSpec};
use blixard_api::requests::SetState;

use crate::ApiError;
use blixard_api::definition::VmDefinition;
use blixard_api::error::Reason;
use orchestrator_state::{Change, Entry, Phase, Refused, State, Wanted, scheduler};

/// Refuses a change of an existing VM that would be accepted and then have no effect.
pub(crate) fn check_change(state: &State, spec: &VmSpec) -> Result<(), ApiError> {
    let Some(vm) = state.vms.get(&spec.name) else {
        return Ok(());
    };
    if vm.wanted == Wanted::Deleted {
        return Err(Refused::Deleted(spec.name.clone()).into());
    }
    let grows = spec.memory_mb > vm.spec.memory_mb || spec.cpus > vm.spec.cpus;
    if grows && vm.wanted != Wanted::Stopped && !scheduler::fits_some_node(state, spec.resources())
    {
        return Err(ApiError::conflict(format!(
            "no node has room for {} vCPUs and {} MiB of memory even when it is empty, so VM `{}` could not start again; see `blixard get nodes`",
            spec.cpus, spec.memory_mb, spec.name
        )));
    }
    let exists = |disk: &Name| vm.made.contains(disk) || vm.created.contains(disk);
    let is_replaced = state.replaced_image(spec).is_some();
    for new in spec
        .disks
        .iter()
        .skip(is_replaced.into())
        .filter(|it| exists(&it.name))
    {
        let Some(old) = vm.spec.disks.iter().find(|it| it.name == new.name) else {
            continue;
        };

        if new.from.is_some() && new.from != old.from {
            if let Some(Err(absent)) = new.image().map(|it| state.find_image(&it)) {
                return Err(ApiError::conflict(absent));
            }
            return Err(ApiError::conflict(format!(
                "disk `{}` already exists, so `from` cannot change; give the new disk another name",
                new.name
            )));
        }
        if new.size_gb < old.size_gb {
            return Err(ApiError::conflict(format!(
                "disk `{}` has {} GiB and cannot shrink; keep that size or raise it",
                new.name, old.size_gb
            )));
        }
    }
    Ok(())
}

/// Refuses secret files that the image would ignore, and a new image that would take a container's data with the old one.
pub(crate) fn check_image(state: &State, definition: &VmDefinition) -> Result<(), String> {
    let VmDefinition { spec, settings } = definition;
    let images = state.resolve_images(spec);
    let image = spec
        .disks
        .first()
        .and_then(|it| state.image(images.get(&it.name)?));
    // An image without parts stands for one that the same apply imports. A missing one has its own error.
    let is_supported = match image {
        Some(image) => image.parts.is_empty() || image.supports_secret_files(),
        None => spec.disks.first().is_some_and(|it| it.image().is_some()),
    };
    if !settings.secret_files.is_empty() && !is_supported {
        return Err("`secret_files` needs an OCI image, a flake or `base`, imported by this version; import the image again, or use `secrets`".to_owned());
    }
    let has_run = state
        .vms
        .get(&spec.name)
        .is_some_and(|it| !it.made.is_empty());
    match state
        .replaced_image(spec)
        .filter(|_| has_run)
        .and_then(|it| settings.unmounted_volume(it.0))
    {
        Some(path) => Err(format!(
            "the data of its VOLUME {path} is on the root disk, which a new image replaces; copy out what you need, and mount a disk there with --disk NAME:SIZE:{path}"
        )),
        None => Ok(()),
    }
}

/// Refuses settings that the VM's image would ignore. Without its mounts, a workload would write to the root disk.
pub(super) fn check_init(
    state: &State,
    spec: &VmSpec,
    settings: &blixard_api::definition::VmSettings,
) -> Result<(), String> {
    let images = state.resolve_images(spec);
    let image = spec
        .disks
        .first()
        .and_then(|it| state.image(images.get(&it.name)?));
    if let Some((image, volumes)) = image.and_then(|it| Some((it, it.flake_volumes()?))) {
        settings.check_for_flake()?;
        // The guest finds its volumes by position, so it would mount one in the place of another.
        let mut disks = spec.disks.iter().skip(1);
        let has_next = |suffix: &&str| {
            let ending = format!("-{suffix}");
            disks
                .next()
                .is_some_and(|it| it.name.as_str().ends_with(&ending))
        };
        if !volumes.iter().all(has_next) {
            return Err(format!(
                "the flake of image `{image}` needs the disks NAME-{} after its own, in that order; change `microvm.volumes` instead",
                volumes.join(", NAME-")
            ));
        }
    }
    match image.filter(|it| it.command_line == "quiet" && settings.needs_current_init()) {
        Some(image) => Err(format!(
            "image `{image}` was built by an earlier version, which has no `mounts`, `args` or `restart`; import it again (for `base`: `blixard image import base builtin:base`), and create the VM from the new version"
        )),
        None => Ok(()),
    }
}

/// Refuses a change that would discard the memory of a suspended VM.
pub(super) fn check_fits_memory(state: &State, definition: &VmDefinition) -> Result<(), ApiError> {
    let VmDefinition { spec, settings } = definition;
    let changes_settings = state
        .vms
        .get(&spec.name)
        .is_some_and(|it| it.memory.is_some() && it.guest.settings != **settings);
    if (changes_settings || state.outgrows_memory(spec)) && !state.changes_live_to(definition) {
        return Err(ApiError::conflict(format!(
            "VM `{}` is suspended, and this change needs a reboot; use `blixard apply --restart`",
            spec.name
        ))
        .because(Reason::VmSuspended));
    }
    Ok(())
}

/// Refuses a desired state that the VM cannot reach from its phase, or not without losing data.
pub(super) fn check_state(state: &State, name: &Name, request: &SetState) -> Result<(), ApiError> {
    let Some(vm) = state.vms.get(name) else {
        return Ok(());
    };
    let is_suspended =
        vm.memory.is_some() && matches!(vm.wanted, Wanted::Suspended | Wanted::Running);
    if let Some(why) = vm
        .guest
        .settings
        .suspend_obstacle()
        .filter(|_| request.wanted == Wanted::Suspended)
    {
        return Err(ApiError::conflict(format!("`{name}`: {why}")));
    }
    let is_rolling_back = state.operations.values().any(|it| matches!(&it.kind, orchestrator_state::OperationKind::Rollback { vm, .. } if vm == name));
    match request.wanted {
        Wanted::Stopped | Wanted::Asleep if is_rolling_back && vm.guest.rollback.is_some() => {
            Err(ApiError::conflict(format!(
                "VM `{name}` is being rolled back, and starts when that is complete; stop it then"
            )))
        }

        // The state machine refuses this too, but only after it has cancelled a pending restart.
        Wanted::Suspended
            if vm.phase != Phase::Running
                && vm.wanted != Wanted::Suspended
                && !(is_suspended && state.schema >= 12) =>
        {
            Err(Refused::NotRunning(name.clone()).into())
        }
        // An idle VM suspends itself, so the user may expect a clean shutdown.
        Wanted::Stopped | Wanted::Asleep if is_suspended && !request.at_once => {
            Err(Refused::Suspended(name.clone()).into())
        }
        _ => Ok(()),
    }
}

/// Applies commands to a private copy of the state.
pub(super) fn simulate(state: &mut State, commands: Vec<impl Into<Change>>) -> super::Result<()> {
    for command in commands.into_iter().map(Into::<Change>::into) {
        if !command.is_supported(state.schema) {
            return Err(orchestrator_cluster::raft::AskError::TooNew.into());
        }
        state.apply_entry(&Entry {
            id: None,
            at_ms: 0,
            command,
        })?;
    }
    Ok(())
}

/// Refuses a VM that no node could run, however empty the cluster were.
pub(super) fn check_platform(
    state: &State,
    spec: &VmSpec,
    settings: &blixard_api::definition::VmSettings,
) -> Result<(), String> {
    let image = spec.disks.first().and_then(|it| it.image());
    let may_have_kernel = image.is_some_and(|it| {
        state
            .find_image(&it)
            .ok()
            .is_none_or(|it| it.parts.contains_key(&blixard_api::image::Part::Kernel))
    });
    if settings.uses_runner_driver() && spec.kernel.is_none() && !may_have_kernel {
        return Err(format!(
            "{} boots only a kernel; use an image that has one, or --kernel",
            settings.vmm()
        ));
    }
    let reasons = state.nodes.iter().map(|(id, node)| {
        Some(format!(
            "{}: {}",
            node.name,
            scheduler::platform_obstacle(state, settings, *id)?
        ))
    });
    match reasons.collect::<Option<Vec<_>>>() {
        Some(reasons) if !reasons.is_empty() => Err(format!(
            "no node can run VM `{}` ({})",
            spec.name,
            reasons.join(". ")
        )),
        _ => Ok(()),
    }
}
