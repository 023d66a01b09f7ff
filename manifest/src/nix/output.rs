//! Builds flake outputs, and turns a package or a `dockerTools` image into an image archive.

#![expect(clippy::disallowed_methods, reason = "runs Nix")]

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_api::model::Name;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{EVAL, run};
use crate::Root;
use crate::image::base;

/// Marks an image source as a flake output, as in `flake:.#app`.
pub(crate) const PREFIX: &str = "flake:";
/// The init script's shell, for a package that has none.
const SHELL: &str = "/run/blixard/bin/sh";

/// An output of a derivation, which may not be built yet.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Output {
    derivation: String,
    /// Identifies the content.
    path: String,
    /// The package's `meta.mainProgram`.
    #[serde(default)]
    program: Option<String>,
    #[serde(skip)]
    is_interactive: bool,
}

impl Output {
    /// Evaluates a reference such as `.#app`, relative to `root`.
    pub(crate) fn evaluate(reference: &str, root: &Root) -> Result<Self, String> {
        const DESCRIBE: &str = r#"package: if package.type or null != "derivation"
            then throw "this output is neither a package nor a dockerTools image"
            else let it = if package ? outputSpecified then package else package.bin or package;
            in { derivation = it.drvPath; path = it.outPath; program = package.meta.mainProgram or null; }"#;

        root.forbid("a flake")?;
        let mut nix = Command::new("nix");
        nix.current_dir(&root.directory).args(EVAL);
        let output = run(root, nix.args(["--apply", DESCRIBE, "--", reference]))?;
        let output: Self =
            serde_json::from_str(&output).map_err(|error| format!("{reference}: {error}"))?;
        output.checked(root)
    }

    /// The flake chose these paths, and they become arguments of Nix.
    pub(super) fn checked(self, root: &Root) -> Result<Self, String> {
        let derivation = self.derivation.strip_suffix(".drv");
        if !derivation.is_some_and(blixard_api::platform::is_store_path) {
            return Err(format!("{} is not a derivation", self.derivation));
        }
        Ok(Self {
            is_interactive: root.is_interactive,
            ..self
        })
    }

    /// Changes with the content, and with `settings`.
    pub(crate) fn digest(&self, settings: &str) -> Name {
        let hash = blake3::hash(json!([self.path, settings]).to_string().as_bytes());
        let digest = hash.to_hex()[..32].parse();
        digest.expect("hexadecimal digits are a valid name")
    }

    pub(crate) fn build(&self) -> Result<PathBuf, String> {
        let built = self.nix_store(&["--realise", "--no-gc-warning", &self.derivation])?;
        // The path of a content-addressed output is known only now.
        let mut paths = built.lines();
        let path = paths.clone().find(|it| *it == self.path).or(paths.next());
        path.map(PathBuf::from)
            .ok_or_else(|| format!("{} has no output", self.derivation))
    }

    /// Builds the output, and returns an archive as `docker save` writes it. `directory` receives temporary files.
    pub(crate) fn archive(&self, directory: &Path) -> io::Result<PathBuf> {
        let path = self.build().map_err(io::Error::other)?;
        let archive = directory.join("flake.tar");
        if path.is_dir() {
            self.pack(&path, &archive)?;
        } else if is_script(&path)? {
            // `streamLayeredImage` builds a script that prints the archive.
            base::run(Command::new(&path).stdout(File::create(&archive)?))?;
        } else {
            return Ok(path);
        }
        Ok(archive)
    }

    /// Writes an image that has the package's closure, its programs in `/bin`, and its main program as the command.
    fn pack(&self, package: &Path, archive: &Path) -> io::Result<()> {
        let programs = fs::read_dir(package.join("bin")).map_err(|error| {
            let package = package.display();
            io::Error::other(format!(
                "{package}/bin: {error}; choose a package that has a program"
            ))
        })?;
        let programs = programs.map(|it| Ok(it?.file_name().to_string_lossy().into_owned()));
        let programs: Vec<String> = programs.collect::<io::Result<_>>()?;
        let mut layer = tempfile::tempfile_in(archive.with_file_name(""))?;
        self.write_layer(package, &programs, &layer)?;

        io::Seek::rewind(&mut layer)?;
        let digest = sha256(&mut layer)?;
        let command = main_program(self.program.as_deref(), &programs);
        let config = json!({
            "os": "linux",
            "architecture": "amd64",
            "config": {"Cmd": Vec::from_iter(command.map(|it| package.join("bin").join(it)))},
            "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{digest}")]},
        });
        let manifest = json!([{"Config": "config.json", "Layers": ["layer.tar"]}]);
        let mut tar = tar::Builder::new(io::BufWriter::new(File::create(archive)?));
        for (name, content) in [("config.json", config), ("manifest.json", manifest)] {
            let (content, mut header) = (content.to_string(), header(tar::EntryType::Regular));
            header.set_size(content.len() as u64);
            tar.append_data(&mut header, name, content.as_bytes())?;
        }
        io::Seek::rewind(&mut layer)?;
        tar.append_file("layer.tar", &mut layer)?;
        tar.into_inner()?.flush()
    }

    fn write_layer(&self, package: &Path, programs: &[String], layer: &File) -> io::Result<()> {
        let closure = self.nix_store(&["--query", "--requisites", &package.to_string_lossy()]);
        let mut tar = tar::Builder::new(io::BufWriter::new(layer));
        tar.mode(tar::HeaderMode::Deterministic);
        tar.follow_symlinks(false);
        for directory in ["bin", "nix", "nix/store"] {
            tar.append_data(
                &mut header(tar::EntryType::Directory),
                directory,
                io::empty(),
            )?;
        }
        for path in closure.map_err(io::Error::other)?.lines() {
            let name = path.trim_start_matches('/');
            if fs::symlink_metadata(path)?.is_dir() {
                tar.append_dir_all(name, path)?;
            } else {
                tar.append_path_with_name(path, name)?;
            }
        }
        let links = programs
            .iter()
            .map(|it| (it.as_str(), package.join("bin").join(it)));
        let shell = programs
            .iter()
            .all(|it| it != "sh")
            .then(|| ("sh", SHELL.into()));
        for (name, target) in links.chain(shell) {
            tar.append_link(
                &mut header(tar::EntryType::Symlink),
                format!("bin/{name}"),
                target,
            )?;
        }
        tar.into_inner()?.flush()
    }

    fn nix_store(&self, arguments: &[&str]) -> Result<String, String> {
        let root = Root {
            is_interactive: self.is_interactive,
            ..Root::working_directory()
        };
        run(&root, Command::new("nix-store").args(arguments))
    }
}

/// The declared program, Lambda's `bootstrap`, or the only one.
fn main_program<'a>(declared: Option<&str>, programs: &'a [String]) -> Option<&'a String> {
    let named = |name: &str| programs.iter().find(|it| *it == name);
    // `wrapProgram` keeps the original as a hidden file.
    let visible = Vec::from_iter(programs.iter().filter(|it| !it.starts_with('.')));
    let only = visible.first().copied().filter(|_| visible.len() == 1);
    declared.and_then(named).or(named("bootstrap")).or(only)
}

fn is_script(path: &Path) -> io::Result<bool> {
    let mut head = Vec::new();
    File::open(path)?.take(2).read_to_end(&mut head)?;
    Ok(head == b"#!")
}

fn header(kind: tar::EntryType) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(0o755);
    header.set_size(0);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1);
    header
}

fn sha256(file: &mut File) -> io::Result<String> {
    let mut hash = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    let mut buffer = vec![0; 1 << 20];
    while let len @ 1.. = file.read(&mut buffer)? {
        hash.update(&buffer[..len]);
    }
    let digest = hash.finish();
    Ok(digest
        .as_ref()
        .iter()
        .map(|it| format!("{it:02x}"))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_has_a_command_only_if_its_main_program_is_clear() {
        for (declared, programs, expected) in [
            (Some("b"), "a b bootstrap", Some("b")),
            (Some("missing"), "a bootstrap", Some("bootstrap")),
            (None, ".a-wrapped a", Some("a")),
            (None, "a b", None),
        ] {
            let programs = Vec::from_iter(programs.split(' ').map(str::to_owned));
            let found = main_program(declared, &programs).map(String::as_str);
            assert_eq!(found, expected, "{programs:?}");
        }
    }
}
