//! `blixard apply`: makes VMs match a TOML file.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};

use blixard_api::model::VmSpec;
use blixard_api::resources::{Done, Wanted};
use clap::Args;
use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::wait::{self, Goal, Wait};
use crate::{Context, Ended, Failure, input, output, vm};

const FILE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// TOML file with one `[[vm]]` table per VM, or `-` for standard input
    #[arg(short, long, alias = "filename", value_name = "FILE")]
    file: PathBuf,
    /// Check the file and show what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Reboot running and suspended VMs whose spec changed, one at a time
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Written {
    #[serde(default)]
    vm: Vec<VmSpec>,
}

/// What is to be done for one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Nothing,
    Create,
    /// For its next start.
    Change,
    /// The change needs a reboot of a running or suspended guest.
    Restart,
}

/// VMs that the file does not name are left alone. A failure of one VM does not stop the others.
pub(crate) async fn run(context: &Context, arguments: &Arguments) -> Ended {
    let specs = load(&arguments.file)
        .map_err(|why| Failure::unusable(format!("{}: {why}", arguments.file.display())))?;
    if specs.is_empty() {
        output::notice("The file has no [[vm]] table, so there is nothing to apply.");
    }
    let refusals: Vec<Option<String>> = match arguments.dry_run {
        true => {
            context
                .ask(Method::POST, "/v1/validate", Some(&json!(specs)))
                .await?
        }
        false => vec![None; specs.len()],
    };
    let mut results = Vec::new();
    let mut failed = 0;
    for (spec, refusal) in specs.iter().zip(refusals) {
        let name = &spec.name;
        let (way, changes) = look(context, spec).await?;
        let is_left = way == Way::Restart && !arguments.restart;
        if !context.json {
            let what = match (changes.is_empty(), is_left) {
                (true, _) => "unchanged".to_owned(),
                (false, true) => format!("{} (needs a reboot: add --restart)", changes.join(", ")),
                (false, false) => changes.join(", "),
            };
            output::line(&format!("{name}: {what}"));
        }
        let error = match arguments.dry_run || is_left {
            true => refusal,
            false => make(context, spec, way, arguments.wait)
                .await
                .err()
                .map(|it| it.message),
        };
        failed += usize::from(error.is_some() || is_left && !arguments.dry_run);
        if let Some(error) = &error {
            output::notice(&format!("{name}: {error}"));
        }
        results.push(json!({"name": name, "changes": changes, "is_left": is_left, "error": error}));
    }
    if context.json {
        output::json(&results);
    }
    let outcome = if arguments.dry_run {
        "would be refused"
    } else {
        "do not match the file"
    };
    match failed {
        0 => Ok(()),
        _ => Err(Failure::refused(format!(
            "{failed} of {} VMs {outcome}",
            specs.len()
        ))),
    }
}

/// Reads the file. Kernel and initrd paths are relative to its directory.
fn load(file: &Path) -> Result<Vec<VmSpec>, String> {
    let source: Box<dyn Read> = match file == Path::new("-") {
        true => Box::new(std::io::stdin()),
        false => Box::new(std::fs::File::open(file).map_err(|error| error.to_string())?),
    };
    let text = std::io::read_to_string(source.take(FILE_BYTES_MAX + 1))
        .map_err(|error| format!("{error}; the file must be UTF-8 text"))?;
    if text.len() as u64 > FILE_BYTES_MAX {
        return Err("the file is larger than 16 MiB; split it".to_owned());
    }
    let Written { vm: mut specs } = toml::from_str(&text).map_err(|error| error.to_string())?;
    let mut names = BTreeSet::new();
    for spec in &mut specs {
        if !names.insert(spec.name.clone()) {
            return Err(format!(
                "VM `{}` is defined twice; remove or rename one definition",
                spec.name
            ));
        }
        for path in [&mut spec.kernel, &mut spec.initrd].into_iter().flatten() {
            *path = input::resolve(file.parent().unwrap_or(file), path)?;
        }
    }
    Ok(specs)
}

/// Decides what to do for one VM, and lists the changes.
async fn look(context: &Context, spec: &VmSpec) -> Result<(Way, Vec<String>), Failure> {
    let vm = match vm::look(context, &spec.name, None).await {
        Ok(vm) => vm,
        Err(error) if error.is_absent() => return Ok((Way::Create, vec!["new".to_owned()])),
        Err(error) => return Err(error.into()),
    };
    let document = |spec: &VmSpec| serde_json::to_value(spec).expect("a document");
    let changes = differences(&document(&vm.spec), &document(spec));
    let way = match (changes.is_empty(), vm.node) {
        (true, _) => Way::Nothing,
        (false, Some(_)) => Way::Restart,
        (false, None) if vm.wanted == Wanted::Suspended && !vm.spec.boots_like(spec) => {
            Way::Restart
        }
        (false, None) => Way::Change,
    };
    Ok((way, changes))
}

async fn make(context: &Context, spec: &VmSpec, way: Way, wait: Wait) -> Ended {
    let name = &spec.name;
    let goal = match way {
        Way::Nothing => return Ok(()),
        Way::Change => {
            context
                .change::<Done>(Method::PUT, &format!("/v1/vms/{name}"), json!(spec))
                .await?;
            return Ok(());
        }
        Way::Create => {
            context
                .change::<Done>(Method::POST, "/v1/vms", json!(spec))
                .await?;
            Goal::State(Wanted::Running)
        }
        // One request for stop, change and start, so that an interrupted client leaves nothing half done.
        Way::Restart => vm::restart(context, name, json!({"next": spec}), wait).await?,
    };
    if !wait.no_wait
        && wait::until(context, name, goal, wait)
            .await?
            .is_none_or(|vm| vm.spec != *spec)
    {
        return Err(Failure::refused(format!(
            "the VM runs with a different spec; see `blixard events --of {name}`"
        )));
    }
    if !wait.no_wait && goal == Goal::State(Wanted::Running) {
        vm::warn_of_reused_disks(context, name).await;
    }
    Ok(())
}

/// Fields that are not the same, as `cpus: 1 -> 2`.
fn differences(old: &Value, new: &Value) -> Vec<String> {
    let fields = |value: &Value| {
        let fields = value.as_object().into_iter().flatten();
        fields.map(|(name, _)| name.clone()).collect::<Vec<_>>()
    };
    let mut names = [fields(old), fields(new)].concat();
    names.sort();
    names.dedup();
    let changed = names
        .iter()
        .filter(|name| old[name.as_str()] != new[name.as_str()]);
    let text = changed.map(|name| format!("{name}: {} -> {}", old[name], new[name]));
    text.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_changes_is_said_field_by_field() {
        let old = json!({"cpus": 1, "name": "a", "kernel": "/k"});
        let new = json!({"cpus": 2, "name": "a"});
        let expected = ["cpus: 1 -> 2", "kernel: \"/k\" -> null"];
        assert_eq!(differences(&old, &new), expected);
        assert!(differences(&old, &old).is_empty());
    }

    #[test]
    fn a_file_has_a_table_for_each_machine() {
        let text =
            "[[vm]]\nname = \"a\"\nkernel = \"/k\"\n[[vm]]\nname = \"b\"\ndisks = [{name = \"b\"}]";
        let written: Written = toml::from_str(text).expect("two machines");
        assert_eq!(written.vm.len(), 2);
        assert!(toml::from_str::<Written>("[[mv]]\nname = \"a\"").is_err());
    }
}
