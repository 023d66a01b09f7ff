//! Requests to a VM's guest agent for clients.

use std::num::NonZeroU16;
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::guest;
use blixard_api::image::Part;
use blixard_api::model::{Generation, Name, NodeId};
use blixard_api::requests::Options;
use blixard_guest::protocol::{DATA_BYTES_MAX, Message};
use hyper::StatusCode;
use tokio::io::{BufReader, DuplexStream};
use tokio::time::timeout;

use crate::{ApiError, Endpoint, Node, Result};
use orchestrator_node::guest::{Link, as_root};

use orchestrator_state::{Phase, Vm, VmChange, Wanted};
use orchestrator_vmm::Hypervisor;

/// After this, the client gets 425 Too Early and may try again.
const AGENT_WAIT_MAX: Duration = Duration::from_secs(2);

const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(10);
const CONSOLE_BYTES_MAX: u64 = 1024;
const SSH_PORT: u16 = 22;
/// Only the `base` image and OCI images have this BusyBox. Their workload gets 20 s to start a server of another name.
const LACKS_SSH_SERVER: &str = r#"read -r uptime _ </proc/uptime; [ "${uptime%.*}" -ge 20 ] && ! command -v sshd && ! command -v dropbear"#;

impl<H: Hypervisor, S> Node<H, S> {
    /// Returns a stream that carries the frames of one session. The client sends `Message::Open` first.
    pub async fn open_agent(&self, name: &Name, options: &Options) -> Result<Stream> {
        let (vm, (node, generation)) = self.wake_for_client(name).await?;
        if let Some(other) = self.forward_to(Some(node), options)? {
            return other.open(&format!("/v1/vms/{name}/agent")).await;
        }
        if vm.guest.hardware.is_none() {
            return Err(ApiError::conflict(format!(
                "VM `{name}` booted under an older version and has no agent port; upgrade all nodes, then run `blixard vm restart {name}`"
            )));
        }
        let Some(link) = self.guests.link(name, generation, AGENT_WAIT_MAX).await else {
            return Err(too_early(&format!(
                "the guest agent is not running; {}",
                self.explain_missing_agent(&vm).await
            )));
        };
        let (ours, theirs) = tokio::io::duplex(DATA_BYTES_MAX);
        tokio::spawn(serve_client(link, ours));
        Ok(Box::new(theirs))
    }

    /// Connects to any TCP port of a guest.
    pub async fn open_port(&self, name: &Name, port: NonZeroU16) -> Result<Stream> {
        let (vm, at) = self.wake_for_client(name).await?;
        // A user must be able to log in to a VM that fails its check.
        if vm.holds_connections(orchestrator_runtime::clock::now_ms()) && port.get() != SSH_PORT {
            return Err(too_early("its health check has not passed yet"));
        }
        let endpoint = Endpoint {
            vm: name.clone(),
            port,
            at,
            address: vm.guest.address,
        };
        match self.connect_endpoint(&endpoint).await {
            Ok(stream) => Ok(stream),
            Err(_) if port.get() == SSH_PORT && self.lacks_ssh_server(name).await => {
                Err(ApiError::conflict(format!(
                    "the image of VM `{name}` has no SSH server; use `blixard vm exec {name}` instead"
                )))
            }
            Err(why) if port.get() == SSH_PORT => Err(too_early(&format!(
                "cannot connect to port {port}: {why}; the guest must run an SSH server"
            ))),
            Err(why) => Err(too_early(&format!("cannot connect to port {port}: {why}"))),
        }
    }

    async fn lacks_ssh_server(&self, name: &Name) -> bool {
        let probe = async {
            let mut agent = BufReader::new(self.open_agent(name, &Options::default()).await.ok()?);
            guest::write(
                &mut agent,
                Message::Open(as_root([
                    "/run/blixard/busybox",
                    "sh",
                    "-c",
                    LACKS_SSH_SERVER,
                ])),
            )
            .await
            .ok()?;
            loop {
                match guest::read(&mut agent).await.ok()?.message {
                    Message::Exit(code) => return Some(code),
                    Message::Failed(_) => return None,
                    _ => {}
                }
            }
        };
        matches!(timeout(RESPONSE_WAIT_MAX, probe).await, Ok(Some(0)))
    }

    async fn explain_missing_agent(&self, vm: &Vm) -> String {
        let image = self.cluster.known().look(|state| {
            state
                .image(vm.images.get(&vm.spec.disks.first()?.name)?)
                .cloned()
        });
        let need = match image {
            Some(image)
                if image.parts.contains_key(&Part::Kernel)
                    && (image.command_line.starts_with("quiet") || image.is_replaceable()) =>
            {
                "its image starts one during the boot"
            }
            _ if vm.guest.settings.runner.is_some() => {
                "it starts during the boot if the flake has Blixard's guest module"
            }
            _ if vm
                .guest
                .hardware
                .as_ref()
                .is_some_and(|it| it.has_cloud_init_drive) =>
            {
                "cloud-init installs it, so the guest needs cloud-init with the NoCloud source, or else must run `blixard-guest` itself"
            }
            _ => "a VM without an image must run `blixard-guest` itself",
        };
        let console = self
            .hypervisor
            .console_tail(&vm.spec.name, CONSOLE_BYTES_MAX)
            .await;
        match String::from_utf8_lossy(&console)
            .lines()
            .map(|it| guest::printable(it.trim()))
            .rfind(|it| !it.is_empty())
        {
            Some(line) => format!("{need} (last console line: {line})"),
            None => format!("{need} (its console is empty)"),
        }
    }

    async fn wake_for_client(&self, name: &Name) -> Result<(Box<Vm>, (NodeId, Generation))> {
        let vm = Box::new(self.last_known_vm(name).await?);
        if let Some(at) = vm
            .runs_at()
            .filter(|_| !vm.guest.needs_identity || vm.guest.hardware.is_none())
        {
            return Ok((vm, at));
        }
        if vm.wakes_on_traffic() {
            self.cluster
                .commit(None, VmChange::Wake { vm: name.clone() })
                .await?;
        } else if vm.phase == Phase::Failed {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has failed; see `blixard describe {name}`"
            )));
        } else if vm.wanted != Wanted::Running && !vm.restarts {
            return Err(ApiError::not_running(format!(
                "VM `{name}` is not running; run `blixard vm start {name}` first"
            )));
        }
        Err(too_early("the VM is starting"))
    }
}

async fn serve_client(link: Link, client: DuplexStream) -> std::io::Result<u64> {
    let (input, mut output) = tokio::io::split(client);
    let mut input = BufReader::new(input);
    let relay = async {
        match timeout(RESPONSE_WAIT_MAX, guest::read(&mut input))
            .await??
            .message
        {
            Message::Open(request) => {
                link.open(request)
                    .await?
                    .relay(&mut input, &mut output)
                    .await
            }
            _ => Err(std::io::Error::other(
                "the first message must open a session",
            )),
        }
    };
    if let Err(error) = relay.await {
        guest::write(&mut output, Message::Failed(error.to_string())).await?;
    }
    // Closing now could discard output that a client which is still sending has not read.
    tokio::io::copy(&mut input, &mut tokio::io::sink()).await
}

fn too_early(why: &str) -> ApiError {
    ApiError::new(StatusCode::TOO_EARLY, why.to_owned())
        .because(blixard_api::error::Reason::GuestNotReady)
}
