//! Allows one console session per VM. QEMU would queue a second connection, and run its input whenever the first one ends.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::model::Name;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;

/// The previous client may have just disconnected.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long a guest gets to read the last input of a session.
const INPUT_WAIT_MAX: Duration = Duration::from_secs(10);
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
    /// Returns a stream to the console. The session ends when the console closes, which it does once it has read the
    /// end of that stream. Closing it sooner would drop the input that the slow serial port has not yet taken.
    pub fn attach(self, console: impl AsyncRead + AsyncWrite + Send + 'static) -> DuplexStream {
        let (client, ours) = tokio::io::duplex(BUFFER_BYTES);
        tokio::spawn(async move {
            let (mut input, mut output) = tokio::io::split(ours);
            let (mut from_guest, mut to_guest) = tokio::io::split(console);
            let send = async {
                tokio::io::copy(&mut input, &mut to_guest).await.ok();
                to_guest.shutdown().await.ok();
                tokio::time::sleep(INPUT_WAIT_MAX).await;
            };
            let receive = async {
                tokio::io::copy(&mut from_guest, &mut output).await.ok();
                let mut unread = tokio::io::sink();
                tokio::io::copy(&mut from_guest, &mut unread).await.ok();
            };
            tokio::select! {
                () = send => {}
                () = receive => {}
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

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_console_stays_open_until_a_slow_guest_has_read_all_input() {
        let (consoles, vm) = (Consoles::default(), "web".parse().unwrap());
        let (console, mut guest) = tokio::io::duplex(64);
        let mut client = consoles.acquire(&vm).await.unwrap().attach(console);
        client.write_all(b"echo hello\n").await.unwrap();
        drop(client);
        for expected in b"echo hello\n" {
            tokio::time::sleep(Duration::from_millis(500)).await;
            guest.write_all(&[*expected]).await.unwrap();
            assert_eq!(guest.read_u8().await.unwrap(), *expected);
        }
        guest.read_u8().await.unwrap_err();
        drop(guest);
        assert!(consoles.acquire(&vm).await.is_some());
    }
}
