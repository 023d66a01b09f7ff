//! Copies a container's output to the console. As in Docker, the container writes to a pipe instead of a terminal.

use std::io::{self, PipeWriter, Read as _, Write as _};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::Mode;

use crate::session::small_thread;

const FLUSH_ATTEMPTS_MAX: u32 = 500;
const FLUSH_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Output {
    pipe: PipeWriter,
    is_copying: Arc<AtomicBool>,
}

impl Output {
    pub(super) fn start() -> io::Result<Self> {
        let ((mut reader, pipe), is_copying) = (io::pipe()?, Arc::new(AtomicBool::new(false)));
        // Any user may open it again as /dev/stdout.
        rustix::fs::fchmod(&pipe, Mode::from_raw_mode(0o666))?;
        let flag = Arc::clone(&is_copying);
        small_thread().spawn(move || {
            let mut buffer = vec![0; 16 << 10];
            loop {
                poll(&mut [PollFd::new(&reader, PollFlags::IN)], None).ok();
                flag.store(true, Ordering::SeqCst);
                match reader.read(&mut buffer) {
                    Ok(0) => return,
                    Ok(len) => drop(io::stderr().write_all(&buffer[..len])),
                    Err(_) => {}
                }
                flag.store(false, Ordering::SeqCst);
            }
        })?;
        Ok(Self { pipe, is_copying })
    }

    pub(super) fn capture(&self, command: &mut Command) -> io::Result<()> {
        command
            .stdout(self.pipe.try_clone()?)
            .stderr(self.pipe.try_clone()?);
        Ok(())
    }

    /// Waits up to 5 s until the console has all that was written.
    pub(super) fn flush(&self) {
        for _ in 0..FLUSH_ATTEMPTS_MAX {
            if rustix::io::ioctl_fionread(&self.pipe).unwrap_or(0) == 0
                && !self.is_copying.load(Ordering::SeqCst)
            {
                return;
            }
            std::thread::sleep(FLUSH_INTERVAL);
        }
    }
}
