//! Notices that an export has grown. NBD has no message for that, so this asks the server on another connection.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::wire::{self, Found};
use crate::{Source, link};

/// Calls of `link::pause` between two checks: 3 s.
const PAUSES_PER_CHECK: u32 = 30;
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(1);

/// Calls `resize` on a new thread with each larger size of a writable export, until `is_over`.
pub(crate) fn watch(
    source: Source,
    mut known: Found,
    is_over: impl Fn() -> bool + Send + 'static,
    resize: impl Fn(u64) -> io::Result<()> + Send + 'static,
) {
    if known.is_read_only {
        return;
    }
    link::start("growth", move || {
        loop {
            (0..PAUSES_PER_CHECK).for_each(|_| link::pause());
            let found =
                describe(&source).filter(|it| !it.is_read_only && it.size_bytes > known.size_bytes);
            if is_over() {
                return;
            }
            let Some(found) = found else { continue };
            match resize(found.size_bytes) {
                Ok(()) => tracing::info!(
                    export = source.export,
                    size_bytes = found.size_bytes,
                    "the device has grown"
                ),
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => continue,
                Err(error) => {
                    tracing::warn!(export = source.export, %error, "the export has grown, but this kernel cannot resize the device; attach it again");
                }
            }
            known = found;
        }
    });
}

pub(crate) fn describe(source: &Source) -> Option<Found> {
    let stream = UnixStream::connect(&source.server).ok()?;
    stream.set_read_timeout(Some(RESPONSE_WAIT_MAX)).ok()?;
    wire::describe(stream, &source.export).ok()
}
