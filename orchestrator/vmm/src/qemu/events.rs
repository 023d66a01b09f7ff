//! Listens to each QEMU's events, so that a running VM needs no status query until something happens to it.
//!
//! QEMU sends an event before it responds to the command that caused it. The socket is read at each lookup, so a caller
//! always sees the effect of its own commands.

#![expect(
    clippy::disallowed_types,
    reason = "a cache that the clones of a driver share"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout};

use crate::{Status, socket};

/// A QEMU that hangs sends no event, so the node still makes about one query in this time, however many VMs it has.
const QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// A guest can cause events without end. Any that are left count at the next lookup.
const READ_BYTES_MAX: u64 = 1 << 20;

/// By instance directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Events(Arc<Mutex<BTreeMap<PathBuf, Listener>>>);

#[derive(Debug)]
struct Listener {
    stream: UnixStream,
    /// The greeting, the response to `qmp_capabilities`, and then one for each event.
    lines: usize,
    /// When a query found the VM running, if no event has arrived since.
    running_at: Option<Instant>,
}

impl Events {
    pub(super) fn retain(&self, directories: &BTreeSet<&Path>) {
        self.listeners()
            .retain(|it, _| directories.contains(it.as_path()));
    }

    /// Returns after an event or an exit that is new since the last call.
    pub(crate) async fn changed(&self) {
        std::future::poll_fn(|context| {
            let mut outcome = Poll::Pending;
            self.listeners().retain(|_, Listener { stream, .. }| {
                if stream.poll_read_ready(context).is_ready() {
                    // This clears the readiness, and leaves the data for `read`.
                    let clear = || Err::<(), _>(io::ErrorKind::WouldBlock.into());
                    stream.try_io(Interest::READABLE, clear).ok();
                    outcome = Poll::Ready(());
                    // A closed socket stays ready.
                    return stream.poll_read_ready(context).is_pending();
                }
                true
            });
            outcome
        })
        .await;
    }

    /// Awaits `query` unless the VM is known to run.
    pub(super) async fn status(
        &self,
        directory: &Path,
        query: impl Future<Output = Option<Status>>,
    ) -> Option<Status> {
        let age_max = QUERY_INTERVAL * u32::try_from(self.listeners().len()).unwrap_or(0);
        let known = self.read(directory);
        if known
            .and_then(|it| it.1)
            .is_some_and(|at| at.elapsed() < age_max)
        {
            return Some(Status::Runs);
        }
        let status = query.await;
        let is_running = status == Some(Status::Runs);
        match known {
            Some((lines, _)) => {
                if let Some(it) = self.listeners().get_mut(directory) {
                    it.running_at =
                        (is_running && lines >= 2 && it.lines == lines).then(Instant::now);
                }
            }
            // This fails for an instance of an older version, which has no such socket.
            None if is_running => {
                drop(timeout(QUERY_INTERVAL, Box::pin(self.listen(directory))).await);
            }
            None => {}
        }
        status
    }

    async fn listen(&self, directory: &Path) -> io::Result<()> {
        let mut stream = socket::connect(directory, "events").await?;
        stream
            .write_all(b"{\"execute\": \"qmp_capabilities\"}\n")
            .await?;
        let listener = Listener {
            stream,
            lines: 0,
            running_at: None,
        };
        self.listeners()
            .entry(directory.to_owned())
            .or_insert(listener);
        Ok(())
    }

    /// Takes what has arrived, without waiting. Returns the listener's `lines` and `running_at`.
    fn read(&self, directory: &Path) -> Option<(usize, Option<Instant>)> {
        let (mut listeners, mut received) = (self.listeners(), Vec::new());
        let it = listeners.get_mut(directory)?;
        // Not through Tokio, which may not know yet that the socket is readable.
        let socket = socket2::SockRef::from(&it.stream);
        let read = (&*socket).take(READ_BYTES_MAX).read_to_end(&mut received);
        if !received.is_empty() {
            it.lines += received.split(|it| *it == b'\n').count() - 1;
            it.running_at = None;
        } else if !read.is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock) {
            listeners.remove(directory);
            return None;
        }
        Some((it.lines, it.running_at))
    }

    fn listeners(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Listener>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_vm_is_queried_only_after_an_event_an_exit_or_a_long_silence() {
        let ((stream, mut qemu), events, directory) = (
            std::os::unix::net::UnixStream::pair().unwrap(),
            Events::default(),
            tempfile::tempdir().unwrap(),
        );
        stream.set_nonblocking(true).unwrap();
        events.listeners().insert(
            directory.path().to_owned(),
            Listener {
                stream: UnixStream::from_std(stream).unwrap(),
                lines: 0,
                running_at: None,
            },
        );
        let status = |actual| events.status(directory.path(), std::future::ready(Some(actual)));
        let is_queried = async || {
            let is_queried = status(Status::Paused).await == Some(Status::Paused);
            status(Status::Runs).await;
            is_queried
        };
        status(Status::Runs).await;
        assert!(is_queried().await, "events are not enabled yet");
        for text in [
            "{\"QMP\": {}}\n{\"return\": {}}\n",
            "{\"event\": \"STOP\"}\n",
        ] {
            qemu.write_all(text.as_bytes()).unwrap();
            assert_eq!([is_queried().await, is_queried().await], [true, false]);
        }
        tokio::time::advance(QUERY_INTERVAL).await;
        assert_eq!([is_queried().await, is_queried().await], [true, false]);
        let has_changed = async || timeout(QUERY_INTERVAL, events.changed()).await.is_ok();
        has_changed().await;
        assert!(!has_changed().await);
        qemu.shutdown(std::net::Shutdown::Both).unwrap();
        assert_eq!([has_changed().await, has_changed().await], [true, false]);
        assert!(is_queried().await);
    }
}
