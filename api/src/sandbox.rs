//! Where sandboxes are served, and how their templates are built. Pure.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::model::Name;

/// The built-in image with bash, Python and the account `user`.
pub const IMAGE: &str = "sandbox";

/// The default of [`SandboxConfig::spares`], also for a node without a listener.
pub const SPARES: u8 = 2;
const SPARES_MAX: u8 = 32;

/// The listener for the E2B SDKs, and the settings of its sandboxes.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SandboxConfig {
    pub listen: SocketAddr,
    /// Clients reach the listener as `*.DOMAIN`. It includes their port, unless that is the scheme's default.
    pub domain: Option<String>,
    /// PEM. Without a certificate and key, the listener serves plain HTTP.
    pub certificate_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// Sandboxes that this node prepares in advance, for each template that it has used lately.
    #[serde(default = "default_spares")]
    pub spares: u8,
    /// The Debian or Ubuntu image that the built-in templates start from: an image of the cluster, or an OCI reference.
    pub base_image: Option<String>,
    /// The URLs that the built-in templates install packages from.
    pub apt_mirror: Option<String>,
    pub pip_index: Option<String>,
    pub npm_registry: Option<String>,
    /// Private ranges that builds and sandboxes may reach, such as those of the mirrors.
    #[serde(default)]
    pub allow: Vec<crate::egress::Destination>,
    /// The size of a volume that the SDKs create.
    #[serde(default = "default_volume_gb")]
    pub volume_gb: u32,
}

/// Builds a built-in template, unless it exists.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct PrepareTemplate {
    pub name: String,
    /// Pulls its image and runs its steps again. Existing sandboxes stay as they are.
    pub rebuild: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PreparedTemplate {
    /// The template that sandboxes get.
    pub name: String,
    /// Why that is not the usual one.
    pub warning: Option<String>,
}

/// Builds a template. In an upload, an archive follows for each [`Step::Copy`], like the parts of an image.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Recipe {
    pub name: String,
    pub tags: Vec<String>,
    /// An image of the cluster.
    pub from: String,

    pub steps: Vec<Step>,
    /// The index of the first step that runs even if it is cached.
    pub uncached_from: Option<usize>,
    /// A shell command that succeeds once the template's command is ready.
    pub ready: Option<String>,
    /// Like `ready`, which overrides it, but the build succeeds without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<String>,
    /// By ID, for [`MountKind::Secret`]. They are neither stored nor a part of a cache key.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, crate::function::SecretValue>,
    pub cpus: Option<u32>,
    pub memory_mb: Option<u64>,
    /// Disk space in addition to the size of the base.
    pub free_gb: Option<u32>,
    /// Private ranges that the steps may reach.
    pub allow: Vec<crate::egress::Destination>,
    /// Also stores the disk as the next version of this image.
    pub image: Option<Name>,
    /// Built first, in order, for [`Step::CopyFrom`]. Their archives precede those of `steps`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stages: Vec<Stage>,
    /// The stage of a Dockerfile to build, instead of its last. Only the client uses it.
    #[serde(skip)]
    pub target: Option<String>,
}

/// An earlier stage of a build, of which only the copied files are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Stage {
    /// An image of the cluster.
    pub from: String,
    pub steps: Vec<Step>,
}

/// As in a Dockerfile. Values and paths may refer to variables; see [`expand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Step {
    Run {
        command: Vec<String>,
        user: Option<String>,
    },
    /// `source` is a path or pattern in the tar archive whose content has this digest.
    Copy {
        digest: String,
        source: String,
        target: String,
        owner: String,
        mode: String,
    },
    /// `source` is a path or pattern in an earlier stage. Without an `owner`, the files keep theirs.
    CopyFrom {
        stage: usize,
        source: String,
        target: String,
        owner: Option<String>,
        mode: String,
    },
    Env(BTreeMap<String, String>),
    /// Variables that only later steps see.
    Arg(BTreeMap<String, String>),
    Workdir(String),
    User(String),
    Entrypoint(Vec<String>),
    Cmd(Vec<String>),
    StopSignal(String),
    /// Paths whose data must be on a disk of its own.
    Volume(Vec<String>),
    /// Deletes the files of the base.
    Scratch,
    /// Lasts until the next [`Step::Run`] has ended.
    Mount(Mount),
}

/// A `RUN --mount`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Mount {
    pub kind: MountKind,
    /// Names the secret or the cache.
    pub id: String,
    /// Empty for a secret that is only a variable.
    pub target: String,
    /// The variable that gets the secret.
    pub env: Option<String>,
    /// `UID:GID`, and the mode in octal. Neither applies to a bind mount.
    pub owner: String,
    pub mode: String,
    pub is_read_only: bool,
    /// The step fails without this secret.
    pub is_required: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MountKind {
    /// What an earlier step has copied to [`Mount::bind_source`].
    #[default]
    Bind,
    /// A directory that the steps of a stage share, and that the result does not have.
    Cache,
    Secret,
    Tmpfs,
}

impl Mount {
    pub fn bind_source(&self) -> String {
        format!("/.blixard/mounts/bind-{}", self.id)
    }
}

impl SandboxConfig {
    pub fn domain(&self) -> String {
        self.domain.as_ref().map_or_else(
            || format!("localhost:{}", self.listen.port()),
            |it| it.to_ascii_lowercase(),
        )
    }

    /// The variables with which the built-in templates are built.
    pub fn mirrors(&self) -> impl Iterator<Item = (&'static str, &str)> {
        [
            ("APT_MIRROR", &self.apt_mirror),
            ("PIP_INDEX_URL", &self.pip_index),
            ("NPM_REGISTRY", &self.npm_registry),
        ]
        .into_iter()
        .filter_map(|(name, url)| Some((name, url.as_deref()?)))
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let is_url = |it: &str| {
            (it.starts_with("http://") || it.starts_with("https://"))
                && it.chars().all(|it| it.is_ascii_graphic())
        };
        let is_host = |it: &String| {
            it.starts_with(char::is_alphanumeric)
                && it
                    .chars()
                    .all(|it| it.is_ascii_alphanumeric() || ".-:".contains(it))
        };
        if self.certificate_file.is_some() != self.key_file.is_some() {
            Err("[api.sandboxes] needs both `certificate_file` and `key_file`, or neither")
        } else if !self.domain.iter().all(is_host) {
            Err("write `api.sandboxes.domain` as sandboxes.example.com, without a scheme or `*.`")
        } else if self.spares > SPARES_MAX {
            Err("`api.sandboxes.spares` must be at most 32")
        } else if self.volume_gb == 0 {
            Err("`api.sandboxes.volume_gb` must be at least 1")
        } else if !self.mirrors().all(|it| is_url(it.1)) {
            Err(
                "write `api.sandboxes.apt_mirror`, `pip_index` and `npm_registry` as http:// or https:// URLs",
            )
        } else if !self
            .allow
            .iter()
            .all(|it| matches!(it, crate::egress::Destination::Range(_)))
        {
            Err("`api.sandboxes.allow` takes IPv4 addresses and ranges, such as 10.0.0.5/32")
        } else {
            Ok(())
        }
    }
}

fn default_spares() -> u8 {
    SPARES
}

fn default_volume_gb() -> u32 {
    10
}

/// Replaces `$NAME`, `${NAME}`, `${NAME:-DEFAULT}` and `${NAME:+VALUE}`. `\$` is a dollar sign.
pub fn expand(text: &str, variables: &BTreeMap<String, String>) -> Result<String, String> {
    const BYTES_MAX: usize = 64 << 10;
    let split_name = |text: &str| {
        text.find(|it: char| !it.is_ascii_alphanumeric() && it != '_')
            .unwrap_or(text.len())
    };
    let value = |name: &str| variables.get(name).map_or("", String::as_str);
    let unsupported = || {
        format!(
            "cannot expand `{text}`: use $NAME, ${{NAME}}, ${{NAME:-DEFAULT}} or ${{NAME:+VALUE}}, without nested braces, for up to 64 KiB"
        )
    };
    let (mut expanded, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('$') {
        expanded += before;
        rest = after;
        if expanded.len() > BYTES_MAX {
            return Err(unsupported());
        } else if before.ends_with('\\') {
            expanded.replace_range(expanded.len() - 1.., "$");
        } else if let Some(braced) = after.strip_prefix('{') {
            let inner;
            (inner, rest) = braced.split_once('}').ok_or_else(unsupported)?;
            let (name, modifier) = inner.split_at(split_name(inner));
            match (
                modifier.split_at_checked(2).unwrap_or((modifier, "")),
                value(name).is_empty(),
            ) {
                ((":-", other), true) | ((":+", other), false) => {
                    expanded += &expand(other, variables)?;
                }
                (("" | ":-" | ":+", other), _) if !other.contains("${") => expanded += value(name),
                _ => return Err(unsupported()),
            }
        } else {
            let name;
            (name, rest) = after.split_at(split_name(after));
            expanded += if name.is_empty() { "$" } else { value(name) };
        }
    }
    Ok(expanded + rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_expand_as_in_a_dockerfile() {
        let variables = [("A".to_owned(), "$B".to_owned())].into();
        let text = r"$A:${A}x $B. ${B:-$A} ${A:+y}${B:+n} \$A 5$";
        assert_eq!(expand(text, &variables).unwrap(), "$B:$Bx . $B y $A 5$");
        for text in ["${A", "${A%x}", "${A:-${B}}"] {
            assert!(expand(text, &variables).is_err(), "{text}");
        }
    }
}
