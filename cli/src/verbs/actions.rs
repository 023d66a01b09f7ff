//! Runs the verbs and flags that [`super`] adds.

use std::io::IsTerminal as _;
use std::path::Path;

use blixard_api::model::Name;
use blixard_api::resource::KindInfo;
use blixard_manifest::{Manifest, Root};
use clap::ArgMatches;
use hyper::Method;
use serde_json::{Value, json};

use super::{FILE, SELECTOR, SET, SHOWN, TIMEOUT, UNSET, UPDATED};
use crate::kind::{
    self, BUCKET, DEPLOYMENT, GITOPS, IMAGE, INGRESS, Kind, NETWORK, SERVICE, TOKEN, VM, VOLUME,
};
use crate::wait::{self, Step};
use crate::{Context, Ended, Failure, generic, output, read};

const FILE_TIMEOUT_S: u64 = 300;

/// A command line that uses an added verb or flag.
#[derive(Debug)]
pub(crate) struct Shared<'a> {
    /// The ID of the argument that decides what to do.
    action: &'static str,
    /// The name of a kind, or for `get`, also of something else.
    subject: &'a str,
    matches: &'a ArgMatches,
}

/// The description and an example of a kind's `update`.
pub(super) fn update_help(kind: Kind) -> (&'static str, &'static str) {
    let examples = [
        (DEPLOYMENT, "web --set template.memory_mb=1024"),
        (SERVICE, "web --set port=8080"),
        (INGRESS, "site --set path=/app"),
        (NETWORK, "app --set internal=true"),
        (BUCKET, "uploads --set expire_days=30"),
        (GITOPS, "shop --set branch=main"),
        (VOLUME, "data --set size_gb=20"),
    ];
    match immutable_advice(kind) {
        Some(_) => ("Show how to replace one; it cannot be changed", "old"),
        None => (
            "Change some fields, and print what changed",
            examples
                .iter()
                .find(|it| it.0 == kind)
                .map_or("nightly --set keep=14", |it| it.1),
        ),
    }
}

fn immutable_advice(kind: Kind) -> Option<&'static str> {
    let advice = [
        (
            IMAGE,
            "an image cannot be changed; `blixard image import` adds a new version",
        ),
        (
            TOKEN,
            "a token cannot be changed; use `blixard token create` for a new one, then `blixard token revoke`",
        ),
    ];
    advice.into_iter().find(|it| it.0 == kind).map(|it| it.1)
}

impl<'a> Shared<'a> {
    pub(crate) fn of(matches: &'a ArgMatches) -> Option<Self> {
        let (path, matches) = super::leaf(matches);
        let action = [SHOWN, UPDATED, SELECTOR, FILE, TIMEOUT]
            .into_iter()
            .find(|it| matches.try_contains_id(it).unwrap_or(false));
        let (action, subject) = match path[..] {
            ["delete"] => (FILE, ""),
            ["delete", kind] => (action?, kind),
            ["get"] => (action?, matches.get_one::<String>("what")?.as_str()),
            _ => (action?, path[0]),
        };
        Some(Self {
            action,
            subject,
            matches,
        })
    }

    pub(crate) fn replaces_command(&self) -> bool {
        self.action != TIMEOUT
    }

    /// `own` runs the kind's own command, if this does not replace it.
    pub(crate) async fn run(
        &self,
        context: &Context,
        root: &Root,
        own: impl Future<Output = Ended>,
    ) -> Ended {
        let kind = || self.subject.parse::<Kind>().map_err(Failure::unusable);
        match self.action {
            SHOWN => {
                Box::pin(generic::describe(
                    context,
                    &[self.subject.to_owned(), self.raw(SHOWN)],
                ))
                .await
            }
            UPDATED => Box::pin(self.update(context, kind()?)).await,
            SELECTOR => Box::pin(self.list(context)).await,
            FILE => Box::pin(self.delete_declared(context, root)).await,
            _ => {
                let (kind, timeout_s) = (kind()?, self.all::<u64>(TIMEOUT).sum());
                // Only these two take time: the others are gone when their command returns.
                let name = self
                    .raw("name")
                    .parse::<Name>()
                    .ok()
                    .filter(|_| [DEPLOYMENT, kind::FUNCTION].contains(&kind));
                let Some(name) = name else { return own.await };
                let context = kind.locate(context, &name).await?;
                own.await?;
                Box::pin(wait_until_gone(&context, kind, &name, timeout_s)).await
            }
        }
    }

    fn raw(&self, id: &str) -> String {
        let mut values = self
            .matches
            .try_get_raw(id)
            .ok()
            .flatten()
            .into_iter()
            .flatten();
        values
            .next()
            .map(|it| it.to_string_lossy().into_owned())
            .unwrap_or_default()
    }

    fn all<T: Clone + Send + Sync + 'static>(&self, id: &str) -> impl Iterator<Item = &T> {
        self.matches
            .try_get_many(id)
            .ok()
            .flatten()
            .into_iter()
            .flatten()
    }

    fn is_set(&self, flag: &str) -> bool {
        self.all::<bool>(flag).any(|it| *it)
    }

    async fn list(&self, context: &Context) -> Ended {
        let kind = KindInfo::find(self.subject).map(Kind);
        let (path, labels) = match kind {
            Some(it) if it == VM => (it.path(), "/spec/labels"),
            Some(it) if it == DEPLOYMENT => (it.path(), "/spec/template/labels"),
            None if generic::NODES.contains(&self.subject) => ("/v1/nodes".to_owned(), "/labels"),
            _ => {
                return Err(Failure::unusable(
                    "only VMs, deployments and nodes have labels; omit -l",
                ));
            }
        };
        let name = self.raw("name");
        let get = async || {
            let mut all: Vec<Value> = context.ask(Method::GET, &path, None).await?;
            all.retain(|it| {
                let has = |(key, value): &(String, String)| {
                    it.pointer(labels).is_some_and(|it| it[key] == *value)
                };
                self.all(SELECTOR).all(has) && (name.is_empty() || it["name"] == name)
            });
            Ok(all.into())
        };
        let mut printed = Ok(());
        let print = |it: &read::Reading<Vec<Value>>| {
            printed = match kind {
                Some(kind) if kind != VM => kind.print(context, &it.value),
                Some(_) => kind::decode::<Vec<_>>(json!(it.value))
                    .map(|it| crate::vm::print(context, &it.into())),
                None => kind::decode::<Vec<_>>(json!(it.value))
                    .map(|it| crate::cluster::print(context, &it.into())),
            };
        };
        read::show(self.is_set("watch"), get, print)
            .await
            .and(printed)
    }

    async fn update(&self, context: &Context, kind: Kind) -> Ended {
        if let Some(advice) = immutable_advice(kind) {
            return Err(Failure::unusable(advice));
        }
        let name = self
            .all::<Name>(UPDATED)
            .next()
            .expect("a required argument");
        if self.all::<String>(UNSET).next().is_none()
            && self.all::<(String, String)>(SET).next().is_none()
        {
            return Err(Failure::unusable(
                "name a change with --set FIELD=VALUE or --unset FIELD",
            ));
        }
        let context = &kind.locate_for_change(context, name).await?;
        let update = async |context: &Context, _| {
            kind.put(context, name, self.updated(context, kind, name).await?)
                .await
        };
        context.read_modify_write(update).await?;
        kind.report(context, name, "updated").await
    }

    /// The resource's spec with the changes.
    async fn updated(&self, context: &Context, kind: Kind, name: &Name) -> Result<Value, Failure> {
        let status: Value = kind.get(context, name).await?;
        let mut spec = match kind == VOLUME {
            true => json!({"name": name, "size_gb": status["size_gb"]}),
            false => kind::spec_of(&status),
        };
        // With the class in one key, a new class replaces all of it.
        if self
            .all::<String>(UNSET)
            .all(|it| it != "template.storage_pool")
        {
            blixard_api::written::restore_class(&mut spec);
        }
        let has_tls = !spec["tls"].is_null() || spec["acme"] == true;
        let has_default_port = kind == INGRESS && spec["listen"] == if has_tls { 443 } else { 80 };
        for path in self.all::<String>(UNSET) {
            crate::vm::unset(&mut spec, &in_spec(kind, path)).ok_or_else(|| {
                Failure::unusable(format!("{} `{name}` has no `{path}`", kind.0.name))
            })?;
        }
        // The cluster fills in the default again, so the port follows a change between HTTP and HTTPS.
        if has_default_port {
            spec["listen"] = Value::Null;
        }
        for (path, text) in self.all::<(String, String)>(SET) {
            // A response has the image as the source of the first disk.
            match spec
                .pointer_mut("/template/disks/0")
                .filter(|_| path == "template.image")
            {
                Some(root) => {
                    root["from"] = format!("{}{text}", blixard_api::image::FROM_PREFIX).into();
                }
                None => set(&mut spec, &in_spec(kind, path), text).map_err(Failure::unusable)?,
            }
        }
        if spec["name"] != name.as_str() {
            return Err(Failure::unusable(
                "a name cannot be changed; create another, and delete this one",
            ));
        }
        Ok(spec)
    }

    /// Waits for each kind, because the next may be in use until then.
    async fn delete_declared(&self, context: &Context, root: &Root) -> Ended {
        let file = self.raw(FILE);
        if file.is_empty() {
            return Err(Failure::unusable(
                "name a kind and a resource, or a file with -f",
            ));
        }
        let declared = Manifest::declared_in(root, Path::new(&file))
            .map_err(|why| Failure::unusable(format!("{file}: {why}")))?;
        // As in an apply, a name never reaches another namespace.
        let context = &context
            .within_token()
            .await?
            .within(Some(blixard_api::access::default_namespace()));
        let is_asked = !self.is_set("yes")
            && std::io::stdin().is_terminal()
            && std::io::stderr().is_terminal();
        if is_asked
            && !output::confirm(&format!(
                "Delete what {file} declares, except volumes, buckets and images?"
            ))
        {
            return Err(Failure::refused("cancelled; nothing was deleted"));
        }
        let (timeout_s, mut outcomes) = (
            self.all(TIMEOUT).next().map_or(FILE_TIMEOUT_S, |it| *it),
            Vec::new(),
        );
        for kind in super::deletion_order() {
            let names = declared
                .iter()
                .filter_map(|it| it.strip_prefix(kind.0.name)?.strip_prefix('/'));
            let mut deleted = Vec::new();
            for name in names.filter_map(|it| it.parse::<Name>().ok()) {
                let outcome = match kind.0.is_pruned {
                    false => "kept",
                    true => match context
                        .change::<Value>(
                            Method::DELETE,
                            &format!("{}/{name}", kind.path()),
                            json!({}),
                        )
                        .await
                    {
                        Err(error) if error.is_absent() => "does not exist",
                        done => done.map(|_| "deleted")?,
                    },
                };
                if !context.json {
                    output::line(&format!("{} {name}: {outcome}", kind.0.name));
                }
                outcomes.push(json!({"kind": kind.0.name, "name": name, "outcome": outcome}));
                deleted.extend((outcome == "deleted").then_some(name));
            }
            for name in deleted {
                Box::pin(wait_until_gone(context, kind, &name, timeout_s)).await?;
            }
        }
        if context.json {
            output::json(&outcomes);
        }
        Ok(())
    }
}

async fn wait_until_gone(context: &Context, kind: Kind, name: &Name, timeout_s: u64) -> Ended {
    let step = |found: Option<Value>| {
        (
            found.map_or(Step::Done, |_| Step::Waiting("deleting".to_owned())),
            (),
        )
    };
    wait::repeat(name, timeout_s, async || {
        kind.find(context, name).await.map(step)
    })
    .await
}

/// A file has `autoscale` beside the template, and a response has it inside.
fn in_spec(kind: Kind, path: &str) -> String {
    match kind == DEPLOYMENT && path.starts_with("autoscale") {
        true => format!("template.{path}"),
        false => path.to_owned(),
    }
}

/// The text is JSON if it can be, except for the value of a variable, a label or another string.
fn set(spec: &mut Value, path: &str, text: &str) -> Result<(), String> {
    let (mut field, mut rest, mut is_text) = (spec, path, false);
    while !rest.is_empty() {
        // The key of a label can contain dots.
        let key;
        (key, rest) = rest
            .split_once('.')
            .filter(|_| !is_text)
            .unwrap_or((rest, ""));
        is_text |= !rest.is_empty()
            && ["env", "labels", "selector", "secrets", "secret_files"].contains(&key);
        if field.is_null() {
            *field = json!({});
        }
        let fields = field.as_object_mut().ok_or_else(|| {
            format!("`{path}` is inside a list or a plain value; set all of that")
        })?;
        field = fields.entry(key).or_insert(Value::Null);
    }
    *field = serde_json::from_str(text)
        .ok()
        .filter(|_| !is_text && !field.is_string())
        .unwrap_or_else(|| text.into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_gets_the_type_of_its_field() {
        let mut spec = json!({"branch": "main", "disks": []});
        for (path, text) in [
            ("branch", "2"),
            ("port", "80"),
            ("host", "a.test"),
            ("template.env.PORT", "80"),
            ("selector.a.io/b", "1"),
        ] {
            set(&mut spec, path, text).unwrap();
        }
        assert!(set(&mut spec, "disks.a", "1").is_err());
        assert_eq!(
            spec,
            json!({"branch": "2", "disks": [], "port": 80, "host": "a.test", "template": {"env": {"PORT": "80"}}, "selector": {"a.io/b": "1"}})
        );
    }
}
