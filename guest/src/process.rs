//! Works out a process's command, environment, directory and user from the image, the VM and the request.

use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::{fs, io};

use blixard_guest::protocol::Process;

use crate::about;

/// The settings of the OCI image, then those of the VM. Later values win.
const DEFAULTS: [&str; 2] = ["/.blixard/config.json", "/run/blixard/process.json"];

/// Replaces this process by the VM's workload. Returns only on failure.
pub(crate) fn run_entrypoint() -> io::Result<()> {
    let mut command = command(Process::default())?;
    let error = command.exec();
    Err(about(&command.get_program().to_string_lossy())(error))
}

pub(crate) fn command(request: Process) -> io::Result<Command> {
    let defaults = DEFAULTS
        .iter()
        .filter_map(|path| serde_json::from_slice(&fs::read(path).ok()?).ok());
    let process = defaults.chain([request]).fold(Process::default(), overlay);
    let (program, arguments) = process
        .command
        .split_first()
        .ok_or_else(|| io::Error::other("the image has no entrypoint; give the VM a command"))?;
    let (user, passwd) = (
        process.user.as_deref().unwrap_or("0"),
        fs::read_to_string("/etc/passwd").unwrap_or_default(),
    );
    let (uid, gid, home) = find_user(&passwd, user)
        .ok_or_else(|| io::Error::other(format!("the guest has no user `{user}`")))?;
    let directory = process.directory.as_deref().unwrap_or("/");
    fs::metadata(directory).map_err(about(directory))?;
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env("HOME", home)
        .envs(&process.env)
        .current_dir(directory)
        .uid(uid)
        .gid(gid);
    if let (Some(theirs), Ok(ours)) = (process.env.get("PATH"), std::env::var("PATH")) {
        // The agent's PATH ends with BusyBox, which gives an image without a shell some tools.
        command.env("PATH", format!("{theirs}:{ours}"));
    }
    Ok(command)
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

/// Returns the UID, GID and home directory.
fn find_user<'a>(passwd: &'a str, wanted: &str) -> Option<(u32, u32, &'a str)> {
    let (user, group) = wanted
        .split_once(':')
        .map_or((wanted, None), |(user, group)| (user, Some(group)));
    let listed = passwd
        .lines()
        .find_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
            [name, _, uid, gid, _, home, ..] if user == name || user == uid => {
                Some((uid, gid, home))
            }
            _ => None,
        });
    let (uid, gid, home) = listed.unwrap_or((if user == "root" { "0" } else { user }, "0", "/"));
    Some((uid.parse().ok()?, group.unwrap_or(gid).parse().ok()?, home))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_a_name_or_a_number() {
        let passwd = "broken\napp:x:70:71::/srv:/bin/sh\n";
        assert_eq!(find_user(passwd, "app"), Some((70, 71, "/srv")));
        assert_eq!(find_user(passwd, "70:9"), Some((70, 9, "/srv")));
        assert_eq!(find_user(passwd, "1000"), Some((1000, 0, "/")));
        assert_eq!(find_user(passwd, "root"), Some((0, 0, "/")));
        assert_eq!(find_user(passwd, "nobody"), None);
    }
}
