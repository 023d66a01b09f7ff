//! Finds, loads and creates the configuration file.

use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use super::{Failure, output};
use crate::config::{Config, Environment, FILE_NAME, FullConfig, Secret, TEMPLATE};

/// Where commands look for the API's token. The NixOS module writes the last file.
const TOKEN_SOURCES: [&str; 3] = [
    FILE_NAME,
    "/etc/glidefs/glidefs.toml",
    "/etc/glidefs/api.toml",
];

/// The line of the template that `init` replaces.
const TOKEN_FILE_LINE: &str = r#"# token_file = "${CREDENTIALS_DIRECTORY}/api-token""#;

/// Loads `named`, else `./glidefs.toml`, else the embedded default. Reports a fallback on standard error.
pub(crate) fn load(named: Option<&Path>, environment: &Environment) -> Result<FullConfig, Failure> {
    if place(named).is_none() {
        output::notice(format!(
            "No {FILE_NAME} here: using the embedded default, with all data in {}. Run \
             `glidefs init` to create a configuration file.",
            working_dir()?.join(crate::config::EMBEDDED_DIR).display()
        ));
    } else if named.is_none() {
        output::notice(format!("Using ./{FILE_NAME}."));
    }
    load_quietly(named, environment)
}

/// Like [`load`], but prints nothing. May block. Does not affect the running configuration.
pub(crate) fn load_quietly(
    named: Option<&Path>,
    environment: &Environment,
) -> Result<FullConfig, Failure> {
    let Some(path) = place(named) else {
        return Ok(Config::embedded(&working_dir()?, environment).into());
    };
    let text = std::fs::read_to_string(path).map_err(|error| {
        Failure::unusable(format!(
            "cannot read the configuration {}: {error}; create it with `glidefs init --path {}`",
            path.display(),
            path.display()
        ))
    })?;
    let config = FullConfig::parse(&path.display().to_string(), &text, environment)
        .map_err(|error| Failure::unusable(format!("invalid configuration\n{error}")))?;
    if let Some(literal) = Config::unexpanded_cache_dir(&text, environment) {
        // The likely working directories of the earlier run.
        let home = environment.get("HOME").map(Path::new);
        let bases = [
            Some(Path::new(".")),
            path.parent(),
            home,
            Some(Path::new("/")),
        ];
        for base in bases.into_iter().flatten() {
            refuse_stranded_cache(&base.join(&literal), &config.cache.dir)?;
        }
    }
    Ok(config)
}

/// Starting with an empty cache would hide the unpublished writes in the old one.
fn refuse_stranded_cache(old: &Path, new: &Path) -> Result<(), Failure> {
    match old.canonicalize() {
        Ok(old) if old.join("log").exists() && new.canonicalize().ok().as_ref() != Some(&old) => {
            Err(Failure::unusable(format!(
                "`cache.dir` expands to {new}, but an earlier version did not expand `~` and left a cache in {old}. \
             It may hold unpublished writes. Move it to {new}, or set `cache.dir` to \"{old}\"",
                old = old.display(),
                new = new.display(),
            )))
        }
        _ => Ok(()),
    }
}

/// The configuration path. `None` if none was given and the default file does not exist.
fn place(named: Option<&Path>) -> Option<&Path> {
    let here = Path::new(FILE_NAME);
    named.or_else(|| here.exists().then_some(here))
}

/// Writes the commented template, and a random API token next to it. Fails if `path` exists.
pub(crate) fn init(path: &Path) -> Result<ExitCode, Failure> {
    let token_file = working_dir()?.join(path).with_added_extension("token");
    match write_template(path, &token_file) {
        Ok(()) => {
            output::line(format!(
                "Wrote {}. Start the server with: glidefs run -c {}",
                path.display(),
                path.display()
            ));
            output::line(format!(
                "The API requires the token in {}. Commands find it through ./{FILE_NAME} or /etc/glidefs/{FILE_NAME}; otherwise set GLIDEFS_API_TOKEN.",
                token_file.display()
            ));
            Ok(ExitCode::SUCCESS)
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(Failure::refused(format!(
            "{} already exists and was not changed; choose another file with --path",
            path.display()
        ))),
        Err(error) => Err(Failure::refused(format!(
            "cannot write {}: {error}",
            path.display()
        ))),
    }
}

fn write_template(path: &Path, token_file: &Path) -> std::io::Result<()> {
    let value = toml::Value::from(token_file.to_string_lossy().replace('$', "$$"));
    write_new(
        path,
        &TEMPLATE.replace(TOKEN_FILE_LINE, &format!("token_file = {value}")),
    )?;
    let mut random = [0; 32];
    rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty())?;
    match write_new(token_file, &format!("{}\n", blake3::Hash::from(random))) {
        // Clients may still use the token of an earlier configuration.
        Err(error) if error.kind() == ErrorKind::AlreadyExists && is_trusted(token_file) => Ok(()),
        Err(error) => {
            std::fs::remove_file(path)?;
            Err(std::io::Error::other(format!(
                "{}: {error}",
                token_file.display()
            )))
        }
        Ok(()) => Ok(()),
    }
}

/// The token of the server on this host that listens on `authority`, if the user can read its configuration.
pub(crate) fn local_token(authority: &str, environment: &Environment) -> Option<Secret> {
    let wanted: std::net::SocketAddr =
        authority.replace("localhost:", "127.0.0.1:").parse().ok()?;
    TOKEN_SOURCES
        .iter()
        .map(Path::new)
        .filter(|it| is_trusted(it))
        .find_map(|path| {
            let api = FullConfig::api_only(&std::fs::read_to_string(path).ok()?, environment)?;
            let is_any = api.address.ip().is_unspecified() && api.address.port() == wanted.port();
            api.token
                .filter(|_| wanted.ip().is_loopback() && (api.address == wanted || is_any))
        })
}

/// Another user's configuration could name any of this user's files as the token.
fn is_trusted(path: &Path) -> bool {
    rustix::fs::stat(path)
        .is_ok_and(|it| it.st_uid == 0 || it.st_uid == rustix::process::geteuid().as_raw())
}

/// Uses mode 0600 because the file will hold passwords.
fn write_new(path: &Path, text: &str) -> std::io::Result<()> {
    use std::os::unix::fs::OpenOptionsExt;
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

fn working_dir() -> Result<PathBuf, Failure> {
    std::env::current_dir().map_err(|error| {
        Failure::unusable(format!("the working directory cannot be used: {error}"))
    })
}
