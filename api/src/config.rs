//! Node configuration, validated on load.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::hardware::PciAddress;
use crate::model::{Labels, Name};
use crate::paths;

/// The configuration of `blixardd`. Every field is optional.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Holds the Raft log, the VM directories and the files of a managed GlideFS.
    pub data_dir: PathBuf,
    /// The node name. Defaults to the hostname.
    pub name: Option<Name>,
    /// Listen address for peers, such as `192.0.2.1:7443`. If unset, the node forms a single-node cluster and opens no
    /// peer port.
    pub listen: Option<SocketAddr>,
    /// The address advertised to peers, if it differs from `listen`.
    pub address: Option<String>,
    /// Bind address for VM ports. Defaults to the IP of `listen`, or else loopback.
    pub ports_on: Option<IpAddr>,
    /// Labels by which VMs can select this node.
    #[serde(deserialize_with = "crate::model::labels")]
    pub labels: Labels,
    /// Only VMs that tolerate these taints are scheduled here.
    pub taints: BTreeSet<Name>,
    /// Memory reserved for the OS, GlideFS and QEMU overhead. Defaults to 10%, and at least 512 MB.
    pub reserve_mb: Option<u64>,
    pub glidefs: GlideFsConfig,

    pub qemu: QemuConfig,
    /// After a clean stop of `blixardd`, the node keeps its VMs for this many seconds. 0 turns the window off.
    pub maintenance_window_s: u32,
    pub raft: RaftConfig,
    pub network: NetworkConfig,
    pub functions: FunctionsConfig,
    /// The node also stops its GlideFS when it exits. `blixard fn invoke --local` starts such a node.
    #[serde(skip)]
    pub is_temporary: bool,
    /// Find the other nodes on a tailnet, and reach them through it.
    pub tailscale: Option<crate::tailscale::TailscaleConfig>,
    /// The OVMF file for UEFI guests. Defaults to that of the distribution's package.
    pub uefi_firmware: Option<PathBuf>,
    pub nix: NixConfig,
    pub api: ApiConfig,
}

/// The HTTP API, gRPC and the dashboard over TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ApiConfig {
    pub listen: Option<SocketAddr>,
    /// PEM. Without a certificate and key, the node creates the self-signed `api.crt` in its data directory.
    pub certificate_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    pub sandboxes: Option<crate::sandbox::SandboxConfig>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct NixConfig {
    /// The binary cache that carries runners between nodes. By default, `nix-cache` in the GlideFS store.
    pub cache: Option<String>,
}

/// Settings for functions.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct FunctionsConfig {
    /// Serves the Invoke call of the AWS Lambda API here, over plain HTTP.
    pub lambda_listen: Option<SocketAddr>,
    /// The access key ID that its clients must send, or several separated by spaces. Required unless the address is on loopback.
    pub lambda_access_key: Option<crate::function::SecretValue>,
    /// The only namespace whose functions those clients can invoke. By default they can invoke all.
    pub lambda_namespace: Option<Name>,
    /// `nats://[USER:PASSWORD@]HOST:PORT`, for JetStream triggers and asynchronous invocations.
    pub nats_url: Option<crate::function::SecretValue>,
    /// Disk space for unused copies of snapshots, which only a node without root or `/dev/fuse` downloads.
    pub cache_mb: u64,
    /// `qemu` or `firecracker`. By default Firecracker, where the node can run it.
    pub hypervisor: Option<crate::platform::Vmm>,
    /// Idle QEMU processes that wait for a cold start of any function.
    pub spare_processes: u8,
    /// Counts that instances can reserve, such as `{ licence = 2 }`. Only those in `[devices]` reach a guest.
    pub devices: BTreeMap<Name, u32>,
}

impl Default for FunctionsConfig {
    fn default() -> Self {
        Self {
            lambda_listen: None,
            lambda_access_key: None,
            lambda_namespace: None,
            nats_url: None,
            cache_mb: 10_240,
            hypervisor: None,
            spare_processes: 1,
            devices: [].into(),
        }
    }
}

/// Settings for named networks.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct NetworkConfig {
    /// The UDP port of the overlay, the same on all nodes.
    pub vxlan_port: std::num::NonZeroU16,
    /// Resolvers for names outside the cluster. Defaults to those in `/etc/resolv.conf`.
    pub dns_servers: Option<Vec<IpAddr>>,
    /// Further ranges that guests must not reach, such as the nodes' other addresses.
    pub deny: Vec<ipnet::Ipv4Net>,
    /// The ingress keeps the `X-Forwarded-*` headers of clients in these ranges.
    pub trusted_proxies: Vec<ipnet::IpNet>,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        Self {
            vxlan_port: 4789.try_into().expect("not zero"),
            dns_servers: None,
            deny: Vec::new(),
            trusted_proxies: Vec::new(),
        }
    }
}

/// Raft timeouts. All nodes should use the same values.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RaftConfig {
    /// Time between heartbeats, and also the deadline of each replication request.
    pub heartbeat_ms: u64,
    /// A follower starts an election after a random time in this range without a leader.
    pub election_min_ms: u64,
    pub election_max_ms: u64,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat_ms: 100,
            election_min_ms: 500,
            election_max_ms: 1000,
        }
    }
}

impl RaftConfig {
    /// Several heartbeats must fit into the 4 s lease, and requests wait 5 s for an election.
    fn check(&self) -> Result<(), &'static str> {
        if !(10..=500).contains(&self.heartbeat_ms) {
            return Err("`raft.heartbeat_ms` must be from 10 to 500");
        }
        if self.election_min_ms < 2 * self.heartbeat_ms {
            return Err("`raft.election_min_ms` must be at least twice `raft.heartbeat_ms`");
        }
        if self.election_max_ms <= self.election_min_ms || self.election_max_ms > 5000 {
            return Err(
                "`raft.election_max_ms` must be above `raft.election_min_ms`, and at most 5000",
            );
        }
        Ok(())
    }
}

/// The GlideFS server for this node's disks: either managed (started by `blixardd`) or external.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GlideFsConfig {
    /// The executable to start if `api` is unset.
    pub program: String,
    /// The managed server's store, identical on all nodes: `s3://BUCKET/PREFIX`. Defaults to a directory under
    /// `data_dir`, which works only for a single node.
    pub store: Option<String>,
    /// File with the managed server's encryption password, identical on all nodes. Set it before the first start:
    /// encryption cannot be turned on or off for an existing store.
    pub encryption_password_file: Option<PathBuf>,
    /// The API of an external server, as `http://HOST:PORT`. VMs connect to its `socket`.
    pub api: Option<String>,
    pub socket: Option<PathBuf>,
    /// Bearer token for `api`, if required.
    pub token: Option<String>,
}

/// The cache of the managed GlideFS server. A change takes effect when that server next starts.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct CacheConfig {
    /// Size in GiB. A new node defaults to half of the free space under `data_dir`, between 1 and 1,024 GiB.
    pub disk_size_gb: Option<f64>,
    /// GiB of the cache to keep in the kernel's page cache.
    pub memory_size_gb: Option<f64>,
    /// Serving threads, which divide the cache among them.
    pub shards: Option<std::num::NonZeroU8>,
}

impl CacheConfig {
    fn check(&self) -> Result<(), &'static str> {
        let is_size = |gib: f64| gib.is_finite() && gib > 0.0;
        match [self.disk_size_gb, self.memory_size_gb]
            .into_iter()
            .flatten()
            .all(is_size)
        {
            true => Ok(()),
            false => Err("`cache.disk_size_gb` and `cache.memory_size_gb` must be more than 0"),
        }
    }
}

/// The tables of the configuration file for which [`Config`], a released type, cannot gain a field.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct HostConfig {
    pub cache: CacheConfig,
    /// The PCI devices that guests can get, by a name such as `gpu`. Devices with one name are interchangeable.
    pub devices: BTreeMap<Name, Vec<PciAddress>>,
    pub acme: Option<AcmeConfig>,
    pub journal: Option<JournalConfig>,
    pub logs: LogsConfig,
    pub registry: RegistryConfig,
}

/// A faster bucket for the flushes of `durable` disks, identical on all nodes. A change takes effect when the managed GlideFS
/// server next starts.
#[derive(Clone, Debug, Deserialize, serde::Serialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JournalConfig {
    /// Such as `s3://BUCKET/PREFIX`.
    pub url: String,
    /// Each of the others defaults to that of `glidefs.store`.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub allow_http: Option<bool>,
    pub access_key_id_file: Option<PathBuf>,
    pub secret_access_key_file: Option<PathBuf>,
}

/// How this node pulls OCI images.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RegistryConfig {
    /// Pull without this node's registry logins when a team asks for an image.
    pub anonymous_for_teams: bool,
}

/// The certificate authority of ingress routes with `acme`. Setting it accepts that authority's terms of service.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AcmeConfig {
    /// Such as `https://acme-v02.api.letsencrypt.org/directory`.
    pub directory: String,
    pub email: Option<String>,
    /// PEM certificates to trust for the directory, besides those of the system.
    pub ca_file: Option<PathBuf>,
}

/// Where this node sends the output of its VMs and the access log of its ingress.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct LogsConfig {
    /// The base URL of an OTLP/HTTP receiver, such as `http://127.0.0.1:4318`.
    pub otlp_endpoint: Option<String>,
    /// Sent with each request, such as `{ authorization = "Bearer TOKEN" }`.
    pub otlp_headers: BTreeMap<String, crate::function::SecretValue>,
}

impl HostConfig {
    fn check(&self, functions: &FunctionsConfig) -> Result<(), &'static str> {
        let addresses = self.devices.values().flatten();
        if BTreeSet::from_iter(addresses.clone()).len() < addresses.count() {
            return Err("[devices] lists an address twice");
        }
        if self
            .devices
            .keys()
            .any(|it| functions.devices.contains_key(it))
        {
            return Err("a name in [devices] is also in `functions.devices`; remove it there");
        }
        let has_scheme = |url: &str, schemes: &[&str]| {
            url.parse::<hyper::Uri>()
                .is_ok_and(|it| it.scheme_str().is_some_and(|it| schemes.contains(&it)))
        };
        if self
            .acme
            .as_ref()
            .is_some_and(|it| !has_scheme(&it.directory, &["https"]))
        {
            return Err("`acme.directory` must be an https:// URL");
        }
        if self
            .logs
            .otlp_endpoint
            .as_ref()
            .is_some_and(|it| !has_scheme(it, &["http", "https"]))
        {
            return Err("`logs.otlp_endpoint` must be a URL such as http://127.0.0.1:4318");
        }
        let is_header = |(name, value): (&String, &crate::function::SecretValue)| {
            name.parse::<hyper::header::HeaderName>().is_ok()
                && value.0.parse::<hyper::header::HeaderValue>().is_ok()
        };
        if !self.logs.otlp_headers.iter().all(is_header) {
            return Err("`logs.otlp_headers` has a name or value that HTTP does not allow");
        }
        self.cache.check()
    }
}

/// Hypervisor settings.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct QemuConfig {
    pub program: String,
    /// Defaults to KVM if the CPU and kernel support it.
    pub accelerator: Option<Accelerator>,
}

/// How QEMU executes guest code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Accelerator {
    Kvm,
    /// Software emulation: works anywhere, but is many times slower.
    Tcg,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: "blixard-data".into(),
            name: None,
            listen: None,
            address: None,
            ports_on: None,
            labels: Labels::new(),
            taints: BTreeSet::new(),
            reserve_mb: None,
            glidefs: GlideFsConfig::default(),

            qemu: QemuConfig::default(),
            maintenance_window_s: 300,
            raft: RaftConfig::default(),
            network: NetworkConfig::default(),
            functions: FunctionsConfig::default(),
            tailscale: None,
            is_temporary: false,
            uefi_firmware: None,
            nix: NixConfig::default(),
            api: ApiConfig::default(),
        }
    }
}

impl Default for GlideFsConfig {
    fn default() -> Self {
        Self {
            program: "glidefs".to_owned(),
            store: None,
            encryption_password_file: None,
            api: None,
            socket: None,
            token: None,
        }
    }
}

impl Default for QemuConfig {
    fn default() -> Self {
        Self {
            program: "qemu-system-x86_64".to_owned(),
            accelerator: None,
        }
    }
}

/// An unreadable or invalid configuration file.
#[derive(Debug, thiserror::Error)]
#[error("{file}: {why}")]
pub struct ConfigError {
    file: String,
    why: String,
}

impl Config {
    /// Reads and validates a TOML file.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        Self::read_with_cache(path).map(|(config, _)| config)
    }

    /// Like [`Self::read`], and also returns the `[cache]` table.
    pub fn read_with_cache(path: &Path) -> Result<(Self, CacheConfig), ConfigError> {
        Self::read_with_host(path).map(|(config, host)| (config, host.cache))
    }

    /// Like [`Self::read`], and also returns the other tables.
    pub fn read_with_host(path: &Path) -> Result<(Self, HostConfig), ConfigError> {
        let wrong = |why: String| ConfigError {
            file: path.display().to_string(),
            why,
        };
        let text = std::fs::read_to_string(path).map_err(|error| wrong(error.to_string()))?;
        let (mut config, host) = parse(&text).map_err(|mut error| {
            error.set_input(Some(&text));
            wrong(error.to_string())
        })?;
        config
            .raft
            .check()
            .and(host.check(&config.functions))
            .map_err(|why| wrong(why.to_owned()))?;
        if config.maintenance_window_s > 86_400 {
            return Err(wrong(
                "`maintenance_window_s` must be at most 86400 (one day)".to_owned(),
            ));
        }
        if config.api.certificate_file.is_some() != config.api.key_file.is_some() {
            return Err(wrong(
                "[api] needs both `certificate_file` and `key_file`, or neither".to_owned(),
            ));
        }
        if let Some(sandboxes) = &config.api.sandboxes {
            sandboxes.check().map_err(|why| wrong(why.to_owned()))?;
        }
        let functions = &config.functions;
        if functions
            .lambda_listen
            .is_some_and(|it| !it.ip().is_loopback())
            && functions
                .lambda_access_key
                .as_ref()
                .is_none_or(|it| it.0.is_empty())
        {
            return Err(wrong(
                "`functions.lambda_listen` is not on loopback; set `functions.lambda_access_key`"
                    .to_owned(),
            ));
        }
        config.expand_paths().map_err(wrong)?;
        let glidefs = &config.glidefs;
        if glidefs.api.is_some() != glidefs.socket.is_some() {
            let why = "[glidefs] needs both `api` and `socket` of a running server, or neither";
            return Err(wrong(why.to_owned()));
        }
        let is_shared = glidefs.store.is_some() || glidefs.api.is_some();
        if config.tailscale.is_some() && !is_shared {
            return Err(wrong(
                "[tailscale] requires a store that all nodes share; set `glidefs.store`".to_owned(),
            ));
        }
        if config.listen.is_some() && !is_shared {
            let why = "`listen` requires a store that all nodes share; set `glidefs.store`, for example \"s3://bucket/prefix\"";
            return Err(wrong(why.to_owned()));
        }
        Ok((config, host))
    }

    fn expand_paths(&mut self) -> Result<(), String> {
        self.data_dir = paths::data_dir(&self.data_dir)?;
        let glidefs = &mut self.glidefs;
        for path in [
            &mut glidefs.encryption_password_file,
            &mut glidefs.socket,
            &mut self.uefi_firmware,
            &mut self.api.certificate_file,
            &mut self.api.key_file,
        ]
        .into_iter()
        .chain(
            self.api
                .sandboxes
                .iter_mut()
                .flat_map(|it| [&mut it.certificate_file, &mut it.key_file]),
        )
        .flatten()
        {
            *path = paths::expand_home(path)?;
        }
        for program in [&mut glidefs.program, &mut self.qemu.program] {
            *program = paths::expand_home(Path::new(program))?
                .display()
                .to_string();
        }
        Ok(())
    }
}

fn parse(text: &str) -> Result<(Config, HostConfig), toml::de::Error> {
    let mut root = toml::de::DeTable::parse(text)?;
    let host = HostConfig::deserialize(toml::Deserializer::from(root.clone()))?;
    for table in ["acme", "cache", "devices", "journal", "logs", "registry"] {
        root.get_mut().remove(table);
    }
    Ok((Config::deserialize(toml::Deserializer::from(root))?, host))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Config, ConfigError> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), text).expect("written");
        Config::read(file.path())
    }

    #[test]
    fn the_cache_table_is_read_and_checked() {
        assert_eq!(
            parse("[cache]\ndisk_size_gb = 500")
                .unwrap()
                .1
                .cache
                .disk_size_gb,
            Some(500.0)
        );
        for (text, cause) in [
            ("cache.size = 1", "line 1"),
            ("cache.shards = 0", "nonzero"),
            ("cache.disk_size_gb = -1", "more than 0"),
        ] {
            let error = read(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn all_may_be_left_out_and_nothing_misspelt() {
        assert_eq!(read("").expect("enough").qemu.program, "qemu-system-x86_64");
        let config = read("[qemu]\naccelerator = \"tcg\"").expect("enough");
        assert_eq!(config.qemu.accelerator, Some(Accelerator::Tcg));
        for (text, named) in [
            ("data_dri = \"/x\"", "data_dri"),
            ("raft.heartbeat_ms = 0", "from 10 to 500"),
            ("raft.heartbeat_ms = 400", "at least twice"),
            ("raft.election_max_ms = 500", "must be above"),
            ("data_dir = \"~alice/data\"", "absolute path"),
            ("name = \"Node\"", "invalid name `Node`"),
            ("listen = \"127.0.0.1:7443\"", "glidefs.store"),
            (
                "[glidefs]\napi = \"http://localhost:8080\"",
                "both `api` and `socket`",
            ),
        ] {
            let error = read(text).expect_err(text).to_string();
            assert!(error.contains(named), "{text}: {error}");
        }
    }
}
