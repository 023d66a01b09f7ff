//! Turns the steps of a build into cache keys, commands and the image's configuration.

use std::collections::BTreeMap;

use blixard_api::sandbox::{Mount, Step, expand};
use blixard_guest::protocol::Process;
use serde::{Deserialize, Serialize};

/// The guest agent takes each command's defaults from this file.
pub(super) const CONFIG: &str = "/.blixard/config.json";
pub(super) const ARCHIVE: &str = "/.blixard/copy.tar";
/// The path and content of each file of the server behind `run_code`. The first is the program.
pub(super) const INTERPRETER: [(&str, &str); 3] = [
    ("/.blixard/interpreter.py", include_str!("interpreter.py")),
    (
        "/.blixard/ipython_kernel.py",
        include_str!("ipython_kernel.py"),
    ),
    ("/.blixard/plain_kernel.py", include_str!("plain_kernel.py")),
];
/// As the owner of a copy, this keeps those in the archive.
pub(super) const SAME_OWNER: &str = "-";
const BUSYBOX: &str = "/run/blixard/busybox";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const SCRIPTS: &str = include_str!("steps.sh");
const DEBIAN_SCRIPTS: &str = include_str!("debian.sh");

/// The content of [`CONFIG`], and what else the steps so far have set.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Config {
    /// Its command starts with the entrypoint.
    #[serde(flatten)]
    pub(super) process: Process,
    entrypoint: Vec<String>,
    stop_signal: Option<String>,
    #[serde(skip)]
    arguments: BTreeMap<String, String>,
    #[serde(skip)]
    cmd: Vec<String>,
    #[serde(skip)]
    pub(super) volumes: Vec<String>,
    /// For the next command, with their variables expanded.
    #[serde(skip)]
    pub(super) mounts: Vec<Mount>,
}

fn absolute_paths(paths: &[String], env: &BTreeMap<String, String>) -> Result<Vec<String>, String> {
    paths
        .iter()
        .map(|it| Ok(format!("/{}", expand(it, env)?.trim_start_matches('/'))))
        .collect()
}

fn resolve(
    mount: &Mount,
    directory: &str,
    env: &BTreeMap<String, String>,
) -> Result<Mount, String> {
    let mut mount = mount.clone();
    for text in [
        &mut mount.id,
        &mut mount.target,
        &mut mount.owner,
        &mut mount.mode,
    ] {
        *text = expand(text, env)?;
    }
    if !mount.target.is_empty() {
        mount.target = absolute(directory, &mount.target);
    }
    Ok(mount)
}

fn absolute(directory: &str, path: &str) -> String {
    let path = std::path::Path::new("/").join(directory).join(path);
    path.components().as_path().display().to_string()
}

impl Config {
    /// Returns the command that changes the disk, if the step has one.
    pub(super) fn apply(&mut self, step: &Step) -> Result<Option<Process>, String> {
        let env = self.variables();
        let expand = |text: &str| expand(text, &env);
        let (user, directory) = (
            self.process.user.clone().unwrap_or_else(|| "0".to_owned()),
            self.process.directory.clone().unwrap_or_default(),
        );
        match step {
            Step::Run { command, user: own } => {
                return Ok(Some(Process {
                    command: command.clone(),
                    env,
                    directory: Some(directory),
                    user: own.clone().or(Some(user)),
                }));
            }
            Step::Copy {
                source,
                target,
                owner,
                mode,
                ..
            } => {
                let owner = if owner.is_empty() {
                    user.clone()
                } else {
                    expand(owner)?
                };
                return Ok(Some(script(
                    "copy",
                    [
                        ARCHIVE,
                        source,
                        &expand(target)?,
                        &owner,
                        mode,
                        &user,
                        &directory,
                    ],
                )));
            }
            Step::Workdir(path) => {
                let path = self
                    .process
                    .directory
                    .insert(absolute(&directory, &expand(path)?));
                return Ok(Some(script("make_directory", [path, &user])));
            }
            Step::User(name) => {
                let name = self.process.user.insert(expand(name)?);
                return Ok(Some(script("add_user", [name])));
            }
            Step::Scratch => return Ok(Some(script("scratch", []))),
            Step::Mount(mount) => self.mounts.push(resolve(mount, &directory, &env)?),
            Step::Env(pairs) => self.process.env.extend(expand_all(pairs, &env)?),
            Step::Arg(pairs) => self.arguments.extend(expand_all(pairs, &env)?),
            Step::Entrypoint(words) => self.entrypoint.clone_from(words),
            Step::Cmd(words) => self.cmd.clone_from(words),
            Step::StopSignal(name) => self.stop_signal = Some(name.clone()),
            Step::Volume(paths) => self.volumes.extend(absolute_paths(paths, &env)?),
            _ => return Err("this node does not know the step; upgrade it".to_owned()),
        }
        // As in Docker, a new entrypoint drops the base image's arguments.
        if matches!(step, Step::Entrypoint(_) | Step::Cmd(_)) {
            self.process.command = [&self.entrypoint[..], &self.cmd].concat();
        }
        Ok(None)
    }

    fn variables(&self) -> BTreeMap<String, String> {
        let mut env = BTreeMap::from([("PATH".to_owned(), PATH.to_owned())]);
        env.extend(
            self.arguments
                .clone()
                .into_iter()
                .chain(self.process.env.clone()),
        );
        env
    }

    /// The configuration of an image, whose VMs stop when their command does.
    pub(super) fn for_image(&self) -> serde_json::Value {
        let mut json = serde_json::json!(self);
        if self.process.command.is_empty() {
            json["command"] = [BUSYBOX, "sleep", "2147483647"].into();
        }
        json
    }
}

fn expand_all(
    pairs: &BTreeMap<String, String>,
    variables: &BTreeMap<String, String>,
) -> Result<Vec<(String, String)>, String> {
    pairs
        .iter()
        .map(|it| Ok((it.0.clone(), expand(it.1, variables)?)))
        .collect()
}

/// The name of the snapshot after each step. It depends on `base` and on all steps so far.
pub(super) fn cache_keys(base: &str, steps: &[Step]) -> Vec<String> {
    let mut hasher = blake3::Hasher::new();
    hasher.update(SCRIPTS.as_bytes()).update(base.as_bytes());
    steps
        .iter()
        .map(|it| {
            format!(
                "step-{}",
                &hasher
                    .update(serde_json::json!(it).to_string().as_bytes())
                    .finalize()
                    .to_hex()[..32]
            )
        })
        .collect()
}

pub(super) fn describe(step: &Step) -> String {
    let text = match step {
        Step::Run { command, .. } if command.iter().any(|it| it == DEBIAN_SCRIPTS) => {
            format!("INSTALL {}", command.last().map_or("", String::as_str))
        }
        Step::Run { command, .. } => format!(
            "RUN {}",
            command
                .rsplit(|it| it == "-c")
                .next()
                .unwrap_or_default()
                .join(" ")
        ),
        Step::Copy { source, target, .. } => format!("COPY {source} {target}"),
        Step::Workdir(path) if path.is_empty() => "FROM".to_owned(),
        Step::Workdir(path) => format!("WORKDIR {path}"),
        Step::Scratch => "FROM scratch".to_owned(),
        Step::Mount(mount) => format!("MOUNT {}", mount.target),
        Step::User(name) => format!("USER {name}"),
        Step::Env(pairs) | Step::Arg(pairs) => {
            format!("ENV {}", Vec::from_iter(pairs.keys().cloned()).join(" "))
        }
        _ => "CMD".to_owned(),
    };
    blixard_api::guest::printable(&text.replace('\n', " "))
}

/// Runs a function of `steps.sh`, or a BusyBox applet, as root.
pub(super) fn script<const N: usize>(function: &str, arguments: [&str; N]) -> Process {
    Process {
        command: [BUSYBOX, "sh", "-ec", SCRIPTS, "sh", function]
            .into_iter()
            .chain(arguments)
            .map(str::to_owned)
            .collect(),
        directory: Some("/".to_owned()),
        user: Some("0".to_owned()),
        ..Process::default()
    }
}

/// Runs a function of `debian.sh` as root, with these variables.
pub(super) fn install(function: &str, variables: &[(&str, &str)]) -> Step {
    let variables = variables
        .iter()
        .map(|(name, value)| format!("{name}={value}"));
    let shell = ["/bin/bash", "-ec", DEBIAN_SCRIPTS, "bash", function].map(str::to_owned);
    Step::Run {
        command: ["/usr/bin/env".to_owned()]
            .into_iter()
            .chain(variables)
            .chain(shell)
            .collect(),
        user: Some("0".to_owned()),
    }
}

/// A ready command that needs no program of the image.
pub fn wait_for_port(port: u16) -> String {
    format!("{BUSYBOX} netstat -ltun | {BUSYBOX} grep -q ':{port} '")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_reach_later_steps_but_not_the_image() {
        let mut config: Config = serde_json::from_str(
            r#"{"command": ["old", "-x"], "entrypoint": ["old"], "directory": "/a"}"#,
        )
        .unwrap();
        let steps = r#"[{"arg": {"V": "1"}}, {"env": {"E": "v$V"}}, {"workdir": "$E"}, {"entrypoint": ["new"]}, {"run": {"command": ["true"]}}]"#;
        let steps: Vec<Step> = serde_json::from_str(steps).unwrap();
        let run = Vec::from_iter(steps.iter().filter_map(|it| config.apply(it).unwrap()))
            .pop()
            .unwrap();
        assert_eq!(
            (&*run.env["V"], run.directory.as_deref()),
            ("1", Some("/a/v1"))
        );
        assert!(config.process.env.keys().eq(["E"]));
        assert_eq!(config.process.command, ["new"]);

        let keys = cache_keys("image", &steps);
        assert_eq!(keys[..2], cache_keys("image", &steps[..2]));
        for other in [
            cache_keys("image", &steps[1..]),
            cache_keys("other", &steps),
        ] {
            assert!(other.iter().all(|it| !keys.contains(it)));
        }
    }
}
