//! Sends the workload's output to the host through the agent. A serial port would cost an exit to the hypervisor for each byte.
//!
//! Output that the host does not confirm goes to the console instead, so none is lost while the host is away.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_guest::protocol::DATA_BYTES_MAX;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::Mode;

use crate::session::small_thread;

pub(super) const SOCKET: &str = "/run/blixard/output.sock";
const CONFIRM_WAIT_MAX: Duration = Duration::from_secs(10);
const FLUSH_ATTEMPTS_MAX: u32 = 1500;
const FLUSH_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Output {
    writer: File,
    shared: Arc<Shared>,
}

struct Shared {
    reader: File,
    is_copying: AtomicBool,
}

impl Output {
    /// As in Docker, a container writes to a pipe. Any other workload gets a terminal.
    pub(super) fn start(is_container: bool) -> io::Result<Self> {
        let (reader, writer) = if is_container {
            let (reader, writer) = io::pipe()?;
            (OwnedFd::from(reader).into(), OwnedFd::from(writer).into())
        } else {
            crate::exec::open_terminal()?
        };
        // Any user may open it again as /dev/stdout.
        rustix::fs::fchmod(&writer, Mode::from_raw_mode(0o666))?;
        let (listener, is_copying) = (UnixListener::bind(SOCKET)?, AtomicBool::new(false));
        listener.set_nonblocking(true)?;
        let shared = Arc::new(Shared { reader, is_copying });
        let copier = Arc::clone(&shared);
        small_thread().spawn(move || copier.copy(&listener))?;
        Ok(Self { writer, shared })
    }

    pub(super) fn capture(&self, command: &mut Command) -> io::Result<()> {
        command
            .stdout(self.writer.try_clone()?)
            .stderr(self.writer.try_clone()?);
        Ok(())
    }

    /// Waits up to 15 s until the host or the console has all that was written.
    pub(super) fn flush(&self) {
        for _ in 0..FLUSH_ATTEMPTS_MAX {
            if !self.shared.has_output() && !self.shared.is_copying.load(Ordering::SeqCst) {
                return;
            }
            std::thread::sleep(FLUSH_INTERVAL);
        }
    }
}

impl Shared {
    fn has_output(&self) -> bool {
        let mut polled = [PollFd::new(&self.reader, PollFlags::IN)];
        poll(&mut polled, Some(&Timespec::default())) == Ok(1)
    }

    /// Returns when no writer is left.
    fn copy(&self, listener: &UnixListener) {
        let (mut buffer, mut host) = (vec![0; DATA_BYTES_MAX], None);
        loop {
            let mut polled = [
                PollFd::new(&self.reader, PollFlags::IN),
                PollFd::new(listener, PollFlags::IN),
            ];
            poll(&mut polled, None).ok();
            while let Ok((stream, _)) = listener.accept() {
                // Both paths end in one log.
                rustix::termios::tcdrain(io::stderr()).ok();
                host = Some(stream);
            }
            self.is_copying.store(true, Ordering::SeqCst);
            let mut len = 0;
            while len < buffer.len() && self.has_output() {
                let Ok(more @ 1..) = (&self.reader).read(&mut buffer[len..]) else {
                    return;
                };
                len += more;
            }
            let confirmed = host.as_mut().map_or(0, |it| send(it, &buffer[..len]));
            if confirmed < len {
                host = None;
                io::stderr().write_all(&buffer[confirmed..len]).ok();
            }
            self.is_copying.store(false, Ordering::SeqCst);
        }
    }
}

/// Returns how many bytes the host has stored.
fn send(host: &mut UnixStream, data: &[u8]) -> usize {
    let (mut confirmed, mut count) = (0, [0; 4]);
    let sent = host
        .set_read_timeout(Some(CONFIRM_WAIT_MAX))
        .and_then(|()| host.write_all(data));
    while sent.is_ok() && confirmed < data.len() && host.read_exact(&mut count).is_ok() {
        confirmed += u32::from_be_bytes(count) as usize;
    }
    confirmed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_confirmed_bytes_count_as_sent() {
        let (mut ours, mut host) = UnixStream::pair().unwrap();
        host.write_all(&[0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 1])
            .unwrap();
        host.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!([b"first", b"later"].map(|it| send(&mut ours, it)), [5, 1]);
    }
}
