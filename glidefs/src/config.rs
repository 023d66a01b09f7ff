//! Parses and validates the configuration file into a [`Config`].
//!
//! Values are checked once, and all defaults are in this file. Size keys end in `_gb` and mean GiB (2^30 bytes);
//! `Config` holds bytes. This module reads neither files nor the environment: the caller passes both in.
//!
//! There are deliberately no settings that change at run time, and none that only a benchmark would change. Store
//! credential files (`KeyFiles`) are only named here and are reloaded elsewhere. `changes.rs` reports what a restart
//! would change.

mod changes;
mod cloud;
mod environment;
mod error;
mod expand;
mod exports;
mod full;
mod journal;
mod secret;
mod size;
mod source;
mod store_url;
mod tls;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tracing_subscriber::filter::LevelFilter;

pub(crate) use environment::CREDENTIALS_FILE;
pub use environment::{Environment, ReadSecret, SecretFile};
pub use error::{ConfigError, Problem};
pub use secret::Secret;
pub use store_url::{StoreKind, StoreUrl};

pub(crate) use full::FullConfig;
use glidefs_volume::{
    BURST_MS_DEFAULT, BURST_MS_MAX, BYTES_PER_S_MIN, Compression, GUESTS_MAX, Limits,
};
use source::Source;
pub(crate) use tls::TlsSettings;

/// The commented file that `glidefs init` writes.
pub const TEMPLATE: &str = include_str!("config/template.toml");
/// The file that `glidefs run` looks for in the working directory when none is named.
pub const FILE_NAME: &str = "glidefs.toml";
/// The data directory of the built-in default configuration, relative to the working directory.
pub const EMBEDDED_DIR: &str = "glidefs-data";

const GIB: f64 = 1_073_741_824.0;
/// The largest volume: 8 PiB, which is 2^53 bytes.
const SIZE_GB_MAX: f64 = 8_388_608.0;
/// The smallest size: 1 MiB.
const SIZE_GB_MIN: f64 = 1.0 / 1024.0;
/// Sizes are rounded up to whole MiB, so that every size is a multiple of every block size.
const SIZE_STEP_BYTES: u64 = 1 << 20;
/// The kernel cannot bind longer paths.
const UNIX_SOCKET_PATH_BYTES_MAX: usize = 107;

const CACHE_GB_DEFAULT: f64 = 10.0;
/// The share of the cache that dirty data may fill. The maximum keeps eviction from stalling.
const DIRTY_SHARE_DEFAULT: f64 = 0.5;
const DIRTY_SHARE_MAX: f64 = 0.75;
const BLOCKS_PER_BATCH_DEFAULT: u64 = 25;
const BLOCKS_PER_BATCH_MAX: u64 = 1000;
const SYNC_DELAY_MS_DEFAULT: u64 = 8000;
const SYNC_DELAY_MS_MAX: u64 = 3_600_000;
const GRACE_S_DEFAULT: u64 = 30;
const GRACE_S_MAX: u64 = 86_400;
const READ_WAIT_S_DEFAULT: u64 = 900;
const SPIN_US_DEFAULT: u64 = 50;
/// Leaves room for the whole range of VM uids.
const GUEST_USERS_FROM_MAX: u64 = u32::MAX as u64 - GUESTS_MAX as u64;
const SPIN_US_MAX: u64 = 1000;
const READ_WAIT_S_MAX: u64 = 86_400;
const IOPS_MAX: u64 = 100_000_000;
const BYTES_PER_S_MAX: u64 = 1 << 50;
const AUTO_CREATE_GB_EMBEDDED: f64 = 10.0;
const NBD_ADDRESS_DEFAULT: &str = "127.0.0.1:10809";
const API_ADDRESS_DEFAULT: &str = "127.0.0.1:8080";
const REGION_DEFAULT: &str = "us-east-1";
/// The zstd level that keeps up with the network.
const ZSTD_LEVEL: i32 = 1;

/// All settings of one server.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    pub cache: CacheSettings,
    pub storage: StorageSettings,
    pub nbd: NbdSettings,
    pub api: ApiSettings,
    pub log: LogSettings,
    /// The source for messages: a file name or "the embedded default".
    pub origin: String,
    /// Warnings collected while parsing.
    pub notes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheSettings {
    pub dir: PathBuf,
    pub size_bytes: u64,
    /// Writes wait once all exports together have this many unpublished bytes.
    pub dirty_bytes_max: u64,
    /// How much of the cache to keep in the kernel's page cache.
    pub memory_bytes_max: u64,
    /// Threads that serve exports, each with its part of the cache.
    pub shards: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageSettings {
    pub url: StoreUrl,
    pub password: Option<Secret>,
    pub compression: Compression,
    pub access: StoreAccess,
}

/// S3 connection settings, from the file or the environment. For anything unset, and for GCS and Azure, the store
/// client uses the cloud's default discovery, such as roles and metadata services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreAccess {
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub access_key_id: Option<String>,
    pub secret_access_key: Option<Secret>,
    pub session_token: Option<Secret>,
    /// The credentials above that were read from separate files.
    pub files: KeyFiles,
    pub allow_http: bool,
}

/// Credential files, which may be rotated while the server runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyFiles {
    pub access_key_id: Option<PathBuf>,
    pub secret_access_key: Option<PathBuf>,
    pub session_token: Option<PathBuf>,
}

impl KeyFiles {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NbdSettings {
    pub unix_socket: Option<PathBuf>,
    pub address: Option<SocketAddr>,
    /// Size of an export that is created on first connect. `None` disables automatic creation.
    pub auto_create_bytes: Option<u64>,
    /// Blocks of 128 KiB in one segment.
    pub blocks_per_batch: u32,
    pub sync_delay: Duration,
    /// Clients of different identity may write one export at the same time (protocol rule 17).
    pub shared: bool,
    /// Delay between the last client's disconnect and the export's drain and detach (protocol rule 15).
    pub grace: Duration,
    /// How long a read waits for an unavailable store before it fails.
    pub read_wait: Duration,
    /// Maximum time to busy-poll for the next request before sleeping.
    pub spin: Duration,
    /// The first uid of an orchestrator's VMs. Each such uid may access only the disks of one placement.
    pub guest_users_from: Option<u32>,
    /// Rate limits for each export.
    pub limits: Limits,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiSettings {
    pub address: SocketAddr,
    pub token: Option<Secret>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    pub format: LogFormat,
    /// As `tracing_subscriber::EnvFilter` reads it: `info`, `warn,glidefs=debug`.
    pub filter: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    Json,
}

impl Config {
    /// Reads `text`; `file` is its name in messages.
    pub fn parse(file: &str, text: &str, environment: &Environment) -> Result<Self, ConfigError> {
        FullConfig::parse(file, text, environment).map(|full| full.base)
    }

    /// `cache.dir` as written in `text`, if it starts with `~`. Version 0.1.0 took that for a directory named `~`.
    pub(crate) fn unexpanded_cache_dir(text: &str, environment: &Environment) -> Option<PathBuf> {
        let dir = Source::parse("", text, environment)
            .ok()?
            .string("cache.dir")?;
        Some(PathBuf::from(dir)).filter(|dir| dir.starts_with("~"))
    }

    /// The configuration used without a file: a `file://` store and a cache in the working directory.
    pub fn embedded(working_dir: &Path, environment: &Environment) -> Self {
        let data = working_dir.join(EMBEDDED_DIR);
        let socket = data.join("glidefs.sock");
        // In a deep directory the absolute path is too long to bind. The relative path never is.
        let socket = if socket.as_os_str().len() <= UNIX_SOCKET_PATH_BYTES_MAX {
            socket
        } else {
            Path::new(EMBEDDED_DIR).join("glidefs.sock")
        };
        Self {
            cache: CacheSettings {
                dir: data.join("cache"),
                size_bytes: bytes_from_gib(CACHE_GB_DEFAULT),
                dirty_bytes_max: bytes_from_gib(CACHE_GB_DEFAULT * DIRTY_SHARE_DEFAULT),
                memory_bytes_max: bytes_from_gib(memory_gb_default(
                    CACHE_GB_DEFAULT * DIRTY_SHARE_DEFAULT,
                )),
                shards: 1,
            },
            storage: StorageSettings {
                url: StoreUrl::of_folder(&data.join("store")),
                password: None,
                compression: Compression::Lz4,
                access: StoreAccess::default(),
            },
            nbd: NbdSettings {
                unix_socket: Some(socket),
                address: Some(default_address(NBD_ADDRESS_DEFAULT)),
                auto_create_bytes: Some(bytes_from_gib(AUTO_CREATE_GB_EMBEDDED)),
                blocks_per_batch: u32::try_from(BLOCKS_PER_BATCH_DEFAULT).expect("25 fits"),
                sync_delay: Duration::from_millis(SYNC_DELAY_MS_DEFAULT),
                shared: false,
                grace: Duration::from_secs(GRACE_S_DEFAULT),
                read_wait: Duration::from_secs(READ_WAIT_S_DEFAULT),
                guest_users_from: None,
                spin: Duration::from_micros(SPIN_US_DEFAULT),
                limits: Limits {
                    burst_ms: BURST_MS_DEFAULT,
                    ..Limits::default()
                },
            },
            api: ApiSettings {
                address: default_address(API_ADDRESS_DEFAULT),
                token: None,
            },
            log: LogSettings {
                format: LogFormat::Text,
                filter: log_filter("info", environment),
            },
            origin: format!("the embedded default (no {FILE_NAME} here)"),
            notes: Vec::new(),
        }
    }

    /// Warnings about settings that are valid but questionable.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.notes.clone();
        if let Some(address) = self.nbd.address.filter(|it| !it.ip().is_loopback()) {
            warnings.push(format!(
                "`servers.nbd.address` = {address}: NBD over TCP is neither encrypted nor \
                 authenticated; anyone who can reach this port can read and write every export. Set up [servers.nbd.tls]"
            ));
        }
        if !self.api.address.ip().is_loopback() && self.api.token.is_none() {
            warnings.push(format!(
                "`servers.api.address` = {} without `servers.api.token`: anyone who can reach \
                 this port can delete and promote exports",
                self.api.address
            ));
        }
        if self.api.address.ip().is_loopback()
            && self.api.token.is_none()
            && self.nbd.guest_users_from.is_some()
        {
            warnings.push(
                "no `servers.api.token`: every user on this host, including guest VM users, can delete exports"
                    .into(),
            );
        }
        if self.storage.url.kind() == StoreKind::Memory {
            warnings.push(
                "`storage.url` = memory://: all data is lost when the process exits, even after a drain".into(),
            );
        }
        if self.storage.password.is_none() && self.storage.url.is_remote() {
            warnings.push(
                "no `storage.encryption_password`: data is stored unencrypted. Checksums detect \
                 corruption, but not tampering by anyone who can write to the store"
                    .into(),
            );
        }
        warnings
    }
}

/// Converts GiB to bytes, rounded up to whole MiB. Clamps out-of-range values.
pub fn bytes_from_gib(gib: f64) -> u64 {
    let bytes = gib.clamp(SIZE_GB_MIN, SIZE_GB_MAX) * GIB;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "clamped to between 1 MiB and 8 PiB, which is 2^53"
    )]
    let bytes = bytes.ceil() as u64;
    bytes.next_multiple_of(SIZE_STEP_BYTES)
}

/// Returns `None` only after reporting a problem to `source`.
fn read(source: &mut Source<'_>, file: &str, environment: &Environment) -> Option<Config> {
    let cache = read_cache(source);
    let storage = read_storage(source, environment);
    let nbd = read_nbd(source);
    let api = read_api(source);
    let log = read_log(source, environment);
    Some(Config {
        cache: cache?,
        storage: storage?,
        nbd,
        api,
        log,
        origin: file.to_owned(),
        notes: source.take_notes(),
    })
}

/// The largest part of the cache that one shard uses.
pub(crate) const SHARD_CACHE_BYTES_MAX: u64 = 16_368 << 30;

/// No host benefits from more shard threads, since they never block.
const SHARDS_MAX: u64 = 64;

/// Large enough for all dirty data, so that a lagging sync need not read from disk. A small cache fits in memory
/// entirely.
fn memory_gb_default(dirty_max_gb: f64) -> f64 {
    dirty_max_gb.max(1.0)
}

fn read_cache(source: &mut Source<'_>) -> Option<CacheSettings> {
    let dir = source.path("cache.dir").filter(|dir| !dir.is_empty());
    let sizes = SIZE_GB_MIN..=SIZE_GB_MAX;
    let size = source
        .size_gb("cache.disk_size_gb", sizes.clone())
        .unwrap_or(CACHE_GB_DEFAULT);
    let memory = source.size_gb("cache.memory_size_gb", sizes.clone());
    let dirty = source.size_gb("cache.dirty_max_gb", sizes);
    let shards = source.integer("cache.shards", 1..=SHARDS_MAX);
    if dirty.is_some_and(|dirty| dirty > size * DIRTY_SHARE_MAX) {
        source.problem(
            "cache.dirty_max_gb",
            format!(
                "is more than three quarters of `cache.disk_size_gb` ({size} GiB), so the cache \
                 could fill with data that cannot be evicted"
            ),
            format!(
                "use at most {} or raise `cache.disk_size_gb`",
                size * DIRTY_SHARE_MAX
            ),
        );
    }
    let shards = shards.unwrap_or(1);
    let size_max = (SHARD_CACHE_BYTES_MAX >> 30) * shards;
    if bytes_from_gib(size) > size_max << 30 {
        source.problem(
            "cache.disk_size_gb",
            "is more than one shard can use".to_owned(),
            format!("use at most {size_max} or raise `cache.shards`"),
        );
    }
    if dir.is_none() {
        source.problem(
            "cache.dir",
            "is missing or empty",
            "set a directory on a local SSD, such as dir = \"/var/lib/glidefs/cache\" under [cache]",
        );
    }
    let dirty = dirty.unwrap_or(size * DIRTY_SHARE_DEFAULT);
    Some(CacheSettings {
        dir: PathBuf::from(dir?),
        size_bytes: bytes_from_gib(size),
        dirty_bytes_max: bytes_from_gib(dirty),
        memory_bytes_max: bytes_from_gib(memory.unwrap_or(memory_gb_default(dirty))),
        shards: usize::try_from(shards).expect("few"),
    })
}

fn read_storage(source: &mut Source<'_>, environment: &Environment) -> Option<StorageSettings> {
    let given = source.has("storage.url");
    let url = source.string("storage.url").and_then(|text| {
        let text = match text.strip_prefix("file://") {
            Some(path) => format!("file://{}", source.expand_home("storage.url", path)),
            None => text,
        };
        StoreUrl::parse(&text)
            .map_err(|wrong| {
                source.problem(
                    "storage.url",
                    wrong,
                    "use a URL such as s3://bucket/prefix or file:///var/lib/glidefs",
                );
            })
            .ok()
    });
    if !given {
        source.problem(
            "storage.url",
            "is missing",
            "set the object store, such as url = \"s3://my-bucket/vms\" under [storage]",
        );
    }
    let password = source.secret_or_file(
        "storage.encryption_password",
        "storage.encryption_password_file",
    );
    let compression = source
        .string("storage.compression")
        .and_then(|name| read_compression(source, &name))
        .unwrap_or(Compression::Lz4);
    let access = read_access(source, environment);
    Some(StorageSettings {
        url: url?,
        password,
        compression,
        access,
    })
}

fn read_compression(source: &mut Source<'_>, name: &str) -> Option<Compression> {
    match name {
        "lz4" => Some(Compression::Lz4),
        "zstd" => Some(Compression::Zstd(ZSTD_LEVEL)),
        "none" => Some(Compression::None),
        _ => {
            source.problem(
                "storage.compression",
                "is not a supported compression type",
                "use \"lz4\" (faster), \"zstd\" (smaller) or \"none\"",
            );
            None
        }
    }
}

/// The file wins over the environment, key by key.
fn read_access(source: &mut Source<'_>, environment: &Environment) -> StoreAccess {
    let variable = |names: &[&str]| environment.first(names).map(str::to_owned);
    let endpoint = source
        .string("aws.endpoint")
        .or_else(|| variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]));
    let region = source
        .string("aws.default_region")
        .or_else(|| variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]))
        .unwrap_or_else(|| REGION_DEFAULT.to_owned());
    let allow_http = source.boolean("aws.allow_http").unwrap_or_else(|| {
        variable(&["AWS_ALLOW_HTTP"]).is_some_and(|text| text == "true" || text == "1")
    });
    if let Some(endpoint) = &endpoint {
        check_endpoint(source, "aws", endpoint, allow_http);
    }
    StoreAccess {
        endpoint,
        region: Some(region),
        allow_http,
        ..read_keys(source, environment, "aws")
    }
}

/// Takes the key pair from the configuration and the files it names, or else from the environment. The session token
/// comes from the same source, because it is valid only for its own pair.
fn read_keys(source: &mut Source<'_>, environment: &Environment, table: &str) -> StoreAccess {
    let names = [
        "access_key_id",
        "secret_access_key",
        "session_token",
        "session_token_file",
    ]
    .map(|name| format!("{table}.{name}"));
    let [id_key, secret_key, token_key, token_file] = names.each_ref().map(String::as_str);
    let [id, secret, token] =
        [id_key, secret_key, token_key].map(|key| source.found_secret(key, &format!("{key}_file")));
    let [id, secret, token] = [(id_key, id), (secret_key, secret), (token_file, token)]
        .map(|(key, found)| source.store_key(key, found?));
    let is_given = |key: &str| source.has(key) || source.has(&format!("{key}_file"));
    let (has_id, has_secret) = (is_given(id_key), is_given(secret_key));
    if has_id != has_secret {
        let remedy = format!("set both `{id_key}` and `{secret_key}`, or neither");
        let key = if has_id { id_key } else { secret_key };
        source.problem(key, "is only half of a key pair", remedy);
    } else if !has_id && source.has(token_file) {
        let remedy = format!("also set `{id_key}_file` and `{secret_key}_file`");
        source.problem(token_file, "is set without its access keys", remedy);
    } else if !has_id && source.has(token_key) {
        source.problem(
            token_key,
            "is set without its access keys",
            format!("also set `{id_key}` and `{secret_key}`"),
        );
    }
    match (id, secret) {
        (Some(id), Some(secret)) => StoreAccess {
            access_key_id: Some(id.secret.reveal().to_owned()),
            secret_access_key: Some(secret.secret),
            session_token: token.as_ref().map(|token| token.secret.clone()),
            files: KeyFiles {
                access_key_id: id.file,
                secret_access_key: secret.file,
                session_token: token.and_then(|token| token.file),
            },
            ..StoreAccess::default()
        },
        // The problem has already been reported, or the caller uses the keys of [aws].
        _ if has_id || has_secret || table != "aws" => StoreAccess::default(),
        _ => {
            let keys = environment.store_keys();
            let [id, secret, token] = keys
                .map_err(|wrong| {
                    source.problem(
                        id_key,
                        format!("is not set, and {wrong}"),
                        "correct that file",
                    );
                })
                .unwrap_or_default();
            StoreAccess {
                access_key_id: id,
                secret_access_key: secret.map(Secret::new),
                session_token: token.map(Secret::new),
                ..StoreAccess::default()
            }
        }
    }
}

fn check_endpoint(source: &mut Source<'_>, table: &str, endpoint: &str, allow_http: bool) {
    if endpoint.starts_with("http://") {
        if !allow_http {
            source.problem(
                &format!("{table}.endpoint"),
                "is plain http, so traffic can be read and modified in transit",
                format!("use https, or add allow_http = true under [{table}] on a trusted network"),
            );
        }
    } else if !endpoint.starts_with("https://") {
        source.problem(
            &format!("{table}.endpoint"),
            "is not an http or https URL",
            "use a URL such as https://s3.example.com or http://127.0.0.1:9000",
        );
    }
}

fn read_nbd(source: &mut Source<'_>) -> NbdSettings {
    let unix_socket = source.path("servers.nbd.unix_socket").map(PathBuf::from);
    if let Some(path) = &unix_socket {
        let bytes = path.as_os_str().len();
        if bytes == 0 || bytes > UNIX_SOCKET_PATH_BYTES_MAX {
            source.problem(
                "servers.nbd.unix_socket",
                format!(
                    "is {bytes} bytes long; the kernel allows 1 to {UNIX_SOCKET_PATH_BYTES_MAX}"
                ),
                "choose a shorter path, such as /run/glidefs.sock",
            );
        }
    }
    let mut address = read_address(source, "servers.nbd.address");
    if unix_socket.is_none() && address.is_none() {
        address = Some(default_address(NBD_ADDRESS_DEFAULT));
    }
    let auto_create = source.size_gb("servers.nbd.auto_create_size_gb", SIZE_GB_MIN..=SIZE_GB_MAX);
    let blocks = source
        .integer("servers.nbd.blocks_per_batch", 1..=BLOCKS_PER_BATCH_MAX)
        .unwrap_or(BLOCKS_PER_BATCH_DEFAULT);
    let delay = source
        .integer("servers.nbd.sync_delay_ms", 1..=SYNC_DELAY_MS_MAX)
        .unwrap_or(SYNC_DELAY_MS_DEFAULT);
    let grace = source
        .integer("servers.nbd.grace_s", 0..=GRACE_S_MAX)
        .unwrap_or(GRACE_S_DEFAULT);
    let read_wait = source
        .integer("servers.nbd.read_wait_s", 1..=READ_WAIT_S_MAX)
        .unwrap_or(READ_WAIT_S_DEFAULT);
    let spin = source
        .integer("servers.nbd.spin_us", 0..=SPIN_US_MAX)
        .unwrap_or(SPIN_US_DEFAULT);
    let guests = source.integer("servers.nbd.guest_users_from", 1..=GUEST_USERS_FROM_MAX);
    NbdSettings {
        unix_socket,
        address,
        guest_users_from: guests.map(|it| u32::try_from(it).expect("fewer than that")),
        auto_create_bytes: auto_create.map(bytes_from_gib),
        blocks_per_batch: u32::try_from(blocks).expect("at most 1000"),
        sync_delay: Duration::from_millis(delay),
        shared: source.boolean("servers.nbd.shared").unwrap_or(false),
        grace: Duration::from_secs(grace),
        read_wait: Duration::from_secs(read_wait),
        spin: Duration::from_micros(spin),
        limits: read_limits(source),
    }
}

fn read_limits(source: &mut Source<'_>) -> Limits {
    let iops_max = source.integer("servers.nbd.iops_max", 1..=IOPS_MAX);
    let bytes_per_s_max = source.integer(
        "servers.nbd.bytes_per_s_max",
        BYTES_PER_S_MIN..=BYTES_PER_S_MAX,
    );
    let burst_ms = source.integer("servers.nbd.burst_ms", 0..=BURST_MS_MAX);
    Limits {
        iops_max: iops_max.unwrap_or(0),
        bytes_per_s_max: bytes_per_s_max.unwrap_or(0),
        burst_ms: burst_ms.unwrap_or(BURST_MS_DEFAULT),
    }
}

fn read_api(source: &mut Source<'_>) -> ApiSettings {
    ApiSettings {
        address: read_address(source, "servers.api.address")
            .unwrap_or_else(|| default_address(API_ADDRESS_DEFAULT)),
        token: source.secret_or_file("servers.api.token", "servers.api.token_file"),
    }
}

fn read_log(source: &mut Source<'_>, environment: &Environment) -> LogSettings {
    let format = match source.string("log.format").as_deref() {
        None | Some("text") => LogFormat::Text,
        Some("json") => LogFormat::Json,
        Some(_) => {
            source.problem(
                "log.format",
                "is not a valid log format",
                "use \"text\" or \"json\"",
            );
            LogFormat::Text
        }
    };
    let level = source.string("log.level").unwrap_or_else(|| "info".into());
    // `EnvFilter` treats any other word as a module name, and without a default level it silences all other modules.
    let is_level = |part: &str| part.trim().parse::<LevelFilter>().is_ok();
    let has_level = level
        .split(',')
        .any(|part| part.contains('=') || is_level(part));
    if !has_level || level.parse::<tracing_subscriber::EnvFilter>().is_err() {
        source.problem(
            "log.level",
            "is not a valid log level",
            "use error, warn, info, debug or trace, or a per-module filter such as `info,glidefs::sync=debug`",
        );
    }
    LogSettings {
        format,
        filter: log_filter(&level, environment),
    }
}

/// `RUST_LOG` overrides the file, because it is set for ad hoc debugging.
fn log_filter(level: &str, environment: &Environment) -> String {
    environment.get("RUST_LOG").unwrap_or(level).to_owned()
}

fn read_address(source: &mut Source<'_>, key: &str) -> Option<SocketAddr> {
    let text = source.string(key)?;
    let numeric = text
        .strip_prefix("localhost:")
        .map_or_else(|| text.clone(), |port| format!("127.0.0.1:{port}"));
    let parsed = numeric.parse().ok();
    if parsed.is_none() {
        source.problem(
            key,
            "is not an address with a port",
            "use IP:PORT, such as 127.0.0.1:8080 or [::1]:8080",
        );
    }
    parsed
}

fn default_address(text: &str) -> SocketAddr {
    text.parse().expect("the defaults are addresses")
}

#[cfg(test)]
mod tests;
