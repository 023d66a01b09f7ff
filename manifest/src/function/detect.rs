//! Finds the runtime and handler of a package by the conventions of Lambda's tools.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use blixard_api::lambda::NODEJS;

/// How much of a file is searched for its handler.
const SCANNED_BYTES_MAX: u64 = 16 << 20;
/// As in Lambda's console, SAM, the Serverless Framework and the CDK. Release 0.2.0 knew the first two.
const MODULES: [&str; 6] = [
    "lambda_function",
    "app",
    "handler",
    "index",
    "main",
    "lambda",
];
const FUNCTIONS: [&str; 5] = [
    "lambda_handler",
    "handler",
    "lambdaHandler",
    "hello",
    "main",
];
const DIRECTORIES: [&str; 3] = ["", "src/", "dist/"];

pub(super) const SEARCHED: &str = "found no handler: looked for `bootstrap`, default.nix, and a Python or Node.js handler in lambda_function.py, app.py, handler.py, index.js and the like; pass --runtime and --handler, or deploy an OCI image";

/// A runtime as a user would write it, and a handler.
pub(super) type Found = (&'static str, Option<String>);

/// Guesses the runtime and handler, likeliest first. If `handler` is given, only its source file is considered.
pub(super) fn candidates(directory: &Path, handler: Option<&str>) -> Vec<Found> {
    let exists = |name: &str| directory.join(name).symlink_metadata().is_ok();
    let mut found = Vec::from_iter(exists("bootstrap").then_some(("provided", None)));
    if let Some((module, _)) = handler.and_then(|it| it.rsplit_once('.')) {
        let files = [module.replace('.', "/") + ".py"]
            .into_iter()
            .chain(["js", "mjs", "cjs"].map(|it| format!("{module}.{it}")));
        found.extend(
            files
                .filter(|it| exists(it))
                .filter_map(|it| Some((language(&it)?, None))),
        );
    }
    for (file, function) in [
        ("lambda_function.py", "lambda_handler"),
        ("app.py", "handler"),
    ] {
        found.extend(
            exists(file)
                .then(|| in_file(directory, file, Some(function)))
                .flatten(),
        );
    }
    found.extend(exists("default.nix").then(|| ("nix", Some("default.nix".to_owned()))));
    for parent in DIRECTORIES
        .into_iter()
        .filter(|it| !directory.join(it.trim_end_matches('/')).is_symlink())
    {
        let files = MODULES.into_iter().flat_map(|module| {
            ["py", "js", "mjs", "cjs"].map(|it| format!("{parent}{module}.{it}"))
        });
        found.extend(files.filter_map(|it| in_file(directory, &it, None)));
    }
    found
}

/// Finds a file's runtime and handler. Picks `usual` if the file defines it, or defines no other handler.
pub(super) fn in_file(directory: &Path, name: &str, usual: Option<&str>) -> Option<Found> {
    let (runtime, path, mut source) = (language(name)?, directory.join(name), Vec::new());
    // A link could lead to any file of this host.
    if path.symlink_metadata().ok()?.is_file() {
        File::open(path)
            .ok()?
            .take(SCANNED_BYTES_MAX)
            .read_to_end(&mut source)
            .ok()?;
    }
    let source = String::from_utf8_lossy(&source);
    let defines = |function: &&str| {
        source
            .lines()
            .any(|line| defines(line.trim_start_matches('\u{feff}'), function, runtime))
    };
    let function = usual.into_iter().chain(FUNCTIONS).find(defines).or(usual)?;
    let module = name.rsplit_once('.')?.0;
    Some((runtime, Some(format!("{module}.{function}"))))
}

pub(super) fn language(file: &str) -> Option<&'static str> {
    match file.rsplit_once('.')?.1 {
        "py" => Some("python"),
        "js" | "mjs" | "cjs" => Some(NODEJS),
        _ => None,
    }
}

fn defines(line: &str, function: &str, runtime: &str) -> bool {
    let has_word = || {
        line.split(|it: char| !it.is_alphanumeric() && it != '_')
            .any(|it| it == function)
    };
    match runtime {
        NODEJS => {
            line.contains("export") && has_word()
                || line.trim_start().starts_with(&format!("{function}:"))
        }
        _ if line.starts_with("from ") => has_word() && line.ends_with(function),
        _ => line
            .trim_start_matches("def ")
            .strip_prefix(function)
            .is_some_and(|it| it.trim_start().starts_with(['(', '=', ':'])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layouts_of_lambdas_tools_are_recognized() {
        for (file, source, expected) in [
            (
                "app.py",
                "def lambda_handler(event, context):",
                Some(("python", "app.lambda_handler")),
            ),
            (
                "app.py",
                "handler = Mangum(app)",
                Some(("python", "app.handler")),
            ),
            (
                "handler.py",
                "def hello(event, context):",
                Some(("python", "handler.hello")),
            ),
            (
                "app.mjs",
                "export const lambdaHandler = async () => 1",
                Some((NODEJS, "app.lambdaHandler")),
            ),
            (
                "handler.js",
                "module.exports.hello = async () => 1",
                Some((NODEJS, "handler.hello")),
            ),
            (
                "src/index.js",
                "exports.handler = () => 1",
                Some((NODEJS, "src/index.handler")),
            ),
            ("index.js", "const handler = 1", None),
        ] {
            let directory = tempfile::tempdir().unwrap();
            std::fs::create_dir(directory.path().join("src")).unwrap();
            std::fs::write(directory.path().join(file), source).unwrap();
            let found = candidates(directory.path(), None);
            assert_eq!(
                found.first().map(|it| (it.0, it.1.as_deref().unwrap())),
                expected,
                "{file}: {source}"
            );
        }
    }
}
