//! Allows one console session per VM. QEMU would queue a second connection, and run its input whenever the first one ends.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::model::Name;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::sync::watch;

/// The previous client may have just disconnected.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(2);
const BUFFER_BYTES: usize = 16 << 10;

/// The VMs whose console is in use on this node. All clones share the set.
#[derive(Clone, Debug, Default)]
pub struct Consoles(watch::Sender<BTreeSet<Name>>);

/// The exclusive right to use one VM's console.
#[derive(Debug)]
pub struct Session {
    consoles: Consoles,
    vm: Name,
}

impl Consoles {
    /// Returns `None` if another session stays open.
    pub async fn acquire(&self, vm: &Name) -> Option<Session> {
        let mut changes = self.0.subscribe();
        let acquire = async {
            while !self.0.send_if_modified(|open| open.insert(vm.clone())) {
                changes.changed().await.ok();
            }
        };
        tokio::time::timeout(CLOSE_WAIT_MAX, acquire).await.ok()?;
        Some(Session {
            consoles: self.clone(),
            vm: vm.clone(),
        })
    }
}

impl Session {
    /// Returns a stream to the console. The session ends when that stream or the console closes.
    pub fn attach(self, console: impl AsyncRead + AsyncWrite + Send + 'static) -> DuplexStream {
        let (client, ours) = tokio::io::duplex(BUFFER_BYTES);
        tokio::spawn(async move {
            let (mut input, mut output) = tokio::io::split(ours);
            let (mut from_guest, mut to_guest) = tokio::io::split(console);
            tokio::select! {
                _ = tokio::io::copy(&mut input, &mut to_guest) => {}
                _ = tokio::io::copy(&mut from_guest, &mut output) => {}
            }
            drop(self);
        });
        client
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.consoles
            .0
            .send_if_modified(|open| open.remove(&self.vm));
    }
}
