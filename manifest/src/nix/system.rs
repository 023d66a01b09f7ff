//! Turns a microvm.nix configuration into a VM's table, which boots from an image or through the flake's runner.

#![expect(clippy::disallowed_methods, reason = "runs Nix")]

use std::path::Path;
use std::process::Command;

use blixard_api::definition::{Share, VmSettings};
use blixard_api::error::ErrorCode;
use blixard_api::image::{FROM_PREFIX, Image, flake_command_line};
use blixard_api::kinds;
use blixard_api::model::{Name, Port};
use blixard_api::platform::Vmm;
use blixard_api::resource::ResourceKind as _;
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::output::Output;
use super::{DEFAULT_NETWORK, EVAL, run};
use crate::image::import;
use crate::{Cluster, ManifestError, Progress as _, Root};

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

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Boot {
    Image,
    Runner,
}

/// The keys of a VM's table that only the client reads.
#[derive(Debug)]
struct Flake {
    reference: String,
    name: Name,
    boot: Option<Boot>,
    hypervisor: Option<Vmm>,
    allows_host_paths: bool,
}

/// The result of `system.nix`.
#[derive(Debug, Deserialize)]
struct System {
    output: Output,
    /// `None` if the output is a runner.
    command_line: Option<String>,
    /// What keeps it from being an image.
    obstacles: Vec<String>,
    notes: Vec<String>,
    has_agent: bool,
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

/// Builds the runner of a VM table that has a `flake`, and replaces that key with what the flake declares.
pub fn expand_flake(vm: &mut Value, root: &Root) -> Result<(), String> {
    let Some(flake) = Flake::take(vm, root)? else {
        return Ok(());
    };
    let system = flake.evaluate(Some(Boot::Runner), root)?;
    let image = image_name(&flake.name, kinds::Vm::INFO.name);
    system.write_into(vm, &flake.name, image, None).map(drop)
}

/// Like [`expand_flake`], but the VM boots from an image if it can. Returns that image, which the caller has to import.
///
/// `kind` is `vm` or `deployment`. One that exists keeps its way of booting, unless the table has `boot`.
pub async fn expand_flake_in(
    cluster: &impl Cluster,
    kind: &str,
    vm: &mut Value,
    root: &Root,
) -> Result<Option<import::Arguments>, ManifestError> {
    let Some(flake) = Flake::take(vm, root).map_err(ManifestError::Input)? else {
        return Ok(None);
    };
    let invalid = |why: String| ManifestError::Input(format!("VM `{}`: {why}", flake.name));
    let is_upgraded = Box::pin(boots_flake_images(cluster)).await?;
    let path = format!("/v1/{kind}s/{}", flake.name);
    let (current, root_disk) = Box::pin(current_boot(cluster, &path)).await?;
    let boot = match flake.boot.or(current) {
        Some(Boot::Image) if !is_upgraded => {
            return Err(invalid(
                "upgrade every node before a flake boots from an image".into(),
            ));
        }
        None if !is_upgraded => Some(Boot::Runner),
        boot => boot,
    };
    let system = flake.evaluate(boot, root).map_err(ManifestError::Input)?;
    let mut notes = vec![system.explain(&flake, is_upgraded).map_err(invalid)?];
    let image = system
        .write_into(vm, &flake.name, image_name(&flake.name, kind), root_disk)
        .map_err(invalid)?;
    if let Some(name) = image.as_ref().map(|it| &it.name)
        && Box::pin(is_other_image(cluster, name)).await?
    {
        return Err(invalid(format!(
            "its flake would replace the image `{name}`, which was not built from a flake; choose another name, or delete that image"
        )));
    }
    notes.extend(system.notes);
    if !system.has_agent && vm["network"].is_null() && vm["ports"] != json!([]) {
        let why = "its forwarded ports need the guest agent: enable `services.blixard-guest` in the flake, or join a network";
        if current != Some(Boot::Runner) {
            return Err(invalid(why.to_owned()));
        }
        notes.push(why.to_owned());
    }
    let mut progress = cluster.progress();
    progress.show(&flake.name, notes[0].clone());
    for note in &notes[1..] {
        progress.warn(&flake.name, note.clone());
    }
    if is_upgraded {
        vm["flake_notes"] = json!(notes);
    }
    Ok(image)
}

/// An older node does not know `flake_notes`, and could not give the VM a rebuilt image.
async fn boots_flake_images(cluster: &impl Cluster) -> Result<bool, ManifestError> {
    let name = "flake-probe-7f3a9c";
    let vm = json!({"name": name, "disks": [{"name": name}], "flake_notes": ["probe"]});
    let request = json!({"dry_run": true, "resources": [{"kind": "vm", "spec": vm}]});
    let plan = match crate::apply::request::send(cluster, &request).await {
        Err(error) if error.is_absent() => return Ok(false),
        plan => plan?,
    };
    let too_old = [Some(ErrorCode::Invalid), Some(ErrorCode::UpgradeRequired)];
    Ok(plan.iter().all(|it| !too_old.contains(&it.code)))
}

async fn is_other_image(cluster: &impl Cluster, name: &Name) -> Result<bool, ManifestError> {
    let path = format!("/v1/images/{name}");
    match cluster.call::<Image>(Method::GET, &path, None).await {
        Err(error) if error.is_absent() => Ok(false),
        newest => Ok(newest?.flake_volumes().is_none()),
    }
}

/// How an existing VM boots its flake, and the disk that has its image. A rollback to a snapshot can rename that disk.
async fn current_boot(
    cluster: &impl Cluster,
    path: &str,
) -> Result<(Option<Boot>, Option<String>), ManifestError> {
    let path = format!("{path}?for_change=true");
    let status: Value = match cluster.call(Method::GET, &path, None).await {
        Err(error) if error.is_absent() => Value::Null,
        status => status?,
    };
    let template = status.pointer("/spec/template");
    let settings = template.unwrap_or(&status["settings"]);
    let root = status["spec"]["disks"][0]["name"].as_str();
    Ok(match (&settings["runner"], &settings["flake_notes"]) {
        (Value::Null, Value::Null) => (None, None),
        (Value::Null, _) => (Some(Boot::Image), root.map(str::to_owned)),
        _ => (Some(Boot::Runner), None),
    })
}

impl Flake {
    fn take(vm: &mut Value, root: &Root) -> Result<Option<Self>, String> {
        let Some(table) = vm.as_object_mut() else {
            return Ok(None);
        };
        let allows_host_paths = table.remove("allow_host_paths") == Some(true.into());
        let Some(flake) = table.remove("flake").filter(|it| !it.is_null()) else {
            return Ok(None);
        };
        root.forbid("a flake")?;
        let boot = serde_json::from_value(table.remove("boot").unwrap_or_default());
        let (reference, name) = flake
            .as_str()
            .zip(vm["name"].as_str())
            .ok_or("a VM needs `name` and `flake` as strings")?;
        if let Some(key) = DECLARED_KEYS.iter().find(|it| vm.get(it).is_some()) {
            return Err(format!(
                "VM `{name}`: the flake decides `{key}`; remove it here"
            ));
        }
        let hypervisor = serde_json::from_value(vm["hypervisor"].clone());
        Ok(Some(Self {
            reference: reference.to_owned(),
            name: name.parse().map_err(|error| format!("{error}"))?,
            boot: boot.map_err(|error| format!("VM `{name}`: boot: {error}"))?,
            hypervisor: hypervisor.map_err(|error| error.to_string())?,
            allows_host_paths,
        }))
    }

    fn evaluate(&self, boot: Option<Boot>, root: &Root) -> Result<System, String> {
        let Self {
            reference, name, ..
        } = self;
        let (url, attribute) = reference
            .split_once('#')
            .unwrap_or((reference, name.as_str()));
        let attribute = attribute.trim_start_matches("nixosConfigurations.");
        #[expect(clippy::print_stderr, reason = "introduces the output of Nix")]
        if root.is_interactive {
            eprintln!("{name}: evaluating {reference}");
        }
        let adapter = format!(
            "({}) {{ adapters = {{ image = {}; runner = {}; }}; boot = {}; hypervisor = {}; }}",
            include_str!("system.nix"),
            include_str!("image.nix"),
            include_str!("runner.nix"),
            json!(boot),
            json!(self.hypervisor)
        );
        let installable = format!("{url}#nixosConfigurations.{attribute}");
        let mut nix = Command::new("nix");
        nix.current_dir(&root.directory).args(EVAL);
        let system = run(root, nix.args(["--apply", &adapter, "--", &installable]))?;
        let mut system: System =
            serde_json::from_str(&system).map_err(|error| format!("{reference}: {error}"))?;
        system.output = system.output.checked(root)?;
        let mut shares = system.shares.iter();
        match shares.find(|it| it.source != "/nix/store" && !self.allows_host_paths) {
            Some(share) => Err(format!(
                "the flake shares the node's directory {} with its guest; to permit that, add --allow-host-paths, or `allow_host_paths = true`",
                share.source
            )),
            None => Ok(system),
        }
    }
}

impl System {
    /// Says how the VM boots, why, and how to change that. Fails for an image that would lack a part of the flake.
    fn explain(&self, flake: &Flake, is_upgraded: bool) -> Result<String, String> {
        const RUNNER: &str = "boots through its runner, so it cannot suspend or migrate live";
        const CONVERT: &str = "update it with `--boot image`, or `boot = \"image\"`";

        let obstacles = self.obstacles.join(", and ");
        Ok(match (&self.command_line, obstacles.is_empty()) {
            (Some(_), true) => "boots from an image of its flake".to_owned(),
            (Some(_), false) => {
                return Err(format!(
                    "the flake has {obstacles}, which an image cannot express; remove that, or choose the runner with `--boot runner` or `boot = \"runner\"`"
                ));
            }
            (None, false) => {
                format!("{RUNNER}, because the flake has {obstacles}; remove that, and {CONVERT}")
            }
            (None, true) if !is_upgraded => {
                format!(
                    "{RUNNER}, because a node runs an earlier version; upgrade it, and {CONVERT}"
                )
            }
            (None, true) if flake.boot.is_some() => format!("{RUNNER}, as requested; {CONVERT}"),
            (None, true) => format!("{RUNNER}, as it always has; to change that, {CONVERT}"),
        })
    }

    fn check_volume_names(&self, vm: &Name, suffixes: &[String]) -> Result<(), String> {
        for (index, (volume, suffix)) in self.volumes.iter().zip(suffixes).enumerate() {
            let (file, disk) = (&volume.image, format!("{vm}-{suffix}"));
            if let Err(why) = disk.parse::<Name>() {
                return Err(format!(
                    "the volume {file} cannot become a disk: {why}; rename the volume or the VM"
                ));
            }
            if let Some(first) = suffixes[..index].iter().position(|it| it == suffix) {
                return Err(format!(
                    "the volumes {} and {file} would both be the disk `{disk}`; rename one",
                    self.volumes[first].image
                ));
            }
        }
        Ok(())
    }

    /// Builds a runner at once, because its path is part of the VM. An image is built when it is imported.
    fn write_into(
        &self,
        vm: &mut Value,
        name: &Name,
        image: Name,
        root_disk: Option<String>,
    ) -> Result<Option<import::Arguments>, String> {
        let suffixes = Vec::from_iter(self.volumes.iter().map(|it| suffix(name, &it.image)));
        self.check_volume_names(name, &suffixes)?;
        let volumes = self.volumes.iter().zip(&suffixes).map(|(volume, suffix)| {
            let size_gb = f64::from(volume.size_mb.unwrap_or(1024)) / 1024.0;
            json!({"name": format!("{name}-{suffix}"), "size_gb": size_gb})
        });
        vm["architecture"] = json!(self.architecture);
        vm["cpus"] = json!(self.cpus);
        vm["memory_mb"] = json!(self.memory_mb);
        if vm["ports"].as_array().is_none_or(Vec::is_empty) {
            vm["ports"] = json!(self.ports);
        }
        if vm["network"].is_null() && self.interface.as_deref() == Some("tap") {
            vm["network"] = DEFAULT_NETWORK.into();
        }
        vm["hypervisor"] = json!(self.hypervisor);
        let Some(command_line) = &self.command_line else {
            vm["runner"] = json!(self.output.build()?);
            vm["shares"] = json!(self.shares);
            vm["disks"] = volumes.collect();
            return Ok(None);
        };
        check_settings(vm)?;
        let root = json!({"name": root_disk.as_deref().unwrap_or(name.as_str()), "from": format!("{FROM_PREFIX}{image}")});
        vm["disks"] = std::iter::once(root).chain(volumes).collect();
        let command_line = flake_command_line(&suffixes, command_line);
        Ok(Some(import::Arguments::of_system(
            image,
            self.output.clone(),
            command_line,
        )))
    }
}

/// The cluster checks this too, but only once it has the image.
fn check_settings(vm: &Value) -> Result<(), String> {
    let mut table = vm.clone();
    // Only a whole definition knows every name of a class, and it reports every other mistake.
    table["storage_class"] = Value::Null;
    let settings = serde_json::from_value::<VmSettings>(table).unwrap_or_default();
    settings.check_for_flake().map_err(str::to_owned)
}

/// The ending keeps a VM apart from a deployment of the same name, and a hash keeps long names apart.
fn image_name(owner: &Name, kind: &str) -> Name {
    let ending = match kind == kinds::Vm::INFO.name {
        true => "flake",
        false => "flake-replica",
    };
    let hash = blake3::hash(owner.as_str().as_bytes()).to_hex();
    let short = || format!("{:.40}-{:.8}-{ending}", owner.as_str(), hash.as_str());
    let name = format!("{owner}-{ending}")
        .parse()
        .or_else(|_too_long| short().parse());
    name.expect("a valid name with a valid ending")
}

/// `data.img` of the VM `web` becomes `web-data`, and so does `web-data.img`. This returns `data`.
fn suffix(vm: &Name, image: &str) -> String {
    let stem = Path::new(image)
        .file_stem()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase()
        .replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    let own = stem.strip_prefix(&format!("{vm}-")).unwrap_or(&stem);
    own.trim_matches('-').to_owned()
}
