//! `blixard token`, `blixard namespace` and `blixard audit`.

use blixard_api::access::{Amounts, NamespaceStatus};
use blixard_api::model::Name;
use blixard_api::resource::Format::{Text, Time};
use blixard_api::resource::KindInfo;
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};

use crate::kind::{Kind, NAMESPACE, TOKEN, text};
use crate::output::{self, Table};
use crate::{Context, Ended, input};

const AUDIT: Kind = Kind(&KindInfo::new(
    "record",
    "audit",
    &[
        Time.column("TIME (UTC)", "/at_ms"),
        Text.column("USER", "/user"),
        Text.column("NODE", "/node"),
        Text.column("STATUS", "/status"),
        Text.column("REQUEST", "/request"),
        Text.column("DETAIL", "/detail"),
    ],
));

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print it once; with --namespace, it works only there
    #[command(after_help = "Example:\n  blixard token create ci --role operator --expires 30d")]
    Create {
        name: Name,
        /// A viewer reads, an operator manages workloads, and an admin manages the cluster
        #[arg(long, default_value = "viewer", value_parser = ["viewer", "operator", "admin"])]
        role: String,
        /// Lifetime, such as 12h or 30d [default: until it is revoked]
        #[arg(long, visible_alias = "ttl", value_name = "DURATION", value_parser = input::seconds)]
        expires: Option<u64>,
        /// Print it as credentials for clients of the AWS Lambda API
        #[arg(long)]
        aws: bool,
    },
    /// List tokens, without their secrets
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard token list")]
    List,
    /// Revoke a token on all nodes
    #[command(visible_aliases = ["delete", "rm"], after_help = "Example:\n  blixard token revoke ci")]
    Revoke { name: Name },
}

impl TokenCommand {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        match self {
            Self::Create {
                name,
                role,
                expires,
                aws,
            } => {
                let expires_ms = expires
                    .map(|it| crate::context::now_ms().saturating_add(it.saturating_mul(1000)));
                let mut token = json!({"name": name, "role": role, "namespace": context.node.namespace, "expires_ms": expires_ms});
                let secret: String = context
                    .ask(Method::POST, &TOKEN.path(), Some(&token))
                    .await?;
                token["token"] = secret.clone().into();
                output::notice("Store this token now. It cannot be shown again.");
                if !aws {
                    return context.print(&token, &secret);
                }
                let id = blixard_api::lambda::access_key(&secret);
                token["aws_access_key_id"] = id.clone().into();
                context.print(
                    &token,
                    &format!(
                        "export AWS_ACCESS_KEY_ID={id}\nexport AWS_SECRET_ACCESS_KEY={secret}"
                    ),
                )
            }
            Self::List => TOKEN.list(context).await,
            Self::Revoke { name } => TOKEN.delete(context, &name).await,
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum NamespaceCommand {
    /// Create a namespace
    #[command(after_help = "Example:\n  blixard namespace create shop --vms 20 --memory 32G")]
    Create(Quota),
    /// Change the given limits of a namespace
    #[command(
        visible_alias = "update",
        after_help = "Example:\n  blixard namespace set shop --cpus 16"
    )]
    Set {
        #[command(flatten)]
        quota: Quota,
        /// Remove all other limits
        #[arg(long)]
        clear: bool,
    },
    /// List namespaces with their usage and quotas
    #[command(
        visible_alias = "ls",
        after_help = "Example:\n  blixard namespace list"
    )]
    List,
    /// Delete an empty namespace
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard namespace delete shop"
    )]
    Delete { name: Name },
}

#[derive(Debug, Args)]
pub(crate) struct Quota {
    name: Name,
    /// Most VMs, including stopped and sleeping ones
    #[arg(long, value_name = "COUNT")]
    vms: Option<u64>,
    /// Most functions
    #[arg(long, value_name = "COUNT")]
    functions: Option<u64>,
    /// Most vCPUs
    #[arg(long, value_name = "COUNT")]
    cpus: Option<u64>,
    /// Most memory, such as 32G
    #[arg(long, value_name = "SIZE", value_parser = input::memory_mb)]
    memory: Option<u64>,
    /// Most storage for volumes, snapshots, images and saved memory, such as 500G
    #[arg(long, value_name = "SIZE", value_parser = input::size_gb)]
    storage: Option<f64>,
}

impl Quota {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the cast saturates"
    )]
    fn over(&self, old: &Amounts) -> Value {
        let storage_mb = self
            .storage
            .map(|it| (it * 1024.0) as u64)
            .or(old.storage_mb);
        let quota = Amounts {
            vms: self.vms.or(old.vms),
            functions: self.functions.or(old.functions),
            cpus: self.cpus.or(old.cpus),
            memory_mb: self.memory.or(old.memory_mb),
            storage_mb,
        };
        json!({"name": self.name, "quota": quota})
    }
}

impl NamespaceCommand {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        match self {
            Self::Create(quota) => {
                NAMESPACE
                    .create(context, &quota.name, quota.over(&Amounts::default()))
                    .await
            }
            Self::Set { quota, clear } => {
                let update = async |context: &Context, _| {
                    let old: NamespaceStatus = NAMESPACE.get(context, &quota.name).await?;
                    let spec = quota.over(&if clear { Amounts::default() } else { old.quota });
                    NAMESPACE.put(context, &quota.name, spec).await
                };
                context.read_modify_write(update).await?;
                NAMESPACE.report(context, &quota.name, "changed").await
            }
            Self::Delete { name } => NAMESPACE.delete(context, &name).await,
            Self::List => NAMESPACE.list(context).await,
        }
    }
}

pub(crate) async fn audit(context: &Context, user: Option<Name>, limit: usize) -> Ended {
    let all: Vec<Value> = context.ask(Method::GET, &AUDIT.path(), None).await?;
    // A token whose name was taken in another namespace is recorded as `NAMESPACE__NAME`.
    let is_wanted = |record: &Value| {
        let by = serde_json::from_value::<Name>(record["user"].clone());
        user.as_ref()
            .is_none_or(|user| by.is_ok_and(|by| by == *user || by.local() == user.as_str()))
    };
    let records = all.into_iter().filter(is_wanted).take(limit);
    AUDIT.print(context, &Vec::from_iter(records))
}

pub(crate) fn namespace_table(all: &[Value]) -> Table {
    let mut table = Table::new(&[
        "NAMESPACE",
        "VMS",
        "FUNCTIONS",
        "CPUS",
        "MEMORY MB",
        "STORAGE MB",
    ]);
    for it in all {
        let usage = ["vms", "functions", "cpus", "memory_mb", "storage_mb"].map(|key| {
            text(&it["used"][key])
                + &it["quota"][key]
                    .as_u64()
                    .map(|most| format!(" of {most}"))
                    .unwrap_or_default()
        });
        table.row([text(&it["name"])].into_iter().chain(usage));
    }
    table
}
