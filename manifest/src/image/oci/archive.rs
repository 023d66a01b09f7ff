//! Prepares the image archives that skopeo cannot read: compressed ones, and those with several platforms.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{read_json, run};

/// Indexes can refer to indexes.
const DESCRIPTORS_MAX: usize = 1000;

/// Returns the source for skopeo. `directory` receives temporary files.
pub(super) fn open(source: &str, directory: &Path) -> io::Result<String> {
    let (transport, path) = source.split_once(':').unwrap_or_default();
    // skopeo reads `FILE:TAG`, and reports a missing file.
    let (path, tag) = match path.split_once(':').filter(|_| !Path::new(path).exists()) {
        Some((path, tag)) => (path, format!(":{tag}")),
        None => (path, String::new()),
    };
    if !Path::new(path).is_file() {
        return Ok(source.to_owned());
    }
    let (mut head, mut file) = (Vec::new(), PathBuf::from(path));
    File::open(path)?.take(8).read_to_end(&mut head)?;
    if let Some(program) = blixard_api::image::decompressor(&head) {
        file = directory.join("archive.tar");
        run(Command::new(program)
            .arg("-dc")
            .arg(std::path::absolute(path)?)
            .stdout(File::create(&file)?))?;
    }
    let unpacked = directory.join("archive");
    let blobs = unpacked.join("blobs/sha256");
    let index = match tag.is_empty() {
        true => unpack_layout(&file, &unpacked)?,
        false => None,
    };
    let Some(index) = index else {
        return Ok(format!("{transport}:{}{tag}", file.display()));
    };
    // This transport takes both Docker's and OCI's manifests, and has the blobs beside the manifest.
    fs::copy(
        blobs.join(choose(index, |hex| read_json(&blobs.join(hex)).ok())?),
        blobs.join("manifest.json"),
    )?;
    Ok(format!("dir:{}", blobs.display()))
}

/// Returns the index, if the archive has an OCI layout. `docker save` writes one since version 25.
fn unpack_layout(archive: &Path, target: &Path) -> io::Result<Option<Value>> {
    fs::create_dir_all(target.join("blobs/sha256"))?;
    blixard_guest::archive::for_each_entry(io::BufReader::new(File::open(archive)?), |entry| {
        let path: PathBuf = entry
            .path()?
            .components()
            .filter(|it| *it != Component::CurDir)
            .collect();
        let is_blob = path.parent() == Some("blobs/sha256".as_ref()) && path.file_name().is_some();
        if entry.header().entry_type().is_file() && (is_blob || path == Path::new("index.json")) {
            io::copy(entry, &mut File::create(target.join(path))?)?;
        }
        Ok(())
    })?;
    Ok(read_json(&target.join("index.json")).ok())
}

/// The digest of the one manifest for linux/amd64. An archive often lists platforms whose blobs it lacks.
fn choose(index: Value, read: impl Fn(&str) -> Option<Value>) -> io::Result<String> {
    let load = |descriptor: &Value| {
        let hex = descriptor["digest"]
            .as_str()?
            .strip_prefix("sha256:")
            .filter(|it| it.chars().all(|it| it.is_ascii_hexdigit()))?;
        Some((hex.to_owned(), read(hex)?))
    };
    let (mut pending, mut found, mut others) = (
        vec![(String::new(), index)],
        BTreeSet::new(),
        BTreeSet::new(),
    );
    for _ in 0..DESCRIPTORS_MAX {
        let Some((digest, document)) = pending.pop() else {
            break;
        };
        pending.extend(
            document["manifests"]
                .as_array()
                .into_iter()
                .flatten()
                .take(DESCRIPTORS_MAX)
                .filter_map(load),
        );
        let Some((_, config)) = load(&document["config"]) else {
            continue;
        };
        let platform = ["os", "architecture"]
            .map(|it| config[it].as_str().unwrap_or("unknown"))
            .join("/");
        match &*platform {
            "linux/amd64" => _ = found.insert(digest),
            // An attestation.
            "unknown/unknown" => {}
            _ => _ = others.insert(blixard_api::guest::printable(&platform)),
        }
    }
    match (found.pop_first(), found.is_empty()) {
        (Some(digest), true) => Ok(digest),
        (Some(_), false) => Err(io::Error::other(
            "the archive has several images; name one, as in oci-archive:FILE:TAG",
        )),
        (None, _) if others.is_empty() => Err(io::Error::other(
            "the archive has no complete image; save it again",
        )),
        (None, _) => Err(io::Error::other(format!(
            "the image is for {}; use one for linux/amd64",
            Vec::from_iter(others).join(" and ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn chosen(manifests: &[&str]) -> Result<String, String> {
        let list = |digests: &[&str]| json!({"manifests": Vec::from_iter(digests.iter().map(|it| json!({"digest": format!("sha256:{it}")})))});
        let read = |hex: &str| match hex {
            "1" => Some(list(&["a", "b", "404"])),
            "a" | "b" | "c" => Some(json!({"config": {"digest": format!("sha256:{hex}0")}})),
            "a0" => Some(json!({"os": "linux", "architecture": "arm64"})),
            "b0" | "c0" => Some(json!({"os": "linux", "architecture": "amd64"})),
            _ => None,
        };
        choose(list(manifests), read).map_err(|it| it.to_string())
    }

    #[test]
    fn the_one_amd64_image_is_found_at_any_depth() {
        assert_eq!(
            [chosen(&["1"]), chosen(&["a", "b", "b"])],
            [Ok("b".into()), Ok("b".into())]
        );
        assert!(chosen(&["a"]).unwrap_err().contains("linux/arm64"));
        assert!(chosen(&["1", "c"]).unwrap_err().contains("several images"));
    }
}
