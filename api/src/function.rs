//! Functions, their versions and their invocations. The replicated state stores specs and versions in this form. Pure.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::definition::{Violation, require};
use crate::image::ImageRef;
use crate::model::{Invalid, Labels, Name};
use crate::network::IngressSpec;

/// For an event, and for a response that is not streamed. The same as in AWS Lambda.
pub const PAYLOAD_BYTES_MAX: usize = 6 << 20;
/// The alias that triggers and unqualified invocations use.
pub const LIVE: &str = "live";
/// In a deploy's archive, the directory whose subdirectories are merged into `/opt`.
pub const LAYERS_DIRECTORY: &str = ".blixard-layers";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct FunctionSpec {
    pub name: Name,
    /// The name as it was written, if that has capitals or underscores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lambda_name: Option<String>,
    /// Where the CLI finds the code. The cluster does not store it.
    #[serde(skip_serializing)]
    pub source: Option<String>,
    /// Directories or zip files that are merged into `/opt`. Like `source`, only for the CLI.
    #[serde(skip_serializing)]
    pub layers: Vec<String>,
    pub runtime: Option<Runtime>,
    /// `nodejs`, or a versioned name such as `python3.12`. `runtime` is then `python` or `provided`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime_name: Option<String>,
    pub handler: Option<String>,
    /// The root filesystem. Defaults to the built-in image of the runtime.
    pub image: Option<String>,
    pub cpus: u32,
    pub memory_mb: u64,
    pub timeout_s: u32,
    pub env: BTreeMap<String, String>,
    /// Environment variables whose values are secrets, read at deploy time.
    pub secrets: BTreeMap<String, Name>,
    /// Instances can reach its VMs, which can call the function by its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<Name>,
    /// By default, after initialization only if clones of the runtime are known to be safe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<SnapshotMode>,

    // The fields below apply to all versions.
    pub min_instances: u32,
    pub max_instances: u32,
    pub pause_after_s: u32,
    pub stop_after_s: u32,
    /// Invocations that may wait for an instance, per node.
    pub queue_max: u32,
    /// Further attempts after the handler fails on an asynchronous event.
    pub retries: u32,
    /// Labels that a node must have.
    #[serde(deserialize_with = "crate::model::labels")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub on: Labels,
    /// Prefer the nodes that have the disks of the VMs with these labels.
    #[serde(deserialize_with = "crate::model::labels")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub near: Labels,
    /// Each instance reserves these of its node's devices. It boots with those that the node passes through.
    pub devices: BTreeMap<Name, u32>,
    /// `[HOST][:PORT][/PATH]`: creates an ingress with the function's name.
    pub http: Option<String>,
    /// The secret that HTTP requests must send as a bearer token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_token: Option<Name>,
    /// A change applies at once, without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress: Option<Box<crate::egress::Egress>>,
    pub cron: Vec<CronTrigger>,
    pub jetstream: Vec<StreamTrigger>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Runtime {
    Nix,
    Python,
    /// The code has an executable named `bootstrap`.
    Provided,
    /// The entrypoint of an OCI image.
    Image,
}

/// When a version's snapshot is taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum SnapshotMode {
    /// Instances are clones of one initialized runtime.
    #[default]
    AfterInit,
    /// Each instance starts its own runtime.
    BeforeInit,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct SnapshotInfo {
    pub mode: SnapshotMode,
    pub reason: String,
    /// Its instances may repeat random numbers, although nobody asked for this mode.
    pub is_unsafe: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct FunctionDetails {
    /// Of its HTTP trigger, on the node that was asked.
    pub url: Option<String>,
    /// By version number.
    #[schema(value_type = BTreeMap<String, SnapshotInfo>)]
    pub snapshots: BTreeMap<u32, SnapshotInfo>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CronTrigger {
    /// Five fields, or six with seconds first.
    pub schedule: String,
    /// An IANA name. Defaults to UTC.
    pub time_zone: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StreamTrigger {
    pub stream: String,
    /// Defaults to all subjects of the stream.
    pub subject: Option<String>,
    /// Defaults to `blixard.dead.FUNCTION`.
    pub dead_letter: Option<String>,
}

/// An initialized snapshot. It never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Version {
    /// Random, and never reused.
    pub id: Name,
    pub number: u32,
    pub created_ms: u64,
    /// Only nodes with the same hypervisor and CPU can restore the snapshot.
    pub platform: String,
    pub cpus: u32,
    pub memory_mb: u64,
    pub timeout_s: u32,
    /// The client's digest of the code and of the settings that belong to a version.
    pub digest: Name,
}

/// The percentage of traffic for each version number.
pub type Weights = BTreeMap<u32, u32>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FunctionStatus {
    pub name: Name,
    pub spec: Box<FunctionSpec>,
    pub versions: Vec<Version>,
    #[schema(value_type = BTreeMap<Name, BTreeMap<String, u32>>)]
    pub aliases: BTreeMap<Name, Weights>,
    /// The instances that each node may run.
    pub grants: BTreeMap<Name, u32>,
    pub usage: Usage,
}

/// The counts start when a node's daemon starts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Usage {
    pub running: u64,
    pub paused: u64,
    pub cold: u64,
    pub resumed: u64,
    pub warm: u64,
    pub errors: u64,
    pub throttled: u64,
    /// Of recent invocations, including the start of their instance.
    pub p50_ms: Option<f64>,
    pub p99_ms: Option<f64>,
}

/// The state in which an invocation found its instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Start {
    Cold,
    Resumed,
    Warm,
}

/// One finished invocation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LogRecord {
    pub id: String,
    pub node: String,
    /// Increases with each record of a node.
    pub sequence: u64,
    pub at_ms: u64,
    pub version: u32,
    pub start: Start,
    pub duration_ms: f64,
    pub error: Option<String>,
    pub output: String,
}

/// The first line of a deploy. Unless the runtime is `image`, an archive of the code follows in the chunks of an import.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DeployRequest {
    pub spec: Box<FunctionSpec>,
    pub digest: Name,
    /// The new version's share of the `live` alias.
    pub percent: u32,
}

/// `NAME`, `NAME:ALIAS` or `NAME:VERSION`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct FunctionRef {
    pub name: Name,
    pub qualifier: Option<Name>,
}

/// The value of a secret. Debug output leaves it out.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecretValue(pub String);

impl SecretValue {
    /// A binary value is this prefix and Base64. Text cannot contain NUL, so it never starts like this.
    const BINARY: &str = "\0base64:";

    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self(match str::from_utf8(bytes) {
            Ok(text) if !text.contains('\0') => text.to_owned(),
            _ => format!("{}{}", Self::BINARY, BASE64_STANDARD.encode(bytes)),
        })
    }

    pub fn is_binary(&self) -> bool {
        self.0.contains('\0')
    }

    /// `None` if the value is neither text nor in the binary form.
    pub fn to_bytes(&self) -> Option<Vec<u8>> {
        match self.is_binary() {
            true => BASE64_STANDARD
                .decode(self.0.strip_prefix(Self::BINARY)?)
                .ok(),
            false => Some(self.0.clone().into()),
        }
    }
}

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

impl Default for FunctionSpec {
    fn default() -> Self {
        Self {
            name: Name(String::new()),
            lambda_name: None,
            source: None,
            layers: Vec::new(),
            runtime: None,
            runtime_name: None,
            handler: None,
            image: None,
            cpus: 1,
            memory_mb: 256,
            timeout_s: 30,
            env: BTreeMap::new(),
            secrets: BTreeMap::new(),
            network: None,
            snapshot: None,
            min_instances: 0,
            max_instances: 10,
            pause_after_s: 5,
            stop_after_s: 300,
            queue_max: 100,
            retries: 2,
            on: Labels::new(),
            near: Labels::new(),
            devices: BTreeMap::new(),
            http: None,
            http_token: None,
            egress: None,
            cron: Vec::new(),
            jetstream: Vec::new(),
        }
    }
}

impl FunctionSpec {
    pub fn check(&self) -> Result<(), Invalid> {
        let checked = self
            .check_runtime()
            .and(self.check_version())
            .and(self.check_scaling())
            .and(self.check_triggers())
            .and(
                self.egress
                    .iter()
                    .try_for_each(|it| it.check().map_err(|why| ("egress", why))),
            );
        checked.map_err(|(field, must)| {
            Invalid::new(format_args!("function `{}`: {field}", self.name), must)
        })
    }

    /// The settings whose change needs a new version.
    pub fn version_settings(&self) -> serde_json::Value {
        let released = serde_json::json!([
            self.runtime,
            self.handler,
            self.image,
            self.cpus,
            self.memory_mb,
            self.timeout_s,
            self.env,
            self.secrets
        ]);
        // The digests of existing versions must not change.
        match (&self.runtime_name, &self.network, self.snapshot) {
            (None, None, None) => released,
            added => serde_json::json!([released, added]),
        }
    }

    pub fn root_image(&self) -> Option<ImageRef> {
        let builtin = match self.runtime? {
            Runtime::Nix => Some("runtime-nix"),
            Runtime::Python => Some("runtime-python"),
            Runtime::Provided => Some("runtime-provided"),
            Runtime::Image => None,
        };
        self.image.as_deref().or(builtin)?.parse().ok()
    }

    /// The route for `http`, if that is set and valid.
    pub fn ingress(&self) -> Option<IngressSpec> {
        let text = self.http.as_ref()?.trim_start_matches("http://");
        let (authority, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        let (host, port) = authority.split_once(':').unwrap_or((authority, "80"));
        let given = |it: &str| (!it.is_empty()).then(|| it.to_owned());
        let mut ingress = IngressSpec {
            acme: false,
            redirect_https: None,
            name: self.name.clone(),
            host: given(host),
            path: given(path),
            service: None,
            function: Some(self.name.clone().into()),
            listen: Some(port.parse().ok()?),
            tls: None,
        };
        ingress.normalize();
        ingress
            .check()
            .ok()
            .filter(|()| host.parse::<u16>().is_err())
            .map(|()| ingress)
    }

    fn check_runtime(&self) -> Result<(), Violation> {
        require(!self.name.0.is_empty(), "name", "is missing")?;
        require(
            self.lambda_name.as_ref().is_none_or(|it| {
                it.len() <= 64
                    && crate::lambda::function_name(it)
                        .is_ok_and(|it| it.local() == self.name.local())
            }),
            "lambda_name",
            "may differ from the name only in capitals and underscores",
        )?;
        require(
            self.runtime_name.as_ref().is_none_or(|name| {
                self.image.is_some()
                    && crate::lambda::runtime(name)
                        .is_ok_and(|it| Some(it.0) == self.runtime && it.1.as_ref() == Some(name))
            }),
            "runtime_name",
            "must be nodejs or one of Lambda's versioned names, with a matching `runtime` and an `image`",
        )?;
        require(
            self.root_image().is_some(),
            "runtime",
            "must be nix, python or provided, or `image` together with a valid image name",
        )?;
        require(
            self.handler.is_some()
                || self.has_own_bootstrap()
                || self.runtime == Some(Runtime::Image),
            "handler",
            "name one, such as app.handler or default.nix",
        )?;
        require(
            self.handler.is_none() || self.runtime != Some(Runtime::Image),
            "handler",
            "an OCI image names its handler in its CMD, so omit this",
        )
    }

    fn check_version(&self) -> Result<(), Violation> {
        require((1..=16).contains(&self.cpus), "cpus", "must be 1 to 16")?;
        require(
            (128..=10_240).contains(&self.memory_mb),
            "memory_mb",
            "must be 128 to 10240",
        )?;
        require(
            (1..=900).contains(&self.timeout_s),
            "timeout_s",
            "must be 1 to 900",
        )?;
        require(
            self.env
                .keys()
                .chain(self.secrets.keys())
                .all(|it| !it.is_empty() && !it.contains(['=', '\0'])),
            "env and secrets",
            "a name must not be empty or contain `=`",
        )?;
        require(
            serde_json::to_vec(self).is_ok_and(|it| it.len() <= 32 << 10),
            "env and triggers",
            "must total at most 32 KiB",
        )
    }

    fn check_scaling(&self) -> Result<(), Violation> {
        require(
            (self.min_instances.max(1)..=1000).contains(&self.max_instances),
            "max_instances",
            "must be 1 to 1000, and at least `min_instances`",
        )?;
        require(
            self.pause_after_s > 0 && self.stop_after_s > 0,
            "pause_after_s and stop_after_s",
            "must be 1 or more",
        )?;
        require(
            self.queue_max <= 10_000,
            "queue_max",
            "must be at most 10000",
        )?;
        require(self.retries <= 20, "retries", "must be at most 20")?;
        require(
            self.devices.values().all(|it| (1..=1000).contains(it)),
            "devices",
            "each count must be 1 to 1000",
        )
    }

    fn check_triggers(&self) -> Result<(), Violation> {
        require(
            self.http.is_some() == self.ingress().is_some(),
            "http",
            "write example.com, :8080 or example.com:8080/path; for TLS, use `blixard ingress create --function`",
        )?;
        require(
            self.cron.len() + self.jetstream.len() <= 16,
            "cron and jetstream",
            "use at most 16 triggers",
        )?;
        let is_valid = |text: &str, forbidden: &str| {
            text.len() <= 255
                && text.split('.').all(|it| !it.is_empty())
                && text
                    .chars()
                    .all(|it| it.is_ascii_graphic() && !forbidden.contains(it))
        };
        for it in &self.jetstream {
            require(
                is_valid(&it.stream, ".*>/\\"),
                "jetstream.stream",
                "must be the name of a stream, such as ORDERS",
            )?;
            require(
                it.subject.as_ref().is_none_or(|it| is_valid(it, "")),
                "jetstream.subject",
                "must be a subject, such as orders.*",
            )?;
            require(
                it.dead_letter.as_ref().is_none_or(|it| is_valid(it, "*>$")),
                "jetstream.dead_letter",
                "must be a subject without wildcards",
            )?;
        }
        Ok(())
    }
}

/// The export with one part of a version's snapshot. It cannot collide with a valid disk name.
pub fn volume(id: &Name, part: &str) -> Name {
    Name(format!("function.{id}.{part}"))
}

impl From<Name> for FunctionRef {
    fn from(name: Name) -> Self {
        Self {
            name,
            qualifier: None,
        }
    }
}

impl FromStr for FunctionRef {
    type Err = Invalid;

    /// Also accepts an ARN, Lambda's `$LATEST`, and a name with capitals or underscores.
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let text = text
            .split_once(":function:")
            .map_or(text, |it| it.1)
            .trim_end_matches(":$LATEST");
        let (name, qualifier) = text
            .split_once(':')
            .map_or((text, None), |(name, it)| (name, Some(it)));
        Ok(Self {
            name: crate::lambda::function_name(name)?,
            qualifier: qualifier.map(str::parse).transpose()?,
        })
    }
}

impl TryFrom<String> for FunctionRef {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse()
    }
}

impl From<FunctionRef> for String {
    fn from(it: FunctionRef) -> Self {
        it.to_string()
    }
}

impl fmt::Display for FunctionRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)?;
        self.qualifier.iter().try_for_each(|it| write!(f, ":{it}"))
    }
}

impl Start {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cold => "cold",
            Self::Resumed => "resumed",
            Self::Warm => "warm",
        }
    }
}

impl SnapshotInfo {
    pub fn new(mode: SnapshotMode, reason: impl Into<String>) -> Self {
        Self {
            mode,
            reason: reason.into(),
            is_unsafe: false,
        }
    }
}

impl fmt::Display for SnapshotInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = match self.mode {
            SnapshotMode::AfterInit => "instances are cloned after initialization",
            SnapshotMode::BeforeInit => "each instance initializes itself",
        };
        write!(f, "{mode}: {}", self.reason)
    }
}
