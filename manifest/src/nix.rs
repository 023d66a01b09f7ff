//! Evaluates Nix files, and turns a microvm.nix configuration into a VM.

#![expect(clippy::disallowed_methods, reason = "runs Nix")]

use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use blixard_api::apply::{Action, Outcome};
use blixard_api::definition::{Share, VmDefinition};
use blixard_api::model::Port;
use blixard_api::platform::Vmm;
use blixard_api::resources::Done;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{Cluster, ManifestError, Progress, Root};

/// The network of a VM that declares a tap interface and names no network.
pub const DEFAULT_NETWORK: &str = "default";
/// The keys of a VM that its flake decides.
const DECLARED_KEYS: [&str; 7] = [
    "image",
    "kernel",
    "initrd",
    "cpus",
    "memory_mb",
    "disks",
    "shares",
];
/// A team's expression is evaluated on the leader.
const CONFINED_HEAP_MAX: &str = "1G";
const CONFINED_CPU_SECONDS_MAX: u64 = 60;
const EVAL: [&str; 4] = [
    "--extra-experimental-features",
    "nix-command flakes",
    "eval",
    "--json",
];

/// The result of `nix/runner.nix`.
#[derive(Debug, Deserialize)]
struct Declared {
    derivation: String,
    hypervisor: Vmm,
    architecture: String,
    cpus: u32,
    memory_mb: u64,
    volumes: Vec<Volume>,
    shares: Vec<Share>,
    interface: Option<String>,
    ports: Vec<Port>,
}

#[derive(Debug, Deserialize)]
struct Volume {
    image: String,
    size_mb: Option<u32>,
}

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

/// Builds the runner of a VM table that has a `flake`, and replaces that key with what the flake declares.
pub fn expand_flake(vm: &mut Value, root: &Root) -> Result<(), String> {
    let Some(table) = vm.as_object_mut() else {
        return Ok(());
    };
    let allows_host_paths = table.remove("allow_host_paths") == Some(true.into());
    let Some(flake) = table.remove("flake").filter(|it| !it.is_null()) else {
        return Ok(());
    };
    root.forbid("a flake")?;
    let (flake, name) = flake
        .as_str()
        .zip(vm["name"].as_str().map(str::to_owned))
        .ok_or("a VM needs `name` and `flake` as strings")?;
    if let Some(key) = DECLARED_KEYS.iter().find(|it| vm.get(it).is_some()) {
        return Err(format!(
            "VM `{name}`: the flake decides `{key}`; remove it here"
        ));
    }
    let hypervisor: Option<Vmm> =
        serde_json::from_value(vm["hypervisor"].clone()).map_err(|error| error.to_string())?;
    let (url, attribute) = flake.split_once('#').unwrap_or((flake, &name));
    let attribute = attribute.trim_start_matches("nixosConfigurations.");
    #[expect(clippy::print_stderr, reason = "introduces the output of Nix")]
    if root.is_interactive {
        eprintln!("{name}: building {flake}");
    }
    let adapter = format!(
        "({}\n) {{ hypervisor = {}; }}",
        include_str!("nix/runner.nix"),
        json!(hypervisor)
    );
    let declared = run(
        root,
        Command::new("nix")
            .current_dir(&root.directory)
            .args(EVAL)
            .args([
                "--apply",
                &adapter,
                "--",
                &format!("{url}#nixosConfigurations.{attribute}"),
            ]),
    )?;
    let declared: Declared =
        serde_json::from_str(&declared).map_err(|error| format!("{flake}: {error}"))?;
    if let Some(share) = declared
        .shares
        .iter()
        .find(|it| it.source != "/nix/store" && !allows_host_paths)
    {
        return Err(format!(
            "the flake shares the node's directory {} with its guest; to permit that, add --allow-host-paths, or `allow_host_paths = true`",
            share.source
        ));
    }
    if !declared
        .derivation
        .strip_suffix(".drv")
        .is_some_and(blixard_api::platform::is_store_path)
    {
        return Err(format!("{flake} does not declare a runner"));
    }
    vm["runner"] = run(
        root,
        Command::new("nix-store").args(["--realise", "--no-gc-warning", &declared.derivation]),
    )?
    .trim()
    .into();
    declared.write_into(vm, &name);
    Ok(())
}

impl Declared {
    fn write_into(mut self, vm: &mut Value, name: &str) {
        self.shares
            .iter_mut()
            .for_each(|it| it.read_only |= it.source == "/nix/store");
        vm["shares"] = json!(self.shares);
        vm["hypervisor"] = json!(self.hypervisor);
        vm["architecture"] = json!(self.architecture);
        vm["cpus"] = json!(self.cpus);
        vm["memory_mb"] = json!(self.memory_mb);
        vm["disks"] = self.volumes.iter().map(|it| json!({"name": volume_name(name, &it.image), "size_gb": f64::from(it.size_mb.unwrap_or(1024)) / 1024.0})).collect();
        if vm["ports"].as_array().is_none_or(Vec::is_empty) {
            vm["ports"] = json!(self.ports);
        }
        if vm["network"].is_null() && self.interface.as_deref() == Some("tap") {
            vm["network"] = DEFAULT_NETWORK.into();
        }
    }
}

/// `data.img` of the VM `web` becomes `web-data`, and so does `web-data.img`.
fn volume_name(vm: &str, image: &str) -> String {
    let stem = Path::new(image)
        .file_stem()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase()
        .replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    format!(
        "{vm}-{}",
        stem.strip_prefix(&format!("{vm}-"))
            .unwrap_or(&stem)
            .trim_matches('-')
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
        .filter(|it| vm.settings.runner.is_some() && it.as_str() == DEFAULT_NETWORK)
    {
        Some(network) => {
            // Unlike a read, a dry run never finds the network of another namespace.
            let request = json!({"dry_run": true, "resources": [{"kind": "network", "spec": {"name": network}}]});
            let plan: Vec<Outcome> = cluster
                .call(hyper::Method::POST, "/v1/apply", Some(&request))
                .await?;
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
