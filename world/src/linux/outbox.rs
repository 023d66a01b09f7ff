//! Batches short sends to many peers into one system call.
//!
//! A send wakes its reader, which the kernel tends to run at once on the sender's CPU. A shard that responds to sixty
//! clients one by one is preempted sixty times while other CPUs are idle. A batch wakes all readers together, and they
//! spread over the CPUs (`docs/internals/data-path.md`).

use std::cell::{Cell, RefCell};
use std::io::IoSlice;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use rustix::io::Errno;

use super::ring::Ring;
use crate::Buf;
use crate::buf::PAGE_BYTES;

/// Maximum size of a batched message, which is copied. It fits the response to a one-page read.
const MESSAGE_BYTES_MAX: usize = 2 * PAGE_BYTES;
/// Ready tasks needed to start a batch. One busy export has fewer, so it does not delay a quiet client's response.
const TASKS_MIN: usize = 4;
/// Maximum buffers kept for reuse.
const SPARES_MAX: usize = 64;

/// One shard's batch of sends.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// A message is queued for the next ring submission.
    is_open: Cell<bool>,
    spares: RefCell<Vec<Buf>>,
}

impl Outbox {
    /// Whether to batch a message of `bytes`, given the number of other ready tasks.
    pub(super) fn takes(&self, bytes: usize, ready_tasks: usize) -> bool {
        (1..=MESSAGE_BYTES_MAX).contains(&bytes) && (self.is_open.get() || ready_tasks >= TASKS_MIN)
    }

    /// Closes the batch, because the ring is about to submit it.
    pub(super) fn leaves(&self) {
        self.is_open.set(false);
    }

    /// Sends a message that [`Outbox::takes`] accepted with the next ring submission. Returns how many bytes fit in the
    /// socket.
    pub(super) async fn send(
        &self,
        ring: &Ring,
        fd: &Rc<OwnedFd>,
        parts: &[IoSlice<'_>],
    ) -> Result<usize, Errno> {
        let spare = self.spares.borrow_mut().pop();
        let mut buf = spare.unwrap_or_else(|| Buf::zeroed(MESSAGE_BYTES_MAX));
        buf.set_len(0);
        for part in parts {
            let at = buf.len();
            buf.set_len(at + part.len());
            buf[at..].copy_from_slice(part);
        }
        self.is_open.set(true);
        let (buf, sent) = ring.send(fd, buf).await;
        let mut spares = self.spares.borrow_mut();
        // A closed ring does not return the buffer.
        if spares.len() < SPARES_MAX && buf.capacity() == MESSAGE_BYTES_MAX {
            spares.push(buf);
        }
        sent
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::linux::{LinuxConfig, LinuxStream, LinuxWorld, LooseStream, run};
    use crate::{Stream, World};

    #[test]
    fn a_message_waits_only_where_others_are_likely_to_follow() {
        let outbox = Outbox::default();
        assert!(!outbox.takes(16, TASKS_MIN - 1) && outbox.takes(16, TASKS_MIN));
        assert!(!outbox.takes(MESSAGE_BYTES_MAX + 1, 100) && !outbox.takes(0, 100));
        outbox.is_open.set(true);
        assert!(outbox.takes(16, 0), "the last of many");
        outbox.leaves();
        assert!(!outbox.takes(16, 0));
    }

    fn on_a_shard<T: 'static>(main: impl AsyncFnOnce(LinuxWorld) -> T + 'static) -> T {
        let edge = tokio::runtime::Builder::new_current_thread().build();
        let edge = edge.expect("a runtime");
        let config = LinuxConfig::new(edge.handle().clone(), 1);
        run(config, |world| async move { main(world).await }).expect("io_uring is available")
    }

    /// A socket pair with the smallest possible send buffers.
    fn pair(world: &LinuxWorld) -> [LinuxStream; 2] {
        let pair = <[UnixStream; 2]>::from(UnixStream::pair().expect("sockets"));
        pair.map(|socket| {
            socket.set_nonblocking(true).expect("a socket");
            let same = socket.try_clone().expect("a descriptor");
            let loose = LooseStream::new(socket.into()).expect("a socket");
            rustix::net::sockopt::set_socket_send_buffer_size(same, 1).expect("the least");
            world.take_up(loose).expect("a stream")
        })
    }

    /// Otherwise a cancelled handshake could confirm an export to its client and then close.
    #[test]
    fn a_plain_write_does_not_wait_for_others() {
        on_a_shard(async |world| {
            let [writer, _reader] = pair(&world);
            (0..TASKS_MIN).for_each(|_| world.spawn(async {}));
            let parts = || [IoSlice::new(b"go")];
            assert!(writer.write_all(&mut parts()).now_or_never().is_some());
            assert!(writer.write_batched(&mut parts()).now_or_never().is_none());
        });
    }

    /// The peers read nothing until the sockets are full, so some sends are partial or would block.
    #[test]
    fn all_that_a_crowd_sends_arrives_in_order_and_a_peer_that_left_is_an_error() {
        const PEERS: u8 = 16;
        const MESSAGES: usize = 40;
        let message = |peer: u8, number: usize| -> Vec<u8> {
            let len = MESSAGE_BYTES_MAX - number % 2 * 8000;
            let bytes = (0..len).map(|at| (at + number).to_le_bytes()[0] ^ peer);
            bytes.collect()
        };
        let spares = on_a_shard(async move |world| {
            let mut readers = Vec::new();
            let (ended, mut ends) = crate::sync::channel(PEERS.into());
            for peer in 0..PEERS {
                let [writer, reader] = pair(&world);
                readers.extend((peer > 0).then_some((peer, reader)));
                let ended = ended.clone();
                world.spawn(async move {
                    let all = async {
                        for number in 0..MESSAGES {
                            let message = message(peer, number);
                            let (head, body) = message.split_at(16);
                            let mut parts = [head, &[], body].map(IoSlice::new);
                            writer.write_batched(&mut parts).await?;
                        }
                        std::io::Result::Ok(())
                    };
                    ended.send((peer, all.await.is_ok())).await.expect("heard");
                });
            }
            for (peer, reader) in readers {
                let sent: Vec<u8> = (0..MESSAGES).flat_map(|it| message(peer, it)).collect();
                let mut arrived = Vec::with_capacity(sent.len() + 1);
                while reader.read(&mut arrived).await.expect("open") > 0 {}
                assert!(arrived == sent, "of peer {peer}");
            }
            for _ in 0..PEERS {
                let (peer, is_sent) = ends.recv().await.expect("each says it");
                assert_eq!(is_sent, peer > 0, "peer {peer}");
            }
            world.shard.outbox.spares.borrow().len()
        });
        assert!(spares > 1, "none went together");
    }
}
