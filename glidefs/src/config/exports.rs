//! Reads the exports that the file declares, including the forms of the earlier open GlideFS.

use std::collections::BTreeMap;

use glidefs_volume::VolumeName;

use super::{SIZE_GB_MAX, SIZE_GB_MIN, Source};

const NO_BLOCK_SIZE: &str = "every export uses 4 KiB pages";

/// Sizes in GiB, by name.
pub(super) fn read(source: &mut Source<'_>) -> BTreeMap<String, f64> {
    let (mut exports, sizes) = (BTreeMap::new(), SIZE_GB_MIN..=SIZE_GB_MAX);
    source.ignore("servers.nbd.block_size", NO_BLOCK_SIZE);
    for table in source.elements("servers.nbd.exports") {
        let key = |name: &str| format!("{table}.{name}");
        let size_key = key(if source.has(&key("size")) {
            "size"
        } else {
            "size_gb"
        });
        let (name, size) = (
            name(source, &key("name")),
            source.size_gb(&size_key, sizes.clone()),
        );
        source.ignore(&key("block_size"), NO_BLOCK_SIZE);
        if source
            .string(&key("s3_prefix"))
            .is_some_and(|it| Some(it) != name)
        {
            source.problem(
                &key("s3_prefix"),
                "does not apply: an export is always stored under its name",
                "remove it",
            );
        }
        for unknown in source.unread(&table) {
            source.problem(
                &key(&unknown),
                "unknown key",
                "an export has `name` and `size_gb`",
            );
        }
        if !source.has(&key("name")) || !source.has(&size_key) {
            source.problem(&table, "is incomplete", "set `name` and `size_gb`");
        }
        if name
            .zip(size)
            .is_some_and(|(name, size)| exports.insert(name, size).is_some())
        {
            source.problem(
                &key("name"),
                "is declared twice",
                "remove one of the exports",
            );
        }
    }
    match (
        name(source, "servers.nbd.device_name"),
        source.size_gb("servers.nbd.device_size_gb", sizes),
    ) {
        (None, None) => {}
        (name, size) => {
            exports
                .entry(name.unwrap_or_else(|| "glidefs".to_owned()))
                .or_insert(size.unwrap_or(100.0));
        }
    }
    exports
}

fn name(source: &mut Source<'_>, key: &str) -> Option<String> {
    let name = source.string(key)?;
    if VolumeName::parse(&name).is_err() {
        source.problem(key, "is not an export name", "use up to 63 lowercase letters, digits, `.`, `_` and `-`, with a letter or digit at each end");
    }
    Some(name)
}
