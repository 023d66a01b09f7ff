//! `blixard storage` and `blixard bucket`.

pub(crate) mod mirror;

use std::num::NonZeroU16;

use blixard_api::model::Name;
use blixard_api::resources::Done;
use blixard_api::storage::{Erasure, StorageStatus};
use clap::{Args, Subcommand};
use hyper::Method;
use indicatif::HumanBytes;
use serde::Serialize;
use serde_json::json;

use crate::kind::{BUCKET, POOL};
use crate::output::{self, Table};
use crate::{Context, Ended, Failure, input, wait};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Connect a Ceph cluster, and create the journal pool and the default RBD pool
    #[command(
        after_help = "Example:\n  blixard storage connect --s3-endpoint http://192.0.2.9:7480"
    )]
    Connect {
        /// A Ceph configuration with `mon_host`
        #[arg(long, value_name = "FILE", default_value = "/etc/ceph/ceph.conf")]
        conf: String,
        /// A keyring with the user's key
        #[arg(
            long,
            value_name = "FILE",
            default_value = "/etc/ceph/ceph.client.admin.keyring"
        )]
        keyring: String,
        /// A cephx user that may create pools and keys
        #[arg(long, default_value = "admin")]
        user: String,
        /// The URL of radosgw, for buckets
        #[arg(long, value_name = "URL")]
        s3_endpoint: Option<String>,
    },
    /// Show Ceph's health, capacity and rebalancing
    #[command(after_help = "Example:\n  blixard storage status")]
    Status,
    /// Create, list and pair pools
    #[command(subcommand, after_help = "Example:\n  blixard storage pool list")]
    Pool(PoolCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// Create a pool for rbd volumes, or change a pool's replicas and devices
    #[command(
        visible_alias = "set",
        after_help = "Example:\n  blixard storage pool create bulk --erasure 4+2 --device-class hdd"
    )]
    Create(Pool),
    /// List pools
    #[command(
        visible_alias = "ls",
        after_help = "Example:\n  blixard storage pool list"
    )]
    List,
    /// Pair a pool with another site for mirroring: prints this site's secret token, or imports the other's
    #[command(after_help = "Example:\n  blixard storage pool peer blixard-rbd --site east > token")]
    Peer {
        /// Pool name, the same at both sites
        name: Name,
        /// A name for this site
        #[arg(long)]
        site: Name,
        /// The token that the other site printed
        #[arg(long, value_name = "FILE", value_parser = input::text_file)]
        token_file: Option<String>,
    },
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct Pool {
    /// Pool name
    name: Name,
    /// Copies of each object [default: Ceph's, usually 3]
    #[arg(long, value_name = "COUNT")]
    replicas: Option<u8>,
    /// Use erasure coding with K data and M coding chunks
    #[arg(long, value_name = "K+M", value_parser = erasure)]
    erasure: Option<Erasure>,
    /// Use only these devices, such as ssd or hdd
    #[arg(long, value_name = "CLASS")]
    device_class: Option<Name>,
    /// Keep copies apart by osd, host or rack [default: host]
    #[arg(long, value_name = "TYPE")]
    failure_domain: Option<Name>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BucketCommand {
    /// Create a bucket, and the secrets NAME-access-key, NAME-secret-key and NAME-endpoint
    #[command(
        after_help = "Example:\n  blixard bucket create uploads --versioning --expire-versions-days 30"
    )]
    Create(Bucket),
    /// List buckets
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard bucket list")]
    List,
    /// Delete a bucket with all its objects
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard bucket delete uploads --yes"
    )]
    Delete(DeleteBucket),
}

#[derive(Debug, Args)]
pub(crate) struct DeleteBucket {
    /// Bucket name
    name: Name,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct Bucket {
    /// Bucket name
    name: Name,
    /// Keep old versions of objects
    #[arg(long)]
    versioning: bool,
    /// Delete objects at this age
    #[arg(long, value_name = "DAYS")]
    expire_days: Option<NonZeroU16>,
    /// Delete old versions this long after they were replaced
    #[arg(long, value_name = "DAYS")]
    expire_versions_days: Option<NonZeroU16>,
}

impl Command {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        match self {
            Self::Connect {
                conf,
                keyring,
                user,
                s3_endpoint,
            } => {
                let user = user.trim_start_matches("client.");
                let read = |file: &str, section: &str, key: &str| {
                    let text = input::text_file(file).map_err(Failure::unusable)?;
                    setting(&text, section, key).ok_or_else(|| {
                        Failure::unusable(format!("{file} has no `{key}` under [{section}]"))
                    })
                };
                let body = json!({"monitors": read(&conf, "global", "mon_host")?, "user": user, "key": read(&keyring, &format!("client.{user}"), "key")?, "s3_endpoint": s3_endpoint});
                wait::with_progress(
                    "connecting to Ceph",
                    context.change::<Done>(Method::PUT, "/v1/storage", body),
                )
                .await?;
                status(context).await
            }
            Self::Status => status(context).await,
            Self::Pool(PoolCommand::List) => POOL.list(context).await,
            Self::Pool(PoolCommand::Create(pool)) => {
                wait::with_progress(
                    "configuring the pool",
                    context.change::<Done>(Method::PUT, &POOL.path(), json!(pool)),
                )
                .await?;
                POOL.report(context, &pool.name, "ready").await
            }
            Self::Pool(PoolCommand::Peer {
                name,
                site,
                token_file,
            }) => {
                let token: String = context
                    .change(
                        Method::POST,
                        &format!("/v1/pools/{name}/peer"),
                        json!({"site": site, "token": token_file}),
                    )
                    .await?;
                match token_file {
                    Some(_) => POOL.report(context, &name, "paired").await,
                    None => context.print(&json!({"token": token.trim()}), token.trim()),
                }
            }
        }
    }
}

impl BucketCommand {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        match self {
            Self::Create(bucket) => BUCKET.create(context, &bucket.name, json!(bucket)).await,
            Self::List => BUCKET.list(context).await,
            Self::Delete(DeleteBucket { name, yes })
                if yes
                    || output::confirm(&format!(
                        "Permanently delete bucket `{name}` and its objects?"
                    )) =>
            {
                BUCKET.delete(context, &name).await
            }
            Self::Delete(DeleteBucket { .. }) => Err(Failure::refused(
                "nothing was deleted; add --yes to confirm",
            )),
        }
    }
}

async fn status(context: &Context) -> Ended {
    let it: StorageStatus = context.ask(Method::GET, "/v1/storage", None).await?;
    let problems: String = it
        .problems
        .iter()
        .map(|it| format!("\n             {it}"))
        .collect();
    let [used, total, rate] =
        [it.used_bytes, it.total_bytes, it.recovering_bytes_per_s].map(HumanBytes);
    let lines = [
        format!("Health:      {}{problems}", it.health),
        format!("OSDs:        {} of {} up", it.osds_up, it.osds),
        format!("Capacity:    {used} of {total} used"),
        format!(
            "Rebalancing: {} misplaced and {} degraded objects, {rate}/s\n",
            it.misplaced_objects, it.degraded_objects
        ),
    ];
    context.print(&it, &lines.join("\n"))?;
    if !context.json {
        let mut table = Table::new(&["POOL", "STORED", "AVAILABLE"]);
        for pool in it.pools {
            table.row([
                pool.name,
                HumanBytes(pool.stored_bytes).to_string(),
                HumanBytes(pool.available_bytes).to_string(),
            ]);
        }
        table.print();
    }
    Ok(())
}

fn erasure(text: &str) -> Result<Erasure, &'static str> {
    let parse = |(k, m): (&str, &str)| {
        Some(Erasure {
            data_chunks: k.trim().parse().ok()?,
            coding_chunks: m.trim().parse().ok()?,
        })
    };
    text.split_once(['+', ','])
        .and_then(parse)
        .ok_or("write it as 4+2")
}

/// One value of a Ceph configuration or keyring. Spaces, dashes and underscores in keys are equivalent.
fn setting(text: &str, section: &str, key: &str) -> Option<String> {
    let (mut current, mut found) = ("global", None);
    for line in text
        .lines()
        .filter_map(|it| it.split(['#', ';']).next())
        .map(str::trim)
    {
        if let Some(name) = line.strip_prefix('[') {
            current = name.trim_end_matches(']').trim();
        } else if let Some((name, value)) = line.split_once('=')
            && current == section
            && name.trim().replace([' ', '-'], "_") == key
        {
            found = Some(value.trim().trim_matches('"').to_owned());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    #[test]
    fn settings_are_read_as_ceph_writes_them() {
        let text = "# minimal\r\n[global]\r\n\tmon host = [v2:192.0.2.1:3300/0] ; one\n[client.a]\nkey = AA==\n[client.b]\nkey = \"BB==\"";
        assert_eq!(
            super::setting(text, "global", "mon_host").unwrap(),
            "[v2:192.0.2.1:3300/0]"
        );
        assert_eq!(super::setting(text, "client.b", "key").unwrap(), "BB==");
        assert_eq!(super::setting(text, "client.c", "key"), None);
    }
}
