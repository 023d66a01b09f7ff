//! Checks a request against the cluster's state before it is proposed. Pure.

use std::collections::BTreeSet;

use crate::model::VmSpec;
use crate::state::{Command, Refused, Request, State, Wanted};

/// Refuses a change of an existing VM that would be accepted and then have no effect.
pub(super) fn check_change(state: &State, spec: &VmSpec) -> Result<(), String> {
    let Some(vm) = state.vms.get(&spec.name) else {
        return Ok(());
    };
    if vm.wanted == Wanted::Deleted {
        return Err(Refused::Deleted(spec.name.clone()).to_string());
    }
    for new in spec.disks.iter().filter(|it| vm.made.contains(&it.name)) {
        let Some(old) = vm.spec.disks.iter().find(|it| it.name == new.name) else {
            continue;
        };
        if new.from.is_some() && new.from != old.from {
            return Err(format!(
                "disk `{}` already exists, so `from` cannot change; give the new disk another name",
                new.name
            ));
        }
        if new.size_gb < old.size_gb {
            return Err(format!(
                "disk `{}` has {} GiB and cannot shrink; keep that size or raise it",
                new.name, old.size_gb
            ));
        }
    }
    Ok(())
}

/// For each spec, the reason why applying the specs in this order would be refused.
pub(super) fn dry_run(mut state: State, specs: &[VmSpec]) -> Vec<Option<String>> {
    let mut names = BTreeSet::new();
    let mut check = |spec: &VmSpec| {
        if !names.insert(spec.name.clone()) {
            return Err(format!("VM `{}` is defined twice", spec.name));
        }
        check_change(&state, spec)?;
        // A changed VM ends up as if it had been created with the new spec.
        state.remove_for_dry_run(&spec.name);
        let command = Command::Create { spec: spec.clone() };
        if command.schema() > state.schema {
            return Err(crate::raft::AskError::TooNew.to_string());
        }
        let outcome = state.apply(&Request {
            id: None,
            at_ms: 0,
            command,
        });
        outcome.map_err(|error| error.to_string())
    };
    specs.iter().map(|spec| check(spec).err()).collect()
}
