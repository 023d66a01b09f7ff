//! Sizes the managed server's cache, and copies the node's `[cache]` and `[journal]` settings into the server's configuration.

use std::io::{self, Write};
use std::path::Path;

use blixard_api::config::{CacheConfig, JournalConfig};

/// The index of a full cache of this size takes a few gigabytes of memory.
const DEFAULT_GIB_MAX: u64 = 1024;
/// Ends each line that is written anew at every start.
const COPIED: &str = " # from the blixardd configuration";

/// Half of the free space. The rest is for images, logs and a store in the same directory.
pub(super) fn default_gib(folder: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(folder)?;
    Ok((disk.f_bavail.saturating_mul(disk.f_frsize) >> 31).clamp(1, DEFAULT_GIB_MAX))
}

/// Call this only while the server is stopped: a running one refuses live upgrades once its cache settings differ.
pub(super) fn apply(
    folder: &Path,
    settings: &CacheConfig,
    journal: Option<&JournalConfig>,
) -> io::Result<()> {
    let file = folder.join(super::CONFIG);
    let old = std::fs::read_to_string(&file)?;
    let new = with_settings(&old, settings).ok_or_else(|| {
        io::Error::other("it needs a `[cache]` line to take the node's cache settings")
    })?;
    let new = with_journal(&new, journal).map_err(io::Error::other)?;
    if !new.lines().eq(old.lines()) {
        let mut replacement = tempfile::NamedTempFile::new_in(folder)?;
        replacement.write_all(new.as_bytes())?;
        replacement.as_file().sync_all()?;
        replacement.persist(file)?;
    }
    Ok(())
}

/// Edits lines, so that the operator's comments and other settings stay as they are.
fn with_settings(text: &str, settings: &CacheConfig) -> Option<String> {
    let values = [
        ("disk_size_gb", settings.disk_size_gb.map(toml::Value::from)),
        (
            "memory_size_gb",
            settings.memory_size_gb.map(toml::Value::from),
        ),
        ("shards", settings.shards.map(|it| it.get().into())),
    ];
    let mut lines = Vec::from_iter(text.lines().map(str::to_owned));
    for (key, value) in values
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)))
    {
        lines.retain(|line| line.split('=').next().map(str::trim) != Some(key));
        let header = lines
            .iter()
            .position(|line| line.trim_start().starts_with("[cache]"))?;
        lines.insert(header + 1, format!("{key} = {value}"));
    }
    Some(lines.join("\n") + "\n")
}

fn with_journal(text: &str, journal: Option<&JournalConfig>) -> Result<String, toml::ser::Error> {
    let table = journal.map(toml::Value::try_from).transpose()?;
    // Dotted keys must precede the first table.
    let pairs = table.iter().filter_map(toml::Value::as_table).flatten();
    let copied = pairs.map(|(key, value)| format!("journal.{key} = {value}{COPIED}\n"));
    let kept = text.lines().filter(|line| !line.ends_with(COPIED));
    Ok(copied.chain(kept.map(|line| format!("{line}\n"))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_journal_follows_the_node_also_when_it_is_removed() {
        let (text, journal) = ("[cache]\n", toml::from_str("url = 's3://fast'").unwrap());
        let added = with_journal(text, Some(&journal)).unwrap();
        assert_eq!(
            added.parse::<toml::Table>().unwrap()["journal"]["url"].as_str(),
            Some("s3://fast")
        );
        assert_eq!(with_journal(&added, Some(&journal)).unwrap(), added);
        assert_eq!(with_journal(&added, None).unwrap(), text);
    }

    #[test]
    fn only_the_settings_of_the_node_are_replaced() {
        let text = "# A comment.\n[cache]\ndisk_size_gb=10.0\nmemory_size_gb = 2\n[storage]\n";
        let edited = |settings| with_settings(text, &toml::from_str(settings).unwrap()).unwrap();
        assert_eq!(edited(""), text);
        assert_eq!(
            edited("disk_size_gb = 500\nshards = 4"),
            "# A comment.\n[cache]\nshards = 4\ndisk_size_gb = 500.0\nmemory_size_gb = 2\n[storage]\n"
        );
    }
}
