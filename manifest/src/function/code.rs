//! Finds a function's code and layers, and packs them.

#![expect(clippy::disallowed_methods, reason = "cp copies directories")]

use std::fs::{self, File};
use std::io::{self, BufRead as _, Seek as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_api::function::{FunctionSpec, LAYERS_DIRECTORY, Runtime};
use blixard_api::lambda;

use super::{detect, zip};
use crate::image::base;

const DEPTH_MAX: usize = 100;
/// As much as a node accepts.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// As in Lambda.
const LAYERS_MAX: usize = 5;

/// The directory that becomes `/var/task`.
#[derive(Debug)]
pub(super) struct Code {
    directory: PathBuf,
    scratch: tempfile::TempDir,
}

impl Code {
    /// Fills in the spec's runtime and handler where they are missing: from the `previous` spec, or else by file names.
    pub(super) fn open(
        path: &Path,
        spec: &mut FunctionSpec,
        previous: &FunctionSpec,
    ) -> io::Result<Self> {
        let (scratch, name) = (
            base::work_directory()?,
            path.file_name().unwrap_or_default().to_string_lossy(),
        );
        let (mut directory, mut single) = (scratch.path().join("task"), None);
        if path.metadata()?.is_dir() {
            path.clone_into(&mut directory);
        } else if path.metadata()?.len() > FILE_BYTES_MAX {
            return Err(io::Error::other("the file exceeds the limit of 1 GiB"));
        } else if is_zip(path) {
            zip::unpack(path, &directory)?;
            directory = without_wrapper(
                directory,
                spec.handler.as_deref().or(previous.handler.as_deref()),
            )?;
        } else {
            fs::create_dir(&directory)?;
            let is_nix = path.extension().is_some_and(|it| it == "nix");
            let is_source = is_nix || detect::language(&name).is_some();
            install(
                path,
                &directory.join(if is_source { &name } else { "bootstrap" }),
            )?;
            let kept = previous.handler.clone().filter(|it| {
                name.rsplit_once('.')
                    .is_some_and(|file| it.starts_with(&format!("{}.", file.0)))
            });
            single = match detect::in_file(&directory, &name, None)
                .or_else(|| detect::in_file(&directory, &name, Some("handler")))
            {
                Some((runtime, handler)) => Some((runtime, kept.or(handler))),
                None if is_nix => Some(("nix", Some(name.to_string()))),
                None => Some(("provided", None)),
            };
        }
        choose(spec, previous, single, &directory)?;
        Ok(Self { directory, scratch })
    }

    /// Copies each layer separately. The guest merges them, so that a symlink in one cannot redirect another's files on
    /// this host.
    pub(super) fn add_layers(&mut self, layers: &[PathBuf]) -> io::Result<()> {
        if layers.len() > LAYERS_MAX {
            return Err(io::Error::other("a function has at most 5 layers"));
        }
        let copy = |from: &Path, to: &Path| {
            base::run(Command::new("cp").arg("-a").arg(from.join(".")).arg(to))
        };
        for (number, layer) in layers.iter().enumerate() {
            if number == 0 {
                let own = self.scratch.path().join("layered");
                copy(&self.directory, &own)?;
                fs::create_dir(own.join(LAYERS_DIRECTORY))?;
                self.directory = own;
            }
            let target = self
                .directory
                .join(LAYERS_DIRECTORY)
                .join(number.to_string());
            let added = if layer.is_dir() {
                copy(layer, &target)
            } else {
                zip::unpack(layer, &target)
            };
            added
                .map_err(|error| io::Error::other(format!("layer {}: {error}", layer.display())))?;
        }
        Ok(())
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn pack(&self) -> io::Result<File> {
        let mut archive = tempfile::tempfile()?;
        blixard_guest::archive::pack(&self.directory, io::BufWriter::new(&archive))?;
        archive.rewind()?;
        Ok(archive)
    }

    /// Leaves out times and owners, so that a fresh checkout has the same digest.
    pub(super) fn digest(&self) -> io::Result<blake3::Hash> {
        digest(&self.directory.canonicalize()?, 0)
    }
}

fn is_zip(path: &Path) -> bool {
    path.extension()
        .is_some_and(|it| it.eq_ignore_ascii_case("zip") || it == "jar")
}

/// Enters the one top-level directory that `zip -r code.zip src` leaves, unless the handler is inside it by that name.
fn without_wrapper(directory: PathBuf, handler: Option<&str>) -> io::Result<PathBuf> {
    let entries = fs::read_dir(&directory)?
        .take(2)
        .collect::<io::Result<Vec<_>>>()?;
    Ok(match &entries[..] {
        [only]
            if only.file_type()?.is_dir()
                && handler
                    .is_none_or(|it| it.split(['/', '.']).next() != only.file_name().to_str()) =>
        {
            only.path()
        }
        _ => directory,
    })
}

/// Chooses the runtime and handler. Keeps a runtime version from `spec` or `previous` if it matches the code's
/// language.
fn choose(
    spec: &mut FunctionSpec,
    previous: &FunctionSpec,
    single: Option<detect::Found>,
    directory: &Path,
) -> io::Result<()> {
    let language = |it: &FunctionSpec| match it.runtime? {
        Runtime::Nix => Some("nix"),
        Runtime::Python => Some("python"),
        Runtime::Provided if it.has_own_bootstrap() => Some("provided"),
        Runtime::Provided if it.runtime_name.as_ref()?.starts_with(lambda::NODEJS) => {
            Some(lambda::NODEJS)
        }
        Runtime::Provided => Some("other"),
        Runtime::Image => None,
    };
    let kept = language(previous).map(|it| (it, previous.handler.clone()));
    let detected = detect::candidates(
        directory,
        spec.handler.as_deref().or(previous.handler.as_deref()),
    );
    // The handler of another runtime may be in any file or layer, so nothing shows that it has gone.
    let is_replaced = |it: &detect::Found| {
        ["python", lambda::NODEJS].contains(&it.0)
            && !detected.is_empty()
            && detected.iter().all(|found| found.0 != it.0)
    };
    let mut candidates = single
        .into_iter()
        .chain(kept.filter(|it| spec.runtime.is_some() || !is_replaced(it)))
        .chain(detect::candidates(directory, spec.handler.as_deref()));
    let Some((found, handler)) =
        candidates.find(|it| spec.runtime.is_none() || language(spec) == Some(it.0))
    else {
        return spec
            .runtime
            .map(drop)
            .ok_or_else(|| io::Error::other(detect::SEARCHED));
    };
    if spec.runtime.is_none() && language(previous) == Some(found) {
        (spec.runtime, spec.runtime_name) = (previous.runtime, previous.runtime_name.clone());
    } else if spec.runtime.is_none() {
        let (runtime, name) = lambda::runtime(found).map_err(io::Error::other)?;
        (spec.runtime, spec.runtime_name) = (Some(runtime), name);
    }
    spec.handler = spec.handler.take().or(handler);
    Ok(())
}

/// Copies a file as an executable, without its byte order mark.
fn install(source: &Path, target: &Path) -> io::Result<()> {
    let mut content = io::BufReader::new(File::open(source)?);
    let mark = "\u{feff}".as_bytes();
    if content.fill_buf()?.starts_with(mark) {
        content.consume(mark.len());
    }
    io::copy(&mut content, &mut File::create(target)?)?;
    fs::set_permissions(target, fs::Permissions::from_mode(0o755))
}

fn digest(path: &Path, depth: usize) -> io::Result<blake3::Hash> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other("its directories nest more than 100 deep"));
    }
    let (metadata, mut hasher) = (path.symlink_metadata()?, blake3::Hasher::new());
    hasher.update(&(metadata.permissions().mode() & 0o170_100).to_le_bytes());
    if metadata.is_dir() {
        for name in fs::read_dir(path)?
            .map(|it| Ok(it?.file_name()))
            .collect::<io::Result<std::collections::BTreeSet<_>>>()?
        {
            hasher
                .update(name.as_encoded_bytes())
                .update(digest(&path.join(&name), depth + 1)?.as_bytes());
        }
    } else if metadata.is_symlink() {
        hasher.update(path.read_link()?.as_os_str().as_encoded_bytes());
    } else if metadata.is_file() {
        hasher.update_reader(File::open(path)?)?;
    }
    Ok(hasher.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redeploy_changes_the_runtime_only_if_the_language_has_changed() {
        let named = || serde_json::from_str::<FunctionSpec>(r#"{"name": "f"}"#).unwrap();
        let mut previous = named();
        (previous.runtime, previous.handler) =
            (Some(Runtime::Python), Some("app.handler".to_owned()));
        let directory = tempfile::tempdir().unwrap();
        for (file, code, runtime) in [
            (
                "index.js",
                "exports.handler = async () => 1",
                Runtime::Provided,
            ),
            (
                "app.py",
                "def handler(event, context): return 1",
                Runtime::Python,
            ),
        ] {
            fs::write(directory.path().join(file), code).unwrap();
            let mut spec = named();
            choose(&mut spec, &previous, None, directory.path()).unwrap();
            assert_eq!(spec.runtime, Some(runtime), "{file}");
        }
    }
}
