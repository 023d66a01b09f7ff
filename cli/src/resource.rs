//! The create, list and delete commands that most kinds of resources share.

use blixard_api::model::Name;
use blixard_api::resources::Done;
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::output::{self, Table};
use crate::wait::{self, Step};
use crate::{Context, Ended, Failure};

#[derive(Debug)]
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    pub(crate) path: &'static str,
    /// Each column's heading, JSON path and format.
    pub(crate) columns: &'static [(&'static str, &'static str, Format)],
}

type Format = fn(&Value) -> String;

pub(crate) static NETWORK: Kind = Kind {
    name: "network",
    path: "/v1/networks",
    columns: &[
        ("NETWORK", "name", text),
        ("SUBNET", "subnet", text),
        ("MTU", "mtu", text),
        ("INTERNAL", "internal", flag),
        ("VMS", "vms", count),
    ],
};
pub(crate) static SERVICE: Kind = Kind {
    name: "service",
    path: "/v1/services",
    columns: &[
        ("SERVICE", "name", text),
        ("SELECTOR", "selector", text),
        ("PORT", "port", text),
        ("LISTEN", "listen", text),
        ("VMS", "vms", count),
        ("READY", "ready", count),
    ],
};
pub(crate) static INGRESS: Kind = Kind {
    name: "ingress",
    path: "/v1/ingresses",
    columns: &[
        ("INGRESS", "name", text),
        ("LISTEN", "listen", text),
        ("TLS", "tls", flag),
        ("HOST", "host", text),
        ("PATH", "path", text),
        ("SERVICE", "service", text),
        ("FUNCTION", "function", text),
    ],
};
pub(crate) static VOLUME: Kind = Kind {
    name: "volume",
    path: "/v1/volumes",
    columns: &[
        ("VOLUME", "name", text),
        ("SIZE", "size_gb", size),
        ("VM", "vm", text),
        ("DELETED WITH VM", "is_deleted_with_vm", flag),
        ("CLASS", "class", text),
        ("POOL", "pool", text),
    ],
};
pub(crate) static POOL: Kind = Kind {
    name: "pool",
    path: "/v1/pools",
    columns: &[
        ("POOL", "name", text),
        ("REPLICAS", "replicas", text),
        ("ERASURE", "erasure", text),
        ("DEVICES", "device_class", text),
        ("FAILURE DOMAIN", "failure_domain", text),
    ],
};
pub(crate) static BUCKET: Kind = Kind {
    name: "bucket",
    path: "/v1/buckets",
    columns: &[
        ("BUCKET", "name", text),
        ("VERSIONING", "versioning", flag),
        ("EXPIRE DAYS", "expire_days", text),
        ("EXPIRE VERSIONS DAYS", "expire_versions_days", text),
    ],
};

pub(crate) static SECRET: Kind = Kind {
    name: "secret",
    path: "/v1/secrets",
    columns: &[("SECRET", "name", text)],
};
/// `blixard fn list` prints its own table.
pub(crate) static FUNCTION: Kind = Kind {
    name: "function",
    path: "/v1/functions",
    columns: &[],
};

impl Kind {
    pub(crate) async fn create(&self, context: &Context, name: &Name, spec: Value) -> Ended {
        context
            .change::<Done>(Method::POST, self.path, spec)
            .await?;
        self.report(context, name, "created").await
    }

    pub(crate) async fn delete(&self, context: &Context, name: &Name) -> Ended {
        context
            .change::<Done>(Method::DELETE, &format!("{}/{name}", self.path), json!({}))
            .await?;
        self.report(context, name, "deleted").await
    }

    pub(crate) async fn find(
        &self,
        context: &Context,
        name: &Name,
    ) -> Result<Option<Value>, Failure> {
        let all: Vec<Value> = context.ask(Method::GET, self.path, None).await?;
        Ok(all.into_iter().find(|it| it["name"] == name.as_str()))
    }

    pub(crate) async fn put(&self, context: &Context, spec: Value) -> Ended {
        Ok(context
            .change::<Done>(Method::PUT, self.path, spec)
            .await
            .map(drop)?)
    }

    pub(crate) async fn post(&self, context: &Context, name: &Name, action: &str) -> Ended {
        Ok(context
            .change::<Done>(
                Method::POST,
                &format!("{}/{name}/{action}", self.path),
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
                self.name
            ))
        })?;
        serde_json::from_value(found).map_err(|error| {
            Failure::refused(format!(
                "cannot read the node's response: {error}; upgrade this CLI"
            ))
        })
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
            false => output::line(&format!("{} {name}: {outcome}", self.name)),
        }
        Ok(())
    }

    pub(crate) async fn list(&self, context: &Context) -> Ended {
        let all: Vec<Value> = context.ask(Method::GET, self.path, None).await?;
        self.print(context, &all)
    }

    pub(crate) fn print(&self, context: &Context, all: &[Value]) -> Ended {
        let mut table = Table::new(&self.columns.iter().map(|it| it.0).collect::<Vec<_>>());
        for item in all {
            table.row(
                self.columns.iter().map(|(_, field, format)| {
                    format(field.split('/').fold(item, |it, key| &it[key]))
                }),
            );
        }
        context.print_table(&all, &table)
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
