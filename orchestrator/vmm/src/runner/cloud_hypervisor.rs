//! Cloud Hypervisor's API, and a relay for its migration protocol.
//!
//! The disks must change nodes after the source has paused and before the target runs. Cloud Hypervisor cannot wait at that
//! point, so the relay holds back the device state, which is sent between the two.

use std::time::Duration;
use std::{fs, io};

use blixard_api::client::{ReadWrite, Stream};
use blixard_api::paths::SocketPath;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::instance::POLL_INTERVAL;
use super::supervisor::{self, WORK};
use super::{Marker, Supervised};

pub(super) const SNAPSHOT_FILES: &[&str] = &["config.json", "state.json", "memory-ranges"];
const SOCKET: &str = "migration";
const STEP_WAIT_MAX: Duration = Duration::from_secs(60);
const MIGRATION_WAIT_MAX: Duration = Duration::from_secs(3600);
const PAYLOAD_BYTES_MAX: u64 = 256 << 20;

// Commands, and the status of a successful response.
const CONFIG: u8 = 2;
const STATE: u8 = 3;
const MEMORY: u8 = 4;
const COMPLETE: u8 = 5;
const OK: u8 = 1;

/// A request or a response: a little-endian code padded to 8 bytes, the payload's length, and the payload.
struct Message {
    code: [u8; 8],
    payload: Vec<u8>,
}

/// A migration whose source is frozen. If this is dropped, the source continues once it is resumed.
pub(super) struct Switchover {
    _source: UnixStream,
    target: Stream,
    state: Message,
}

async fn call(vm: &Supervised, action: &str, body: Value) -> io::Result<()> {
    vm.api("PUT", &format!("/api/v1/vm.{action}"), body)
        .await
        .map(drop)
}

pub(super) async fn pause(vm: &Supervised) -> io::Result<()> {
    call(vm, "pause", Value::Null).await
}

pub(super) async fn resume(vm: &Supervised) -> io::Result<()> {
    match vm.api("GET", "/api/v1/vm.info", Value::Null).await?["state"] == "Paused" {
        true => call(vm, "resume", Value::Null).await,
        false => Ok(()),
    }
}

pub(super) async fn snapshot(vm: &Supervised) -> io::Result<()> {
    call(
        vm,
        "snapshot",
        json!({"destination_url": format!("file://{WORK}")}),
    )
    .await
}

pub(super) async fn restore(vm: &Supervised) -> io::Result<()> {
    let path = vm.work().join(SNAPSHOT_FILES[0]);
    fs::write(&path, with_own_tap(vm, &fs::read(&path)?, "/net/0/tap")?)?;
    call(
        vm,
        "restore",
        json!({"source_url": format!("file://{WORK}")}),
    )
    .await
}

/// Each instance has a tap device with another name.
fn with_own_tap(vm: &Supervised, config: &[u8], pointer: &str) -> io::Result<Vec<u8>> {
    let mut config: Value = serde_json::from_slice(config)?;
    *config
        .pointer_mut(pointer)
        .ok_or_else(|| io::Error::other("the saved VM has no network card"))? =
        vm.launch.tap_name().into();
    Ok(serde_json::to_vec(&config)?)
}

/// Returns when the guest is paused and the target has its memory.
pub(super) async fn send(
    vm: &Supervised,
    mut target: Stream,
    downtime_max: Duration,
) -> io::Result<Switchover> {
    let path = vm.directory.join(SOCKET);
    fs::remove_file(&path).ok();
    let listener = UnixListener::bind(SocketPath::new(&path)?)?;
    std::os::unix::fs::chown(&path, Some(vm.launch.user), None)?;
    fs::rename(path, vm.work().join(SOCKET))?;
    let relay = async {
        let (mut source, _) = timeout(STEP_WAIT_MAX, listener.accept()).await??;
        loop {
            let request = Message::read(&mut source).await?;
            if request.code[0] == STATE {
                // The source resumes when its connection breaks. After the handover, the VM would then run twice.
                vm.freeze()?;
                return Ok(Switchover {
                    _source: source,
                    target,
                    state: request,
                });
            }
            request
                .forward(&mut source, &mut target)
                .await?
                .write(&mut source)
                .await?;
        }
    };
    let request = json!({"destination_url": format!("unix:{SOCKET}"), "downtime_ms": downtime_max.as_millis().max(1)});
    tokio::select! {
        Err(error) = call(vm, "send-migration", request) => Err(error),
        relayed = timeout(MIGRATION_WAIT_MAX, relay) => relayed?,
    }
}

impl Switchover {
    pub(super) async fn finish(mut self) -> io::Result<()> {
        for request in [
            self.state,
            Message {
                code: u64::from(COMPLETE).to_le_bytes(),
                payload: Vec::new(),
            },
        ] {
            timeout(
                STEP_WAIT_MAX,
                request.forward(&mut tokio::io::empty(), &mut self.target),
            )
            .await??;
        }
        Ok(())
    }
}

impl std::fmt::Debug for Switchover {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Switchover")
    }
}

/// Returns the stream that the source's relay writes to.
pub(super) async fn receive(vm: Supervised) -> io::Result<Stream> {
    let receiver = vm.clone();
    tokio::spawn(async move {
        call(
            &receiver,
            "receive-migration",
            json!({"receiver_url": format!("unix:{SOCKET}")}),
        )
        .await
        .inspect_err(|error| tracing::warn!(%error, "an incoming migration failed"))
    });
    let connect = async {
        loop {
            match vm.connect(SOCKET).await {
                Ok(stream) => return stream,
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    };
    let (mut target, (mut source, theirs)) = (
        timeout(STEP_WAIT_MAX, connect).await?,
        tokio::io::duplex(1 << 20),
    );
    tokio::spawn(async move {
        while vm.has(Marker::Incoming) {
            let mut request = Message::read(&mut source).await?;
            match request.code[0] {
                CONFIG => {
                    request.payload = with_own_tap(&vm, &request.payload, "/vm_config/net/0/tap")?;
                }
                // Pages that the host read before the disks were promoted are stale.
                STATE => vm.request(supervisor::FLUSH).await?,
                _ => {}
            }
            let response = request.forward(&mut source, &mut target).await?;
            if request.code[0] == COMPLETE {
                vm.clear(Marker::Incoming);
            }
            response.write(&mut source).await?;
        }
        io::Result::Ok(())
    });
    Ok(Box::new(theirs))
}

impl Message {
    async fn read(from: &mut impl ReadWrite) -> io::Result<Self> {
        let (code, len) = (
            from.read_u64_le().await?.to_le_bytes(),
            from.read_u64_le().await?,
        );
        let len = usize::try_from(len)
            .ok()
            .filter(|_| len <= PAYLOAD_BYTES_MAX);
        let mut payload =
            vec![0; len.ok_or_else(|| io::Error::other("a migration message exceeds 256 MiB"))?];
        from.read_exact(&mut payload).await?;
        Ok(Self { code, payload })
    }

    async fn write(&self, to: &mut impl ReadWrite) -> io::Result<()> {
        to.write_all(
            &[
                &self.code[..],
                &(self.payload.len() as u64).to_le_bytes(),
                &self.payload,
            ]
            .concat(),
        )
        .await?;
        to.flush().await
    }

    /// Sends this request and returns the response. A table of addresses and lengths is followed by that much memory.
    async fn forward(
        &self,
        from: &mut impl ReadWrite,
        to: &mut impl ReadWrite,
    ) -> io::Result<Self> {
        self.write(to).await?;
        if self.code[0] == MEMORY {
            let lengths = self
                .payload
                .as_chunks()
                .0
                .iter()
                .skip(1)
                .step_by(2)
                .map(|it| u64::from_le_bytes(*it));
            copy_memory(from, to, lengths.fold(0, u64::saturating_add)).await?;
        }
        let response = timeout(STEP_WAIT_MAX, Self::read(to)).await??;
        (response.code[0] == OK).then_some(response).ok_or_else(|| {
            io::Error::other(
                "the target's Cloud Hypervisor refused the migration; see that node's log",
            )
        })
    }
}

/// Fails if the target stops reading, as it does once the guard of its node has paused it.
async fn copy_memory(
    from: &mut impl ReadWrite,
    to: &mut impl ReadWrite,
    len: u64,
) -> io::Result<()> {
    let (mut memory, mut buffer) = (from.take(len), vec![0; 1 << 20]);
    while memory.limit() > 0 {
        let count = memory.read(&mut buffer).await?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let write = async {
            to.write_all(&buffer[..count]).await?;
            to.flush().await
        };
        timeout(STEP_WAIT_MAX, write).await.map_err(|_late| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                "the target stopped receiving memory; see that node's guard.log",
            )
        })??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_target_fails_the_migration() {
        let (mut source, mut from) = tokio::io::duplex(16);
        let (mut to, _target) = tokio::io::duplex(8);
        source.write_all(&[0; 16]).await.unwrap();
        copy_memory(&mut from, &mut to, 8).await.unwrap();
        let error = copy_memory(&mut from, &mut to, 8).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
