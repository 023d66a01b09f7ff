//! For a GitOps source with a namespace. Its files are read on a node, so they must not reach anything outside their checkout.

use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;

use blixard_api::access::OPERATOR_OF;
use blixard_api::model::Name;

use crate::connection::Api;

static ROOT: OnceLock<PathBuf> = OnceLock::new();

/// Directories that this process made for its builds. Their names are random.
#[expect(clippy::disallowed_types, reason = "builds run on other threads")]
static SCRATCH: std::sync::Mutex<Vec<PathBuf>> = std::sync::Mutex::new(Vec::new());

pub(crate) fn allow(directory: &Path) {
    SCRATCH
        .lock()
        .expect("no holder panics")
        .push(directory.to_owned());
}

/// Limits this process to the working directory, which must have no symbolic links, and to an operator's rights.
pub(crate) fn enter(api: &mut Api, namespace: Name) -> std::io::Result<()> {
    ROOT.set(std::env::current_dir()?).ok();
    api.client.token = Some(format!("{OPERATOR_OF}{namespace}"));
    api.namespace = Some(namespace);
    Ok(())
}

pub(crate) fn root() -> Option<&'static Path> {
    ROOT.get().map(PathBuf::as_path)
}

pub(crate) fn forbid(what: &str) -> Result<(), String> {
    root().map_or(Ok(()), |_| {
        Err(format!(
            "a GitOps source with a namespace cannot use {what}"
        ))
    })
}

pub(crate) fn check(absolute: PathBuf) -> Result<PathBuf, String> {
    let is_scratch = SCRATCH
        .lock()
        .expect("no holder panics")
        .iter()
        .any(|it| stays_within(it, &absolute));
    if !is_scratch && root().is_some_and(|root| !stays_within(root, &absolute)) {
        forbid(&format!(
            "{}, which is outside its repository",
            absolute.display()
        ))?;
    }
    Ok(absolute)
}

/// Every prefix counts, because some tools cut a path at a colon.
fn stays_within(root: &Path, path: &Path) -> bool {
    let step = |depth: usize, it| {
        if it == Component::ParentDir {
            depth.checked_sub(1)
        } else {
            Some(depth + 1)
        }
    };
    path.strip_prefix(root)
        .is_ok_and(|rest| rest.components().try_fold(0, step).is_some())
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_part_of_a_path_may_leave_the_root() {
        for (path, stays) in [
            ("/r/a/../b", true),
            ("/r/./a", true),
            ("/r/./..", false),
            ("/r2/a", false),
            ("/r/../x:/../r/a", false),
        ] {
            assert_eq!(
                super::stays_within("/r".as_ref(), path.as_ref()),
                stays,
                "{path}"
            );
        }
    }
}
