//! Parses the value of `RUN --mount`, with Docker's defaults. Pure.

use std::collections::BTreeMap;

use blixard_api::sandbox::{Mount, MountKind};

use super::unsupported;

/// Also returns the stage and the path that a bind mount has its files from.
pub(super) fn parse(text: &str) -> Result<(Mount, Option<String>, String), String> {
    let text = text.replace(['"', '\''], "");
    let pairs = text
        .split(',')
        .map(|it| it.split_once('=').unwrap_or((it, "true")));
    let mut options = BTreeMap::from_iter(pairs.map(|(key, value)| (key.to_lowercase(), value)));
    let mut take = |keys: &[&str]| {
        keys.iter()
            .find_map(|it| options.remove(*it))
            .map(str::to_owned)
    };
    let mut mount = Mount::default();
    let (kind, mode) = match take(&["type"]).as_deref().unwrap_or("bind") {
        "bind" => (MountKind::Bind, ""),
        "cache" => (MountKind::Cache, "755"),
        "secret" => (MountKind::Secret, "400"),
        "tmpfs" => (MountKind::Tmpfs, "1777"),
        other => return Err(unsupported(&format!("a mount of type {other}"))),
    };
    let (from, source) = (take(&["from"]), take(&["source", "src"]));
    let (id, target) = (take(&["id"]), take(&["target", "dst", "destination"]));
    let [uid, gid] = ["uid", "gid"].map(|key| take(&[key]).unwrap_or_else(|| "0".to_owned()));
    (mount.kind, mount.owner, mount.env) = (kind, format!("{uid}:{gid}"), take(&["env"]));
    mount.mode = take(&["mode"]).unwrap_or_else(|| mode.to_owned());
    mount.is_required = take(&["required"]).is_some_and(|it| it != "false");
    let is_writable = take(&["rw", "readwrite"]).map(|it| it != "false");
    let is_read_only = take(&["ro", "readonly"]).map(|it| it != "false");
    mount.is_read_only = is_read_only
        .or(is_writable.map(|it| !it))
        .unwrap_or(matches!(kind, MountKind::Bind | MountKind::Secret));
    // No other build uses this one's cache, and the VM's memory limits a tmpfs.
    take(&["sharing"]);
    take(&["size"]);
    if let Some(key) = options.keys().next() {
        return Err(format!(
            "`{key}` is not an option of a mount; check its spelling"
        ));
    } else if kind == MountKind::Cache && from.is_some() {
        return Err(unsupported("a cache that starts with the files of a stage"));
    }
    if kind == MountKind::Secret {
        let name = |path: &str| path.rsplit('/').next().map(str::to_owned);
        let id = id.or(source.clone()).or_else(|| name(target.as_ref()?));
        mount.id = id.ok_or("give the secret an `id`")?;
        let default = name(&mount.id).filter(|_| mount.env.is_none());
        mount.target = target
            .or(default.map(|it| format!("/run/secrets/{it}")))
            .unwrap_or_default();
    } else {
        mount.target = target
            .filter(|it| !it.is_empty())
            .ok_or("give it a `target`")?;
        mount.id = id.unwrap_or_else(|| mount.target.clone());
    }
    Ok((mount, from, source.unwrap_or_else(|| ".".to_owned())))
}
