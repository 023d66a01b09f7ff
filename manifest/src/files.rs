//! Finds resource files, and parses them into tables.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};

use blixard_api::resource::{KindInfo, ResourceKind as _};
use serde::de::{DeserializeOwned, IntoDeserializer as _};
use serde_json::Value;

use crate::Root;

/// For one file, and for all files together.
const BYTES_MAX: usize = 16 << 20;
const DEPTH_MAX: usize = 16;
const FILES_MAX: usize = 10_000;
/// The last component of a path that includes subdirectories.
const RECURSIVE: &str = "**";

#[derive(Debug)]
pub(crate) struct File {
    /// Relative to the applied directory. Empty if only this file is applied.
    pub(crate) name: PathBuf,
    pub(crate) root: Root,
    text: String,
    pub(crate) tables: Vec<Table>,
}

#[derive(Clone, Debug)]
pub(crate) struct Table {
    pub(crate) kind: &'static KindInfo,
    /// Its position among the file's tables of that kind. Beyond them if the file's text is not this table.
    index: usize,
    /// Always an object.
    pub(crate) written: Value,
}

/// Reads a file, `-`, a directory, or `DIRECTORY/**`.
pub(crate) fn read(root: &Root, path: &Path) -> Result<Vec<File>, String> {
    if path == Path::new("-") {
        return Ok(vec![File::from_toml(
            root.clone(),
            &read_limited(std::io::stdin())?,
        )?]);
    }
    let path = root.resolve(path)?;
    let files = match path.ends_with(RECURSIVE) {
        true => read_tree(root, &path.with_file_name(""), DEPTH_MAX)?,
        false if path.is_dir() => read_tree(root, &path, 0)?,
        false => vec![File::read(root, &path)],
    };
    if files.is_empty() {
        return Err("the directory has no .toml or .nix file; check the path".to_owned());
    }
    files.into_iter().collect()
}

/// The valid files in and below a directory.
pub(crate) fn read_below(root: &Root, path: &Path) -> Result<Vec<File>, String> {
    let (directory, mut paths) = (root.resolve(path)?, Vec::new());
    if !directory.is_dir() {
        return Ok(Vec::new());
    }
    find(&directory, DEPTH_MAX, &mut paths).map_err(|error| error.to_string())?;
    for path in paths
        .iter()
        .filter(|it| it.extension().is_some_and(|it| it == "toml"))
    {
        let text = std::fs::File::open(path)
            .ok()
            .and_then(|it| read_limited(it).ok())
            .unwrap_or_default();
        let has_resources = blixard_api::kinds::ALL
            .iter()
            .any(|it| text.contains(&format!("[[{}]", it.name)));
        if has_resources && let Err(why) = File::from_toml(root.clone(), &text) {
            let name = path.strip_prefix(&directory).unwrap_or(path).display();
            return Err(format!(
                "nothing is pruned while {name} is invalid, because resources may have moved there: {why}"
            ));
        }
    }
    Ok(read_tree(root, &directory, DEPTH_MAX)?
        .into_iter()
        .flatten()
        .collect())
}

/// Leaves out the code of functions, which can have the same extensions.
fn read_tree(
    root: &Root,
    directory: &Path,
    depth: usize,
) -> Result<Vec<Result<File, String>>, String> {
    let (mut paths, mut files, mut bytes) = (Vec::new(), BTreeMap::new(), 0);
    find(directory, depth, &mut paths).map_err(|error| error.to_string())?;
    let (quiet, mut code) = (
        Root {
            is_interactive: false,
            ..root.clone()
        },
        Vec::new(),
    );
    let is_code = |code: &[PathBuf], path: &Path| {
        path.canonicalize()
            .is_ok_and(|path| code.iter().any(|it| path.starts_with(it)))
    };
    for path in paths {
        if is_code(&code, &path) {
            continue;
        }
        let name = path.strip_prefix(directory).unwrap_or(&path).to_owned();
        let file = File::read(&quiet, &path).map_err(|why| format!("{}: {why}", name.display()));
        if let Ok(file) = &file {
            // A function's code may be the directory of its own declaration.
            code.extend(
                file.function_sources()
                    .filter(|it| !is_code(std::slice::from_ref(it), &path)),
            );
            bytes += file.text.len();
        }
        if bytes > BYTES_MAX {
            return Err("the files total more than 16 MiB; apply them separately".to_owned());
        }
        files.insert(
            path.clone(),
            file.map(|it| File {
                name,
                root: root.beside(&path),
                ..it
            }),
        );
    }
    Ok(files
        .into_iter()
        .filter(|it| !is_code(&code, &it.0))
        .map(|it| it.1)
        .collect())
}

/// Lists a directory's files before its subdirectories. Skips hidden names, flakes and links to directories.
fn find(directory: &Path, depth: usize, found: &mut Vec<PathBuf>) -> std::io::Result<()> {
    let entries = std::fs::read_dir(directory)?
        .map(|it| it.and_then(|it| Ok((it.file_type()?.is_dir(), it.file_name()))));
    for (is_directory, name) in entries.collect::<Result<BTreeSet<_>, _>>()? {
        let path = directory.join(&name);
        if name.as_encoded_bytes().starts_with(b".") || name == "flake.nix" {
            continue;
        } else if !is_directory
            && path
                .extension()
                .is_some_and(|it| it == "toml" || it == "nix")
        {
            found.push(path);
        } else if is_directory && depth > 0 && !path.join("flake.nix").exists() {
            find(&path, depth - 1, found)?;
        }
        if found.len() > FILES_MAX {
            return Err(std::io::Error::other(
                "it has more than 10,000 .toml and .nix files; apply a subdirectory",
            ));
        }
    }
    Ok(())
}

pub(crate) fn read_limited(source: impl Read) -> Result<String, String> {
    let text = std::io::read_to_string(source.take(BYTES_MAX as u64 + 1))
        .map_err(|error| format!("{error}; the file must be UTF-8 text"))?;
    match text.len() > BYTES_MAX {
        true => Err("the file is larger than 16 MiB; split it".to_owned()),
        false => Ok(text),
    }
}

impl File {
    fn read(root: &Root, path: &Path) -> Result<Self, String> {
        let source = read_limited(std::fs::File::open(path).map_err(|error| error.to_string())?)?;
        if path.extension().is_none_or(|it| it != "nix") {
            return Self::from_toml(root.beside(path), &source);
        }
        let json = crate::nix::evaluate_file(root, path, &source)?;
        let content = serde_json::from_str(&json).map_err(|error| error.to_string())?;

        Self::new(root.beside(path), json, content)
    }

    fn from_toml(root: Root, text: &str) -> Result<Self, String> {
        let text = text.replace("\r\n", "\n");
        let content = toml::from_str(&text).map_err(|error| error.to_string())?;
        Self::new(root, text, content)
    }

    fn new(root: Root, text: String, content: Value) -> Result<Self, String> {
        let Value::Object(content) = content else {
            return Err("the file must be a set, such as { vm = [ ... ]; }".to_owned());
        };
        let (kinds, mut tables) = (
            blixard_api::kinds::ALL.iter().filter(|it| it.is_declarable),
            Vec::new(),
        );
        for (name, list) in content {
            let kind = kinds.clone().find(|it| it.name == name).ok_or_else(|| {
                format!(
                    "unknown field `{name}`, expected one of `{}`",
                    Vec::from_iter(kinds.clone().map(|it| it.name)).join("`, `")
                )
            })?;
            match list {
                Value::Array(list) if list.iter().all(Value::is_object) => {
                    tables.extend(list.into_iter().enumerate().map(|(index, written)| Table {
                        kind,
                        index,
                        written: if name == "function" {
                            crate::function::expand(written)
                        } else {
                            written
                        },
                    }));
                }
                _ => {
                    return Err(format!(
                        "`{name}` must be a list of tables; write [[{name}]]"
                    ));
                }
            }
        }
        Ok(Self {
            name: PathBuf::new(),
            root,
            text,
            tables: with_oci_images(tables),
        })
    }

    /// Enough of the file to parse an expanded table.
    pub(crate) fn without_text(&self) -> Self {
        Self {
            name: self.name.clone(),
            root: self.root.clone(),
            text: String::new(),
            tables: Vec::new(),
        }
    }

    /// Adds the file's name to an error, if several files are applied.
    pub(crate) fn locate(&self, why: String) -> String {
        if self.name.as_os_str().is_empty() {
            why
        } else {
            format!("{}: {why}", self.name.display())
        }
    }

    /// `expanded` is the table, with any flake replaced by what it declares.
    pub(crate) fn parse<T: DeserializeOwned>(
        &self,
        table: &Table,
        expanded: &Value,
    ) -> Result<T, String> {
        // An error has a line number only if the text is parsed directly.
        let located = || {
            let document = toml::de::DeTable::parse(&self.text)
                .ok()
                .filter(|_| *expanded == table.written)?;
            let value = document
                .get_ref()
                .get(table.kind.name)?
                .get_ref()
                .as_array()?
                .get(table.index)?
                .clone();
            let mut error = T::deserialize(value.into_deserializer()).err()?;
            error.set_input(Some(&self.text));
            // The text of a function may have a name or runtime that only its expanded table makes valid.
            let is_expanded = ["lambda_name", "runtime_name"]
                .iter()
                .any(|it| table.written.get(it).is_some());
            (!is_expanded).then(|| error.to_string())
        };
        T::deserialize(expanded)
            .map_err(|error| located().unwrap_or_else(|| format!("{}: {error}", table.reference())))
    }

    fn function_sources(&self) -> impl Iterator<Item = PathBuf> {
        let functions = self.tables.iter().filter(|it| it.kind.name == "function");
        functions.filter_map(|it| {
            self.root
                .resolve(it.written["source"].as_str()?.as_ref())
                .ok()?
                .canonicalize()
                .ok()
        })
    }
}

/// Replaces each `image = "oci://..."` by a name, and declares that image.
fn with_oci_images(mut tables: Vec<Table>) -> Vec<Table> {
    let mut images = Vec::new();
    for table in tables
        .iter_mut()
        .filter(|it| ["vm", "deployment"].contains(&it.kind.name))
    {
        let pointer = if table.kind.name == "vm" {
            "/image"
        } else {
            "/template/image"
        };
        if let Some(image) = table.written.pointer_mut(pointer)
            && let Some(name) = image.as_str().and_then(crate::image::import::name_for)
        {
            let source = std::mem::replace(image, name.as_str().into());
            table.index = usize::MAX;
            images.push(Table {
                kind: &blixard_api::kinds::Image::INFO,
                index: usize::MAX,
                written: serde_json::json!({"name": name, "source": source}),
            });
        }
    }
    tables.extend(images);
    tables
}

impl Table {
    /// `KIND/NAME`.
    pub(crate) fn reference(&self) -> String {
        format!("{}/{}", self.kind.name, self.name())
    }

    pub(crate) fn name(&self) -> &str {
        self.written["name"].as_str().unwrap_or_default()
    }

    pub(crate) fn has_flake(&self) -> bool {
        match self.kind.name {
            "vm" => !self.written["flake"].is_null(),
            "deployment" => !self.written["template"]["flake"].is_null(),
            _ => false,
        }
    }
}
