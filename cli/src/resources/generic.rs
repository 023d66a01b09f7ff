//! `blixard get`, `describe` and `delete`, for every kind.

use blixard_api::model::Name;
use blixard_api::resource::KindInfo;
use blixard_api::written;
use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::{ArgMatches, Args, FromArgMatches, Subcommand};
use serde_json::Value;

use crate::kind::{BUCKET, DEPLOYMENT, FUNCTION, IMAGE, INGRESS, Kind, VM, VOLUME};
use crate::{Context, Ended, Failure, cluster, events, image, output, read, storage, vm, volume};

pub(crate) const NODES: [&str; 3] = ["nodes", "node", "no"];
const EVENTS: [&str; 3] = ["events", "event", "ev"];

#[derive(Debug, Args)]
pub(crate) struct Get {
    #[arg(default_value = "vms", value_parser = listable())]
    what: String,
    /// Show only this resource, or its events
    name: Option<Name>,
    /// Print again after each change
    #[arg(short, long)]
    watch: bool,
}

/// `KIND NAME`, with the options of the kind's own delete command.
#[derive(Debug)]
pub(crate) struct Delete {
    kind: Kind,
    arguments: ArgMatches,
}

#[derive(Debug, Args)]
struct Named {
    name: Name,
}

fn listable() -> PossibleValuesParser {
    let kinds = blixard_api::kinds::ALL.iter().map(|it| {
        PossibleValue::new(it.plural)
            .alias(it.name)
            .aliases(it.aliases)
    });
    PossibleValuesParser::new(
        kinds.chain([NODES, EVENTS].map(|it| PossibleValue::new(it[0]).aliases(it))),
    )
}

impl Get {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let name = self.name.as_ref();
        match KindInfo::find(&self.what).map(Kind) {
            // The list of VMs is available without a quorum.
            Some(kind) if kind == VM => vm::list(context, name, self.watch).await,
            Some(kind) => {
                let get = async || match name {
                    Some(name) => Ok(vec![kind.get(context, name).await?].into()),
                    None => Ok(context
                        .ask::<Vec<Value>>(hyper::Method::GET, &kind.path(), None)
                        .await?
                        .into()),
                };
                let mut printed = Ok(());
                read::show(self.watch, get, |it: &read::Reading<Vec<Value>>| {
                    printed = kind.print(context, &it.value);
                })
                .await
                .and(printed)
            }
            None if EVENTS.contains(&&*self.what) && self.watch => {
                events::follow(context, name).await
            }
            None if EVENTS.contains(&&*self.what) => events::list(context, name).await,
            None if name.is_none() => cluster::nodes(context, self.watch).await,
            None => Err(Failure::unusable(
                "`blixard get nodes` does not take a name; use `blixard describe node NAME`",
            )),
        }
    }
}

pub(crate) async fn describe(context: &Context, words: &[String]) -> Ended {
    let text = words.join("/");
    let is_kind = |it: &(&str, &str)| {
        words.len() > 1 || NODES.contains(&it.0) || KindInfo::find(it.0).is_some()
    };
    let (kind, name) = text
        .split_once('/')
        .filter(is_kind)
        .unwrap_or((VM.0.name, &text));
    if NODES.contains(&kind) {
        return describe_node(context, name).await;
    }
    let kind: Kind = kind.parse().map_err(Failure::unusable)?;
    let (mut context, mut name) = (context.clone(), name);
    if let Some((namespace, local)) = name.split_once('/') {
        let namespace = namespace
            .parse::<Name>()
            .map_err(|error| Failure::unusable(error.to_string()))?;
        (context.node.namespace, name) = (Some(namespace), local);
    }
    let context = &context;
    let name = &name
        .parse::<Name>()
        .map_err(|error| Failure::unusable(error.to_string()))?;
    if kind == VM {
        return vm::describe(context, name).await;
    }
    let context = &kind.locate(context, name).await?;
    print_status(
        context,
        kind.get(context, name).await?,
        [FUNCTION, DEPLOYMENT, INGRESS]
            .contains(&kind)
            .then_some(name),
    )
    .await
}

async fn describe_node(context: &Context, name: &str) -> Ended {
    let get = async |path| {
        context
            .ask::<Vec<Value>>(hyper::Method::GET, path, None)
            .await
    };
    let node = get("/v1/nodes")
        .await?
        .into_iter()
        .find(|it| it["name"] == name);
    let mut node = node.ok_or_else(|| {
        Failure::refused(format!("node `{name}` does not exist; see `blixard nodes`"))
    })?;
    let vms = get("/v1/vms")
        .await?
        .into_iter()
        .filter(|it| it["node"] == name);
    node["vm_names"] = vms.map(|mut it| it["name"].take()).collect();
    // An ID may be too large for an integer of TOML.
    if !context.json {
        node["id"] = node["id"].to_string().into();
    }
    print_status(context, node, name.parse().ok().as_ref()).await
}

async fn print_status(context: &Context, mut status: Value, events_of: Option<&Name>) -> Ended {
    if context.json {
        return context.print(&status, "");
    }
    show_as_written(&mut status);
    remove_nulls(&mut status);
    output::line(
        &toml::to_string_pretty(&status)
            .map_err(|error| Failure::refused(format!("{error}; use --json")))?,
    );
    match events_of {
        Some(_) => events::list(context, events_of).await,
        None => Ok(()),
    }
}

/// Gives the spec the form of a resource file, and removes the fields that repeat parts of it for JSON clients.
fn show_as_written(status: &mut Value) {
    if let Some(fields) = status.as_object_mut() {
        fields.retain(|key, _| !["autoscale", "ceph_pool", "storage_class"].contains(&&**key));
    }
    match status.get_mut("spec") {
        Some(spec) => written::restore(spec),
        None => written::restore(status),
    }
}

/// TOML has no null.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.retain(|_, it| {
            remove_nulls(it);
            !it.is_null()
        }),
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

impl Delete {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        if self.kind == VM {
            vm::delete(context, &self.parse()).await
        } else if self.kind == VOLUME {
            self.parse::<volume::Delete>().run(context).await
        } else if self.kind == BUCKET {
            Box::pin(storage::BucketCommand::Delete(self.parse()).run(context)).await
        } else if self.kind == IMAGE {
            Box::pin(image::run(context, image::Command::Delete(self.parse()))).await
        } else {
            self.kind.delete(context, &self.parse::<Named>().name).await
        }
    }

    fn options(kind: Kind) -> fn(clap::Command) -> clap::Command {
        if kind == VM {
            vm::Delete::augment_args
        } else if kind == VOLUME {
            volume::Delete::augment_args
        } else if kind == BUCKET {
            storage::DeleteBucket::augment_args
        } else if kind == IMAGE {
            image::Delete::augment_args
        } else {
            Named::augment_args
        }
    }

    fn parse<T: FromArgMatches>(&self) -> T {
        T::from_arg_matches(&self.arguments).expect("the kind's own options")
    }
}

impl Subcommand for Delete {
    fn augment_subcommands(command: clap::Command) -> clap::Command {
        command.subcommands(blixard_api::kinds::ALL.iter().map(|it| {
            let own = Self::options(Kind(it))(clap::Command::new(it.name));
            own.aliases(
                it.aliases
                    .iter()
                    .chain([&it.plural])
                    .filter(|alias| **alias != it.name),
            )
            .about(format!("Same as `blixard {} delete`", it.name))
        }))
    }

    fn augment_subcommands_for_update(command: clap::Command) -> clap::Command {
        Self::augment_subcommands(command)
    }

    fn has_subcommand(name: &str) -> bool {
        KindInfo::find(name).is_some()
    }
}

impl FromArgMatches for Delete {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let found = matches.subcommand().and_then(|(name, it)| {
            Some(Self {
                kind: name.parse().ok()?,
                arguments: it.clone(),
            })
        });
        found.ok_or_else(|| clap::Error::new(clap::error::ErrorKind::MissingSubcommand))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|it| *self = it)
    }
}
