//! Works out a process's command, environment, directory, user and namespaces from the image, the VM and the request.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use blixard_guest::protocol::{AGENT, Process};
use serde::de::DeserializeOwned;

use crate::about;
use crate::kernel::{self, Namespace};
use crate::users::{self, User};

/// Only the root disk of an OCI image has this file.
pub(crate) const IMAGE_CONFIG: &str = "/.blixard/config.json";
pub(crate) const VM_CONFIG: &str = "/run/blixard/process.json";
/// The PID of a running container's entrypoint.
pub(crate) const CONTAINER_PID: &str = "/run/blixard/container.pid";
/// Docker's default.
const CONTAINER_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// These act on the whole guest, so they never run in the container.
const GUEST_PROGRAMS: [&str; 4] = [AGENT, "halt", "poweroff", "reboot"];

/// A missing file counts as empty.
pub(crate) fn read_config<T: DeserializeOwned + Default>(path: &str) -> T {
    fs::read(path)
        .ok()
        .and_then(|it| serde_json::from_slice(&it).ok())
        .unwrap_or_default()
}

/// Replaces this process by the VM's workload. Returns only on failure.
pub(crate) fn run_entrypoint() -> io::Result<()> {
    replace_with(Process::default())
}

pub(crate) fn replace_with(process: Process) -> io::Result<()> {
    let mut command = command(process)?;
    let error = command.exec();
    Err(about(&command.get_program().to_string_lossy())(error))
}

pub(crate) fn command(request: Process) -> io::Result<Command> {
    build(&configured(request), &Namespace::Guest)
}

/// A command that sees the processes of the container if one runs, as with `docker exec`.
pub(crate) fn beside_workload(request: Process) -> io::Result<(Command, Namespace)> {
    let container = || {
        let pid = fs::read_to_string(CONTAINER_PID).ok()?;
        let open = |kind| File::open(format!("/proc/{pid}/ns/{kind}")).ok();
        Some(Namespace::Existing {
            pids: open("pid")?,
            mounts: open("mnt")?,
        })
    };
    let is_for_guest = request
        .command
        .first()
        .is_some_and(|it| GUEST_PROGRAMS.contains(&it.as_str()));
    let namespace = container()
        .filter(|_| !is_for_guest)
        .unwrap_or(Namespace::Guest);
    Ok((build(&configured(request), &namespace)?, namespace))
}

/// The entrypoint of an OCI image gets new namespaces, and no variable that a container runtime would not set.
pub(crate) fn workload(request: Process) -> io::Result<(Command, Namespace)> {
    let mut process = configured(request);
    if !Path::new(IMAGE_CONFIG).exists() {
        return Ok((build(&process, &Namespace::Guest)?, Namespace::Guest));
    }
    process
        .directory
        .iter()
        .try_for_each(|it| fs::create_dir_all(it).map_err(about(it)))?;
    let mut command = build(&process, &Namespace::New)?;
    let hostname = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    for (name, value) in [
        ("HOME", user(&process)?.home),
        ("HOSTNAME", hostname),
        ("PATH", CONTAINER_PATH.to_owned()),
    ] {
        process.env.entry(name.to_owned()).or_insert(value);
    }
    if !read_config::<Process>(VM_CONFIG).command.is_empty() {
        process
            .env
            .entry("PATH".to_owned())
            .and_modify(|it| *it = with_tools(it));
    }
    command.env_clear().envs(process.env);
    Ok((command, Namespace::New))
}

/// The user of a command that names none.
pub(crate) fn default_user() -> io::Result<User> {
    user(&configured(Process::default()))
}

pub(crate) fn configured(request: Process) -> Process {
    overlay(
        overlay(read_config(IMAGE_CONFIG), read_config(VM_CONFIG)),
        request,
    )
}

fn build(process: &Process, namespace: &Namespace) -> io::Result<Command> {
    let (program, arguments) = process
        .command
        .split_first()
        .ok_or_else(|| io::Error::other("the image has no entrypoint; give the VM a command"))?;
    let (user, directory) = (user(process)?, process.directory.as_deref().unwrap_or("/"));
    fs::metadata(directory).map_err(about(directory))?;
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env("HOME", &user.home)
        .envs(&process.env);
    command.envs(process.env.get("PATH").map(|it| ("PATH", with_tools(it))));
    kernel::confine(&mut command, namespace, directory, &user)?;
    Ok(command)
}

/// The agent's PATH ends with BusyBox, which gives an image without a shell some tools.
fn with_tools(path: &str) -> String {
    std::env::var("PATH").map_or_else(|_| path.to_owned(), |ours| format!("{path}:{ours}"))
}

fn user(process: &Process) -> io::Result<User> {
    let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    users::resolve(
        process.user.as_deref().unwrap_or("0"),
        &read("/etc/passwd"),
        &read("/etc/group"),
    )
    .map_err(io::Error::other)
}

fn overlay(base: Process, top: Process) -> Process {
    Process {
        command: if top.command.is_empty() {
            base.command
        } else {
            top.command
        },
        env: base.env.into_iter().chain(top.env).collect(),
        directory: top.directory.or(base.directory),
        user: top.user.or(base.user),
    }
}
