//! `blixard vm update`.

use blixard_api::apply::ApplyRequest;
use blixard_api::image::{BUILT_IN, FROM_PREFIX, Image};
use blixard_api::model::Name;
use blixard_manifest::Manifest;
use clap::Args;
use serde_json::{Value, json};

use super::settings::Settings;
use crate::wait::Wait;
use crate::{Context, Ended, Failure, apply};

/// The lists whose entries are changed one by one, each with the field that identifies an entry.
const KEYED_LISTS: [(&str, &str); 4] = [
    ("disks", "name"),
    ("ports", "listen"),
    ("udp_ports", "listen"),
    ("shares", "target"),
];

#[derive(Debug, Args)]
pub(crate) struct Update {
    name: Name,
    #[command(flatten)]
    settings: Settings,
    /// Remove a field of the VM's table or one of its entries, such as idle, env.DEBUG or ports.8080. Repeatable
    #[arg(long, value_name = "FIELD[.KEY]")]
    unset: Vec<String>,
    /// Reboot the VM if it is running or suspended
    #[arg(long)]
    restart: bool,
    /// Check the change and show it, without making it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: Wait,
}

impl Update {
    pub(super) async fn run(&self, context: &Context) -> Ended {
        let context = &super::locate(context, &self.name).await?;
        context
            .read_modify_write(async |context, is_first| self.attempt(context, is_first).await)
            .await
    }

    async fn attempt(&self, context: &Context, is_first: bool) -> Ended {
        let vm = super::look(context, &self.name).await?;
        let mut table = json!(vm.definition());
        // With the class in one key, a new class replaces all of it.
        blixard_api::written::restore_class(&mut table);
        for path in &self.unset {
            unset(&mut table, path).ok_or_else(|| {
                Failure::unusable(format!(
                    "VM `{0}` has no `{path}`; see `blixard describe {0}`",
                    self.name
                ))
            })?;
        }
        let (mut given, flake) = Box::pin(self.settings.expanded_table(context, &vm.name)).await?;
        if flake.is_some() || given.get("runner").is_some() {
            replace_flake(&mut table, &given);
        }
        if let Some(Value::String(image)) = given.as_object_mut().and_then(|it| it.remove("image"))
        {
            if is_first && !self.dry_run {
                self.settings.import_image(context).await?;
            }
            let image = Box::pin(with_version(context, image)).await;
            let root = vm.spec.disks.first().map_or(&vm.name, |it| &it.name);
            merge(
                &mut table,
                &json!({"disks": [{"name": root, "from": format!("{FROM_PREFIX}{image}")}]}),
            );
        }
        merge(&mut table, &given);
        let mut options = ApplyRequest::default();
        (options.dry_run, options.restart) = (self.dry_run, self.restart);
        let mut manifest = Manifest::of_vm(self.settings.definition(table)?);
        if let Some(image) = flake {
            manifest.add_flake_image(*image);
        }
        Box::pin(apply::reconcile_again(
            context, manifest, options, self.wait, is_first,
        ))
        .await
        .map(drop)
    }
}

/// Without a version, the cluster would keep the one that a container VM has.
async fn with_version(context: &Context, image: String) -> String {
    // Ignore errors: the update itself reports a missing image.
    match context
        .ask::<Image>(hyper::Method::GET, &format!("/v1/images/{image}"), None)
        .await
    {
        Ok(newest) if newest.is_replaceable() && !BUILT_IN.contains(&&*image) => newest.to_string(),
        _ => image,
    }
}

/// Drops what the VM has from its earlier flake, and puts the disks of the new one first, in their order.
fn replace_flake(table: &mut Value, given: &Value) {
    let has_runner = unset(table, "runner").is_some();
    let has_image = unset(table, "flake_notes").is_some() && !has_runner;
    for field in ["kernel", "initrd", "shares"] {
        unset(table, field);
    }
    let mut old = table["disks"].as_array().cloned().unwrap_or_default();
    if has_image && given.get("runner").is_some() && !old.is_empty() {
        old.remove(0);
    }
    let mut disks = Vec::new();
    for new in given["disks"].as_array().into_iter().flatten() {
        let kept = old.iter().position(|it| it["name"] == new["name"]);
        disks.push(kept.map_or_else(|| new.clone(), |index| old.remove(index)));
    }
    table["disks"] = disks.into_iter().chain(old).collect();
}

fn merge(table: &mut Value, given: &Value) {
    // The words after `--` become one of these fields, and replace the whole earlier command.
    for (field, other) in [("command", "args"), ("args", "command")] {
        if given.get(field).is_some() && given.get(other).is_none() {
            unset(table, other);
        }
    }
    for (field, value) in given
        .as_object()
        .into_iter()
        .flatten()
        .filter(|it| !it.1.is_null())
    {
        let key = KEYED_LISTS.iter().find(|it| it.0 == field).map(|it| it.1);
        match (&mut table[field], value, key) {
            (Value::Array(entries), Value::Array(new), Some(key)) => {
                for entry in new {
                    match entries.iter_mut().find(|it| it[key] == entry[key]) {
                        Some(old) => merge(old, entry),
                        None => entries.push(entry.clone()),
                    }
                }
            }
            (old @ Value::Object(_), ..) => {
                // A health check keeps its timing, and has only one kind of probe.
                for probe in ["port", "path", "command"]
                    .into_iter()
                    .filter(|_| field == "health")
                {
                    unset(old, probe);
                }
                merge(old, value);
            }
            (old, ..) => *old = value.clone(),
        }
    }
}

pub(crate) fn unset(table: &mut Value, path: &str) -> Option<Value> {
    // The key of a label can contain dots.
    if let Some(removed) = table.as_object_mut()?.remove(path) {
        return Some(removed);
    }
    let (field, rest) = path.split_once('.')?;
    match (
        table.get_mut(field)?,
        KEYED_LISTS.iter().find(|it| it.0 == field),
    ) {
        (Value::Array(entries), Some((_, key))) => {
            let index = entries
                .iter()
                .position(|it| crate::kind::text(&it[key]) == rest)?;
            Some(entries.remove(index))
        }
        (inner, _) => unset(inner, rest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_command_replaces_the_earlier_arguments() {
        let mut table = json!({"args": ["one"], "cpus": 2});
        merge(&mut table, &json!({"command": ["echo"]}));
        assert_eq!(table, json!({"command": ["echo"], "cpus": 2}));
        merge(&mut table, &json!({"args": ["two"]}));
        merge(&mut table, &json!({"cpus": 4}));
        assert_eq!(table, json!({"args": ["two"], "cpus": 4}));
    }

    #[test]
    fn a_new_flake_orders_the_disks_and_keeps_the_others() {
        let disks = |names: &[&str]| Vec::from_iter(names.iter().map(|it| json!({"name": it})));
        let mut table =
            json!({"runner": "/r", "kernel": "/r/run", "disks": disks(&["b", "extra"])});
        replace_flake(&mut table, &json!({"disks": disks(&["root", "a", "b"])}));
        assert_eq!(table, json!({"disks": disks(&["root", "a", "b", "extra"])}));
        table["flake_notes"] = json!(["an image"]);
        replace_flake(&mut table, &json!({"runner": "/r", "disks": disks(&["b"])}));
        assert_eq!(table, json!({"disks": disks(&["b", "a", "extra"])}));
    }

    #[test]
    fn an_update_changes_only_what_it_names() {
        let mut table = json!({
            "cpus": 1,
            "labels": {"a.io/x": "1", "b": "2"},
            "disks": [{"name": "root", "size_gb": 1, "from": "image:os"}],
            "ports": [{"listen": 8080, "to": 80}],
            "health": {"port": 80, "path": "/", "failures": 9},
        });
        assert_eq!(
            ["labels.a.io/x", "ports.8080", "ports.1"].map(|it| unset(&mut table, it).is_some()),
            [true, true, false]
        );
        merge(
            &mut table,
            &json!({"labels": {"c": "3"}, "health": {"command": ["true"]}}),
        );
        merge(
            &mut table,
            &json!({"disks": [{"name": "root", "size_gb": 2, "from": null}, {"name": "data"}]}),
        );
        let expected = json!({
            "cpus": 1,
            "labels": {"b": "2", "c": "3"},
            "disks": [{"name": "root", "size_gb": 2, "from": "image:os"}, {"name": "data"}],
            "ports": [],
            "health": {"command": ["true"], "failures": 9},
        });
        assert_eq!(table, expected);
    }
}
