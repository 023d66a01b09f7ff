//! Derives export names from the orchestrator's names. The export name is also the CSI ID. Pure.
//!
//! Stored volumes depend on these functions, so their results must never change.

/// Dynamically provisioned volumes. A static volume can have any name without the other two prefixes.
pub(crate) const VOLUME: &str = "csi-";
/// A snapshot is a fork, so that it outlives its volume.
pub(crate) const SNAPSHOT: &str = "csisnap-";
/// The private fork through which one node reads a volume.
const READER: &str = "csiread-";
/// The GlideFS snapshot inside a snapshot's fork. It fixes the contents and records the time.
pub(crate) const CONTENTS: &str = "csi";

const NAME_BYTES_MAX: usize = 63;
const HASH_DIGITS: usize = 24;

pub(crate) fn volume(name: &str) -> String {
    export(VOLUME, name)
}

pub(crate) fn snapshot(name: &str) -> String {
    export(SNAPSHOT, name)
}

pub(crate) fn reader(volume: &str, node: &str) -> String {
    export(READER, &format!("{volume}/{node}"))
}

pub(crate) fn is_volume(id: &str) -> bool {
    is_export(id) && !id.starts_with(SNAPSHOT) && !id.starts_with(READER)
}

pub(crate) fn is_snapshot(id: &str) -> bool {
    is_export(id) && id.starts_with(SNAPSHOT)
}

/// Whether the driver created the export, so that only its own servers use it.
pub(crate) fn is_managed(id: &str) -> bool {
    [VOLUME, SNAPSHOT, READER]
        .iter()
        .any(|prefix| id.starts_with(prefix))
}

pub(crate) fn is_export(name: &str) -> bool {
    let is_plain = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit();
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(is_plain)
        && name.ends_with(is_plain)
        && name.chars().all(|it| is_plain(it) || "._-".contains(it))
}

/// Keeps a name that fits. Any other is shortened and gets its hash after a dot, which a kept name never has.
fn export(prefix: &str, name: &str) -> String {
    let kept = format!("{prefix}{name}");
    if is_export(&kept) && !name.contains('.') {
        return kept;
    }
    let readable = name.chars().map(|it| {
        if it.is_ascii_alphanumeric() {
            it.to_ascii_lowercase()
        } else {
            '-'
        }
    });
    let readable: String = readable
        .take(NAME_BYTES_MAX - prefix.len() - 1 - HASH_DIGITS)
        .collect();
    format!(
        "{prefix}{readable}.{}",
        &blake3::hash(name.as_bytes()).to_hex()[..HASH_DIGITS]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_gets_a_valid_export_of_its_own() {
        let long = "x".repeat(127);
        let names = [
            "db",
            "DB",
            "data[1]",
            "data-1-",
            "a.b",
            "a b",
            "../é",
            &long,
            &format!("{long}y"),
            &volume("DB")[4..],
        ];
        let exports: std::collections::BTreeSet<_> = names
            .iter()
            .flat_map(|it| [volume(it), snapshot(it), reader(it, "n")])
            .collect();
        assert_eq!(exports.len(), 3 * names.len());
        assert!(
            exports.iter().all(|it| is_export(it) && is_managed(it)),
            "{exports:?}"
        );
        assert_eq!(
            exports.iter().filter(|it| is_volume(it)).count(),
            names.len()
        );
    }

    #[test]
    fn names_are_stable() {
        assert_eq!(volume("pvc-1"), "csi-pvc-1");
        assert_eq!(snapshot("nightly"), "csisnap-nightly");
        assert_eq!(volume("data[1]"), "GOLD1");
        assert_eq!(reader("csi-db", "10.0.0.5"), "GOLD2");
    }
}
