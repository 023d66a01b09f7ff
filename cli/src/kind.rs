//! The create, list and delete commands that most kinds of resources share.

use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::resource::{Format, KindInfo, ResourceKind as _};
use blixard_api::resources::Done;
use blixard_api::volume::{VolumeDetails, VolumeStatus};
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::output::{self, Table};
use crate::wait::{self, Step};
use crate::{Context, Ended, Failure};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind(pub(crate) &'static KindInfo);

pub(crate) const BACKUP: Kind = Kind(&kinds::Backup::INFO);
pub(crate) const BUCKET: Kind = Kind(&kinds::Bucket::INFO);
pub(crate) const DEPLOYMENT: Kind = Kind(&kinds::Deployment::INFO);
pub(crate) const FUNCTION: Kind = Kind(&kinds::Function::INFO);
pub(crate) const GITOPS: Kind = Kind(&kinds::Gitops::INFO);
pub(crate) const IMAGE: Kind = Kind(&kinds::Image::INFO);
pub(crate) const INGRESS: Kind = Kind(&kinds::Ingress::INFO);
pub(crate) const NAMESPACE: Kind = Kind(&kinds::Namespace::INFO);
pub(crate) const NETWORK: Kind = Kind(&kinds::Network::INFO);
pub(crate) const SECRET: Kind = Kind(&kinds::Secret::INFO);
pub(crate) const SERVICE: Kind = Kind(&kinds::Service::INFO);
pub(crate) const TOKEN: Kind = Kind(&kinds::Token::INFO);
pub(crate) const VM: Kind = Kind(&kinds::Vm::INFO);
pub(crate) const VOLUME: Kind = Kind(&kinds::Volume::INFO);

/// Ceph pools are not a resource kind, but reuse the code that lists one.
pub(crate) const POOL: Kind = Kind(&KindInfo::new(
    "pool",
    "pools",
    &[
        Format::Text.column("POOL", "/name"),
        Format::Text.column("REPLICAS", "/replicas"),
        Format::Text.column("ERASURE", "/erasure"),
        Format::Text.column("DEVICES", "/device_class"),
        Format::Text.column("FAILURE DOMAIN", "/failure_domain"),
    ],
));

impl PartialEq for Kind {
    fn eq(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }
}

impl std::str::FromStr for Kind {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        KindInfo::find(word).map(Self).ok_or_else(|| {
            format!(
                "there is no kind `{word}`; use one of {}",
                Vec::from_iter(kinds::ALL.iter().map(|it| it.name)).join(", ")
            )
        })
    }
}

impl Kind {
    pub(crate) fn path(&self) -> String {
        self.0.path()
    }

    /// The context in the resource's namespace, so that a command's later requests cannot reach another resource of its name.
    pub(crate) async fn locate(&self, context: &Context, name: &Name) -> Result<Context, Failure> {
        let context = &context.within_token().await?;
        if context.node.namespace.is_some() || !self.0.is_namespaced {
            return Ok(context.clone());
        }
        Ok(context.within(
            self.find(context, name)
                .await?
                .and_then(|it| it["namespace"].as_str()?.parse().ok()),
        ))
    }

    /// Like [`Self::locate`]. The server refuses a name that may mean a resource that was deleted from another namespace.
    pub(crate) async fn locate_for_change(
        &self,
        context: &Context,
        name: &Name,
    ) -> Result<Context, Failure> {
        let located = self.locate(context, name).await?;
        if context.node.namespace.is_none()
            && located
                .node
                .namespace
                .as_ref()
                .is_some_and(|it| it.as_str() != blixard_api::namespace::DEFAULT)
        {
            context
                .ask::<Value>(
                    Method::GET,
                    &format!("{}/{name}?for_change=true", self.path()),
                    None,
                )
                .await?;
        }
        Ok(located)
    }

    /// Keeps the items with this name.
    pub(crate) fn narrow(&self, context: &Context, items: &mut Vec<Value>, name: &Name) -> Ended {
        context.narrow(items, name, |it| {
            (
                it["name"].as_str().unwrap_or_default(),
                it["namespace"].as_str(),
            )
        })
    }

    pub(crate) async fn create(&self, context: &Context, name: &Name, spec: Value) -> Ended {
        context
            .change::<Done>(Method::POST, &self.path(), spec)
            .await?;
        self.report(context, name, "created").await
    }

    pub(crate) async fn delete(&self, context: &Context, name: &Name) -> Ended {
        let mut context = self.locate_for_change(context, name).await?;
        if *self == TOKEN {
            context = context.within(self.namespace_of_token(&context, name).await?);
        }
        let context = &context;
        self.announce_deletion(context, name);
        context
            .change::<Done>(
                Method::DELETE,
                &format!("{}/{name}", self.path()),
                json!({}),
            )
            .await?;
        if self.0.may_be_global || !self.0.is_namespaced {
            // A lookup would now find the name in some namespace, or lack its own namespace.
            return context.print(&Value::Null, &format!("{} {name}: deleted", self.0.name));
        }
        self.report(context, name, "deleted").await
    }

    /// Several namespaces can have a token of this name. Without a namespace, the name means only the first of them, so that a
    /// repeated command cannot revoke another.
    async fn namespace_of_token(
        &self,
        context: &Context,
        name: &Name,
    ) -> Result<Option<Name>, Failure> {
        let namespace_of = |token: Value| token["namespace"].as_str()?.parse::<Name>().ok();
        let Some(home) = self.find(context, name).await?.and_then(namespace_of) else {
            return Ok(None);
        };
        if context.node.namespace.is_none() && name.qualifier().is_none() {
            let path = format!("{}/{name}", self.path());
            let first = context.ask::<Value>(Method::GET, &path, None).await;
            if first.ok().and_then(namespace_of).as_ref() != Some(&home) {
                return Err(Failure::refused(format!(
                    "token `{name}` belongs to namespace `{home}`; to revoke it, add --namespace {home}"
                )));
            }
        }
        output::notice(&format!("Revoking `{name}` in namespace `{home}`."));
        Ok(Some(home))
    }

    /// `context` is in the resource's namespace.
    pub(crate) fn announce_deletion(&self, context: &Context, name: &Name) {
        let default = (!self.0.may_be_global).then_some(blixard_api::namespace::DEFAULT);
        if let Some(home) = context
            .node
            .namespace
            .as_ref()
            .map(Name::as_str)
            .or(default)
            .filter(|_| self.0.is_namespaced)
        {
            output::notice(&format!("Deleting `{name}` in namespace `{home}`."));
        }
    }

    pub(crate) async fn find(
        &self,
        context: &Context,
        name: &Name,
    ) -> Result<Option<Value>, Failure> {
        let mut all = context
            .ask(
                Method::GET,
                &format!("{}?search={}", self.path(), name.local()),
                None,
            )
            .await?;
        self.narrow(context, &mut all, name).map(|()| all.pop())
    }

    /// Creates or replaces a resource, and prints what that changed. Returns its earlier status.
    pub(crate) async fn put(
        &self,
        context: &Context,
        name: &Name,
        spec: Value,
    ) -> Result<Option<Value>, Failure> {
        // Ignore errors: the name may be in several namespaces, and the request itself reports any other.
        let before = self.find(context, name).await.ok().flatten();
        context
            .change::<Done>(Method::PUT, &self.path(), spec)
            .await?;
        if let Some(before) = &before
            && let Ok(Some(after)) = self.find(context, name).await
        {
            self.print_changes(name, &spec_of(before), &spec_of(&after));
        }
        Ok(before)
    }

    /// On standard error, so that a command's result stays as it is.
    pub(crate) fn print_changes(&self, name: &Name, before: &Value, after: &Value) {
        for change in blixard_api::apply::differences(before, after) {
            output::notice(&format!("{} {name}: {change}", self.0.name));
        }
    }

    pub(crate) async fn post(&self, context: &Context, name: &Name, action: &str) -> Ended {
        Ok(context
            .change::<Done>(
                Method::POST,
                &format!("{}/{name}/{action}", self.path()),
                json!({}),
            )
            .await
            .map(drop)?)
    }

    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        context: &Context,
        name: &Name,
    ) -> Result<T, Failure> {
        let found = self.find(context, name).await?.ok_or_else(|| {
            Failure::refused(format!(
                "{0} `{name}` does not exist; see `blixard {0} list`",
                self.0.name
            ))
        })?;
        decode(found)
    }

    /// Reads a resource until `step` accepts it.
    pub(crate) async fn wait<T: DeserializeOwned>(
        &self,
        context: &Context,
        name: &Name,
        timeout_s: u64,
        step: impl Fn(&T) -> Step,
    ) -> Result<T, Failure> {
        wait::repeat(name, timeout_s, async || {
            self.get(context, name).await.map(|it| (step(&it), it))
        })
        .await
    }

    pub(crate) async fn report(&self, context: &Context, name: &Name, outcome: &str) -> Ended {
        match context.json {
            true => output::json(&self.find(context, name).await?),
            false => output::line(&format!("{} {name}: {outcome}", self.0.name)),
        }
        Ok(())
    }

    pub(crate) async fn list(&self, context: &Context) -> Ended {
        let all: Vec<Value> = context.ask(Method::GET, &self.path(), None).await?;
        self.print(context, &all)
    }

    pub(crate) fn print(&self, context: &Context, all: &[Value]) -> Ended {
        let mut table = if *self == FUNCTION {
            crate::function::table(&decode::<Vec<_>>(all.into())?)
        } else if *self == IMAGE {
            crate::image::table(decode(all.into())?)
        } else if *self == NAMESPACE {
            crate::access::namespace_table(all)
        } else if *self == VOLUME {
            // Nodes up to 0.4.0 send only the stored form of a class.
            let volumes = decode::<Vec<VolumeStatus>>(all.into())?.into_iter();
            self.table(&Vec::from_iter(
                volumes.map(|it| json!(VolumeDetails::from(it))),
            ))
        } else {
            self.table(all)
        };
        if self.0.is_namespaced {
            table.add_namespaces(
                context.node.namespace.as_ref(),
                all.iter().map(|it| it["namespace"].as_str()),
            );
        }
        context.print_table(&all, &table)
    }

    fn table(&self, all: &[Value]) -> Table {
        let mut table = Table::new(&Vec::from_iter(self.0.columns.iter().map(|it| it.heading)));
        for item in all {
            table.row(
                self.0
                    .columns
                    .iter()
                    .map(|it| cell(it.format, item.pointer(it.pointer).unwrap_or(&Value::Null))),
            );
        }
        table
    }
}

/// The part of a status that can be sent back. VMs and volumes have their own commands for that.
pub(crate) fn spec_of(status: &Value) -> Value {
    let nested = ["spec", "policy", "source"]
        .into_iter()
        .find_map(|it| status.get(it));
    let mut spec = nested.unwrap_or(status).clone();
    if let Some(fields) = spec.as_object_mut().filter(|_| nested.is_none()) {
        fields.retain(|it, _| {
            !["namespace", "vms", "ready", "gateway", "used"].contains(&it.as_str())
        });
    }
    spec
}

pub(crate) fn decode<T: DeserializeOwned>(response: Value) -> Result<T, Failure> {
    serde_json::from_value(response).map_err(|error| {
        Failure::refused(format!(
            "cannot read the node's response: {error}; upgrade this CLI"
        ))
    })
}

pub(crate) fn cell(format: Format, value: &Value) -> String {
    match format {
        Format::Flag => flag(value),
        Format::Count => count(value),
        Format::Gib => size(value),
        Format::Time => time(value),
        Format::Commit => text(value).chars().take(12).collect(),
        _ => text(value),
    }
}

pub(crate) fn time(ms: &Value) -> String {
    ms.as_u64().map_or_else(|| "never".to_owned(), output::time)
}

pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.replace(char::is_control, " "),
        Value::Object(pairs) => pairs
            .iter()
            .map(|(key, value)| format!("{key}={}", text(value)))
            .collect::<Vec<_>>()
            .join(","),
        other => other.to_string(),
    }
}

pub(crate) fn flag(value: &Value) -> String {
    if matches!(value, Value::Null | Value::Bool(false)) {
        "no"
    } else {
        "yes"
    }
    .to_owned()
}

pub(crate) fn count(value: &Value) -> String {
    value
        .as_array()
        .map(Vec::len)
        .or(value.as_object().map(|it| it.len()))
        .unwrap_or(0)
        .to_string()
}

fn size(gib: &Value) -> String {
    match gib.as_f64().unwrap_or_default() {
        gib @ ..1.0 => format!("{:.0} MiB", gib * 1024.0),
        gib => format!("{gib:.1} GiB"),
    }
}
