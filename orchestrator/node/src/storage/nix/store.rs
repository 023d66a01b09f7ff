//! Moves a binary cache's files between a local directory and the GlideFS store, through `glidefs files`. Nix sees only
//! that directory, so it needs neither S3 support nor credentials.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tokio::process::Command;

use super::{COPY_WAIT_MAX, DIRECTORY};
use orchestrator_runtime::program;

#[derive(Clone, Debug)]
pub(super) struct Store {
    pub(super) glidefs: PathBuf,
    pub(super) config: PathBuf,
    /// Holds the local directories.
    pub(super) scratch: PathBuf,
}

/// What a `.narinfo` file says about a store path.
#[derive(Debug, Default)]
pub(super) struct NarInfo {
    pub(super) path: String,
    /// The name of the archive's file.
    pub(super) archive: String,
    /// The names of their `.narinfo` files.
    references: Vec<String>,
    /// The names of the keys that signed it.
    signers: Vec<String>,
}

/// By file name.
pub(super) type NarInfos = BTreeMap<String, NarInfo>;

impl Store {
    pub(super) fn stage(&self) -> io::Result<TempDir> {
        std::fs::create_dir_all(&self.scratch)?;
        tempfile::tempdir_in(&self.scratch)
    }

    /// Returns the names that the action found.
    pub(super) async fn files(
        &self,
        action: &str,
        names: impl IntoIterator<Item = impl AsRef<str>>,
        local: &Path,
    ) -> io::Result<Vec<String>> {
        let names = Vec::from_iter(names.into_iter().map(|it| it.as_ref().to_owned())).join("\n");
        if names.is_empty() && action != "list" {
            return Ok(Vec::new());
        }
        let mut command = Command::new(&self.glidefs);
        command
            .args(["files", action, DIRECTORY])
            .arg(local)
            .arg("--config")
            .arg(&self.config);
        let output = program::run(&mut command, &names, COPY_WAIT_MAX).await?;
        Ok(output.lines().map(str::to_owned).collect())
    }

    /// Downloads those of the `.narinfo` files that exist.
    pub(super) async fn describe(&self, names: &[String], local: &Path) -> io::Result<NarInfos> {
        read(&self.files("get", names, local).await?, local)
    }

    /// Downloads the `.narinfo` files of a closure.
    pub(super) async fn describe_closure(&self, path: &str, local: &Path) -> io::Result<NarInfos> {
        let (mut all, mut wanted) = (NarInfos::new(), vec![narinfo_name(path)]);
        while !wanted.is_empty() {
            let found = self.describe(&wanted, local).await?;
            if let Some(name) = wanted.iter().find(|it| !found.contains_key(*it)) {
                return Err(io::Error::other(format!(
                    "it lacks {name}; create or apply the VM again, on a node that has {path}"
                )));
            }
            let references =
                BTreeSet::from_iter(found.values().flat_map(|it| it.references.clone()));
            all.extend(found);
            wanted = references
                .into_iter()
                .filter(|it| !all.contains_key(it))
                .collect();
        }
        Ok(all)
    }
}

pub(super) fn read(names: &[String], local: &Path) -> io::Result<NarInfos> {
    let read = |name: &String| {
        Ok((
            name.clone(),
            parse(&std::fs::read_to_string(local.join(name))?),
        ))
    };
    names.iter().map(read).collect()
}

/// `path` is a store path, with or without its directory.
pub(super) fn narinfo_name(path: &str) -> String {
    let name = path.rsplit('/').next().unwrap_or_default();
    format!("{}.narinfo", name.split('-').next().unwrap_or_default())
}

fn parse(text: &str) -> NarInfo {
    let mut info = NarInfo::default();
    for (key, value) in text.lines().filter_map(|it| it.split_once(": ")) {
        match key {
            "StorePath" => value.clone_into(&mut info.path),
            "URL" => value.clone_into(&mut info.archive),
            "References" => info
                .references
                .extend(value.split_whitespace().map(narinfo_name)),
            "Sig" => info.signers.extend(key_name(value).map(str::to_owned)),
            _ => {}
        }
    }
    info
}

/// Keys and signatures have the form `NAME:BASE64`.
fn key_name(text: &str) -> Option<&str> {
    Some(text.split_once(':')?.0)
}

/// The `.narinfo` files and the archives that no root needs. Paths that only other clusters have signed stay.
pub(super) fn unused(
    all: &NarInfos,
    roots: &BTreeSet<String>,
    keys: &BTreeSet<String>,
) -> [BTreeSet<String>; 2] {
    let ours = BTreeSet::from_iter(keys.iter().filter_map(|it| key_name(it)));
    let foreign = all
        .iter()
        .filter(|(_, it)| !it.signers.iter().any(|it| ours.contains(it.as_str())));
    let mut pending = Vec::from_iter(
        roots
            .iter()
            .map(|it| narinfo_name(it))
            .chain(foreign.map(|it| it.0.clone())),
    );
    let mut unused = BTreeSet::from_iter(all.keys().cloned());
    while let Some(name) = pending.pop() {
        if unused.remove(&name) {
            pending.extend_from_slice(&all[&name].references);
        }
    }
    // Paths with equal content share an archive.
    let mut archives = BTreeSet::from_iter(unused.iter().map(|it| all[it].archive.clone()));
    for (_, kept) in all.iter().filter(|it| !unused.contains(it.0)) {
        archives.remove(&kept.archive);
    }
    [unused, archives]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_keeps_closures_shared_archives_and_the_paths_of_other_clusters() {
        let paths = [
            ("new", "new-runner libc-2", "1", "ours"),
            ("old", "old-runner libc-2 twin-1", "2", "ours"),
            ("libc", "", "3", "ours"),
            ("twin", "", "3", "ours"),
            ("other", "shared-1", "4", "theirs"),
            ("shared", "", "5", "ours"),
        ];
        let all = paths.map(|(hash, references, archive, key)| {
            let text = format!("URL: nar/{archive}\nReferences: {references}\nSig: {key}:c2ln\n");
            (narinfo_name(hash), parse(&text))
        });
        let set = |items: &[&str]| BTreeSet::from_iter(items.iter().map(|it| (*it).to_owned()));
        let unused = unused(
            &all.into(),
            &set(&["/nix/store/new-runner"]),
            &set(&["ours:a2V5"]),
        );
        assert_eq!(
            unused,
            [set(&["old.narinfo", "twin.narinfo"]), set(&["nar/2"])]
        );
    }
}
