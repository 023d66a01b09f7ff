//! The real `blixardd` and `blixard` as processes, with machines of the real QEMU.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tempfile::TempDir;

use crate::hosts::Hosts;
use crate::s3::profile::Profile;
use crate::s3::{ACCESS_KEY, BUCKET, REGION, S3Server, SECRET_KEY};
use crate::server::{self, wait_until};
use crate::site::text;
use crate::tool::{self, Background, Talk};

const START_WAIT_MAX: Duration = Duration::from_secs(60);
/// An emulated guest needs up to 15 s of CPU to boot, and may get a quarter of a core.
const BOOT_WAIT_MAX: Duration = Duration::from_secs(240);
/// A console says so many lines at most before its answer.
const LINES_MAX: usize = 2000;

/// Nodes on this machine, each with a GlideFS of its own, before one store. Dropping it ends all that they started.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Option<Background>>,
    /// What each is started by: none, where all share this machine's network.
    hosts: Option<Hosts>,
    store: Option<S3Server>,
    folder: TempDir,
}

impl Cluster {
    /// One node, which nobody can reach. It tests the default configuration, whose store is a directory.
    pub fn alone() -> Result<Self> {
        let mut cluster = Self::empty()?;
        cluster.add("")?;
        Ok(cluster)
    }

    /// One node whose data directory is `node-0` in a tar archive.
    pub fn restored(archive: &str) -> Result<Self> {
        let mut cluster = Self::empty()?;
        tool::run(
            "tar",
            &[
                "--no-same-owner",
                "-xf",
                archive,
                "-C",
                text(cluster.folder.path()),
            ],
        )?;
        cluster.add("")?;
        Ok(cluster)
    }

    /// Several, each invited by the one before.
    pub fn of(count: usize) -> Result<Self> {
        let mut cluster = Self::with_store(Ipv4Addr::LOCALHOST)?;
        for node in 0..count {
            let address = server::free_address()?;
            cluster.add(&format!(
                "listen = \"{address}\"\nports_on = \"{}\"\nglidefs.store = \"s3://{BUCKET}/vms\"\ncache.shards = 2\n",
                Self::address(node)
            ))?;
            ensure!(cluster.nodes.len() == node + 1, "one at a time");
        }
        Ok(cluster)
    }

    /// Several that have a network each, and an S3 server that all of them reach.
    pub fn on_hosts(count: usize) -> Result<Self> {
        let hosts = Hosts::new(count)?;
        let mut cluster = Self::with_store(hosts.outside())?;
        let addresses: Vec<_> = (0..count).map(|host| hosts.address(host)).collect();
        cluster.hosts = Some(hosts);
        for address in addresses {
            let listen = format!("listen = \"{address}:7443\"");
            cluster.add(&format!(
                "{listen}\nglidefs.store = \"s3://{BUCKET}/vms\"\ncache.shards = 2\n"
            ))?;
        }
        Ok(cluster)
    }

    /// No node yet, and an S3 endpoint with the latency of a cloud store.
    fn with_store(address: Ipv4Addr) -> Result<Self> {
        let mut cluster = Self::empty()?;
        let objects = cluster.folder.path().join("objects");
        let (address, profile) = (SocketAddr::from((address, 0)), Profile::from_environment()?);
        cluster.store = Some(S3Server::start_at(&objects, address, profile)?);
        Ok(cluster)
    }

    pub fn hosts(&self) -> Result<&Hosts> {
        self.hosts.as_ref().context("all share one network")
    }

    /// Where a node of several has the ports of machines: each has its own part of the loopback.
    pub fn address(node: usize) -> Ipv4Addr {
        Ipv4Addr::new(127, 0, 1, u8::try_from(node + 1).expect("a few nodes"))
    }

    /// None yet: they begin by the command line, as [`Cluster::begin`] says.
    pub fn empty() -> Result<Self> {
        Ok(Self {
            nodes: Vec::new(),
            hosts: None,
            store: None,
            folder: tempfile::tempdir()?,
        })
    }

    /// Begins a node that others may join, by `blixard cluster` and these words, as a person does.
    pub fn begin(&self, node: usize, words: &[&str]) -> Result<()> {
        let (address, folder) = (server::free_address()?, text(self.folder.path()));
        self.configure(
            node,
            &format!("listen = \"{address}\"\nglidefs.store = \"file://{folder}/store\"\n"),
        )?;
        let config = self.file(node, "toml");
        let words = [&["cluster"], words, &["-c", text(&config)]].concat();
        let said = tool::run(text(&server::built("blixard")?), &words)?;
        ensure!(said.contains("is ready"), "{said}");
        Ok(())
    }

    fn configure(&self, node: usize, more: &str) -> Result<()> {
        let glidefs = server::binary()?;
        let config = format!(
            "data_dir = {:?}\nname = \"node-{node}\"\nglidefs.program = {glidefs:?}\n{more}",
            self.data(node)
        );
        write(&self.file(node, "toml"), &config)
    }

    /// Has a node invite another one; returns the file that says so.
    pub fn invite(&self, by: usize, node: usize) -> Result<PathBuf> {
        let invitation = self.ask(by, &["cluster", "invite"])?;
        let file = self.file(node, "invitation");
        write(&file, &invitation.to_string())?;
        Ok(file)
    }

    fn add(&mut self, more: &str) -> Result<()> {
        let node = self.nodes.len();
        self.configure(node, more)?;
        if node > 0 {
            self.invite(node - 1, node)?;
        }
        self.nodes.push(None);
        self.run(node)
    }

    /// Starts a node; what ran before must have ended.
    pub fn run(&mut self, node: usize) -> Result<()> {
        let program = server::built("blixardd")?;
        let invitation = self.file(node, "invitation");
        let join = match invitation.exists() {
            true => format!("--join {}", text(&invitation)),
            false => String::new(),
        };
        let on = self.hosts.as_ref().map(|it| it.on(node));
        let mut keys = String::new();
        if let Some(store) = &self.store {
            let url = store.url();
            keys = format!(
                "export AWS_ENDPOINT_URL={url} AWS_ALLOW_HTTP=true AWS_REGION={REGION} AWS_ACCESS_KEY_ID={ACCESS_KEY} AWS_SECRET_ACCESS_KEY={SECRET_KEY};"
            );
        }
        let script = format!(
            "{keys} exec {} {} -c {} {join} >>{} 2>&1",
            on.unwrap_or_default(),
            text(&program),
            text(&self.file(node, "toml")),
            text(&self.file(node, "log"))
        );
        self.nodes[node] = Some(Background::start("sh", &["-c", &script], &[])?);
        let is_up = wait_until(START_WAIT_MAX, || self.ask(node, &["nodes"]).is_ok());
        ensure!(is_up, "blixardd does not start\n{}", self.log(node));
        Ok(())
    }

    /// kill -9 of the node alone: machines and disks go on.
    pub fn kill(&mut self, node: usize) {
        if let Some(node) = &mut self.nodes[node] {
            node.kill();
        }
    }

    /// Sends SIGTERM to a node's `blixardd` and waits for it to exit.
    pub fn stop(&mut self, node: usize) -> Result<()> {
        let process = self.nodes[node]
            .as_mut()
            .context("the node is not running")?;
        tool::run("kill", &["-TERM", &process.pid().to_string()])?;
        ensure!(
            wait_until(START_WAIT_MAX, || !process.is_running()),
            "blixardd does not exit"
        );
        Ok(())
    }

    /// Runs a shell script in the cluster's directory, with a `blixard` on the PATH that talks to `node`.
    pub fn shell(&self, node: usize, script: &str) -> Result<std::process::Output> {
        let setup = "cd \"$1\"; export BLIXARD_SOCKET=\"$2\" PATH=\"${3%/*}:$PATH\"; eval \"$4\"";
        let (socket, program) = (self.socket(node), server::built("blixard")?);
        tool::output(
            "sh",
            &[
                "-ec",
                setup,
                "sh",
                text(self.folder.path()),
                text(&socket),
                text(&program),
                script,
            ],
        )
    }

    /// kill -9 of all that the node runs, as if its power were cut. Waits until the node can start again.
    pub fn lose(&mut self, node: usize) -> Result<()> {
        let socket = self.disks(node)?;
        self.kill(node);
        self.cut_power(node)?;
        // A killed server keeps its sockets until its disk I/O has finished.
        let is_closed = wait_until(START_WAIT_MAX, || UnixStream::connect(&socket).is_err());
        ensure!(is_closed, "the killed GlideFS still listens");
        Ok(())
    }

    /// The same at once, for who does not run the node again.
    pub fn cut_power(&self, node: usize) -> Result<()> {
        let config = format!("{}", self.file(node, "toml").display());
        tool::output("pkill", &["-KILL", "-f", &config]).ok();
        let data = self.data(node);
        tool::output("pkill", &["-KILL", "-f", &format!("{}/", text(&data))]).map(drop)
    }

    /// kill -9 of one machine's QEMU.
    pub fn kill_machine(&self, node: usize, machine: &str) -> Result<()> {
        let pid = read(&self.folder_of(node, machine)?.join("pid"));
        tool::run("kill", &["-KILL", pid.trim()]).map(drop)
    }

    /// Of its `blixardd`, where it has no host of its own.
    pub fn pid(&self, node: usize) -> Result<u32> {
        let process = self.nodes[node].as_ref().context("it does not run")?;
        Ok(process.pid())
    }

    pub fn store(&self) -> Option<&S3Server> {
        self.store.as_ref()
    }

    pub fn data(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("node-{node}"))
    }

    fn file(&self, node: usize, what: &str) -> PathBuf {
        self.folder.path().join(format!("{node}.{what}"))
    }

    /// Where its API is.
    pub fn socket(&self, node: usize) -> PathBuf {
        self.data(node).join("blixard.sock")
    }

    /// What `blixard` says of a node, which is a document.
    pub fn ask(&self, node: usize, words: &[&str]) -> Result<Value> {
        let socket = self.socket(node);
        let words = [&["--json", "--socket", text(&socket)], words].concat();
        let said = tool::run(text(&server::built("blixard")?), &words);
        let said = said.with_context(|| self.log(node))?;
        Ok(serde_json::from_str(&said)?)
    }

    /// Has the GlideFS of a node do something that Blixard knows nothing of.
    pub fn glidefs(&self, node: usize, words: &[&str]) -> Result<String> {
        let value = |key| self.setting(node, "[servers.api]", key);
        let (address, token) = (value("address")?, value("token")?);
        let api = format!("http://{address}");
        let words = [words, &["--api", &api, "--token", &token]].concat();
        tool::run(text(&server::built("glidefs")?), &words)
    }

    /// Where the disks of a node are.
    pub fn disks(&self, node: usize) -> Result<PathBuf> {
        let socket = self.setting(node, "[servers.nbd]", "unix_socket")?;
        Ok(socket.into())
    }

    /// Of the configuration that `blixardd` wrote for its GlideFS.
    fn setting(&self, node: usize, section: &str, key: &str) -> Result<String> {
        let written = read(&self.data(node).join("glidefs.toml"));
        let (_, section) = written.split_once(section).context("no such section")?;
        let mut lines = section.lines().filter_map(|line| line.split_once(" = "));
        let found = lines.find(|(name, _)| *name == key);
        let (_, value) = found.with_context(|| format!("no {key}"))?;
        Ok(value.trim_matches('"').to_owned())
    }

    fn folder_of(&self, node: usize, machine: &str) -> Result<PathBuf> {
        let machines = std::fs::read_dir(self.data(node).join("vms"))?;
        let mut folders = machines.filter_map(|it| Some(it.ok()?.path()));
        let prefix = format!("{machine}.");
        let is_its = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default();
            name.to_string_lossy().starts_with(&prefix)
        };
        folders.find(is_its).context("it is not there")
    }

    /// Whether a machine is nobody on its node, and held to its share, as far as we may do that.
    pub fn confined(&self, node: usize, machine: &str) -> Result<bool> {
        let pid = read(&self.folder_of(node, machine)?.join("pid"));
        let about = PathBuf::from(format!("/proc/{}", pid.trim()));
        let user = read(&about.join("status"));
        let user = user.lines().find_map(|it| it.strip_prefix("Uid:"));
        let user = user.context("it has ended")?.split_whitespace().next();
        let is_root = rustix::process::geteuid().is_root();
        let is_bound = read(&about.join("cgroup")).contains(&format!("blixard/{machine}."));
        let is_said = self.log(node).contains("cgroups are unavailable");
        Ok((user != Some("0") || !is_root) && (is_bound || is_said))
    }

    /// What QEMU says of a machine that is on a node, whatever the cluster thinks.
    pub fn status(&self, node: usize, machine: &str) -> Result<String> {
        let folder = self.folder_of(node, machine)?;
        let mut line = BufReader::new(UnixStream::connect(folder.join("qmp"))?);
        line.get_mut().set_read_timeout(Some(START_WAIT_MAX))?;
        let mut said = String::new();
        for command in ["qmp_capabilities", "query-status"] {
            let text = format!("{{\"execute\": \"{command}\"}}\n");
            line.get_mut().write_all(text.as_bytes())?;
        }
        while !said.contains("\"status\"") {
            said.clear();
            ensure!(line.read_line(&mut said)? > 0, "QEMU has left");
        }
        let said: Value = serde_json::from_str(&said)?;
        let status = said["return"]["status"].as_str();
        Ok(status.context("no status")?.to_owned())
    }

    /// Says a command to a machine's shell, by its console, and returns the line that it answers with.
    pub fn say(&self, node: usize, machine: &str, command: &str) -> Result<String> {
        let socket = self.socket(node);
        let words = ["--socket", text(&socket), "vm", "console", machine];
        let mut console = Talk::start(text(&server::built("blixard")?), &words)?;
        // The line that is typed comes back as well, and must not look like the answer.
        // And the kernel says nothing in the middle of it, as it does for some seconds after a boot.
        let command = format!("dmesg -n 1 2>/dev/null; {command}");
        console.say(&format!("echo \"an\"swer=$( {command} )"))?;
        for _ in 0..LINES_MAX {
            let line = console.hear().with_context(|| self.log(node))?;
            if let Some((_, answer)) = line.split_once("answer=") {
                // A shell that begins forgets what was typed before.
                ensure!(!answer.contains("not found"), "{machine} has not heard all");
                return Ok(answer.trim().to_owned());
            }
        }
        bail!("{machine} does not answer {command:?}")
    }

    /// Waits until a machine's shell is there, in its life of this number on the node.
    pub fn wait_for_shell(&self, node: usize, machine: &str, life: usize) -> Result<()> {
        let log = self.data(node).join(format!("logs/{machine}.log"));
        let lives = || read(&log).matches("built-in shell").count();
        let is_up = wait_until(BOOT_WAIT_MAX, || lives() >= life);
        ensure!(is_up, "{machine} does not boot\n{}", read(&log));
        Ok(())
    }

    /// What a node and its GlideFS have said.
    pub fn log(&self, node: usize) -> String {
        let glidefs = self.data(node).join("glidefs.log");
        [self.file(node, "log"), glidefs]
            .map(|log| read(&log))
            .join("\n---\n")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.nodes.iter_mut().flatten() {
            node.kill();
        }
        // Machines and disks outlive the nodes, and have their folder in their command lines.
        tool::output("pkill", &["-KILL", "-f", text(self.folder.path())]).ok();
        crate::logs::keep_and_check(self.folder.path());
    }
}

/// The kernel and the first filesystem that `scripts/guest-image` made.
pub fn image() -> Result<[String; 2]> {
    let own = std::env::current_exe()?;
    let mut folders = own.ancestors().skip(1).map(|it| it.join("guest-image"));
    let folder = folders.find(|it| it.join("initrd").is_file());
    let folder = folder.context("there is no guest image: run scripts/guest-image")?;
    let path = |name: &str| text(&folder.join(name)).to_owned();
    Ok([path("vmlinuz"), path("initrd")])
}

#[expect(clippy::disallowed_methods, reason = "the configuration is a file")]
fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("writing {}", path.display()))
}

#[expect(clippy::disallowed_methods, reason = "logs are real files")]
fn read(path: &Path) -> String {
    let log = std::fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(&log).into_owned()
}
