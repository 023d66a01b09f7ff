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

pub(crate) fn reader(volume: &str, node: &str) -> String {
    export(READER, &format!("{volume}/{node}"), 0)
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

/// The export for a name that has been used and deleted `uses` times before.
///
/// A name that fits is kept at its first use. Otherwise it is shortened and gets a hash after a dot, which a kept name never has.
pub(crate) fn export(prefix: &str, name: &str, uses: u32) -> String {
    let kept = format!("{prefix}{name}");
    if uses == 0 && is_export(&kept) && !name.contains('.') {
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
        &blake3::hash(format!("{uses}/{name}").as_bytes()).to_hex()[..HASH_DIGITS]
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
            &export(VOLUME, "db", 1)[4..],
        ];
        let exports: std::collections::BTreeSet<_> = names
            .iter()
            .flat_map(|it| {
                [
                    export(VOLUME, it, 0),
                    export(VOLUME, it, 1),
                    export(SNAPSHOT, it, 0),
                    reader(it, "n"),
                ]
            })
            .collect();
        assert_eq!(exports.len(), 4 * names.len());
        assert!(
            exports.iter().all(|it| is_export(it) && is_managed(it)),
            "{exports:?}"
        );
        assert_eq!(
            exports.iter().filter(|it| is_volume(it)).count(),
            2 * names.len()
        );
    }

    #[test]
    fn names_are_stable() {
        assert_eq!(export(VOLUME, "pvc-1", 0), "csi-pvc-1");
        assert_eq!(export(SNAPSHOT, "nightly", 0), "csisnap-nightly");
        assert_eq!(
            export(VOLUME, "data[1]", 0),
            "csi-data-1-.f96fd44d6b45fa5c925651be"
        );
        assert_eq!(
            reader("csi-db", "10.0.0.5"),
            "csiread-csi-db-10-0-0-5.a81c2f98d3aaae2e3cb7938f"
        );
    }
}
