//! Connections to a VM's supervisor, hypervisor and guest agent.

use std::io;
use std::time::Duration;

use blixard_api::client::Connection;
use blixard_api::guest;
use blixard_api::platform::Vmm;
use blixard_guest::protocol::{Message, Process, Request, VSOCK_PORT};
use http_body_util::{BodyExt as _, Limited};
use serde_json::{Value, json};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::super::supervisor;
use super::Supervised;
use crate::{qmp, socket};

const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(10);
/// Long enough to save or transfer a large VM's memory.
const TRANSFER_WAIT_MAX: Duration = Duration::from_secs(3600);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

impl Supervised {
    /// Connects to a socket in the working directory. The VM's user could have replaced it with a link to any other.
    pub(crate) async fn connect(&self, name: &str) -> io::Result<UnixStream> {
        let stream = socket::connect(&self.work(), name).await?;
        match stream.peer_cred()?.uid() == self.launch.user {
            true => Ok(stream),
            false => Err(io::Error::other(format!(
                "the socket `{name}` does not belong to the VM"
            ))),
        }
    }

    /// Calls the HTTP API of Firecracker or Cloud Hypervisor.
    pub(crate) async fn api(&self, method: &str, path: &str, body: Value) -> io::Result<Value> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let request = hyper::Request::builder()
            .method(method)
            .uri(path)
            .header("host", "localhost")
            .header("content-type", "application/json")
            .body(body.into())
            .map_err(io::Error::other)?;
        let exchange = async {
            let (head, body) = Connection::over(self.connect("control").await?)
                .await?
                .send(request)
                .await?
                .into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX)
                .collect()
                .await
                .map_err(io::Error::other)?
                .to_bytes();
            match head.status.is_success() {
                true => Ok(serde_json::from_slice(&body).unwrap_or_default()),
                false => Err(io::Error::other(format!(
                    "{} refused {path}: {}",
                    self.launch.vmm,
                    orchestrator_runtime::program::last_lines(&body)
                ))),
            }
        };
        let moves_memory = ["snapshot", "restore", "migration"]
            .iter()
            .any(|it| path.contains(it));
        timeout(
            if moves_memory {
                TRANSFER_WAIT_MAX
            } else {
                3 * RESPONSE_WAIT_MAX
            },
            Box::pin(exchange),
        )
        .await?
    }

    pub(crate) async fn request(&self, request: u8) -> io::Result<()> {
        let (mut stream, mut response) = (
            socket::connect(&self.directory, supervisor::SOCKET).await?,
            String::new(),
        );
        stream.write_u8(request).await?;
        timeout(TRANSFER_WAIT_MAX, stream.read_to_string(&mut response)).await??;
        (response == supervisor::DONE)
            .then_some(())
            .ok_or_else(|| io::Error::other(format!("the VM's supervisor failed: {response}")))
    }

    pub(crate) async fn connect_agent(&self) -> io::Result<UnixStream> {
        match self.launch.vmm {
            Vmm::Qemu => self.connect("agent").await,
            Vmm::Firecracker | Vmm::CloudHypervisor => {
                timeout(RESPONSE_WAIT_MAX, self.connect_hybrid_vsock()).await?
            }
            Vmm::Alioth | Vmm::Crosvm | Vmm::Kvmtool | Vmm::Stratovirt => {
                let address = SockAddr::vsock(
                    self.launch.cid.ok_or(io::ErrorKind::Unsupported)?,
                    VSOCK_PORT,
                );
                let socket = Socket::new(Domain::VSOCK, Type::STREAM, None)?;
                // The agent accepts only privileged ports.
                (1..1024)
                    .rev()
                    .find(|port| socket.bind(&SockAddr::vsock(u32::MAX, *port)).is_ok())
                    .ok_or(io::ErrorKind::AddrInUse)?;
                let socket =
                    tokio::task::spawn_blocking(move || socket.connect(&address).map(|()| socket))
                        .await??;
                socket.set_nonblocking(true)?;
                UnixStream::from_std(socket.into())
            }
        }
    }

    /// The hypervisor answers `OK PORT` once the guest has accepted.
    async fn connect_hybrid_vsock(&self) -> io::Result<UnixStream> {
        let mut stream = self.connect("vsock").await?;
        stream
            .write_all(format!("CONNECT {VSOCK_PORT}\n").as_bytes())
            .await?;
        while stream.read_u8().await? != b'\n' {}
        Ok(stream)
    }

    pub(crate) async fn request_shutdown(&self) -> io::Result<()> {
        let request = async {
            match self.launch.vmm {
                Vmm::Qemu => qmp::send(self.connect("control").await?, "system_powerdown")
                    .await
                    .map(drop),
                Vmm::CloudHypervisor => self
                    .api("PUT", "/api/v1/vm.power-button", Value::Null)
                    .await
                    .map(drop),
                Vmm::Crosvm => self.request(supervisor::SHUT_DOWN).await,
                Vmm::Alioth => self.run_in_guest("poweroff").await,
                // The remaining hypervisors exit when their guest reboots.
                Vmm::Kvmtool | Vmm::Stratovirt => self.run_in_guest("reboot").await,
                Vmm::Firecracker => match self.run_in_guest("reboot").await {
                    Ok(()) => Ok(()),
                    Err(_) => self
                        .api("PUT", "/actions", json!({"action_type": "SendCtrlAltDel"}))
                        .await
                        .map(drop),
                },
            }
        };
        timeout(2 * RESPONSE_WAIT_MAX, request).await?
    }

    async fn run_in_guest(&self, program: &str) -> io::Result<()> {
        let mut stream = BufReader::new(self.connect_agent().await?);
        let process = Process {
            command: vec![program.to_owned()],
            user: Some("0".to_owned()),
            ..Process::default()
        };
        guest::write(
            &mut stream,
            Message::Open(Request::Exec {
                process,
                terminal: None,
            }),
        )
        .await?;
        loop {
            match guest::read(&mut stream).await?.message {
                Message::Exit(0) => return Ok(()),
                Message::Exit(_) | Message::Failed(_) => {
                    return Err(io::Error::other(format!("`{program}` failed in the guest")));
                }
                _ => {}
            }
        }
    }
}
