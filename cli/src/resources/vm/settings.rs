//! The options that `blixard vm create` and `blixard vm update` share.

use std::collections::BTreeMap;
use std::path::PathBuf;

use blixard_api::definition::VmDefinition;
use blixard_api::image::ImageRef;
use blixard_api::model::Name;
use blixard_manifest::image::import;
use blixard_manifest::{Root, nix};
use clap::Args;
use serde_json::{Value, json};

use crate::{Context, Ended, Failure, input};

#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Boot a fork of this image, or of an OCI source such as oci://redis:7; `base` is built in. The disk gets the VM's name; enlarge it with `--disk NAME:SIZE`
    #[arg(long, value_name = "IMAGE[:VERSION]", value_parser = image)]
    pub(super) image: Option<(ImageRef, Option<String>)>,
    /// Pull an oci:// image again, although the cluster has it
    #[arg(long, requires = "image")]
    pull: bool,
    #[command(flatten)]
    egress: crate::resources::egress::Rules,
    /// Number of vCPUs [default: 1]
    #[arg(long, alias = "cpu", value_name = "COUNT")]
    cpus: Option<u32>,
    /// Memory, such as 512M or 2G; a bare number is MiB [default: 512]
    #[arg(long, visible_alias = "memory-mb", value_name = "SIZE", value_parser = input::memory_mb)]
    memory: Option<u64>,
    /// Kernel to boot, at the same path on every node [default: boot the first disk]
    #[arg(long, value_name = "FILE", value_parser = input::file)]
    kernel: Option<PathBuf>,
    /// Initial RAM disk for the kernel
    #[arg(long, value_name = "FILE", value_parser = input::file)]
    initrd: Option<PathBuf>,
    /// Kernel command line [default: console=ttyS0]
    #[arg(long, value_name = "TEXT")]
    command_line: Option<String>,
    /// Add a disk. A bare SIZE is GiB. The guest mounts it at PATH, and formats it if it is empty. FROM is an export, EXPORT@SNAPSHOT or image:IMAGE to fork. Repeatable
    #[arg(long = "disk", value_name = "NAME[:SIZE][:/PATH][=FROM]", value_parser = input::disk)]
    disks: Vec<(Value, Option<String>)>,
    /// Forward a TCP or UDP port of every node to the guest; with 127.0.0.1, only from the nodes themselves. Repeatable
    #[arg(short, long = "port", value_name = "[127.0.0.1:]LISTEN:TO[/udp]", value_parser = input::port)]
    ports: Vec<input::Port>,
    /// Add a label. Repeatable
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = input::label)]
    labels: Vec<(String, String)>,
    /// Suspend the VM after this long without connections, CPU load or writes
    #[arg(long, value_name = "DURATION", value_parser = input::seconds)]
    idle_after: Option<u64>,
    /// Never share a node with another VM that has this label. Repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = input::label)]
    apart: Vec<(String, String)>,
    /// Join a named network [default: user-mode networking]
    #[arg(long)]
    network: Option<Name>,
    /// Limit the traffic on that network in each direction, such as 100Mbit
    #[arg(long, value_name = "RATE", value_parser = input::bandwidth_mbit)]
    bandwidth: Option<std::num::NonZeroU32>,
    /// Authorize a public key through cloud-init. Repeatable
    #[arg(long = "ssh-key", value_name = "FILE")]
    ssh_keys: Vec<String>,
    /// User data for cloud-init, or a script for the `base` image
    #[arg(long, value_name = "FILE", value_parser = input::text_file)]
    user_data: Option<String>,
    /// The guest's host name [default: the VM's name]
    #[arg(long)]
    hostname: Option<Name>,
    /// Set an environment variable of the entrypoint; KEY alone takes its value from this shell. Repeatable
    #[arg(short, long, value_name = "KEY[=VALUE]", value_parser = input::variable)]
    env: Vec<(String, String)>,
    /// Read such variables from lines of NAME=VALUE. Repeatable
    #[arg(long, value_name = "FILE", value_parser = input::env_file)]
    env_file: Vec<input::EnvFile>,
    /// Run the entrypoint and `vm exec` as this user [default: that of the OCI image, or root]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// When the entrypoint starts again after it exits: always, on-failure or never. Otherwise the VM stops [default: on-failure]
    #[arg(long, value_name = "POLICY", value_parser = input::restart_policy)]
    restart_policy: Option<blixard_api::workload::RestartPolicy>,
    /// Keep the ENTRYPOINT of an OCI image, and replace only its CMD with the command, as `docker run` does
    #[arg(long, requires = "command")]
    keep_entrypoint: bool,
    /// Set an environment variable to the value of a secret
    #[arg(long = "secret", value_name = "KEY=SECRET", value_parser = input::label)]
    secrets: Vec<(String, String)>,
    /// Mount a secret as /run/secrets/FILE, on a tmpfs. Repeatable
    #[arg(long = "secret-file", value_name = "[FILE=]SECRET", value_parser = input::secret_file)]
    secret_files: Vec<(String, String)>,
    /// With `durable` or `replicated`, flushed writes survive the loss of the node; the latter is faster and needs Ceph [default: glidefs]
    #[arg(long, value_name = "CLASS")]
    storage_class: Option<blixard_api::storage::Backing>,
    /// Keep all data of the disks in the node's cache, so that reads never wait for the object store
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    cache_whole: Option<bool>,
    /// After its node fails: `auto` restarts it elsewhere, `lossless` only if no flushed write can be lost, and `manual` waits [default: auto]
    #[arg(long, value_name = "POLICY", value_parser = input::failover)]
    failover: Option<blixard_api::failover::Failover>,
    /// Check the VM's health with a TCP connection or an HTTP request
    #[arg(long, value_name = "PORT[/PATH]", value_parser = input::health_check)]
    health: Option<Value>,
    /// Check the VM's health with a shell command in the guest
    #[arg(long, value_name = "COMMAND", conflicts_with = "health")]
    health_cmd: Option<String>,
    /// bios or uefi [default: that of the image]
    #[arg(long, value_parser = import::firmware)]
    firmware: Option<blixard_api::definition::Firmware>,
    /// A QEMU CPU model that all nodes support [default: the host's CPU]
    #[arg(long, value_name = "MODEL")]
    cpu_model: Option<String>,
    /// qemu, firecracker, cloud-hypervisor, crosvm, kvmtool, stratovirt or alioth [default: qemu, or the flake's]
    #[arg(long)]
    hypervisor: Option<blixard_api::platform::Vmm>,
    /// Build and run a microvm.nix configuration, such as .#web
    #[arg(long, conflicts_with_all = ["image", "kernel", "cpus", "memory", "disks", "shares", "command_line"])]
    flake: Option<String>,
    /// Boot the flake from an image, which can suspend and migrate, or through its runner [default: as before; for a new VM, an image if possible]
    #[arg(long, requires = "flake", value_parser = ["image", "runner"])]
    boot: Option<String>,
    /// Let the flake share directories of the node other than /nix/store
    #[arg(long, requires = "flake")]
    allow_host_paths: bool,
    /// Mount a directory of the node over virtiofs
    #[arg(long = "share", value_name = "SOURCE:TARGET[:ro]", value_parser = input::share)]
    shares: Vec<blixard_api::definition::Share>,
    /// Pass through PCI devices from a node's [devices] table, such as gpu or gpu=2. Repeatable
    #[arg(long = "device", value_name = "NAME[=COUNT]", value_parser = input::device)]
    devices: Vec<(Name, u32)>,
    /// Replace the entrypoint of an OCI image, or give the `base` image one
    #[arg(last = true)]
    command: Vec<String>,
}

impl Settings {
    /// The `[[vm]]` table with only the options that were given and what their flake declares, and the flake's image.
    pub(super) async fn expanded_table(
        &self,
        context: &Context,
        name: &Name,
    ) -> Result<(Value, Option<Box<import::Arguments>>), Failure> {
        let mut table = self.table(name)?;
        let root = Root::working_directory();
        let image = Box::pin(nix::expand_flake_in(context, "vm", &mut table, &root)).await?;
        Ok((table, image.map(Box::new)))
    }

    fn table(&self, name: &Name) -> Result<Value, Failure> {
        let keys: Result<Vec<_>, _> = self
            .ssh_keys
            .iter()
            .map(|it| Root::working_directory().ssh_keys(it))
            .collect();
        let health_command = self
            .health_cmd
            .as_ref()
            .map(|it| json!({"command": ["sh", "-c", it]}));
        let ports = |is_udp| {
            Vec::from_iter(
                self.ports
                    .iter()
                    .filter(|it| it.is_udp == is_udp)
                    .map(|it| &it.entry),
            )
        };
        let mut table = json!({
            "hypervisor": self.hypervisor,
            "flake": self.flake,
            "boot": self.boot,
            "allow_host_paths": self.allow_host_paths,
            "shares": self.shares,
            "name": name,
            "image": self.image.as_ref().map(|it| it.0.to_string()),
            "cpus": self.cpus,
            "memory_mb": self.memory,
            "kernel": self.kernel,
            "initrd": self.initrd,
            "command_line": self.command_line,
            "disks": Vec::from_iter(self.disks.iter().map(|it| &it.0)),
            "mounts": self.mounts()?,
            "ports": ports(false),
            "udp_ports": ports(true),
            "idle": self.idle_after.map(|it| json!({"after_s": it})),
            "labels": BTreeMap::from_iter(self.labels.clone()),
            "place": {"apart": BTreeMap::from_iter(self.apart.clone())},
            "network": self.network,
            "bandwidth_mbit": self.bandwidth,
            "ssh_keys": keys.map_err(Failure::unusable)?.concat(),
            "user_data": self.user_data,
            "hostname": self.hostname,
            "secrets": BTreeMap::from_iter(self.secrets.clone()),
            "storage_class": self.storage_class.as_ref().map(ToString::to_string),
            "failover": self.failover,
            "cache_whole": self.cache_whole,
            "env": input::variables(&self.env_file, &self.env),
            "health": self.health.clone().or(health_command),
            "firmware": self.firmware,
            "cpu_model": self.cpu_model,
        });
        table[if self.keep_entrypoint {
            "args"
        } else {
            "command"
        }] = json!(self.command);
        self.add_remaining_fields(&mut table);
        if let Some(fields) = table.as_object_mut() {
            fields.retain(|_, it| is_given(it));
        }
        Ok(table)
    }

    fn add_remaining_fields(&self, table: &mut Value) {
        let addresses = self
            .ports
            .iter()
            .filter_map(|it| Some((it.entry["listen"].to_string(), it.address?)));
        table["listen_on"] = json!(BTreeMap::from_iter(addresses));
        table["secret_files"] = json!(BTreeMap::from_iter(self.secret_files.clone()));
        table["devices"] = json!(BTreeMap::from_iter(self.devices.clone()));
        table["egress"] = json!(self.egress.policy());
        (table["user"], table["restart"]) = (json!(self.user), json!(self.restart_policy));
    }

    /// Imports the OCI source of `--image`, if it has one.
    pub(super) async fn import_image(&self, context: &Context) -> Ended {
        match &self.image {
            Some((image, Some(source))) if self.pull => {
                Box::pin(import::pull_again(context, image.name.clone(), source)).await?;
            }
            Some((image, Some(source))) => {
                Box::pin(import::pull(context, image.name.clone(), source)).await?;
            }
            _ if self.pull => {
                return Err(Failure::unusable(
                    "--pull needs an OCI source, such as --image oci://redis:7",
                ));
            }
            _ => {}
        }
        Ok(())
    }

    fn mounts(&self) -> Result<BTreeMap<&str, &Value>, Failure> {
        let mut mounts = BTreeMap::new();
        for (disk, path) in self
            .disks
            .iter()
            .filter_map(|(disk, path)| Some((disk, path.as_deref()?)))
        {
            if mounts.insert(path, &disk["name"]).is_some() {
                return Err(Failure::unusable(format!(
                    "two disks have the path {path}; give each its own"
                )));
            }
        }
        Ok(mounts)
    }

    pub(super) fn definition(&self, mut table: Value) -> Result<VmDefinition, Failure> {
        let mut settings = table.clone();
        // Only a whole definition knows every name of a class.
        settings["storage_class"] = Value::Null;
        let settings = serde_json::from_value::<blixard_api::definition::VmSettings>(settings);
        if self.idle_after.is_some() && settings.is_ok_and(|it| it.suspend_obstacle().is_some()) {
            table["idle"]["then"] = "sleep".into();
        }
        serde_json::from_value(table).map_err(|error| Failure::refused(error.to_string()))
    }
}

/// The image, and the OCI source that it is imported from.
fn image(text: &str) -> Result<(ImageRef, Option<String>), String> {
    match import::name_for(text) {
        Some(name) => Ok((
            ImageRef {
                name,
                version: None,
            },
            Some(text.to_owned()),
        )),
        None => text
            .parse()
            .map(|it| (it, None))
            .map_err(|error| format!("{error}; for an image in a registry, write oci://{text}")),
    }
}

fn is_given(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => fields.values().any(is_given),
        _ => true,
    }
}
