//! The complete server configuration. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::PathBuf;
use std::time::Duration;

use glidefs_client::types::DurabilityLevel;
use world::linux::RadosConfig;

use super::cloud::CloudSettings;
use super::{Config, ConfigError, Environment, Source, StoreAccess, TlsSettings};
use crate::scrub::ScrubSchedule;

use super::journal::JournalSettings;

const ADVERTISED_HOST: &str = "servers.api.advertised_host";
const DURABILITY: &str = "servers.nbd.durability";
const INLINE_SMALL_SYNCS: &str = "servers.nbd.inline_small_syncs";
const PREPARE_ON_CONNECT: &str = "servers.nbd.prepare_on_connect";

/// [`Config`] plus the settings that it cannot hold. Programs construct `Config` and its parts with struct literals,
/// so a new field there would break them.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FullConfig {
    pub base: Config,
    /// `cache.shards` is set. Otherwise the host determines the shards of a new cache.
    pub has_shard_count: bool,
    /// A connect to a volume that another node owns acts as `prepare` (protocol rule 23).
    pub prepare_on_connect: bool,
    /// The Ceph pool for journals.
    pub journal: Option<RadosConfig>,
    pub store_journal: JournalSettings,
    /// For volumes without a setting of their own.
    pub durability: DurabilityLevel,
    pub inline_small_syncs: bool,
    /// `blocks_per_batch` is set, so no segment is larger.
    pub has_segment_size: bool,
    pub cloud: CloudSettings,
    /// All TCP addresses for NBD.
    pub nbd_addresses: BTreeSet<SocketAddr>,
    pub nbd_tls: Option<TlsSettings>,
    pub api_tls: Option<TlsSettings>,
    pub api_token_file: Option<PathBuf>,
    /// The S3 keys come from this file.
    pub credentials_file: Option<String>,
    /// Further `Host` names that a loopback API without a token accepts.
    pub api_hosts: Vec<String>,
    /// The host at which other nodes reach the API. Roots record it in place of the host name.
    pub advertised_host: Option<String>,
    /// Created or grown at startup. Sizes in GiB, by name.
    pub exports: BTreeMap<String, f64>,
    pub scrub: Option<ScrubSchedule>,
}

impl FullConfig {
    /// Parses `text`. Error messages refer to it as `file`.
    pub(crate) fn parse(
        file: &str,
        text: &str,
        environment: &Environment,
    ) -> Result<Self, ConfigError> {
        let mut source = Source::parse(file, text, environment)?;
        let mut base = super::read(&mut source, file, environment);
        let journal = ceph(&mut source, base.as_mut());
        let durability = durability(&mut source, journal.as_ref());
        let access = base.as_ref().map(|it| &it.storage.access);
        let store_journal = JournalSettings::read(&mut source, environment, access);
        let inline_small_syncs = source.boolean(INLINE_SMALL_SYNCS).unwrap_or(true);
        let has_segment_size = source.has("servers.nbd.blocks_per_batch");
        let prepare_on_connect = source.boolean(PREPARE_ON_CONNECT).unwrap_or(false);
        let cloud = CloudSettings::read(&mut source, base.as_ref().map(|it| it.storage.url.kind()));
        let nbd_addresses = nbd_addresses(&mut source, base.as_ref().and_then(|it| it.nbd.address));
        let nbd_tls = TlsSettings::read_nbd(&mut source);
        if nbd_tls.is_some() && nbd_addresses.is_empty() {
            source.problem(
                "servers.nbd.tls",
                "applies only to TCP",
                "set `servers.nbd.address`",
            );
        }
        let api_tls = TlsSettings::read(&mut source, "servers.api.tls");
        let api_token_file = source.path("servers.api.token_file").map(PathBuf::from);
        let credentials_file = environment
            .get(super::CREDENTIALS_FILE)
            .filter(|_| !cloud.has_keys)
            .map(str::to_owned);
        let exports = super::exports::read(&mut source);
        let api_hosts = source
            .elements("servers.api.allowed_hosts")
            .iter()
            .filter_map(|key| source.string(key))
            .collect();
        let advertised_host = advertised_host(&mut source);
        let scrub = scrub(&mut source);
        let has_shard_count = source.has("cache.shards");
        let notes = source.take_notes();
        source.finish()?;
        let mut base = base.expect("a missing required value was reported as a problem");
        base.notes.extend(notes);
        // `Config` holds one plaintext address: the one that deserves a warning, if any does.
        base.nbd.address = nbd_addresses
            .iter()
            .copied()
            .min_by_key(|it| it.ip().is_loopback())
            .filter(|_| nbd_tls.is_none());
        Ok(Self {
            base,
            has_shard_count,
            cloud,
            nbd_addresses,
            nbd_tls,
            api_tls,
            api_token_file,
            credentials_file,
            api_hosts,
            advertised_host,
            exports,
            scrub,
            prepare_on_connect,
            journal,
            store_journal,
            durability,
            inline_small_syncs,
            has_segment_size,
        })
    }

    /// These settings with the bucket of `journal.url` as their store.
    pub(crate) fn for_journal_bucket(&self) -> Option<Self> {
        let (journal, mut config) = (&self.store_journal, self.clone());
        config.base.storage.url = journal.url.clone()?;
        let (access, cloud) = (&mut config.base.storage.access, &mut config.cloud);
        if self.storage.url.is_rados() {
            *access = StoreAccess::default();
        }
        if let Some(keys) = &journal.keys {
            let (endpoint, region) = (access.endpoint.take(), access.region.take());
            *access = StoreAccess {
                endpoint,
                region,
                allow_http: access.allow_http,
                ..keys.clone()
            };
            (cloud.has_keys, config.credentials_file) = (true, None);
        }
        access.endpoint = journal.endpoint.clone().or(access.endpoint.take());
        access.region = journal.region.clone().or(access.region.take());
        access.allow_http = journal.allow_http.unwrap_or(access.allow_http);
        if journal.endpoint.is_some() {
            cloud.has_endpoint = true;
            cloud.options.leave_service();
        }
        cloud.has_region |= journal.region.is_some();
        cloud.options.may_list_unsorted = true;
        Some(config)
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.base.warnings();
        // The base settings have a stronger warning for the other cases.
        let is_private = self.api.address.ip().is_loopback() && self.nbd.guest_users_from.is_none();
        if self.api.token.is_none() && is_private {
            warnings.push("the API has no token, so every user on this host can purge volumes; set `servers.api.token_file`".to_owned());
        }
        if !self.nbd.shared && self.nbd_addresses.iter().any(|it| !it.ip().is_loopback()) {
            warnings.push("over TCP, a guest that reconnects after another node has written its volume is not recognized; attach with `glidefs attach` or `glidefs ublk`, or stop the guest before you promote its volume elsewhere".to_owned());
        }
        warnings
    }

    /// The API's address and token in `text`. Ignores the other settings, which may need the server's environment.
    pub(crate) fn api_only(text: &str, environment: &Environment) -> Option<super::ApiSettings> {
        Some(super::read_api(
            &mut Source::parse("", text, environment).ok()?,
        ))
    }

    /// The keys whose effective values differ in `other`.
    pub(crate) fn changed_keys(&self, other: &Self) -> Vec<&'static str> {
        let mut keys = self.base.changed_keys(&other.base);
        keys.retain(|it| match *it {
            "servers.nbd.address" => false,
            // The server has reloaded these.
            "servers.api.token" => {
                self.api_token_file.is_none() || self.api_token_file != other.api_token_file
            }
            "aws.access_key_id" | "aws.secret_access_key" | "aws.session_token" => {
                self.credentials_file.is_none() || other.credentials_file.is_none()
            }
            _ => true,
        });
        let changes = [
            (
                PREPARE_ON_CONNECT,
                self.prepare_on_connect != other.prepare_on_connect,
            ),
            (DURABILITY, self.durability != other.durability),
            (
                INLINE_SMALL_SYNCS,
                self.inline_small_syncs != other.inline_small_syncs,
            ),
            (
                ADVERTISED_HOST,
                self.advertised_host != other.advertised_host,
            ),
            ("ceph", self.journal != other.journal),
            ("journal", self.store_journal != other.store_journal),
            ("scrub", self.scrub != other.scrub),
            (
                "store credentials",
                !self.cloud.has_credentials_of(&other.cloud),
            ),
            (
                "store options",
                self.cloud.without_credentials() != other.cloud.without_credentials()
                    || self.cloud.allow_http != other.cloud.allow_http,
            ),
            (
                "servers.nbd.address",
                self.nbd_addresses != other.nbd_addresses,
            ),
            (
                "the presence of servers.nbd.tls",
                self.nbd_tls.is_some() != other.nbd_tls.is_some(),
            ),
            ("servers.nbd.exports", self.exports != other.exports),
            ("servers.nbd.tls", self.nbd_tls != other.nbd_tls),
            ("servers.api.tls", self.api_tls != other.api_tls),
            (
                "the presence of servers.api.tls",
                self.api_tls.is_some() != other.api_tls.is_some(),
            ),
            (
                "servers.api.allowed_hosts",
                self.api_hosts != other.api_hosts,
            ),
        ];
        keys.extend(
            changes
                .into_iter()
                .filter_map(|(key, differs)| differs.then_some(key)),
        );
        keys
    }
}

fn scrub(source: &mut Source<'_>) -> Option<ScrubSchedule> {
    let interval_s = source.integer("scrub.interval_s", 0..=366 * 86_400);
    let bytes_per_s = source.integer("scrub.bytes_per_s", 64 << 10..=1 << 40);
    let interval = Duration::from_secs(interval_s.filter(|it| *it > 0)?);
    Some(ScrubSchedule::new(
        interval,
        bytes_per_s.unwrap_or(ScrubSchedule::DEFAULT_BYTES_PER_S),
    ))
}

fn advertised_host(source: &mut Source<'_>) -> Option<String> {
    let host = source.string(ADVERTISED_HOST)?;
    let is_name = (1..=253).contains(&host.len())
        && host
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it));
    if !is_name && host.parse::<std::net::IpAddr>().is_err() {
        source.problem(
            ADVERTISED_HOST,
            "is not a host name or an IP address",
            "leave out the scheme and the port, as in \"10.0.0.5\"",
        );
    }
    Some(host)
}

/// Reads `[ceph]`, which also gives a `rados://` store its access. Returns the journal pool.
fn ceph(source: &mut Source<'_>, base: Option<&mut Config>) -> Option<RadosConfig> {
    let (conf, user) = (source.path("ceph.conf"), source.string("ceph.user"));
    let journal = source
        .string("ceph.pool")
        .map(|pool| RadosConfig::new(&pool, conf.as_deref(), user.as_deref()));
    if let Some(base) = base.filter(|it| it.storage.url.is_rados()) {
        base.storage.access = StoreAccess {
            endpoint: conf,
            access_key_id: user,
            ..StoreAccess::default()
        };
    }
    journal
}

fn durability(source: &mut Source<'_>, journal: Option<&RadosConfig>) -> DurabilityLevel {
    match source.string(DURABILITY).as_deref() {
        None | Some("local") => {}
        Some("store") => return DurabilityLevel::Store,
        Some("ceph") if journal.is_some() => return DurabilityLevel::Ceph,
        Some("ceph") => source.problem(
            DURABILITY,
            "needs a journal pool",
            "set `pool` under [ceph]",
        ),
        Some(_) => source.problem(
            DURABILITY,
            "is not a durability",
            "use \"local\", \"store\" or \"ceph\"",
        ),
    }
    DurabilityLevel::Local
}

/// `single` is `servers.nbd.address` or its default.
fn nbd_addresses(source: &mut Source<'_>, single: Option<SocketAddr>) -> BTreeSet<SocketAddr> {
    let keys = source.elements("servers.nbd.addresses");
    let single = single.filter(|_| keys.is_empty() || source.has("servers.nbd.address"));
    keys.iter()
        .filter_map(|key| super::read_address(source, key))
        .chain(single)
        .collect()
}

impl From<Config> for FullConfig {
    fn from(base: Config) -> Self {
        Self {
            cloud: CloudSettings::default(),
            nbd_addresses: base.nbd.address.into_iter().collect(),
            nbd_tls: None,
            api_token_file: None,
            credentials_file: None,
            api_tls: None,
            api_hosts: Vec::new(),
            advertised_host: None,
            exports: BTreeMap::new(),
            scrub: None,
            base,
            has_shard_count: false,
            prepare_on_connect: false,
            journal: None,
            store_journal: JournalSettings::default(),
            durability: DurabilityLevel::Local,
            inline_small_syncs: true,
            has_segment_size: true,
        }
    }
}

impl Deref for FullConfig {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.base
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(rest: &str) -> Result<FullConfig, ConfigError> {
        FullConfig::parse(
            "t",
            &format!("cache.dir = \"/c\"\nstorage.url = \"s3://b\"\n{rest}"),
            &Environment::default(),
        )
    }

    #[test]
    fn a_file_of_the_earlier_glidefs_is_accepted() {
        let config = parse(
            r#"
            aws = { allow_http = "true", region = "auto", conditional_put = "etag" }
            azure = { storage_account_name = "a", storage_account_key = "k" }
            gcp.service_account = "/key.json"
            [servers.nbd]
            addresses = ["127.0.0.1:1", "[::1]:2"]
            api_address = "127.0.0.1:3"
            exports = [{ name = "a", size_gb = 2.0, block_size = 4096 }, { name = "b", size = "512 MiB" }]
            "#,
        )
        .unwrap();
        assert!(config.storage.access.allow_http);
        assert_eq!(config.storage.access.region.as_deref(), Some("auto"));
        assert_eq!(
            Vec::from_iter(
                config
                    .nbd_addresses
                    .iter()
                    .chain([&config.api.address])
                    .map(SocketAddr::port)
            ),
            [1, 2, 3]
        );
        assert_eq!(
            config.exports,
            [("a".to_owned(), 2.0), ("b".to_owned(), 0.5)].into()
        );
        assert!(config.notes[0].contains("block_size` has no effect"));
    }

    #[test]
    fn the_table_of_tls_clients_may_be_empty_but_not_missing() {
        let tls = |clients| {
            parse(&format!(
                "servers.nbd.addresses = ['127.0.0.1:1']\nservers.nbd.tls = {{ certificate_file = 'c', key_file = 'k', client_ca_file = 'a' {clients} }}"
            ))
        };
        tls(", clients = {}").unwrap();
        for clients in ["", ", clients = []"] {
            let error = tls(clients).unwrap_err().to_string();
            assert!(
                error.contains("not a table") && !error.contains("unknown"),
                "{error}"
            );
        }
    }

    #[test]
    fn a_refused_key_gets_its_reason() {
        for (line, reason) in [
            ("aws.timeout = \"5s\"", "manages its connections"),
            ("aws.bucket = \"x\"", "names the bucket"),
            ("aws.regoin = \"x\"", "did you mean `aws.region`"),
            (
                "aws = { region = \"a\", default_region = \"b\" }",
                "conflicts with",
            ),
            ("azure.endpoint = \"no url\"", "not a valid URL"),
            ("cache.disk_size = 20", "a size with a unit"),
            ("storage.storage_class = \"GLACIER\"", "archive class"),
            ("servers.nbd.exports = [{ name = \"a\" }]", "incomplete"),
            (
                "servers.nbd.exports = [{ name = \"a\", size_gb = 1, s3_prefix = \"b\" }]",
                "under its name",
            ),
            (
                "servers.nbd.tls.key_file = \"k\"",
                "client_ca_file`: is missing",
            ),
            (
                "servers.nbd.tls.clients.\"a.example\" = [\"*-a\"]",
                "wildcard",
            ),
        ] {
            let error = parse(line).unwrap_err().to_string();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }
}
