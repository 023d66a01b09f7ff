//! A QEMU Machine Protocol (QMP) client: line-delimited JSON over a Unix socket.
//!
//! If a client disconnects during a command, QEMU sends the response to the next client. Each command therefore has an ID, and
//! responses with another ID are skipped.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use super::socket;
use crate::HypervisorError;
use crate::Result;

/// QEMU answers at once, unless it hangs.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(10);
/// An overloaded host can stall a hypervisor, which must not fail the saving or loading of its memory.
pub const STALL_MAX: Duration = Duration::from_secs(120);
const LINE_BYTES_MAX: u64 = 16 << 20;

/// Sends one command over a new connection.
pub(super) async fn tell(folder: &Path, command: &str, arguments: Value) -> Result<Value> {
    exchange(folder, "qmp", None, command, arguments).await
}

/// Sends a command over the guard's own monitor socket.
pub(super) async fn as_guard(folder: &Path, command: &str) -> Result<Value> {
    exchange(folder, "guard", None, command, json!({})).await
}

/// Like [`tell`], but first passes a named file descriptor. QEMU runs as another user and cannot open our sockets.
pub(super) async fn tell_with(
    folder: &Path,
    given: Given<'_>,
    command: &str,
    arguments: Value,
) -> Result<Value> {
    exchange(folder, "qmp", given, command, arguments).await
}

/// Sends a command that opens a file. `arguments` gets the path under which QEMU finds it.
pub(super) async fn with_file(
    directory: &Path,
    file: BorrowedFd<'_>,
    command: &str,
    arguments: impl FnOnce(String) -> Value,
) -> Result<Value> {
    let exchange = async {
        let mut lines = BufReader::new(connect(directory, "qmp").await?);
        say(&mut lines, "qmp_capabilities", json!({})).await?;
        let set = add_fd(&mut lines, file).await?["fdset-id"].take();
        let response = say(&mut lines, command, arguments(format!("/dev/fdset/{set}"))).await;
        say(&mut lines, "remove-fd", json!({"fdset-id": set}))
            .await
            .ok();
        response
    };
    let response = tokio::time::timeout(STALL_MAX, exchange).await;
    response
        .unwrap_or_else(|late| Err(late.into()))
        .map_err(|error| HypervisorError(format!("{command}: {error}")))
}

/// Sends one command over a connection that has not been used yet.
pub(super) async fn send(stream: UnixStream, command: &str) -> io::Result<Value> {
    let mut lines = BufReader::new(stream);
    say(&mut lines, "qmp_capabilities", json!({})).await?;
    say(&mut lines, command, json!({})).await
}

type Given<'a> = Option<(&'a str, BorrowedFd<'a>)>;

async fn exchange(
    folder: &Path,
    way: &str,
    given: Given<'_>,
    command: &str,
    arguments: Value,
) -> Result<Value> {
    let is_patient = way == "qmp"
        && (matches!(
            command,
            "stop" | "query-migrate" | "human-monitor-command" | "migrate"
        ) || command.starts_with("migrate-")
            || command.starts_with("qom-")
            || given.is_some());
    let exchange = async {
        let mut lines = BufReader::new(connect(folder, way).await?);
        hear(&mut lines).await?;
        say(&mut lines, "qmp_capabilities", json!({})).await?;
        if let Some((name, socket)) = given {
            give(&mut lines, name, socket).await?;
        }
        say(&mut lines, command, arguments).await
    };
    let said = tokio::time::timeout(
        if is_patient {
            STALL_MAX
        } else {
            ANSWER_WAIT_MAX
        },
        exchange,
    )
    .await;
    // The command may still take effect.
    let said =
        said.map_err(|_late| HypervisorError(format!("{command}: QEMU is not responding")))?;
    said.map_err(|error| HypervisorError(format!("{command}: {error}")))
}

/// Waits for as long as the socket's backlog is full. The caller sets a timeout.
async fn connect(directory: &Path, name: &str) -> io::Result<UnixStream> {
    loop {
        match socket::connect(directory, name).await {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                ) => {}
            connected => return connected,
        }
    }
}

pub(super) async fn give(
    lines: &mut BufReader<UnixStream>,
    name: &str,
    file: BorrowedFd<'_>,
) -> io::Result<Value> {
    let (id, line) = encode("getfd", json!({"fdname": name}));
    socket::give(lines.get_ref(), line.as_bytes(), file).await?;
    answer(lines, &id).await
}

/// The response has `fdset-id`.
async fn add_fd(lines: &mut BufReader<UnixStream>, file: BorrowedFd<'_>) -> io::Result<Value> {
    let (id, line) = encode("add-fd", json!({}));
    socket::give(lines.get_ref(), line.as_bytes(), file).await?;
    answer(lines, &id).await
}

pub(super) async fn say(
    lines: &mut BufReader<UnixStream>,
    command: &str,
    arguments: Value,
) -> io::Result<Value> {
    let (id, line) = encode(command, arguments);
    lines.write_all(line.as_bytes()).await?;
    answer(lines, &id).await
}

/// Returns a new ID and the command's line. The ID is random, because the previous client can be an earlier daemon.
fn encode(command: &str, arguments: Value) -> (String, String) {
    let id = format!("{:016x}", RandomState::new().hash_one(command));
    let mut document = json!({"execute": command, "id": id});
    document["arguments"] = arguments;
    (id, format!("{document}\n"))
}

async fn answer(lines: &mut BufReader<UnixStream>, id: &str) -> io::Result<Value> {
    loop {
        let mut said = hear(lines).await?;
        // Events have no ID.
        if said["id"] == id {
            return match said["error"]["desc"].as_str() {
                Some(why) => Err(io::Error::other(why.to_owned())),
                None => Ok(said["return"].take()),
            };
        }
    }
}

async fn hear(lines: &mut BufReader<UnixStream>) -> io::Result<Value> {
    let mut line = String::new();
    if tokio::io::AsyncReadExt::take(lines, LINE_BYTES_MAX)
        .read_line(&mut line)
        .await?
        == 0
    {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_str(&line)?)
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, mkfifoat};
    use tokio::io::AsyncReadExt as _;
    use tokio::net::unix::pipe;

    use super::*;

    #[test_attributes::tier(standard)]
    #[test_attributes::requires("qemu-system-x86_64")]
    #[tokio::test]
    async fn the_response_to_an_abandoned_command_is_not_taken_for_the_next_one() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, fifo) = (directory.path(), directory.path().join("fifo"));
        let listener = std::os::unix::net::UnixListener::bind(directory.join("qmp")).unwrap();
        let _qemu = tokio::process::Command::new("qemu-system-x86_64")
            .args(["-S", "-nodefaults", "-display", "none", "-m", "16"])
            .args(["-chardev", "socket,id=qmp,fd=0,server=on,wait=off"])
            .args(["-mon", "qmp,mode=control"])
            .stdin(std::os::fd::OwnedFd::from(listener))
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        mkfifoat(CWD, &fifo, Mode::RWXU).unwrap();
        let mut options = pipe::OpenOptions::new();
        let mut pipe = options.read_write(true).open_receiver(&fifo).unwrap();

        // The pipe holds less than this, so the command runs until the test has read the rest.
        let mut memory = vec![0; 4 << 20];
        let dump = format!("pmemsave 0 {} \"{}\"", memory.len(), fifo.display());
        let dump = json!({"command-line": dump});
        tokio::select! {
            dumped = tell(directory, "human-monitor-command", dump) => panic!("{dumped:?}"),
            read = pipe.read_exact(&mut memory[..1]) => assert_eq!(read.unwrap(), 1),
        }
        let mut lines = BufReader::new(connect(directory, "qmp").await.unwrap());
        assert!(hear(&mut lines).await.unwrap()["QMP"].is_object());
        pipe.read_exact(&mut memory[1..]).await.unwrap();

        let negotiated = say(&mut lines, "qmp_capabilities", json!({})).await;
        assert_eq!(negotiated.unwrap(), json!({}));
        let status = say(&mut lines, "query-status", json!({})).await;
        assert_eq!(status.unwrap()["status"], "prelaunch");
    }
}
