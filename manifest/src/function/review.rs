//! Finds what a user may not expect in a function's package.

use std::fs;
use std::path::{Component, Path};

use blixard_api::function::LAYERS_DIRECTORY;

const WARNINGS_MAX: usize = 10;

/// Links are packed as links, because following one could upload any file of this host.
pub(super) fn warnings(directory: &Path) -> Vec<String> {
    let (mut found, mut pending) = (Vec::new(), vec![directory.to_owned()]);
    while let Some(parent) = pending.pop() {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            let (path, name) = (
                entry.path(),
                entry.file_name().to_string_lossy().into_owned(),
            );
            let relative = path.strip_prefix(directory).unwrap_or(&path);
            let is_template = [".example", ".sample", ".template"]
                .iter()
                .any(|it| name.ends_with(it));
            if let Some(target) = path.read_link().ok().filter(|it| leaves(relative, it)) {
                found.push(format!("{} links to {}, which is not uploaded; if the function needs it, deploy a copy made with `cp -rL`", relative.display(), target.display()));
            } else if name == ".git"
                || (name == ".env" || name.starts_with(".env.")) && !is_template && path.is_file()
            {
                found.push(format!("{} is uploaded with the code, and may hold credentials; deploy a directory without it", relative.display()));
            } else if name != LAYERS_DIRECTORY && entry.file_type().is_ok_and(|it| it.is_dir()) {
                pending.push(path);
            }
        }
    }
    found.sort();
    if found.len() > WARNINGS_MAX {
        let rest = found.drain(WARNINGS_MAX..).count();
        found.push(format!("{rest} more files have such a warning"));
    }
    found
}

/// Whether the link at `link`, relative to the package, points outside it.
fn leaves(link: &Path, target: &Path) -> bool {
    let step = |depth: usize, part| match part {
        Component::Normal(_) => Some(depth + 1),
        Component::CurDir => Some(depth),
        Component::ParentDir => depth.checked_sub(1),
        Component::RootDir | Component::Prefix(_) => None,
    };
    !target.starts_with("/var/task")
        && link
            .with_file_name(".")
            .components()
            .chain(target.components())
            .try_fold(0, step)
            .is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outside_links_and_private_files_are_named() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        for name in [".git", "lib"] {
            fs::create_dir(path(name)).unwrap();
        }
        for name in [".env", ".env.example", "app.py"] {
            fs::write(path(name), "").unwrap();
        }
        for (name, target) in [
            ("lib/inside", "../app.py"),
            ("lib/shared", "../../shared"),
            ("runtime", "/opt/absent"),
        ] {
            std::os::unix::fs::symlink(target, path(name)).unwrap();
        }
        let found = warnings(directory.path());
        assert_eq!(
            Vec::from_iter(found.iter().map(|it| it.split(' ').next().unwrap())),
            [".env", ".git", "lib/shared", "runtime"]
        );
    }
}
