//! Unpacks a bzImage, because Firecracker before 1.17 boots only ELF kernels.

use std::io::{self, Seek as _, Write as _};
use std::path::Path;
use std::process::Stdio;

use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

const KERNEL_BYTES_MAX: u64 = 256 << 20;

/// Replaces the file if it is a bzImage. `sandbox` is the start of a command that runs a program without privileges.
pub(super) async fn unpack(kernel: &Path, mut sandbox: Command) -> io::Result<()> {
    let image = std::fs::read(kernel)?;
    let Some((program, payload)) = payload(&image) else {
        return Ok(());
    };
    let (mut input, mut elf) = (tempfile::tempfile_in(".")?, Vec::new());
    input.write_all(payload)?;
    input.rewind()?;
    let mut child = sandbox
        .args([program, "-dc"])
        .stdin(input)
        .stdout(Stdio::piped())
        .spawn()?;
    child
        .stdout
        .take()
        .expect("it is piped")
        .take(KERNEL_BYTES_MAX)
        .read_to_end(&mut elf)
        .await?;
    match child.wait().await?.success() {
        true => std::fs::write(kernel, elf),
        false => Err(io::Error::other(format!(
            "cannot unpack the kernel; install `{program}` on the node, or use an uncompressed kernel"
        ))),
    }
}

/// The decompressor and its input. The offsets are those of the Linux x86 boot protocol.
fn payload(image: &[u8]) -> Option<(&'static str, &[u8])> {
    let number = |at: usize| Some(u32::from_le_bytes(*image.get(at..)?.first_chunk()?) as usize);
    image.get(0x202..0x206).filter(|it| it == b"HdrS")?;
    let payload = image
        .get((usize::from(image[0x1f1]) + 1) * 512 + number(0x248)?..)?
        .get(..number(0x24c)?)?;
    // The kernel's build appends the unpacked size, which only gzip expects.
    let (stream, _size) = payload.split_last_chunk::<4>()?;
    match stream {
        [0x1f, 0x8b, ..] => Some(("gzip", payload)),
        [0xfd, b'7', ..] => Some(("xz", stream)),
        [0x28, 0xb5, ..] => Some(("zstd", stream)),
        [0x02, 0x21, ..] => Some(("lz4", stream)),
        _ => None,
    }
}
