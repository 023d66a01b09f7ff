//! Reads the file of `blixard apply`. Paths in it are relative to its directory.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;

use blixard_api::definition::VmDefinition;
use blixard_api::deployment::DeploymentSpec;
use blixard_api::function::FunctionSpec;
use blixard_api::model::Name;
use blixard_api::network::{IngressSpec, NetworkSpec, ServiceSpec};
use blixard_api::requests::Resource;
use blixard_api::storage::{BucketSpec, VolumeSpec};
use serde::Deserialize;

use crate::function::deploy::Package;
use crate::image::import;
use crate::input;

const FILE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Tables {
    image: Vec<import::Arguments>,
    network: Vec<NetworkSpec>,
    volume: Vec<VolumeSpec>,
    bucket: Vec<BucketSpec>,
    service: Vec<ServiceSpec>,
    function: Vec<FunctionSpec>,
    ingress: Vec<IngressSpec>,
    vm: Vec<VmDefinition>,
    deployment: Vec<DeploymentSpec>,
}

#[derive(Debug)]
pub(super) enum Item {
    /// With a digest of its table, so that it is imported again only when the table changes.
    Image(Box<import::Arguments>, Option<Name>),
    Network(NetworkSpec),
    Volume(VolumeSpec),
    Bucket(BucketSpec),
    Service(ServiceSpec),
    Function(Package),
    Ingress(IngressSpec),
    Vm(Box<VmDefinition>),
    Deployment(DeploymentSpec),
}

impl Tables {
    fn append(&mut self, other: Self) {
        self.image.extend(other.image);
        self.network.extend(other.network);
        self.volume.extend(other.volume);
        self.bucket.extend(other.bucket);
        self.service.extend(other.service);
        self.function.extend(other.function);
        self.ingress.extend(other.ingress);
        self.vm.extend(other.vm);
        self.deployment.extend(other.deployment);
    }
}

impl Item {
    /// A VM, or a deployment's template.
    pub(super) fn vm(&self) -> Option<&VmDefinition> {
        match self {
            Self::Vm(vm) | Self::Deployment(DeploymentSpec { template: vm, .. }) => Some(vm),
            _ => None,
        }
    }
    pub(super) fn kind_and_name(&self) -> (&'static str, &Name) {
        match self {
            Self::Image(it, _) => ("image", &it.name),
            Self::Network(it) => ("network", &it.name),
            Self::Volume(it) => ("volume", &it.disk.name),
            Self::Bucket(it) => ("bucket", &it.name),
            Self::Service(it) => ("service", &it.name),
            Self::Ingress(it) => ("ingress", &it.name),
            Self::Function(it) => ("function", &it.spec.name),
            Self::Deployment(it) => ("deployment", &it.name),
            Self::Vm(it) => ("VM", &it.spec.name),
        }
    }

    pub(super) fn resource(&self) -> Resource {
        match self {
            Self::Image(it, _) => Resource::Image(it.name.clone()),
            Self::Network(it) => Resource::Network(it.clone()),
            Self::Volume(it) => Resource::Volume(it.clone()),
            Self::Bucket(it) => Resource::Bucket(it.clone()),
            Self::Service(it) => Resource::Service(it.clone()),
            Self::Ingress(it) => Resource::Ingress(it.clone()),
            Self::Function(it) => Resource::Function(it.spec.clone()),
            Self::Deployment(it) => Resource::Deployment(it.clone()),
            Self::Vm(it) => Resource::Vm(it.clone()),
        }
    }
}

/// Returns the resources in an order in which each follows those that it needs.
pub(super) fn load(file: &Path) -> Result<Vec<Item>, String> {
    let (tables, directory) = match file.is_dir() {
        true => (parse_directory(file)?, file),
        false => (parse(file)?, file.parent().unwrap_or(file)),
    };
    let mut items = Vec::new();
    for mut image in tables.image {
        let origin = blake3::hash(
            toml::to_string(&image)
                .map_err(|error| error.to_string())?
                .as_bytes(),
        )
        .to_hex()[..32]
            .parse()
            .ok();
        image.resolve(directory)?;
        items.push(Item::Image(Box::new(image), origin));
    }
    items.extend(tables.network.into_iter().map(Item::Network));
    items.extend(tables.volume.iter().cloned().map(Item::Volume));
    items.extend(tables.bucket.into_iter().map(Item::Bucket));
    items.extend(tables.service.into_iter().map(Item::Service));
    for spec in tables.function {
        items.push(Item::Function(Package::new(
            Box::new(spec),
            &FunctionSpec::default(),
            directory,
        )?));
    }
    for mut ingress in tables.ingress {
        for pem in ingress
            .tls
            .iter_mut()
            .flat_map(|it| [&mut it.certificate, &mut it.key])
        {
            inline(directory, pem)?;
        }
        ingress.normalize();
        items.push(Item::Ingress(ingress));
    }
    for mut vm in tables.vm {
        complete(&mut vm, directory, &tables.volume)?;
        items.push(Item::Vm(Box::new(vm)));
    }
    for mut deployment in tables.deployment {
        complete(&mut deployment.template, directory, &[])?;
        items.push(Item::Deployment(deployment));
    }
    let mut seen = BTreeSet::new();
    match items
        .iter()
        .map(Item::kind_and_name)
        .find(|it| !seen.insert(*it))
    {
        Some((kind, name)) => Err(format!(
            "{kind} `{name}` is defined twice; remove or rename one definition"
        )),
        None => Ok(items),
    }
}

fn read(file: &Path) -> Result<String, String> {
    let source: Box<dyn Read> = match file == Path::new("-") {
        true => Box::new(std::io::stdin()),
        false => Box::new(std::fs::File::open(file).map_err(|error| error.to_string())?),
    };
    let text = std::io::read_to_string(source.take(FILE_BYTES_MAX + 1))
        .map_err(|error| format!("{error}; the file must be UTF-8 text"))?;
    match text.len() as u64 > FILE_BYTES_MAX {
        true => Err("the file is larger than 16 MiB; split it".to_owned()),
        false => Ok(text),
    }
}

/// Reads the files that a VM names, and gives each declared volume its declared size.
fn complete(vm: &mut VmDefinition, directory: &Path, volumes: &[VolumeSpec]) -> Result<(), String> {
    for path in [&mut vm.spec.kernel, &mut vm.spec.initrd]
        .into_iter()
        .flatten()
    {
        *path = input::resolve(directory, path)?;
    }
    for disk in &mut vm.spec.disks {
        disk.size_gb = volumes
            .iter()
            .map(|it| &it.disk)
            .find(|it| it.name == disk.name)
            .map_or(disk.size_gb, |it| it.size_gb);
    }
    for share in &mut vm.settings.shares {
        share.source = input::share_source(directory, &share.source)?;
    }
    let keys: Result<Vec<_>, _> = vm
        .settings
        .ssh_keys
        .iter()
        .map(|it| input::ssh_keys(directory, it))
        .collect();
    vm.settings.ssh_keys = keys?.concat();
    vm.settings
        .user_data
        .iter_mut()
        .try_for_each(|it| inline(directory, it))
}

/// Replaces a file name by the file's content. Text with several lines is already content.
fn inline(directory: &Path, text: &mut String) -> Result<(), String> {
    if !text.is_empty() && !text.contains('\n') && !text.starts_with(['#', '-']) {
        *text = input::read_text(&input::resolve(directory, text.as_ref())?)?;
    }
    Ok(())
}

/// Subdirectories are left for what the files refer to, such as the code of functions.
fn parse_directory(directory: &Path) -> Result<Tables, String> {
    let names: BTreeSet<String> = std::fs::read_dir(directory)
        .and_then(|all| {
            all.map(|it| Ok(it?.file_name().to_string_lossy().into_owned()))
                .collect()
        })
        .map_err(|error| error.to_string())?;
    let mut files = names
        .iter()
        .filter(|it| {
            !it.starts_with('.')
                && *it != "flake.nix"
                && matches!(it.rsplit_once('.'), Some((_, "toml" | "nix")))
        })
        .peekable();
    files
        .peek()
        .ok_or("the directory has no .toml or .nix file; check the path")?;
    let mut tables = Tables::default();
    for name in files {
        tables.append(parse(&directory.join(name)).map_err(|why| format!("{name}: {why}"))?);
    }
    Ok(tables)
}

/// The tables that define a VM.
fn vm_tables(tables: &mut serde_json::Value) -> impl Iterator<Item = &mut serde_json::Value> {
    tables
        .as_object_mut()
        .into_iter()
        .flatten()
        .flat_map(|(kind, all)| {
            all.as_array_mut()
                .into_iter()
                .flatten()
                .filter_map(move |it| match kind.as_str() {
                    "vm" => Some(it),
                    "deployment" => {
                        let name = it["name"].clone();
                        it.get_mut("template")?
                            .as_object_mut()?
                            .insert("name".to_owned(), name);
                        it.get_mut("template")
                    }
                    _ => None,
                })
        })
}

fn parse(file: &Path) -> Result<Tables, String> {
    let mut tables: serde_json::Value = if file.extension().is_some_and(|it| it == "nix") {
        serde_json::from_str(&crate::nix::evaluate_file(file)?)
            .map_err(|error| error.to_string())?
    } else {
        let text = read(file)?;
        let mut tables: serde_json::Value =
            toml::from_str(&text).map_err(|error| error.to_string())?;
        // Errors have line numbers only if the text is parsed directly.
        if vm_tables(&mut tables).all(|it| it.get("flake").is_none()) {
            return toml::from_str(&text).map_err(|error| error.to_string());
        }
        tables
    };
    for vm in vm_tables(&mut tables) {
        crate::nix::expand_flake(vm, file.parent().unwrap_or(file))?;
    }
    serde_json::from_value(tables).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_a_table_for_each_machine() {
        let text =
            "[[vm]]\nname = \"a\"\nkernel = \"/k\"\n[[vm]]\nname = \"b\"\ndisks = [{name = \"b\"}]";
        assert_eq!(toml::from_str::<Tables>(text).unwrap().vm.len(), 2);
        assert!(toml::from_str::<Tables>("[[mv]]\nname = \"a\"").is_err());
    }
}
