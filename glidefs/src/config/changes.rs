//! Finds the settings that differ between two configurations. Pure.
//!
//! Compares effective values: spelling out a default is not a change, and a derived setting changes with its source.
//! Reports only keys, because values may be secrets.

use super::{
    ApiSettings, CacheSettings, Config, KeyFiles, LogSettings, NbdSettings, StorageSettings,
    StoreAccess,
};

/// A key, and whether its value is the same in both configurations.
type Compared = (&'static str, bool);

impl Config {
    /// The keys whose values differ in `other`. Ignores the contents of store credential files, which are reloaded
    /// while the server runs.
    pub fn changed_keys(&self, other: &Self) -> Vec<&'static str> {
        let Self {
            cache,
            storage,
            nbd,
            api,
            log,
            origin: _,
            notes: _,
        } = self;
        let compared = in_cache(cache, &other.cache)
            .into_iter()
            .chain(in_storage(storage, &other.storage))
            .chain(in_nbd(nbd, &other.nbd))
            .chain(in_api(api, &other.api))
            .chain(in_access(&storage.access, &other.storage.access))
            .chain(in_log(log, &other.log));
        let changed = compared.filter(|(_, is_same)| !is_same);
        changed.map(|(key, _)| key).collect()
    }
}

fn in_cache(ours: &CacheSettings, theirs: &CacheSettings) -> [Compared; 5] {
    let CacheSettings {
        dir,
        size_bytes,
        dirty_bytes_max,
        memory_bytes_max,
        shards,
    } = ours;
    [
        ("cache.dir", *dir == theirs.dir),
        ("cache.disk_size_gb", *size_bytes == theirs.size_bytes),
        (
            "cache.dirty_max_gb",
            *dirty_bytes_max == theirs.dirty_bytes_max,
        ),
        (
            "cache.memory_size_gb",
            *memory_bytes_max == theirs.memory_bytes_max,
        ),
        ("cache.shards", *shards == theirs.shards),
    ]
}

fn in_storage(ours: &StorageSettings, theirs: &StorageSettings) -> [Compared; 3] {
    let StorageSettings {
        url,
        password,
        compression,
        // Compared in `in_access`.
        access: _,
    } = ours;
    [
        ("storage.url", *url == theirs.url),
        ("storage.encryption_password", *password == theirs.password),
        ("storage.compression", *compression == theirs.compression),
    ]
}

fn in_nbd(ours: &NbdSettings, theirs: &NbdSettings) -> [Compared; 13] {
    let NbdSettings {
        unix_socket,
        address,
        auto_create_bytes,
        blocks_per_batch,
        sync_delay,
        shared,
        grace,
        read_wait,
        spin,
        guest_users_from,
        limits,
    } = ours;
    [
        (
            "servers.nbd.unix_socket",
            *unix_socket == theirs.unix_socket,
        ),
        ("servers.nbd.address", *address == theirs.address),
        (
            "servers.nbd.auto_create_size_gb",
            *auto_create_bytes == theirs.auto_create_bytes,
        ),
        (
            "servers.nbd.blocks_per_batch",
            *blocks_per_batch == theirs.blocks_per_batch,
        ),
        (
            "servers.nbd.sync_delay_ms",
            *sync_delay == theirs.sync_delay,
        ),
        ("servers.nbd.shared", *shared == theirs.shared),
        ("servers.nbd.grace_s", *grace == theirs.grace),
        ("servers.nbd.read_wait_s", *read_wait == theirs.read_wait),
        ("servers.nbd.spin_us", *spin == theirs.spin),
        (
            "servers.nbd.guest_users_from",
            *guest_users_from == theirs.guest_users_from,
        ),
        (
            "servers.nbd.iops_max",
            limits.iops_max == theirs.limits.iops_max,
        ),
        (
            "servers.nbd.bytes_per_s_max",
            limits.bytes_per_s_max == theirs.limits.bytes_per_s_max,
        ),
        (
            "servers.nbd.burst_ms",
            limits.burst_ms == theirs.limits.burst_ms,
        ),
    ]
}

fn in_api(ours: &ApiSettings, theirs: &ApiSettings) -> [Compared; 2] {
    let ApiSettings { address, token } = ours;
    [
        ("servers.api.address", *address == theirs.address),
        ("servers.api.token", *token == theirs.token),
    ]
}

fn in_access(ours: &StoreAccess, theirs: &StoreAccess) -> [Compared; 9] {
    let StoreAccess {
        endpoint,
        region,
        access_key_id,
        secret_access_key,
        session_token,
        files,
        allow_http,
    } = ours;
    let KeyFiles {
        access_key_id: id_file,
        secret_access_key: secret_file,
        session_token: token_file,
    } = files;
    // Credential files are reloaded automatically, so their contents may have changed since startup.
    let same_id = id_file.is_some()
        || theirs.files.access_key_id.is_some()
        || *access_key_id == theirs.access_key_id;
    let same_secret = secret_file.is_some()
        || theirs.files.secret_access_key.is_some()
        || *secret_access_key == theirs.secret_access_key;
    [
        ("aws.endpoint", *endpoint == theirs.endpoint),
        ("aws.default_region", *region == theirs.region),
        ("aws.access_key_id", same_id),
        (
            "aws.access_key_id_file",
            *id_file == theirs.files.access_key_id,
        ),
        ("aws.secret_access_key", same_secret),
        (
            "aws.secret_access_key_file",
            *secret_file == theirs.files.secret_access_key,
        ),
        (
            "aws.session_token_file",
            *token_file == theirs.files.session_token,
        ),
        (
            "aws.session_token",
            token_file.is_some()
                || theirs.files.session_token.is_some()
                || *session_token == theirs.session_token,
        ),
        ("aws.allow_http", *allow_http == theirs.allow_http),
    ]
}

fn in_log(ours: &LogSettings, theirs: &LogSettings) -> [Compared; 2] {
    let LogSettings { format, filter } = ours;
    [
        ("log.format", *format == theirs.format),
        ("log.level", *filter == theirs.filter),
    ]
}
