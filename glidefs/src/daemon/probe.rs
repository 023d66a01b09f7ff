//! Checks the cache directory, the addresses and the store as a start would, without starting.
//!
//! Creates no cache and no keyring. Its only side effects are temporary: a listening socket at each address, and probe
//! objects in the store.

use std::io::ErrorKind;
use std::path::Path;

use blockcache::{Cache, CacheError, Looked};
use glidefs_volume::journal::JournalBucket;
use glidefs_volume::{Bucket, Prefix, VolumeError, versions_hint};
use tokio::runtime::Handle;
use world::journal::{Change, JournalStore};
use world::linux::{LinuxStore, LinuxWorld, RadosJournal};
use world::{Address, Store as _, World};

use super::shard_thread::{door_text, linux, ring_text};
use super::{EDGE_END_WAIT_MAX, edge, settings};
use crate::api;
use crate::config::FullConfig;

/// The result of one check: a description, or the reason why a start would fail.
#[derive(Debug)]
pub(crate) struct Finding {
    pub(crate) check: &'static str,
    pub(crate) outcome: Result<String, Wrong>,
}

/// Why a start would fail.
#[derive(Debug)]
pub(crate) struct Wrong {
    pub(crate) text: String,
    pub(crate) why: Why,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// Another process holds the resource, possibly the server with this configuration.
    InUse,
    /// The failure is permanent, so a retry will not help.
    Lasts,
    Other,
}

impl Wrong {
    fn new(error: &impl std::fmt::Display, why: Why) -> Self {
        let text = error.to_string();
        Self { text, why }
    }
}

/// The inputs of the checks.
struct Plan {
    cache: blockcache::CacheConfig,
    doors: Vec<(&'static str, Address)>,
    store: settings::StoreSettings,
    password: Option<String>,
    url: String,
    /// The URL's prefix within the bucket.
    place: String,
    edge: Handle,
    journal: Option<settings::StoreSettings>,
}

/// Runs every check independently, so that one failure does not hide another.
pub(crate) fn probe(config: &FullConfig) -> Vec<Finding> {
    let runtime = match edge() {
        Ok(runtime) => runtime,
        Err(failure) => return vec![finding("threads", Err(Wrong::new(&failure, Why::Other)))],
    };
    let plan = Plan {
        cache: settings::shard(config, &config.cache.dir, 1).cache,
        doors: settings::doors(&FullConfig {
            nbd_tls: None,
            ..config.clone()
        }),
        store: settings::StoreSettings::new(config),
        password: settings::bucket(config).password,
        url: config.storage.url.to_string(),
        place: config.storage.url.prefix().to_owned(),
        edge: runtime.handle().clone(),
        journal: settings::StoreSettings::of_journal(config),
    };
    let body = |world| Box::pin(look(world, plan));
    let mut findings = match world::linux::run(linux(runtime.handle().clone()), body) {
        Ok(findings) => findings,
        Err(error) => vec![finding(
            "io_uring",
            Err(Wrong::new(&ring_text(&error), Why::Other)),
        )],
    };
    if let Some(pool) = settings::journal(config, runtime.handle()) {
        findings.push(finding(
            "ceph journal",
            runtime
                .block_on(journal(&pool))
                .map_err(|error| Wrong::new(&error.message, Why::Other)),
        ));
    }
    for (check, tls) in [("nbd tls", &config.nbd_tls), ("api tls", &config.api_tls)] {
        let loaded = tls.as_ref().map(|it| {
            crate::program::tls::Acceptor::new(it)
                .map(|_| it.certificate_file.display().to_string())
        });
        findings.extend(
            loaded.map(|it| finding(check, it.map_err(|error| Wrong::new(&error, Why::Lasts)))),
        );
    }
    let bound = runtime.block_on(api::bind(config.api.address));
    let api = bound.map_err(|error| match &error {
        api::BindError::InUse { .. } => Wrong::new(&error, Why::InUse),
        api::BindError::Other { .. } => Wrong::new(&error, Why::Other),
    });
    let free = format!("{} is free", config.api.address);
    findings.push(finding("api address", api.map(|_listener| free)));
    runtime.shutdown_timeout(EDGE_END_WAIT_MAX);
    findings
}

async fn look(world: LinuxWorld, plan: Plan) -> Vec<Finding> {
    let cache = Box::pin(Cache::look(&world, &plan.cache)).await;
    let cache = cache.map_err(|error| match &error {
        CacheError::InUse(_) => Wrong::new(&error, Why::InUse),
        _ => Wrong::new(&error, Why::Other),
    });
    let mut findings = vec![finding("cache log", cache.map(cache_text))];
    for (key, address) in &plan.doors {
        findings.push(finding("nbd address", door(&world, key, address).await));
    }
    let journal = plan
        .journal
        .as_ref()
        .map(|it| it.open_journal(plan.edge.clone()));
    findings.push(finding("object store", store(&world, plan).await));
    if let Some(store) = journal {
        findings.push(finding(
            "journal bucket",
            journal_bucket(&world, store).await,
        ));
    }
    findings
}

/// Checks that the address can be bound. Does not create a missing socket directory, although a start would.
async fn door(world: &LinuxWorld, key: &str, address: &Address) -> Result<String, Wrong> {
    if let Address::Unix(path) = address
        && path.parent().is_some_and(|folder| !exists(folder))
    {
        return Ok(format!("{address} is free (its directory will be created)"));
    }
    match world.listen(address).await {
        Ok(_listener) => Ok(format!("{address} is free")),
        Err(error) => {
            let why = match error.kind() {
                ErrorKind::AddrInUse => Why::InUse,
                _ => Why::Other,
            };
            Err(Wrong::new(&door_text(key, address, &error), why))
        }
    }
}

async fn store(world: &LinuxWorld, plan: Plan) -> Result<String, Wrong> {
    let store = plan
        .store
        .open(plan.edge)
        .map_err(|error| Wrong::new(&error, Why::Lasts))?;
    let is_encrypted = plan.password.is_some();
    let found = Box::pin(Bucket::look(world, &store, plan.password)).await;
    let found = found.map_err(|error| match &error {
        VolumeError::Store(_) => Wrong::new(&error, Why::Other),
        // For example, a wrong password.
        _ => Wrong::new(&error, Why::Lasts),
    })?;
    let url = plan.url;
    let protection = prefix_text(found.prefix, is_encrypted);
    let mut text =
        format!("{url}: reachable, conditional writes, lists and ranges work, {protection}");
    if store
        .delete("probe/absent")
        .await
        .is_err_and(|it| it.kind == world::StoreErrorKind::Refused)
    {
        text += "; warning: these credentials cannot delete objects, so no space is ever reclaimed; allow `s3:DeleteObject` or its equivalent (docs/guides/production.md)";
    }
    if store.checks_before_replace() {
        text += &format!("; {}", glidefs_volume::IF_MATCH_HINT);
    }
    if found.keeps_versions {
        text += &format!("; the bucket is versioned: {}", versions_hint(&plan.place));
    }
    Ok(text)
}

async fn journal_bucket(
    world: &LinuxWorld,
    store: Result<LinuxStore, String>,
) -> Result<String, Wrong> {
    let store = store.map_err(|error| Wrong::new(&error, Why::Lasts))?;
    let latency = Box::pin(JournalBucket::new(world.clone(), store, "probe").probe()).await;
    let milliseconds = latency
        .map_err(|error| Wrong::new(&error, Why::Other))?
        .as_secs_f64()
        * 1000.0;
    Ok(format!(
        "create-only writes work, and one of 4 KiB takes {milliseconds:.1} ms"
    ))
}

async fn journal(pool: &RadosJournal) -> Result<String, world::StoreError> {
    let (object, writer) = (format!("probe.{}", std::process::id()), [0; 16]);
    pool.claim(&object, 0, writer).await?;
    // Erasure-coded pools reject an unaligned write.
    let written = pool
        .change(
            &object,
            writer,
            Change::Write {
                offset: 1,
                bytes: "probe".into(),
            },
        )
        .await;
    written.and(pool.change(&object, writer, Change::Remove).await)?;
    Ok(format!("pool {} is writable", pool.identity().await?))
}

fn cache_text(looked: Looked) -> String {
    match looked {
        Looked::Empty => "none yet: created at first start".to_owned(),
        Looked::Kept(cache) => format!("cache {cache}, not in use"),
    }
}

fn prefix_text(found: Prefix, is_encrypted: bool) -> &'static str {
    match (found, is_encrypted) {
        (Prefix::Begun, true) => "the password is correct, data is encrypted",
        (Prefix::Begun, false) => "data is not encrypted",
        (Prefix::New, true) => {
            "no keyring yet: the first start initializes this prefix as encrypted, which \
             cannot be changed later"
        }
        (Prefix::New, false) => {
            "no keyring yet: the first start initializes this prefix as NOT encrypted, which \
             cannot be changed later (`storage.encryption_password` is not set)"
        }
    }
}

fn exists(folder: &Path) -> bool {
    folder.as_os_str().is_empty() || folder.exists()
}

fn finding(check: &'static str, outcome: Result<String, Wrong>) -> Finding {
    Finding { check, outcome }
}
