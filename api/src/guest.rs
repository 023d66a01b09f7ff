//! The host's side of the guest agent: finds its executable, and reads and writes its frames.

use std::io;
use std::path::PathBuf;

use blixard_guest::protocol::{FRAME_BYTES_MAX, Frame, Message};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
};

const TEXT_CHARS_MAX: usize = 200;

/// The agent's executable: beside this program, or else on the `PATH`.
pub fn executable() -> Option<PathBuf> {
    let beside = std::env::current_exe().ok().map(|it| it.with_file_name(""));
    let path = std::env::var_os("PATH").unwrap_or_default();
    beside
        .into_iter()
        .chain(std::env::split_paths(&path))
        .map(|it| it.join("blixard-guest"))
        .find(|it| it.is_file())
}

/// Reads the next valid frame. A cancelled call may lose a frame.
pub async fn read(from: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Frame> {
    let (mut bytes, mut invalid) = (Vec::new(), 0_u64);
    while (&mut *from)
        .take(FRAME_BYTES_MAX)
        .read_until(0, &mut bytes)
        .await?
        > 0
    {
        if let Some(frame) = Frame::decode(&mut bytes) {
            return Ok(frame);
        }
        bytes.clear();
        invalid += 1;
        // A guest that sends garbage must not keep the reader busy.
        if invalid % 16 == 0 {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

/// Writes to a stream that carries a single session.
pub async fn write(to: &mut (impl AsyncWrite + Unpin), message: Message) -> io::Result<()> {
    let bytes = Frame {
        session: 0,
        message,
    }
    .encode();
    // Leave room for the node to replace the session ID with a longer one.
    if bytes.len() as u64 + 16 > FRAME_BYTES_MAX {
        return Err(io::Error::other(
            "the command and its environment exceed 256 KiB",
        ));
    }
    to.write_all(&bytes).await?;
    to.flush().await
}

/// Makes text from a guest safe for a terminal or a log.
pub fn printable(text: &str) -> String {
    text.chars()
        .filter(|it| !it.is_control())
        .take(TEXT_CHARS_MAX)
        .collect()
}
