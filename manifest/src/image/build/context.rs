//! Packs the files of a `COPY` from the build's directory, without those in `.dockerignore`.

use std::fs::File;
use std::io::{self, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use glob::{MatchOptions, Pattern};

const OPTIONS: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: false,
};

/// Returns the archive with its digest, which does not depend on times or owners.
pub(super) fn pack(directory: &Path, source: &str) -> io::Result<(String, File)> {
    let (rules, root) = (ignore_rules(directory)?, directory.canonicalize()?);
    let mut pending = matching(&root, &relative(source))?;
    let (mut archive, mut is_empty, named) = (
        tar::Builder::new(tempfile::tempfile()?),
        true,
        pending.clone(),
    );
    while let Some(path) = pending.pop() {
        let name = path.strip_prefix(&root).map_err(io::Error::other)?;
        // As in Docker, only a link that the source itself names is followed.
        let metadata = if named.contains(&path) {
            path.metadata()?
        } else {
            path.symlink_metadata()?
        };
        let matches = |pattern: &Pattern| {
            name.ancestors()
                .any(|it| !it.is_empty() && pattern.matches_path_with(it, OPTIONS))
        };
        let is_kept = rules
            .iter()
            .rfind(|it| matches(&it.0))
            .is_none_or(|it| it.1);
        if metadata.is_dir() && (is_kept || rules.iter().any(|it| it.1)) {
            let entries = path
                .read_dir()?
                .map(|it| Ok(it?.path()))
                .collect::<io::Result<std::collections::BTreeSet<_>>>()?;
            pending.extend(entries.into_iter().rev());
        }
        let (mut header, name) = (tar::Header::new_gnu(), Path::new(".").join(name));
        header.set_metadata_in_mode(&metadata, tar::HeaderMode::Deterministic);
        header.set_mode(metadata.mode() & 0o7777);
        header.set_mtime(metadata.mtime().try_into().unwrap_or(0));
        match metadata.file_type() {
            _ if !is_kept => continue,
            it if it.is_symlink() => archive.append_link(&mut header, name, path.read_link()?)?,
            it if it.is_dir() => archive.append_data(&mut header, name, io::empty())?,
            it if it.is_file() => archive.append_data(
                &mut header,
                name,
                io::Read::take(File::open(&path)?, metadata.len()),
            )?,
            _ => continue,
        }
        is_empty = false;
    }
    if is_empty {
        return Err(io::Error::other(
            "no file matches; check the path and .dockerignore",
        ));
    }
    let mut file = archive.into_inner()?;
    file.rewind()?;
    let digest = digest_of(&file)?;
    file.rewind().map(|()| (digest, file))
}

/// Leaves out the times, so that a fresh checkout still finds the cached steps.
fn digest_of(archive: &File) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry?;
        let (kind, mode) = (
            entry.header().entry_type().as_byte(),
            entry.header().mode()?,
        );
        let about = serde_json::json!([
            entry.path_bytes(),
            entry.link_name_bytes(),
            kind,
            mode,
            entry.size()
        ]);
        hasher
            .update(about.to_string().as_bytes())
            .update_reader(entry)?;
    }
    Ok(hasher.finalize().to_string())
}

/// As in Docker, such a source is optional.
pub(super) fn is_unmatched_pattern(directory: &Path, source: &str) -> bool {
    let matches = || matching(&directory.canonicalize()?, &relative(source));
    source.contains(['*', '?', '[']) && matches().is_ok_and(|it| it.is_empty())
}

fn matching(root: &Path, source: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = match root.join(source) {
        path if path.exists() => vec![path],
        _ => glob::glob(&format!(
            "{}/{}",
            Pattern::escape(&root.to_string_lossy()),
            source.display()
        ))
        .map_err(io::Error::other)?
        .flatten()
        .collect(),
    };
    if paths
        .iter()
        .any(|it| !it.canonicalize().is_ok_and(|it| it.starts_with(root)))
    {
        return Err(io::Error::other(
            "it leads out of the build's directory; copy the file there",
        ));
    }
    Ok(paths)
}

/// Each pattern with whether it is an exception. The last match decides.
fn ignore_rules(directory: &Path) -> io::Result<Vec<(Pattern, bool)>> {
    let path = directory.join(".dockerignore");
    let text = if path.exists() {
        crate::read_text(&path).map_err(io::Error::other)?
    } else {
        String::new()
    };
    let rule = |line: &str| {
        // Docker also takes `**` as a part of a name.
        let pattern = relative(line.trim_start_matches('!').trim())
            .to_string_lossy()
            .replace("**.", "**/*.")
            .replace("[^", "[!");
        Pattern::new(&pattern)
            .map(|it| (it, line.starts_with('!')))
            .map_err(|error| io::Error::other(format!("`{line}` in .dockerignore: {error}")))
    };
    text.lines()
        .map(str::trim)
        .filter(|it| !it.is_empty() && !it.starts_with('#'))
        .map(rule)
        .collect()
}

fn relative(path: &str) -> PathBuf {
    Path::new(path)
        .components()
        .filter(|it| !matches!(it, Component::RootDir | Component::CurDir))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_files_are_left_out_and_do_not_change_the_digest() {
        let directory = tempfile::tempdir().unwrap();
        let write =
            |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
        std::fs::create_dir(directory.path().join("logs")).unwrap();
        write(".dockerignore", "\u{feff}.*\r\n/logs/\r\n!logs/keep\r\n");
        ["a", ".env", "logs/x", "logs/keep"]
            .iter()
            .for_each(|it| write(it, "1"));
        let (digest, file) = pack(directory.path(), ".").unwrap();
        let names = Vec::from_iter(
            tar::Archive::new(file)
                .entries()
                .unwrap()
                .map(|it| it.unwrap().path().unwrap().display().to_string()),
        );
        assert_eq!(names[1..], ["a", "logs/keep"]);
        write("logs/x", "2");
        let earlier = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000);
        File::open(directory.path().join("a"))
            .unwrap()
            .set_modified(earlier)
            .unwrap();
        let (again, file) = pack(directory.path(), ".").unwrap();
        assert_eq!(again, digest);
        assert_eq!(
            tar::Archive::new(file)
                .entries()
                .unwrap()
                .nth(1)
                .unwrap()
                .unwrap()
                .header()
                .mtime()
                .unwrap(),
            1_000_000
        );
        write("a", "2");
        assert_ne!(pack(directory.path(), ".").unwrap().0, digest);
        for source in [".env", "..", "b*"] {
            assert!(pack(directory.path(), source).is_err(), "{source}");
        }
    }
}
