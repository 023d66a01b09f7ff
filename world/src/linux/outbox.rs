//! Short messages to many peers, which go to the kernel together.
//!
//! A send wakes its reader, and the kernel likes to run that at once, in the sender's place. A shard that answers sixty clients
//! one by one is put aside sixty times, while another core has nothing to do. Sends that are handed over by one call wake
//! them all, and they spread over the cores (`docs/internals/data-path.md`).

use std::cell::{Cell, RefCell};
use std::io::IoSlice;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use rustix::io::Errno;

use super::ring::Ring;
use crate::Buf;
use crate::buf::PAGE_BYTES;

/// Of one message, which is copied: the answer to a read of one page.
const MESSAGE_BYTES_MAX: usize = 2 * PAGE_BYTES;
/// Tasks that must be ready for a message to wait for theirs. More than one busy export has: a quiet client's answer
/// does not wait for the turn of a flood.
const TASKS_MIN: usize = 4;
/// Buffers that are kept for the next messages.
const SPARES_MAX: usize = 64;

/// Of one shard.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// A message waits for the next turn of the ring.
    is_open: Cell<bool>,
    spares: RefCell<Vec<Buf>>,
}

impl Outbox {
    /// Whether so many bytes are to go with others, where so many other tasks are ready.
    pub(super) fn takes(&self, bytes: usize, ready_tasks: usize) -> bool {
        (1..=MESSAGE_BYTES_MAX).contains(&bytes) && (self.is_open.get() || ready_tasks >= TASKS_MIN)
    }

    /// The ring has its turn.
    pub(super) fn leaves(&self) {
        self.is_open.set(false);
    }

    /// Sends what it [takes](Outbox::takes) with the next turn of the ring, as far as the socket has room; returns how many bytes.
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
        // A ring that is closed gives none back.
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

    /// With as little room as the kernel allows.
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

    /// Or a handshake that is stopped would tell its client of an export, and then close.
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

    /// Their peers read nothing until the sockets are full, so some messages are taken in part, or not at all.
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
