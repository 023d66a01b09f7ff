//! Turns the tables of resource files into declarations. The paths in a file are relative to its directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use blixard_api::apply::Declaration;
use blixard_api::definition::VmDefinition;
use blixard_api::deployment::DeploymentSpec;
use blixard_api::function::FunctionSpec;
use blixard_api::kinds;
use blixard_api::network::IngressSpec;
use blixard_api::resource::ResourceKind;
use serde_json::{Value, json};

use crate::files::{self, File, Table};
use crate::function::Package;
use crate::image::import;
use crate::{Cluster, ManifestError, Root, nix, read_text};

/// A set of resources, with the content that the cluster may need for them.
#[derive(Debug)]
pub struct Manifest {
    pub(crate) items: Vec<Item>,
    /// The tables that have a `flake`, each with its file. [`Self::expand_flakes`] turns them into items.
    flakes: Vec<(File, Table)>,
    /// The sizes that `[[volume]]` tables declare.
    volume_sizes: BTreeMap<String, Value>,
    origin: Option<(Root, PathBuf)>,
    pub(crate) is_pulling: bool,
}

#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) declaration: Declaration,
    pub(crate) content: Content,
}

#[derive(Debug)]
pub(crate) enum Content {
    None,
    Image(Box<import::Arguments>),
    Function(Package),
    /// A VM or a deployment's template, which may have a Nix runner.
    Vm(Box<VmDefinition>),
}

impl Manifest {
    /// Loads a file, `-` for standard input, a directory, or `DIRECTORY/**` with its subdirectories.
    pub fn load(root: &Root, path: &Path) -> Result<Self, String> {
        let files = files::read(root, path)?;
        let volumes = files
            .iter()
            .flat_map(|it| &it.tables)
            .filter(|it| it.kind.name == kinds::Volume::INFO.name);
        let sizes = volumes.filter_map(|it| {
            let (name, size) = (it.written["name"].as_str()?, it.written.get("size_gb")?);
            Some((name.to_owned(), size.clone()))
        });
        let mut manifest = Self {
            items: Vec::new(),
            flakes: Vec::new(),
            volume_sizes: sizes.collect(),
            origin: Some((root.clone(), path.to_owned())),
            is_pulling: false,
        };
        let mut seen = BTreeSet::new();
        for (file, table) in files
            .iter()
            .flat_map(|file| file.tables.iter().map(move |it| (file, it)))
        {
            let item = if table.has_flake() {
                file.root
                    .forbid("a flake")
                    .map_err(|why| file.locate(why))?;
                manifest.flakes.push((file.without_text(), table.clone()));
                None
            } else {
                Some(manifest.item(file, table, table.written.clone())?)
            };
            if !seen.insert(table.reference()) {
                // Several VMs may name the same OCI source.
                if item.is_some_and(|new| manifest.items.iter().any(|it| it.is_same_pull(&new))) {
                    continue;
                }
                return Err(defined_twice(table.kind.name, table.name()));
            }
            manifest.items.extend(item);
        }
        Ok(manifest)
    }

    fn item(&self, file: &File, table: &Table, expanded: Value) -> Result<Item, String> {
        let mut item = Item::new(file, table, expanded).map_err(|why| file.locate(why))?;
        restore_omissions(&mut item.declaration.spec, table, &self.volume_sizes);
        // A VM gets the newest version of its image.
        item.declaration.follows_image = table.kind.name == kinds::Vm::INFO.name;
        Ok(item)
    }

    /// This needs the cluster, because a VM that exists keeps the way that it boots.
    pub(crate) async fn expand_flakes(
        &mut self,
        cluster: &impl Cluster,
    ) -> Result<(), ManifestError> {
        for (file, table) in std::mem::take(&mut self.flakes) {
            let mut written = table.written.clone();
            let kind = table.kind.name;
            let vm = if kind == kinds::Vm::INFO.name {
                &mut written
            } else {
                written["template"]["name"] = table.written["name"].clone();
                &mut written["template"]
            };
            let image = match Box::pin(nix::expand_flake_in(cluster, kind, vm, &file.root)).await {
                Err(ManifestError::Input(why)) => Err(ManifestError::Input(file.locate(why))),
                image => image,
            }?;
            let item = self.item(&file, &table, written);
            self.items.push(item.map_err(ManifestError::Input)?);
            if let Some(image) = image.map(Item::of_flake_image) {
                if self
                    .items
                    .iter()
                    .any(|it| it.reference() == image.reference())
                {
                    let why = defined_twice("image", image.declaration.name());
                    return Err(ManifestError::Input(file.locate(why)));
                }
                self.items.push(image);
            }
        }
        Ok(())
    }

    pub fn of_vm(vm: VmDefinition) -> Self {
        let declaration = Declaration::new(kinds::Vm::INFO.name, json!(vm));
        Self {
            items: vec![Item {
                declaration,
                content: Content::Vm(Box::new(vm)),
            }],
            flakes: Vec::new(),
            volume_sizes: BTreeMap::new(),
            origin: None,
            is_pulling: false,
        }
    }

    /// Adds the image from [`nix::expand_flake_in`], and gives the VM its newest version.
    pub fn add_flake_image(&mut self, image: import::Arguments) {
        for item in &mut self.items {
            item.declaration.follows_image = item.declaration.kind == kinds::Vm::INFO.name;
        }
        self.items.push(Item::of_flake_image(image));
    }

    /// Imports each OCI image again, although its table is unchanged: its tag may have been pushed again.
    pub fn pull_images(&mut self) {
        self.is_pulling = true;
    }

    /// The resources that [`Self::load`] would find, as `KIND/NAME`. This builds nothing.
    pub fn declared_in(root: &Root, path: &Path) -> Result<BTreeSet<String>, String> {
        Ok(files::read(root, path)?
            .iter()
            .flat_map(|it| &it.tables)
            .map(Table::reference)
            .collect())
    }

    /// The file of each resource in and below the manifest's directory, whether the manifest includes that file or not.
    pub(crate) fn declared_below(&self) -> Result<BTreeMap<String, PathBuf>, String> {
        let files = self
            .origin
            .as_ref()
            .map_or(Ok(Vec::new()), |(root, path)| files::read_below(root, path))?;
        Ok(files
            .iter()
            .flat_map(|file| {
                file.tables
                    .iter()
                    .map(|it| (it.reference(), file.name.clone()))
            })
            .collect())
    }
}

impl Item {
    /// Only the kinds that name other files need more than a check.
    fn new(file: &File, table: &Table, mut written: Value) -> Result<Self, String> {
        let (root, mut digest) = (&file.root, None);
        let is = |info: blixard_api::resource::KindInfo| info.name == table.kind.name;
        let (spec, content) = if is(kinds::Image::INFO) {
            let mut image: Box<import::Arguments> = file.parse(table, &written)?;
            // The image is imported again only when its table or its flake changes.
            let text = toml::to_string(&image).map_err(|error| error.to_string())?;
            image.resolve(root)?;
            let of_table = blake3::hash(text.as_bytes()).to_hex()[..32].parse().ok();
            digest = image.flake_digest().or(of_table);
            (json!({"name": image.name}), Content::Image(image))
        } else if is(kinds::Function::INFO) {
            let package =
                Package::new(file.parse(table, &written)?, &FunctionSpec::default(), root)?;
            digest = Some(package.digest.clone());
            (json!(package.spec), Content::Function(package))
        } else if is(kinds::Ingress::INFO) {
            let mut ingress: IngressSpec = file.parse(table, &written)?;
            ingress
                .tls
                .iter_mut()
                .flat_map(|it| [&mut it.certificate, &mut it.key])
                .try_for_each(|it| inline(root, it))?;
            (json!(ingress), Content::None)
        } else if is(kinds::Vm::INFO) {
            // This only drops the keys that would go with a flake.
            nix::expand_flake(&mut written, root)?;
            let vm = complete(root, file.parse(table, &written)?)?;
            (json!(vm), Content::Vm(vm))
        } else if is(kinds::Deployment::INFO) {
            if written["replicas"].is_null() && written["min_available"].is_u64() {
                // A placeholder that passes local validation. Only the cluster knows the replica count, so it checks
                // `min_available`.
                written["replicas"] = written["min_available"].clone();
            }
            let mut deployment: DeploymentSpec = file.parse(table, &written)?;
            deployment.template = complete(root, deployment.template)?;
            (json!(deployment), Content::Vm(deployment.template))
        } else {
            check(file, table).map(|()| (written, Content::None))?
        };
        let mut declaration = Declaration::new(table.kind.name, spec);
        declaration.digest = digest;
        Ok(Self {
            declaration,
            content,
        })
    }

    fn of_flake_image(image: import::Arguments) -> Self {
        let mut declaration =
            Declaration::new(kinds::Image::INFO.name, json!({"name": image.name}));
        declaration.digest = image.flake_digest();
        Self {
            declaration,
            content: Content::Image(Box::new(image)),
        }
    }

    fn is_same_pull(&self, other: &Self) -> bool {
        match (&self.content, &other.content) {
            (Content::Image(old), Content::Image(new)) => old.is_oci() && json!(old) == json!(new),
            _ => false,
        }
    }

    pub(crate) fn reference(&self) -> String {
        format!("{}/{}", self.declaration.kind, self.declaration.name())
    }

    pub(crate) fn vm(&self) -> Option<&VmDefinition> {
        if let Content::Vm(vm) = &self.content {
            Some(vm)
        } else {
            None
        }
    }

    /// Whether this is a VM with that volume or image. Without it, the VM would get an empty disk or an older version.
    pub(crate) fn needs(&self, reference: &str) -> bool {
        self.vm()
            .into_iter()
            .flat_map(|it| &it.spec.disks)
            .any(|disk| {
                reference == format!("volume/{}", disk.name)
                    || disk
                        .image()
                        .is_some_and(|it| reference == format!("image/{}", it.name))
            })
    }
}

fn defined_twice(kind: &str, name: &str) -> String {
    format!("{kind} `{name}` is defined twice; remove or rename one definition")
}

fn check(file: &File, table: &Table) -> Result<(), String> {
    macro_rules! check_each {
        ($($kind:ident)*) => {$(
            if table.kind.name == kinds::$kind::INFO.name {
                file.parse::<<kinds::$kind as ResourceKind>::Spec>(table, &table.written)?;
            }
        )*};
    }
    blixard_api::with_kinds!(check_each);
    Ok(())
}

/// Removes the parser's defaults for omitted fields such as `replicas`, so that an apply keeps their current values.
/// A disk that a `[[volume]]` declares takes that size.
fn restore_omissions(spec: &mut Value, table: &Table, volume_sizes: &BTreeMap<String, Value>) {
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|name, _| {
            !table.kind.kept_fields.contains(&name.as_str()) || !table.written[name].is_null()
        });
    }
    let disks = spec
        .get_mut("disks")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten();
    for disk in disks.filter_map(Value::as_object_mut) {
        let mut written = table.written["disks"].as_array().into_iter().flatten();
        let has_size = !table.written["flake"].is_null()
            || written.any(|it| it["name"] == disk["name"] && !it["size_gb"].is_null());
        if let Some(size) = disk["name"].as_str().and_then(|it| volume_sizes.get(it)) {
            disk.insert("size_gb".to_owned(), size.clone());
        } else if !has_size {
            disk.remove("size_gb");
        }
    }
}

/// Reads the files that a VM names.
fn complete(root: &Root, mut vm: Box<VmDefinition>) -> Result<Box<VmDefinition>, String> {
    for path in [&mut vm.spec.kernel, &mut vm.spec.initrd]
        .into_iter()
        .flatten()
    {
        *path = root.resolve(path)?;
    }
    for share in &mut vm.settings.shares {
        share.source = root.share_source(&share.source)?;
    }
    let keys: Result<Vec<_>, _> = vm
        .settings
        .ssh_keys
        .iter()
        .map(|it| root.ssh_keys(it))
        .collect();
    vm.settings.ssh_keys = keys?.concat();
    vm.settings
        .user_data
        .iter_mut()
        .try_for_each(|it| inline(root, it))?;
    Ok(vm)
}

/// Replaces a file name by the file's content. Text with several lines is already content.
fn inline(root: &Root, text: &mut String) -> Result<(), String> {
    if !text.is_empty() && !text.contains('\n') && !text.starts_with(['#', '-']) {
        *text = read_text(&root.resolve(text.as_ref())?)?.replace("\r\n", "\n");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(path: &str, files: &[(&str, &str)]) -> Result<Vec<Value>, String> {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = directory.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let manifest = Manifest::load(&Root::confined(directory.path().into()), path.as_ref())?;
        Ok(manifest
            .items
            .into_iter()
            .map(|it| it.declaration.spec)
            .collect())
    }

    #[test]
    fn line_ends_and_byte_order_marks_do_not_matter() {
        let vms = "vm = [{ name = 'a', image = 'os', user_data = \"\"\"\n#!/bin/sh\ntrue\n\"\"\" },\n{ name = 'b', image = 'os', user_data = 'b.sh' }]";
        let windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let specs = load(
            ".",
            &[
                ("vms.toml", &windows(vms)),
                ("b.sh", &windows("#!/bin/sh\ntrue\n")),
            ],
        )
        .unwrap();
        assert_eq!(
            [&specs[0]["user_data"], &specs[1]["user_data"]],
            ["#!/bin/sh\ntrue\n"; 2]
        );
    }

    #[test]
    fn an_oci_source_declares_its_image_once() {
        let text = "vm = [{ name = 'a', image = 'oci://redis:7' }]
            deployment = [{ name = 'b', template = { image = 'oci://redis:7', health.port = 80 } }]";
        let specs = load("a.toml", &[("a.toml", text)]).unwrap();
        let name = import::name_for("oci://redis:7").unwrap();
        assert_eq!(
            specs
                .iter()
                .filter(|it| it["name"] == name.as_str())
                .count(),
            1
        );
        assert_eq!(
            json!(specs)
                .to_string()
                .matches(&format!("image:{name}"))
                .count(),
            2
        );
    }

    #[test]
    fn omitted_fields_stay_omitted() {
        let text = "deployment = [{ name = 'a', template = { image = 'os', health.port = 80 } }]
            vm = [{ name = 'b', image = 'os', disks = [{ name = 'data' }, { name = 'log', size_gb = 2 }] }]
            volume = [{ name = 'data', size_gb = 5 }]";
        let specs = load("a.toml", &[("a.toml", text)]).unwrap();
        assert_eq!(specs[0].get("replicas"), None);
        assert_eq!(
            [0, 1, 2].map(|it| specs[1]["disks"][it]["size_gb"].as_f64()),
            [None, Some(5.0), Some(2.0)]
        );
    }

    #[test]
    fn subdirectories_are_read_on_request_except_for_code() {
        let files = [
            ("top.toml", "volume = [{ name = 'top' }]"),
            ("code/bootstrap", ""),
            ("code/Cargo.toml", "[package]"),
            (
                "sub/fn.toml",
                "function = [{ name = 'f', source = '../code' }]",
            ),
        ];
        assert_eq!(
            [".", "**"].map(|it| load(it, &files).unwrap().len()),
            [1, 2]
        );
    }

    #[test]
    fn an_error_names_its_file_and_cause() {
        for (text, cause) in [
            (
                "[[volume]]\nname = 'a'\n[[vm]]\nname = 'a'\ncpu = 1",
                "line 5",
            ),
            ("[[mv]]\nname = 'a'", "unknown field `mv`"),
            ("[[token]]\nname = 'a'", "unknown field `token`"),
            ("[vm]\nname = 'a'", "write [[vm]]"),
            ("vm = [1]", "write [[vm]]"),
            (
                "vm = [{ name = 'a', image = 'os', user_data = '../x' }]",
                "outside its repository",
            ),
        ] {
            let error = load(".", &[("a.toml", text)]).unwrap_err();
            assert!(
                error.starts_with("a.toml: ") && error.contains(cause),
                "{error}"
            );
        }
    }
}
