//! Converts the user's configuration into the settings of each component.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blockcache::{CACHE_BYTES_MAX, CacheConfig};
use glidefs_volume::BucketConfig;
use world::Address;
use world::linux::{LinuxStore, RadosJournal, ReadKeys, StoreConfig, StoreKeys, StoreOptions};

use super::host::Host;
use crate::config::{
    CREDENTIALS_FILE, Config, Environment, FullConfig, SHARD_CACHE_BYTES_MAX, Secret, StoreAccess,
    StoreKind,
};
use crate::control::{DurabilityLevel, DurabilityMode};
use crate::export::clients::Sharing;
use crate::export::context::ExportConfig;
use crate::export::context::{SyncConfig, SyncOptions};
use crate::export::journal::JournalConfig;
use crate::program::read_secret;
use crate::shard::ShardConfig;

// The configuration's limit must match the cache's.
const _: () = assert!(SHARD_CACHE_BYTES_MAX == CACHE_BYTES_MAX);

/// Google limits one object to about one change a second; others do not.
const PUBLISH_INTERVAL_GCS: Duration = Duration::from_secs(1);
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
/// A request to the store fails after this long without progress.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The first shard's listen addresses, each with its configuration key. TLS listeners run on the tokio runtime instead.
pub(super) fn doors(config: &FullConfig) -> Vec<(&'static str, Address)> {
    let unix = config.nbd.unix_socket.iter().map(|path| {
        let address = Address::Unix(path.clone());
        ("servers.nbd.unix_socket", address)
    });
    let tcp = config
        .nbd_addresses
        .iter()
        .filter(|_| config.nbd_tls.is_none())
        .map(|address| ("servers.nbd.address", Address::Tcp(*address)));
    unix.chain(tcp).collect()
}

/// Everything needed to open the store.
#[derive(Clone, Debug)]
pub(super) struct StoreSettings(StoreConfig, StoreOptions);

impl StoreSettings {
    pub(super) fn new(config: &FullConfig) -> Self {
        Self(store(config), config.cloud.options.clone())
    }

    pub(super) fn open(&self, edge: tokio::runtime::Handle) -> Result<LinuxStore, String> {
        LinuxStore::open_with(&self.0, &self.1, edge)
            .map_err(|error| format!("`storage.url`: {error}"))
    }

    /// The bucket of `journal.url`, if that is set.
    pub(super) fn of_journal(config: &FullConfig) -> Option<Self> {
        config.for_journal_bucket().as_ref().map(Self::new)
    }

    pub(super) fn open_journal(&self, edge: tokio::runtime::Handle) -> Result<LinuxStore, String> {
        LinuxStore::open_with(&self.0, &self.1, edge)
            .map_err(|error| format!("`journal.url`: {error}"))
    }
}

fn store(config: &FullConfig) -> StoreConfig {
    let access = match config.storage.url.is_rados() {
        true => &config.storage.access,
        false => &config.cloud.explicit(config.storage.access.clone()),
    };
    let mut store = StoreConfig::new(config.storage.url.to_string());
    store.request_timeout = REQUEST_TIMEOUT;
    store.allow_http = config.cloud.allow_http;
    if config.storage.url.kind() == StoreKind::S3 {
        store.endpoint = access.endpoint.clone();
        store.region = access.region.clone();
        store.access_key_id = access.access_key_id.clone();
        store.secret_access_key = revealed(access.secret_access_key.as_ref());
        store.session_token = revealed(access.session_token.as_ref());
        store.read_keys = config
            .credentials_file
            .as_deref()
            .map(read_credentials_file)
            .or_else(|| read_keys(access));
        store.allow_http = access.allow_http;
    }
    store
}

/// The journal pool, if there is one.
pub(super) fn journal(config: &FullConfig, edge: &tokio::runtime::Handle) -> Option<RadosJournal> {
    Some(RadosJournal::new(config.journal.clone()?, edge.clone()))
}

/// How a shard flushes and syncs, beyond what [`ShardConfig`] can hold.
#[derive(Clone, Debug)]
pub(super) struct Publishing {
    journal: Option<RadosJournal>,
    pub(super) journal_bucket: Option<StoreSettings>,
    avoids_objects: bool,
    volumes_at: String,
    durability: DurabilityLevel,
    pub(super) sync: SyncOptions,
}

impl Publishing {
    pub(super) fn new(config: &FullConfig, edge: &tokio::runtime::Handle) -> Self {
        Self {
            journal: journal(config, edge),
            journal_bucket: StoreSettings::of_journal(config),
            avoids_objects: config.store_journal.is_disabled,
            volumes_at: format!(
                "{} {}",
                config.storage.url,
                config
                    .storage
                    .access
                    .endpoint
                    .as_deref()
                    .unwrap_or_default()
            ),
            durability: config.durability,
            sync: SyncOptions {
                inlines: config.inline_small_syncs,
                joins_segments: !config.has_segment_size,
            },
        }
    }

    pub(super) fn journal_config(&self) -> JournalConfig {
        let mut config = JournalConfig::default();
        if let Some(pool) = self.journal.clone() {
            config.store = Some(std::rc::Rc::new(pool));
        }
        if self.durability == DurabilityLevel::Ceph {
            config.default = DurabilityMode::Ceph;
        }
        config.avoids_objects = self.avoids_objects;
        config.volumes_at.clone_from(&self.volumes_at);
        config.defaults_to_store = self.durability == DurabilityLevel::Store;
        config
    }
}

fn revealed(secret: Option<&Secret>) -> Option<String> {
    secret.map(|secret| secret.reveal().to_owned())
}

/// A callback that reloads the store credentials, or `None` if none of them comes from a file.
fn read_keys(access: &StoreAccess) -> Option<ReadKeys> {
    if access.files.is_empty() {
        return None;
    }
    let access = access.clone();
    Some(Arc::new(move || keys_now(&access)))
}

fn read_credentials_file(path: &str) -> ReadKeys {
    let environment = Environment::from_iter([(CREDENTIALS_FILE, path)]).with_files(read_secret);
    Arc::new(move || {
        let [id, secret, session_token] = environment.store_keys()?;
        Ok(StoreKeys {
            access_key_id: id.unwrap_or_default(),
            secret_access_key: secret.unwrap_or_default(),
            session_token,
        })
    })
}

/// Rereads the credential files. Other credentials keep their startup values.
fn keys_now(access: &StoreAccess) -> Result<StoreKeys, String> {
    let files = &access.files;
    let now = |file: Option<&Path>, first: Option<String>| match file {
        None => Ok(first),
        Some(file) => match read_secret(file) {
            Ok(found) => match found.secret.trimmed() {
                Some(key) => Ok(revealed(Some(&key))),
                None => Err(format!(
                    "{} is blank; write the key into it",
                    file.display()
                )),
            },
            Err((wrong, remedy)) => Err(format!("{wrong}; {remedy}")),
        },
    };
    let secret = revealed(access.secret_access_key.as_ref());
    let token = revealed(access.session_token.as_ref());
    let id = now(files.access_key_id.as_deref(), access.access_key_id.clone())?;
    let secret = now(files.secret_access_key.as_deref(), secret)?;
    Ok(StoreKeys {
        access_key_id: id.expect("files are taken with a whole pair alone"),
        secret_access_key: secret.expect("files are taken with a whole pair alone"),
        session_token: now(files.session_token.as_deref(), token)?,
    })
}

pub(super) fn bucket(config: &Config) -> BucketConfig {
    let password = config.storage.password.as_ref();
    BucketConfig {
        password: password.map(|password| password.reveal().to_owned()),
        place: config.storage.url.prefix().to_owned(),
        ..BucketConfig::new(config.storage.compression)
    }
}

/// The shards' cache directories: the configured one for the first shard, and subdirectories for the others. Includes
/// those left by a run with more shards, because they may hold unpublished writes.
pub(super) fn cache_folders(config: &FullConfig, host: Host) -> Vec<PathBuf> {
    let dir = &config.cache.dir;
    // An existing cache keeps its layout, because more shards would shrink the logs that it has.
    let is_fixed = config.has_shard_count || dir.join("log").exists();
    let shards = if is_fixed {
        config.cache.shards
    } else {
        host.shards(config.cache.size_bytes)
    };
    let others = (1_usize..).map(|number| dir.join(format!("shard-{number}")));
    let others = others.enumerate();
    let wanted = others.take_while(|(at, folder)| at + 1 < shards || folder.is_dir());
    let mut folders = vec![dir.clone()];
    folders.extend(wanted.map(|(_, folder)| folder));
    folders
}

/// The settings of one shard, out of `of` shards that split the cache equally.
pub(super) fn shard(config: &Config, folder: &Path, of: usize) -> ShardConfig {
    let part = |bytes: u64| bytes / u64::try_from(of).expect("few");
    let mut cache = CacheConfig::new(folder, part(config.cache.size_bytes));
    cache.dirty_bytes_max = part(config.cache.dirty_bytes_max);
    cache.memory_bytes_max = part(config.cache.memory_bytes_max);
    // One export may use most of the dirty limit, but must leave some for the others.
    cache.volume_dirty_bytes_max = cache.dirty_bytes_max / 4 * 3;
    let uploads = SyncConfig::default();
    let scaled = |segments: usize| (segments * Host::detect().sync_scale()).div_ceil(of);
    let uname = rustix::system::uname();
    let host = uname.nodename().to_string_lossy().into_owned();
    let mut shard = ShardConfig::new(cache, bucket(config), host);
    shard.exports = ExportConfig {
        create_bytes: config.nbd.auto_create_bytes,
        sharing: if config.nbd.shared {
            Sharing::Shared
        } else {
            Sharing::OneClient
        },
        grace: config.nbd.grace,
        read_wait: config.nbd.read_wait,
        guest_users_from: config.nbd.guest_users_from,
        limits: config.nbd.limits,
        sync: SyncConfig {
            delay: config.nbd.sync_delay,
            blocks_per_batch: config.nbd.blocks_per_batch,
            publish_interval_min: match config.storage.url.kind() {
                StoreKind::Gcs => PUBLISH_INTERVAL_GCS,
                StoreKind::S3 | StoreKind::Azure | StoreKind::File | StoreKind::Memory => {
                    PUBLISH_INTERVAL
                }
            },
            // Split the server-wide upload limits among the shards.
            uploads_total_min: scaled(uploads.uploads_total_min),
            uploads_total_max: scaled(uploads.uploads_total_max),
            uploads_max: scaled(uploads.uploads_max),
            ..uploads
        },
        #[cfg(feature = "planted")]
        trust_any_nonce: false,
        #[cfg(feature = "planted")]
        forgets_intents: false,
        #[cfg(feature = "planted")]
        takes_unasked: false,
        #[cfg(feature = "planted")]
        ignores_generation: false,
        #[cfg(feature = "planted")]
        keeps_rewritten: false,
        #[cfg(feature = "planted")]
        snapshots_of_any_cut: false,
        #[cfg(feature = "planted")]
        forks_of_any_cut: false,
    };
    shard
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_cache_without_a_setting_gets_more_shards_on_a_large_host() {
        let dir = tempfile::tempdir().unwrap();
        let shards = |setting: &str| {
            let text = format!(
                "storage.url = 'memory://'\n[cache]\ndir = '{}'\ndisk_size_gb = 1000\n{setting}",
                dir.path().display()
            );
            cache_folders(
                &FullConfig::parse("test", &text, &Default::default()).unwrap(),
                Host { cpus: 64 },
            )
            .len()
        };
        assert_eq!((shards(""), shards("shards = 1")), (8, 1));
        for existing in ["log", "shard-1"] {
            std::fs::create_dir(dir.path().join(existing)).unwrap();
        }
        assert_eq!((shards(""), shards("shards = 3")), (2, 3));
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "whoever renews keys is another process"
    )]
    fn keys_in_files_are_read_again_and_others_stay() {
        let folder = tempfile::tempdir().expect("a folder");
        let [secret, token] = ["secret", "token"].map(|name| folder.path().join(name));
        let write = |secret_text: &str, token_text: &str| {
            std::fs::write(&secret, secret_text).expect("written");
            std::fs::write(&token, token_text).expect("written");
        };
        write("first\n", "first token\n");
        let text =
            |aws: &str| format!("[cache]\ndir = \"/c\"\n[storage]\nurl = \"s3://b\"\n[aws]\n{aws}");
        let aws = format!(
            "access_key_id = \"AK\"\nsecret_access_key_file = {secret:?}\nsession_token_file = {token:?}\n"
        );
        let environment = Environment::default().with_files(read_secret);
        let config = FullConfig::parse("t", &text(&aws), &environment).expect("legal");
        let store = store(&config);
        assert_eq!(store.secret_access_key.as_deref(), Some("first"));
        assert_eq!(store.session_token.as_deref(), Some("first token"));

        let read = store.read_keys.expect("files are named");
        write("second\n", "second token\n");
        let renewed = StoreKeys {
            access_key_id: "AK".to_owned(),
            secret_access_key: "second".to_owned(),
            session_token: Some("second token".to_owned()),
        };
        assert_eq!(read(), Ok(renewed));
        // A file caught empty during a rewrite is an error. The message names the file but reveals no credential.
        write("", "second token");
        let said = read().expect_err("no secret");
        assert!(
            said.contains(&format!("{} is empty", secret.display())),
            "{said}"
        );
        assert!(!said.contains("token"), "{said}");

        let aws = "access_key_id = \"AK\"\nsecret_access_key = \"it\"\n";
        let config = FullConfig::parse("t", &text(aws), &environment).expect("legal");
        assert!(
            super::store(&config).read_keys.is_none(),
            "nothing is renewed"
        );
    }
}
