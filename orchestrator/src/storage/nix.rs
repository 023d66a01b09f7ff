//! The Nix binary cache that carries microvm.nix runners between nodes.
//!
//! Nodes accept only paths signed by a key in the cluster state, so write access to the bucket is not enough to put code on them.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::config::Config;
use tokio::process::Command;

use crate::program;

/// The cache's default place in the store.
pub(crate) const DIRECTORY: &str = "nix-cache";
const COPY_WAIT_MAX: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug, Default)]
pub(crate) struct NixCache {
    url: Option<String>,
    key_file: PathBuf,
}

impl NixCache {
    pub(crate) fn new(config: &Config, data: &Path) -> Self {
        let variable = |names: [&str; 2]| {
            names
                .iter()
                .find_map(|it| std::env::var_os(it)?.into_string().ok())
        };
        let local = config
            .glidefs
            .api
            .is_none()
            .then(|| format!("file://{}/store", data.display()));
        let derived = config.glidefs.store.clone().or(local).and_then(|it| {
            default_url(
                &it,
                variable(["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]),
                variable(["AWS_REGION", "AWS_DEFAULT_REGION"]),
            )
        });
        Self {
            url: config.nix.cache.clone().or(derived),
            key_file: data.join("nix-signing.key"),
        }
    }

    /// Copies a closure from this node's store to the cache. Returns the public key of its signatures.
    pub(crate) async fn publish(&self, path: &str) -> io::Result<String> {
        let (url, key_file) = (self.url()?, self.key_file.display().to_string());
        if !Path::new(path).exists() {
            return Err(io::Error::other(format!(
                "{path} is not in this node's Nix store; run the command on a node, or first `nix copy --to ssh://NODE {path}`"
            )));
        }
        if !self.key_file.exists() {
            let key = nix(
                &[
                    "key",
                    "generate-secret",
                    "--key-name",
                    &format!("blixard-{}", crate::clock::now_ms()),
                ],
                "",
            )
            .await?;
            // A concurrent request may have made one meanwhile.
            if !self.key_file.exists() {
                program::write_private(&self.key_file, &key)?;
            }
        }
        nix(
            &[
                "store",
                "sign",
                "--key-file",
                &key_file,
                "--recursive",
                path,
            ],
            "",
        )
        .await?;
        nix(&["copy", "--to", url, path], "").await?;
        // Paths that the cache already had get the signature only if their hashes match.
        nix(
            &[
                "store",
                "copy-sigs",
                "--store",
                url,
                "--substituter",
                "auto",
                "--recursive",
                path,
            ],
            "",
        )
        .await?;
        Ok(nix(
            &["key", "convert-secret-to-public"],
            &std::fs::read_to_string(&self.key_file)?,
        )
        .await?
        .trim()
        .to_owned())
    }

    pub(crate) async fn fetch(&self, path: &str, keys: &BTreeSet<String>) -> io::Result<()> {
        if nix(&["path-info", "--offline", path], "").await.is_ok() {
            return Ok(());
        }
        let keys = Vec::from_iter(keys.iter().cloned()).join(" ");
        nix(
            &[
                "copy",
                "--from",
                self.url()?,
                "--option",
                "trusted-public-keys",
                &keys,
                path,
            ],
            "",
        )
        .await
        .map(drop)
    }

    fn url(&self) -> io::Result<&str> {
        self.url.as_deref().ok_or_else(|| io::Error::other("Nix cannot use this node's store as a binary cache; set `nix.cache` to a file:// or s3:// URL"))
    }
}

async fn nix(arguments: &[&str], input: &str) -> io::Result<String> {
    let mut command = Command::new("nix");
    program::run(
        command
            .args(["--extra-experimental-features", "nix-command", "--refresh"])
            .args(arguments),
        input,
        COPY_WAIT_MAX,
    )
    .await
}

fn default_url(store: &str, endpoint: Option<String>, region: Option<String>) -> Option<String> {
    let mut url = format!(
        "{}/{DIRECTORY}?compression=zstd",
        store.trim_end_matches('/')
    );
    if !store.starts_with("s3://") {
        return store.starts_with("file://").then_some(url);
    }
    let region = region.unwrap_or("us-east-1".to_owned());
    // With an endpoint Nix uses path-style requests, which lets the bucket name carry a prefix.
    let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
    let (scheme, host) = endpoint.trim_end_matches('/').split_once("://")?;
    url += &format!("&region={region}&scheme={scheme}&endpoint={host}");
    Some(url)
}
