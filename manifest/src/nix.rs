//! Runs Nix, evaluates resource files, and gives the VM of a flake its runner and network.

#![expect(clippy::disallowed_methods, reason = "runs Nix")]

pub(crate) mod output;
mod system;

use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use blixard_api::apply::Action;
use blixard_api::definition::VmDefinition;
use blixard_api::resources::Done;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;

use crate::{Cluster, ManifestError, Progress, Root};
pub use system::{expand_flake, expand_flake_in};

/// The network of a VM that declares a tap interface and names no network.
pub const DEFAULT_NETWORK: &str = "default";
/// A team's expression is evaluated on the leader.
const CONFINED_HEAP_MAX: &str = "1G";
const CONFINED_CPU_SECONDS_MAX: u64 = 60;
const EVAL: [&str; 4] = [
    "--extra-experimental-features",
    "nix-command flakes",
    "eval",
    "--json",
];

/// Evaluates a file of resources. Nix would copy path values into its store, so they become strings.
pub(crate) fn evaluate_file(root: &Root, file: &Path, text: &str) -> Result<String, String> {
    const PLAIN: &str = "let plain = v: with builtins; if isPath v then toString v else if isList v then map plain v \
        else if isAttrs v && !(v ? outPath) then mapAttrs (_: plain) v else v; in v: plain (if builtins.isFunction v then v { } else v)";

    let mut nix = Command::new("nix");
    nix.args(EVAL);
    if let Some(root) = &root.boundary {
        nix.env_remove("NIX_PATH")
            .env("GC_MAXIMUM_HEAP_SIZE", CONFINED_HEAP_MAX)
            .args([
                "--restrict-eval",
                "--no-allow-import-from-derivation",
                "--allowed-uris",
                "",
                "--nix-path",
                "",
                "-I",
            ])
            .arg(root);
    }
    nix.args(["--apply", PLAIN, "--file"]);
    let plain = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    if plain == text {
        return run(root, nix.arg(file));
    }
    // Nix rejects a byte order mark. With CRLF, it keeps the indentation and the first line of a multi-line string.
    let input = tempfile::tempfile()
        .and_then(|it| it.write_all_at(plain.as_bytes(), 0).map(|()| it))
        .map_err(|error| error.to_string())?;
    run(
        root,
        nix.arg("-")
            .stdin(input)
            .current_dir(root.beside(file).directory),
    )
}

/// Makes a VM's runner available to all nodes.
pub async fn publish(cluster: &impl Cluster, vm: &VmDefinition) -> Result<(), ManifestError> {
    if let Some(runner) = &vm.settings.runner {
        let mut progress = cluster.progress();
        progress.show(
            &vm.spec.name,
            "copying the runner to the binary cache".to_owned(),
        );
        cluster
            .call::<Done>(
                hyper::Method::POST,
                "/v1/nix-closures",
                Some(&json!(runner)),
            )
            .await?;
    }
    Ok(())
}

/// Whether the VM is waiting for the default network to be created.
pub async fn lacks_default_network(
    cluster: &impl Cluster,
    vm: &VmDefinition,
) -> Result<bool, ManifestError> {
    match vm
        .settings
        .network
        .as_ref()
        .filter(|it| vm.settings.is_from_flake() && it.as_str() == DEFAULT_NETWORK)
    {
        Some(network) => {
            // Unlike a read, a dry run never finds the network of another namespace.
            let request = json!({"dry_run": true, "resources": [{"kind": "network", "spec": {"name": network}}]});
            let plan = crate::apply::request::send(cluster, &request).await?;
            Ok(plan.iter().any(|it| it.action == Action::Create))
        }
        None => Ok(false),
    }
}

/// Nix's errors name their files and lines.
fn run(root: &Root, command: &mut Command) -> Result<String, String> {
    let program = command.get_program().display().to_string();
    let failed = |error: std::io::Error| {
        format!("cannot run `{program}`: {error}; install Nix 2.8 or newer")
    };
    let mut errors = tempfile::tempfile().map_err(failed)?;
    if !root.is_interactive {
        command.stderr(errors.try_clone().map_err(failed)?);
    }
    let mut child = command.stdout(Stdio::piped()).spawn().map_err(failed)?;
    for (resource, most) in [
        (Resource::Cpu, CONFINED_CPU_SECONDS_MAX),
        (Resource::Fsize, 1 << 30),
    ]
    .into_iter()
    .filter(|_| root.boundary.is_some())
    {
        // This fails only if Nix has exited already.
        prlimit(
            Some(Pid::from_child(&child)),
            resource,
            Rlimit {
                current: Some(most),
                maximum: Some(most),
            },
        )
        .ok();
    }
    let output = crate::files::read_limited(child.stdout.take().expect("piped"));
    let status = child.wait().map_err(failed)?;
    if status.success() || output.is_err() {
        return output;
    }
    if root.is_interactive {
        return Err(format!("`{program}` failed with the error above"));
    }
    let mut last = Vec::new();
    errors
        .seek(SeekFrom::End(-1500))
        .or_else(|_short| errors.seek(SeekFrom::Start(0)))
        .and_then(|_| errors.read_to_end(&mut last))
        .map_err(failed)?;
    Err(format!(
        "`{program}` failed with {status}: {}",
        String::from_utf8_lossy(&last).trim()
    ))
}
