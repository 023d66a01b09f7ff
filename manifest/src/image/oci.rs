//! Converts an OCI image into an ext4 disk. skopeo downloads and verifies it, and umoci applies its layers.

#![expect(clippy::disallowed_methods, reason = "other programs do the work")]

mod archive;
mod layers;

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use blixard_api::function::SecretValue;
use blixard_guest::protocol::Process;
use serde_json::Value;

use super::base::run;

pub(super) const ARCHIVES: [&str; 2] = ["oci-archive:", "docker-archive:"];
/// Room for the journal, and for the guest's own files.
const FREE_BYTES_MIN: u64 = 256 << 20;

pub(crate) fn is_source(source: &str) -> bool {
    reference(source).is_some()
        || source.starts_with(crate::nix::output::PREFIX)
        || ARCHIVES.iter().any(|it| source.starts_with(it))
}

fn reference(source: &str) -> Option<&str> {
    source
        .strip_prefix("oci://")
        .or(source.strip_prefix("docker://"))
}

/// Replaces the `base` image's file `disk` in the directory, and returns the kernel command line.
pub(super) fn build(
    source: &str,
    is_insecure: bool,
    login: Option<&SecretValue>,
    directory: &Path,
    mut show: impl FnMut(&str),
) -> io::Result<String> {
    show("downloading the OCI image");
    let layout = directory.join("layout");
    copy(source, is_insecure, login, directory, &layout)?;

    show("checking the layers");
    let blob = |descriptor: &Value| {
        layout.join("blobs").join(
            descriptor["digest"]
                .as_str()
                .unwrap_or_default()
                .replace(':', "/"),
        )
    };
    let manifest = read_json(&blob(
        &read_json(&layout.join("index.json"))?["manifests"][0],
    ))?;
    let config = read_json(&blob(&manifest["config"]))?;
    if config["os"] != "linux" || config["architecture"] != "amd64" {
        return Err(io::Error::other(format!(
            "the image is for {}/{}; use one for linux/amd64",
            config["os"], config["architecture"]
        )));
    }
    let mut checker = layers::Checker::default();
    for layer in manifest["layers"].as_array().into_iter().flatten() {
        checker.add(io::BufReader::new(File::open(blob(layer))?))?;
    }

    show("unpacking the layers");
    fs::rename(directory.join("disk"), directory.join("base"))?;
    File::create(directory.join("disk"))?
        .set_len((checker.bytes + checker.bytes / 4 + FREE_BYTES_MIN).next_multiple_of(1 << 20))?;
    let unpacked = unpack(directory, &config["config"], checker.entries);
    // This process may lack the permission to delete the files of other users.
    as_root(directory, "rm -rf bundle").ok();
    let volumes = config["config"]["Volumes"]
        .as_object()
        .into_iter()
        .flat_map(|it| it.keys());
    unpacked.map(|()| blixard_api::image::command_line_with(volumes))
}

fn copy(
    source: &str,
    is_insecure: bool,
    login: Option<&SecretValue>,
    directory: &Path,
    layout: &Path,
) -> io::Result<()> {
    let (is_anonymous, login) = (
        login.is_some_and(|it| it.0.is_empty()),
        login.filter(|it| !it.0.is_empty()),
    );
    // In a private file, because other users can read a command line.
    let logins = directory.join("auth.json");
    if let Some((login, reference)) = login.zip(reference(source)) {
        let auth = serde_json::json!({"auths": {registry(reference): {"auth": BASE64_STANDARD.encode(&login.0)}}});
        fs::write(&logins, auth.to_string())?;
    }
    let from = match reference(source) {
        Some(reference) => format!("docker://{}", without_tag_beside_digest(reference)),
        None => archive::open(source, directory)?,
    };
    let copied = run(Command::new("skopeo")
        .args((!has_signature_policy()).then_some("--insecure-policy"))
        .args([
            "--override-os=linux",
            "--override-arch=amd64",
            "copy",
            "--quiet",
            "--remove-signatures",
            "--dest-compress-format=gzip",
        ])
        .args(
            (is_insecure || reference(source).is_some_and(is_loopback))
                .then_some("--src-tls-verify=false"),
        )
        .args(login.map(|_| format!("--src-authfile={}", logins.display())))
        .args(is_anonymous.then_some("--src-no-creds"))
        .arg(from)
        .arg(format!("oci:{}:image", layout.display())));
    copied.map_err(|error| {
        let text = error.to_string().to_lowercase();
        let is_denied = ["unauthorized", "authentication required", "denied:", "is denied", "403"].iter().any(|it| text.contains(it));
        match reference(source).filter(|_| is_denied) {
            Some(_) if is_anonymous => io::Error::other(format!("{error}. Check the image's name; this node pulls only public images for teams, so import a private one with `blixard image import`")),
            Some(_) if login.is_some() => io::Error::other(format!("{error}. Check the image's name, the username and the password")),
            Some(reference) => io::Error::other(format!("{error}. Check the image's name, or log in as this user with `skopeo login {}` or `docker login`", registry(reference))),
            None => error,
        }
    })
}

/// The digest that a tag in a registry has now.
pub(crate) fn digest(reference: &str) -> io::Result<String> {
    let file = tempfile::NamedTempFile::new()?;
    run(Command::new("skopeo")
        .args([
            "--override-os=linux",
            "--override-arch=amd64",
            "inspect",
            "--no-tags",
            "--format={{.Digest}}",
        ])
        .args(is_loopback(reference).then_some("--tls-verify=false"))
        .arg(format!("docker://{reference}"))
        .stdout(file.reopen()?))?;
    Ok(fs::read_to_string(file.path())?.trim().to_owned())
}

/// Docker ignores the tag of `REPO:TAG@DIGEST`, and skopeo refuses it.
fn without_tag_beside_digest(reference: &str) -> String {
    let untagged = reference.split_once('@').and_then(|(name, digest)| {
        let (repository, _) = name.rsplit_once(':').filter(|it| !it.1.contains('/'))?;
        Some(format!("{repository}@{digest}"))
    });
    untagged.unwrap_or_else(|| reference.to_owned())
}

fn registry(reference: &str) -> &str {
    let host = reference.split_once('/').map(|it| it.0);
    host.filter(|it| it.contains(['.', ':']) || *it == "localhost")
        .unwrap_or("docker.io")
}

/// skopeo fails without a policy file, and NixOS has none by default. The file that Debian ships accepts every image.
fn has_signature_policy() -> bool {
    let in_home =
        |home: std::ffi::OsString| Path::new(&home).join(".config/containers/policy.json");
    [
        std::env::var_os("CONTAINERS_POLICY_JSON").map(PathBuf::from),
        std::env::var_os("XDG_CONFIG_HOME").map(|it| Path::new(&it).join("containers/policy.json")),
        std::env::var_os("HOME").map(in_home),
        Some("/etc/containers/policy.json".into()),
        Some("/usr/share/containers/policy.json".into()),
    ]
    .into_iter()
    .flatten()
    // An unreadable policy counts, so that skopeo reports it.
    .any(|it| it.try_exists().unwrap_or(true))
}

fn unpack(directory: &Path, config: &Value, entries: u64) -> io::Result<()> {
    run(Command::new("umoci").arg("--version"))?;
    as_root(directory, "umoci unpack --image layout:image bundle")?;
    let list = |key: &str| {
        config[key]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
    };
    let process = Process {
        command: list("Entrypoint")
            .chain(list("Cmd"))
            .map(str::to_owned)
            .collect(),
        env: list("Env")
            .filter_map(|it| it.split_once('='))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        directory: config["WorkingDir"]
            .as_str()
            .filter(|it| !it.is_empty())
            .map(str::to_owned),
        user: config["User"]
            .as_str()
            .filter(|it| !it.is_empty())
            .map(str::to_owned),
    };
    let mut process = serde_json::json!(process);
    process["entrypoint"] = list("Entrypoint").collect();
    process["stop_signal"] = config["StopSignal"].as_str().into();
    fs::write(directory.join("config.json"), serde_json::to_vec(&process)?)?;
    let inodes = entries + directory.join("disk").metadata()?.len() / (16 << 10);
    // The image may have a symbolic link of that name. At the start, the journal stays in place when a later version is larger.
    as_root(
        directory,
        &format!(
            "rm -rf bundle/rootfs/.blixard
        debugfs -R 'rdump /.blixard bundle/rootfs' base
        install -D -m 600 config.json bundle/rootfs/.blixard/config.json
        mkfs.ext4 -q -F -b 4096 -I 256 -J location=1 -m 0 -N {inodes} -d bundle/rootfs disk"
        ),
    )
}

/// Without root, a user namespace lets the script set file owners.
fn as_root(directory: &Path, script: &str) -> io::Result<()> {
    if rustix::process::geteuid().is_root() {
        return run(Command::new("sh")
            .args(["-ec", script])
            .current_dir(directory));
    }
    run(Command::new("unshare").args(["--map-auto", "--map-root-user", "sh", "-ec", script]).current_dir(directory))
        .map_err(|error| io::Error::other(format!("{error}; without root, this needs the uidmap package and ranges in /etc/subuid and /etc/subgid")))
}

fn is_loopback(reference: &str) -> bool {
    let authority = reference
        .split_once('/')
        .and_then(|it| it.0.parse::<hyper::http::uri::Authority>().ok());
    authority.is_some_and(|it| {
        it.host() == "localhost"
            || it
                .host()
                .trim_matches(['[', ']'])
                .parse::<IpAddr>()
                .is_ok_and(|it| it.is_loopback())
    })
}

fn read_json(path: &Path) -> io::Result<Value> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_replaces_the_tag_but_not_the_port() {
        for (written, pulled, host) in [
            ("redis:7@sha256:ab", "redis@sha256:ab", "docker.io"),
            (
                "a.example:5000/x/y:1@sha256:ab",
                "a.example:5000/x/y@sha256:ab",
                "a.example:5000",
            ),
            (
                "localhost:5000/y@sha256:ab",
                "localhost:5000/y@sha256:ab",
                "localhost:5000",
            ),
            ("team/app:1", "team/app:1", "docker.io"),
        ] {
            assert_eq!(
                (&*without_tag_beside_digest(written), registry(written)),
                (pulled, host)
            );
        }
    }
}
