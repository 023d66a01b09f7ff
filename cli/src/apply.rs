//! `blixard apply`: makes the cluster's resources match a TOML file.

mod file;

use std::collections::BTreeSet;
use std::path::PathBuf;

use blixard_api::definition::VmDefinition;
use blixard_api::image::Image;
use blixard_api::model::Name;
use blixard_api::resources::{Done, Wanted};
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use crate::deployment::{self, DEPLOYMENT};
use crate::image::{base, import};
use crate::resource::{BUCKET, FUNCTION, INGRESS, Kind, NETWORK, SERVICE, VOLUME};
use crate::wait::{self, Goal, Wait};
use crate::{Context, Ended, Failure, output, vm};
use file::Item;

/// These fields are long or may hold secrets, so a change does not show their values.
const HIDDEN: [&str; 4] = ["env", "ssh_keys", "tls", "user_data"];

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// TOML or Nix file with a table such as `[[vm]]` for each resource, a directory of such files, or `-` for standard input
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

pub(crate) async fn run(context: &Context, arguments: &Arguments) -> Ended {
    reconcile(context, arguments).await.map(drop)
}

pub(crate) async fn diff(context: &Context, file: PathBuf) -> Ended {
    let arguments = Arguments {
        file,
        dry_run: true,
        restart: false,
        wait: Wait {
            no_wait: true,
            timeout: 0,
        },
    };
    Failure::unless_zero(reconcile(context, &arguments).await?.into())
}

/// Returns whether anything differed. Resources that the file does not name are left alone. After a failure, only the VMs
/// that need that resource are skipped.
async fn reconcile(context: &Context, arguments: &Arguments) -> Result<bool, Failure> {
    let items = load(context, arguments).await?;
    let refusals: Vec<Option<String>> = match arguments.dry_run {
        true => {
            context
                .ask(
                    Method::POST,
                    "/v1/dry-run",
                    Some(&json!(items.iter().map(Item::resource).collect::<Vec<_>>())),
                )
                .await?
        }
        false => vec![None; items.len()],
    };
    let (mut results, mut failed) = (Vec::new(), BTreeSet::new());
    for (item, refusal) in items.iter().zip(refusals) {
        let (kind, name) = item.kind_and_name();
        let label = if kind == "VM" {
            name.to_string()
        } else {
            format!("{kind} {name}")
        };
        let (way, changes) = Box::pin(compare(context, item, &items)).await?;
        let is_left = way == Way::Restart && !arguments.restart;
        if !context.json {
            let what = match (changes.is_empty(), is_left) {
                (true, _) => "unchanged".to_owned(),
                (false, true) => format!("{} (needs a reboot: add --restart)", changes.join(", ")),
                (false, false) => changes.join(", "),
            };
            output::line(&format!("{label}: {what}"));
        }
        let error = match failed.iter().find(|it| needs(item, it)) {
            _ if arguments.dry_run || is_left || way == Way::Nothing => refusal,
            Some((kind, name)) => Some(format!("skipped, because {kind} `{name}` failed")),
            None => Box::pin(write(context, item, way, arguments.wait))
                .await
                .err()
                .map(|it| it.message),
        };
        if error.is_some() || is_left && !arguments.dry_run {
            failed.insert((kind, name));
        }
        if let Some(error) = &error {
            output::notice(&format!("{label}: {error}"));
        }
        results.push(json!({"kind": kind.to_lowercase(), "name": name, "changes": changes, "is_left": is_left, "error": error}));
    }
    if context.json {
        output::json(&results);
    }
    let outcome = if arguments.dry_run {
        "would be refused"
    } else {
        "do not match the file"
    };
    match failed.len() {
        0 => Ok(results.iter().any(|it| it["changes"] != json!([]))),
        count => Err(Failure::refused(format!(
            "{count} of {} resources {outcome}",
            items.len()
        ))),
    }
}

/// The file's resources, and the `base` image if a VM needs it.
async fn load(context: &Context, arguments: &Arguments) -> Result<Vec<Item>, Failure> {
    let mut items = file::load(&arguments.file)
        .map_err(|why| Failure::unusable(format!("{}: {why}", arguments.file.display())))?;
    if items.is_empty() {
        output::notice(
            "The file has no [[vm]] table or other resource, so there is nothing to apply.",
        );
    }
    let image: blixard_api::image::ImageRef = "base".parse().expect("a valid name");
    let key = ("image", &image.name);
    if items.iter().any(|it| needs(it, &key))
        && items.iter().all(|it| it.kind_and_name() != key)
        && base::is_needed(context, &image).await?
    {
        items.insert(0, Item::Image(Box::new(base::arguments(&image)), None));
    }
    let mut lacks_network = false;
    for vm in items.iter().filter_map(Item::vm) {
        lacks_network |= crate::nix::lacks_default_network(context, vm).await?;
    }
    if lacks_network
        && !items.iter().any(
            |it| matches!(it, Item::Network(it) if it.name.as_str() == crate::nix::DEFAULT_NETWORK),
        )
    {
        items.insert(
            0,
            Item::Network(
                serde_json::from_value(json!({"name": crate::nix::DEFAULT_NETWORK}))
                    .expect("a valid network"),
            ),
        );
    }
    Ok(items)
}

/// Whether the item is a VM with that volume or image. Without it, the VM would get an empty disk or an older version.
fn needs(item: &Item, (kind, name): &(&str, &Name)) -> bool {
    item.vm().is_some_and(|vm| {
        vm.spec.disks.iter().any(|disk| match *kind {
            "volume" => disk.name == **name,
            "image" => disk.image().is_some_and(|it| it.name == **name),
            _ => false,
        })
    })
}

/// Decides what to do for one resource, and lists the changes.
async fn compare(
    context: &Context,
    item: &Item,
    all: &[Item],
) -> Result<(Way, Vec<String>), Failure> {
    let name = item.kind_and_name().1;
    let (current, mut wanted) = match item {
        Item::Vm(vm) => return look(context, vm).await,
        Item::Deployment(spec) => return compare_deployment(context, spec).await,
        Item::Function(package) => return compare_function(context, package).await,
        Item::Image(_, origin) => {
            return match context
                .ask::<Image>(Method::GET, &format!("/v1/images/{name}"), None)
                .await
            {
                Ok(image) if image.origin == *origin => Ok((Way::Nothing, Vec::new())),
                Err(error) if !error.is_absent() => Err(error.into()),
                _ => Ok((Way::Create, vec!["new version".to_owned()])),
            };
        }
        Item::Network(it) => (
            NETWORK.find(context, name).await?,
            json!({"subnet": it.subnet.map(|it| it.trunc()), "mtu": it.mtu, "internal": it.internal}),
        ),
        Item::Volume(it) => (
            VOLUME.find(context, name).await?,
            json!({"size_gb": it.disk.size_gb, "class": it.class, "pool": it.pool, "is_deleted_with_vm": false}),
        ),
        Item::Bucket(it) => (BUCKET.find(context, name).await?, json!(it)),
        Item::Service(it) => (SERVICE.find(context, name).await?, json!(it)),
        Item::Ingress(it) => (INGRESS.find(context, name).await?, json!(it)),
    };
    let Some(current) = current else {
        return Ok((Way::Create, vec!["new".to_owned()]));
    };
    if let Some(key) = wanted.pointer_mut("/tls/key") {
        *key = json!("");
    }
    let mut next = current.clone();
    for (field, value) in wanted.as_object().into_iter().flatten() {
        let keeps_current = match item {
            Item::Network(_) => value.is_null(),
            // A fork is at least as large as its source.
            Item::Volume(it) => {
                value.is_null()
                    || it.disk.from.is_some() && value.as_f64() < current[field].as_f64()
            }
            _ => false,
        };
        if !keeps_current {
            next[field] = value.clone();
        }
    }
    let grows_with_vm = |other: &Item| {
        needs(other, &item.kind_and_name())
            && current["vm"] == other.kind_and_name().1.as_str()
            && current["is_deleted_with_vm"] == false
            && ["class", "pool"].iter().all(|it| current[it] == next[it])
    };
    let way = if next == current || all.iter().any(grows_with_vm) {
        Way::Nothing
    } else {
        Way::Change
    };
    Ok((way, differences(&current, &next)))
}

async fn compare_deployment(
    context: &Context,
    spec: &blixard_api::deployment::DeploymentSpec,
) -> Result<(Way, Vec<String>), Failure> {
    let Some(mut current) = DEPLOYMENT.find(context, &spec.name).await? else {
        return Ok((Way::Create, vec!["new".to_owned()]));
    };
    let mut wanted = json!(spec);
    let mut changes = differences(
        &current["spec"]["template"].take(),
        &wanted["template"].take(),
    );
    changes.extend(differences(&current["spec"], &wanted));
    changes.extend((current["has_newer_image"] == true).then(|| "newer image".to_owned()));
    Ok((
        if changes.is_empty() {
            Way::Nothing
        } else {
            Way::Change
        },
        changes,
    ))
}

/// A function gets a new version unless its live one has the same digest.
async fn compare_function(
    context: &Context,
    package: &crate::function::deploy::Package,
) -> Result<(Way, Vec<String>), Failure> {
    let current = match crate::function::get(context, &package.spec.name).await {
        Err(error) if error.is_absent() => return Ok((Way::Create, vec!["new".to_owned()])),
        found => found?,
    };
    let mut live = current
        .aliases
        .iter()
        .filter(|it| it.0.as_str() == blixard_api::function::LIVE)
        .flat_map(|it| it.1.keys());
    let is_deployed = live.all(|number| {
        current
            .versions
            .iter()
            .any(|it| it.number == *number && it.digest == package.digest)
    });
    Ok(
        match differences(&json!(current.spec), &json!(package.spec)) {
            changes
                if !is_deployed
                    || current.spec.version_settings() != package.spec.version_settings() =>
            {
                (
                    Way::Create,
                    [vec!["new version".to_owned()], changes].concat(),
                )
            }
            changes if changes.is_empty() => (Way::Nothing, changes),
            changes => (Way::Change, changes),
        },
    )
}

async fn write(context: &Context, item: &Item, way: Way, wait: Wait) -> Ended {
    let (kind, spec): (&Kind, Value) = match item {
        Item::Vm(vm) => return Box::pin(make(context, vm, way, wait)).await,
        Item::Image(image, origin) => {
            return import::run(context, (**image).clone(), origin.clone())
                .await
                .map(drop);
        }
        Item::Function(it) if way == Way::Create => return it.deploy(context, 100).await.map(drop),
        Item::Deployment(it) => {
            crate::nix::publish(context, &it.template).await?;
            DEPLOYMENT.put(context, json!(it)).await?;
            // The timeout starts after the time that the rollout itself may take.
            let timeout_s = wait
                .timeout
                .saturating_add(u64::from(it.replicas) * u64::from(it.timeout_s + it.drain_s));
            return if wait.no_wait {
                Ok(())
            } else {
                deployment::verdict(&deployment::settled(context, &it.name, timeout_s).await?)
            };
        }
        Item::Function(it) => (&FUNCTION, json!(it.spec)),
        Item::Network(it) => (&NETWORK, json!(it)),
        Item::Volume(it) => (&VOLUME, json!(it)),
        Item::Bucket(it) => (&BUCKET, json!(it)),
        Item::Service(it) => (&SERVICE, json!(it)),
        Item::Ingress(it) => (&INGRESS, json!(it)),
    };
    kind.put(context, spec).await
}

/// Decides what to do for one VM, and lists the changes.
async fn look(context: &Context, wanted: &VmDefinition) -> Result<(Way, Vec<String>), Failure> {
    let spec = &wanted.spec;
    let vm = match vm::look(context, &spec.name, None).await {
        Ok(vm) => vm,
        Err(error) if error.is_absent() => return Ok((Way::Create, vec!["new".to_owned()])),
        Err(error) => return Err(error.into()),
    };
    let changes = differences(&json!(vm.definition()), &json!(wanted));
    let way = match (changes.is_empty(), vm.node) {
        (true, _) => Way::Nothing,
        (false, Some(_)) => Way::Restart,
        (false, None)
            if vm.wanted == Wanted::Suspended
                && (!vm.spec.boots_like(spec) || vm.settings != wanted.settings) =>
        {
            Way::Restart
        }
        (false, None) => Way::Change,
    };
    Ok((way, changes))
}

async fn make(context: &Context, spec: &VmDefinition, way: Way, wait: Wait) -> Ended {
    let name = &spec.spec.name;
    crate::nix::publish(context, spec).await?;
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
            .is_none_or(|vm| vm.definition() != *spec)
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
    let text = changed.map(|name| match HIDDEN.contains(&name.as_str()) {
        true => format!("{name}: changed"),
        false => format!("{name}: {} -> {}", old[name], new[name]),
    });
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
}
