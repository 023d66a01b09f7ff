//! The Nix binary cache that carries microvm.nix runners between nodes.
//!
//! Nodes accept only paths signed by a key in the cluster state, so write access to the bucket is not enough to put code on them.

mod store;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::config::Config;
use blixard_api::platform::is_store_path;
use tokio::process::Command;

use orchestrator_runtime::program;
use orchestrator_state::nix_key_rotation;
use store::{Store, narinfo_name};

/// The cache's default place in the store.
pub const DIRECTORY: &str = "nix-cache";
const COPY_WAIT_MAX: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug, Default)]
pub struct NixCache {
    /// A cache that Nix reaches by itself. It takes precedence.
    url: Option<String>,
    /// Set if this node manages its GlideFS.
    store: Option<Store>,
    key_file: PathBuf,
}

impl NixCache {
    pub fn new(config: &Config, data: &Path) -> Self {
        let store = Store {
            glidefs: config.glidefs.program.clone().into(),
            config: data.join("glidefs.toml"),
            scratch: data.join("nix-transfers"),
        };
        std::fs::remove_dir_all(&store.scratch).ok();
        Self {
            url: config.nix.cache.clone(),
            store: config.glidefs.api.is_none().then_some(store),
            key_file: data.join("nix-signing.key"),
        }
    }

    /// Copies a closure from this node's store to the cache. Returns the public key of its signatures, which is for this `rotation`.
    pub async fn publish(&self, path: &str, rotation: u64) -> io::Result<String> {
        if !Path::new(path).exists() {
            return Err(io::Error::other(format!(
                "{path} is not in this node's Nix store; run the command on a node, or first `nix copy --to ssh://NODE {path}`"
            )));
        }
        let key = self.sign(path, rotation).await?;
        if let Some(url) = &self.url {
            copy_to(url, path).await?;
            return Ok(key);
        }
        let store = self.store()?;
        let stage = store.stage()?;
        let closure = nix(&["path-info", "--recursive", path], "").await?;
        let names = Vec::from_iter(closure.lines().map(narinfo_name));
        // Nix skips the paths whose `.narinfo` it finds.
        let mut present = store.describe(&names, stage.path()).await?;
        let stored = BTreeSet::from_iter(store.files("list", [""; 0], stage.path()).await?);
        for (name, _) in present.extract_if(.., |_, it| !stored.contains(&it.archive)) {
            std::fs::remove_file(stage.path().join(name))?;
        }
        copy_to(&local_url(stage.path()), path).await?;
        let all = store::read(&names, stage.path())?;
        let new = all.iter().filter(|it| !present.contains_key(it.0));
        store
            .files(
                "put",
                BTreeSet::from_iter(new.map(|it| &it.1.archive)),
                stage.path(),
            )
            .await?;
        store.files("put", &names, stage.path()).await?;
        Ok(key)
    }

    /// Returns the public key.
    async fn sign(&self, path: &str, rotation: u64) -> io::Result<String> {
        let stored = std::fs::read_to_string(&self.key_file).ok();
        let secret = match stored.filter(|it| nix_key_rotation(it) == rotation) {
            Some(secret) => secret,
            None => {
                let name = format!(
                    "blixard-{}-r{rotation}",
                    orchestrator_runtime::clock::now_ms()
                );
                let secret = nix(&["key", "generate-secret", "--key-name", &name], "").await?;
                program::write_private(&self.key_file, &secret)?;
                secret
            }
        };
        // A concurrent request may replace the file.
        nix(
            &[
                "store",
                "sign",
                "--key-file",
                "/dev/stdin",
                "--recursive",
                path,
            ],
            &secret,
        )
        .await?;
        Ok(nix(&["key", "convert-secret-to-public"], &secret)
            .await?
            .trim()
            .to_owned())
    }

    pub async fn fetch(&self, path: &str, keys: &BTreeSet<String>) -> io::Result<()> {
        if nix(&["path-info", "--offline", path], "").await.is_ok() {
            return Ok(());
        }
        let keys = Vec::from_iter(keys.iter().cloned()).join(" ");
        let copy_from = async |url: &str| {
            let arguments = [
                "copy",
                "--from",
                url,
                "--option",
                "trusted-public-keys",
                &keys,
                path,
            ];
            nix(&arguments, "").await.map(drop)
        };
        if let Some(url) = &self.url {
            return copy_from(url).await;
        }
        let store = self.store()?;
        let stage = store.stage()?;
        let closure = store.describe_closure(path, stage.path()).await?;
        // A directory can also be the remains of an interrupted copy, which Nix does not count.
        let paths = closure
            .values()
            .map(|it| it.path.as_str())
            .filter(|it| is_store_path(it));
        let mut check = Command::new("nix-store");
        check
            .args(["--check-validity", "--print-invalid"])
            .args(paths);
        let missing = program::run(&mut check, "", COPY_WAIT_MAX).await?;
        let archives = missing
            .lines()
            .filter_map(|it| Some(&closure.get(&narinfo_name(it))?.archive));
        store
            .files("get", BTreeSet::from_iter(archives), stage.path())
            .await?;
        copy_from(&local_url(stage.path())).await
    }

    /// Deletes what this cluster has published and `roots` do not need, if they are still current. A cache at a URL may
    /// have other users, and is left alone.
    pub async fn prune<F: Future<Output = bool>>(
        &self,
        roots: &BTreeSet<String>,
        keys: &BTreeSet<String>,
        is_current: impl Fn() -> F,
    ) -> io::Result<()> {
        let Some(store) = self.store.as_ref().filter(|_| self.url.is_none()) else {
            return Ok(());
        };
        let stage = store.stage()?;
        let mut names = store.files("list", [""; 0], stage.path()).await?;
        names.retain(|it| it.ends_with(".narinfo"));
        let all = store.describe(&names, stage.path()).await?;
        // The descriptions go first, so that none is left without its archive.
        for names in store::unused(&all, roots, keys) {
            if !is_current().await {
                return Err(io::Error::other("a closure was published meanwhile"));
            }
            store.files("delete", &names, stage.path()).await?;
        }
        Ok(())
    }

    fn store(&self) -> io::Result<&Store> {
        self.store.as_ref().ok_or_else(|| {
            io::Error::other(
                "this node uses an external GlideFS; set `nix.cache` to a file:// or s3:// URL",
            )
        })
    }
}

async fn copy_to(url: &str, path: &str) -> io::Result<()> {
    nix(&["copy", "--to", url, path], "").await?;
    // Paths that the cache already had get the signature only if their hashes match.
    let arguments = [
        "store",
        "copy-sigs",
        "--store",
        url,
        "--substituter",
        "auto",
        "--recursive",
        path,
    ];
    nix(&arguments, "").await.map(drop)
}

fn local_url(directory: &Path) -> String {
    format!("file://{}?compression=zstd", directory.display())
}

async fn nix(arguments: &[&str], input: &str) -> io::Result<String> {
    let mut command = Command::new("nix");
    command.args(["--extra-experimental-features", "nix-command", "--refresh"]);
    program::run(command.args(arguments), input, COPY_WAIT_MAX).await
}
