//! Finds a function's code, detects its runtime and handler, and packs it.

#![expect(clippy::disallowed_methods, reason = "BusyBox unpacks zip files")]

use std::fs::{self, File};
use std::io::{self, BufRead as _, Read as _, Seek as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_api::function::{FunctionSpec, Runtime};

use crate::image::base;

/// How much of a Python file is searched for its handler.
const SCANNED_BYTES_MAX: u64 = 16 << 20;
const DEPTH_MAX: usize = 100;
/// As much as a node accepts.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// A file that identifies a runtime, with the default handler.
const CONVENTIONS: [(&str, Runtime, Option<&str>); 4] = [
    ("bootstrap", Runtime::Provided, None),
    (
        "lambda_function.py",
        Runtime::Python,
        Some("lambda_function.lambda_handler"),
    ),
    ("app.py", Runtime::Python, Some("app.handler")),
    ("default.nix", Runtime::Nix, Some("default.nix")),
];

/// The directory that becomes `/var/task`.
#[derive(Debug)]
pub(super) struct Code {
    directory: PathBuf,
    _scratch: tempfile::TempDir,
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
        let (mut directory, mut detected) = (scratch.path().to_owned(), None);
        match name.rsplit_once('.') {
            _ if path.metadata()?.is_dir() => path.clone_into(&mut directory),
            _ if path.metadata()?.len() > FILE_BYTES_MAX => {
                return Err(io::Error::other("the file exceeds the limit of 1 GiB"));
            }
            Some((_, "zip")) => base::run(
                Command::new("busybox")
                    .args(["unzip", "-q"])
                    .arg(path)
                    .arg("-d")
                    .arg(&directory),
            )?,
            Some((_, "nix")) => detected = Some((Runtime::Nix, Some(name.to_string()))),
            Some((module, "py")) => {
                let mut source = Vec::new();
                File::open(path)?
                    .take(SCANNED_BYTES_MAX)
                    .read_to_end(&mut source)?;
                let function = if source.windows(18).any(|it| it == b"def lambda_handler") {
                    "lambda_handler"
                } else {
                    "handler"
                };
                let kept = previous.handler.clone().filter(|it| {
                    it.starts_with(&format!("{module}."))
                        && previous.runtime == Some(Runtime::Python)
                });
                detected = Some((
                    Runtime::Python,
                    kept.or(Some(format!("{module}.{function}"))),
                ));
            }
            _ => detected = Some((Runtime::Provided, None)),
        }
        if let Some((runtime, _)) = detected {
            install(
                path,
                &directory.join(if runtime == Runtime::Provided {
                    "bootstrap"
                } else {
                    &name
                }),
            )?;
        }
        let kept = previous
            .runtime
            .filter(|it| *it != Runtime::Image)
            .map(|it| (it, previous.handler.clone()));
        let conventional = CONVENTIONS
            .into_iter()
            .filter(|it| directory.join(it.0).exists())
            .map(|it| (it.1, it.2.map(str::to_owned)));
        if let Some((runtime, handler)) = detected
            .into_iter()
            .chain(kept)
            .chain(conventional)
            .find(|it| spec.runtime.is_none_or(|wanted| wanted == it.0))
        {
            (spec.runtime, spec.handler) = (Some(runtime), spec.handler.take().or(handler));
        }
        Ok(Self {
            directory,
            _scratch: scratch,
        })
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
