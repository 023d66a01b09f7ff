//! The protocol between the host and the guest agent. Pure.
//!
//! One serial port carries many sessions. A frame is postcard, COBS-encoded and ended by a zero byte, so a reader finds
//! the next frame after a daemon restart or a migration. Agents outlive upgrades: only ever append enum variants.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The name of the virtio-serial port.
pub const PORT: &str = "blixard.agent";
/// A reader discards a longer frame.
pub const FRAME_BYTES_MAX: u64 = 256 << 10;
pub const DATA_BYTES_MAX: usize = 32 << 10;
/// Unacknowledged `Data` and `Stderr` messages per session and direction. The sender then waits.
pub const WINDOW: usize = 8;
/// Concurrent sessions per guest. Further ones are refused.
pub const SESSIONS_MAX: usize = 256;
/// Forwarded connections, in addition to those sessions. An agent without [`WATCH`] has no room for them.
pub const CONNECTIONS_MAX: usize = 4096;
/// The program of a [`Request::Exec`] that runs a subcommand of the agent. An unknown subcommand exits with code 2.
pub const AGENT: &str = "/proc/self/exe";
/// The subcommand that prints a line of JSON for each change of the workload, or `null` if there is none. Any input
/// confirms that the last line is recorded.
pub const WATCH: &str = "watch";
/// The subcommand that prints the workload's output, instead of the console. Its input confirms how many bytes are stored, as
/// big-endian `u32` values. It ends at once if there is no workload.
pub const OUTPUT: &str = "output";
/// The subcommand that kills a function's runtime. The next start or invocation runs the VM's own [`Process`] instead.
pub const STOP_FUNCTION: &str = "stop-function";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame {
    pub session: u64,
    pub message: Message,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// The agent has started.
    Started,
    /// The host has connected. The agent ends all sessions and echoes the frame.
    Hello,
    /// Sets the guest's clock and reseeds its random number generator.
    Refresh {
        unix_ms: u64,
        entropy: [u8; 32],
    },
    Open(Request),
    Opened,
    Data(Vec<u8>),
    Stderr(Vec<u8>),
    Ack,
    /// The sender has no more data.
    Eof,
    Resize(TerminalSize),
    /// Ends a session with an exit code. From the host, it sends the signal of that number to the session's command.
    Exit(u8),
    /// Ends a session with an error.
    Failed(String),
    /// The host abandons the session.
    Close,
    /// Precedes the data of a function's response.
    Response(Outcome),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Exec {
        process: Process,
        terminal: Option<TerminalSize>,
    },
    /// Unpacks an archive to `path`, or to `path/name` if `path` is a directory.
    Upload {
        path: String,
        name: String,
    },
    Download {
        path: String,
    },
    /// Connects to a TCP port on the guest's loopback address.
    Connect {
        port: u16,
    },
    /// Freezes the guest's filesystems until the session ends.
    Freeze,
    /// Starts a function's runtime, and ends once that waits for its first event. A failure is a `Response`.
    StartFunction {
        process: Process,
        is_nix: bool,
    },
    /// The session's input is the event. `Opened` means that the handler may have seen it.
    Invoke(Invocation),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invocation {
    pub id: String,
    /// The function's ARN, optionally followed by more HTTP header lines for the runtime.
    pub arn: String,
    pub deadline_ms: u64,
    /// The name of this clone.
    pub hostname: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Success,
    Stream {
        content_type: String,
    },
    /// The handler failed. The data is a Lambda error object.
    Error,
    /// The runtime's process has ended. This may interrupt a stream.
    Exited {
        status: String,
    },
    OutOfMemory,
}

/// A process to start. An OCI image supplies the values that are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Process {
    pub command: Vec<String>,
    pub env: BTreeMap<String, String>,
    pub directory: Option<String>,
    /// A name from `/etc/passwd`, or a UID, and optionally `:GROUP` or `:GID`.
    pub user: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    pub rows: u16,
    pub columns: u16,
}

impl Frame {
    /// The leading zero ends any frame that was cut off.
    pub fn encode(&self) -> Vec<u8> {
        let plain = postcard::to_vec(self).expect("a frame has only serializable fields");
        [&[0], &cobs::encode_vec(&plain)[..], &[0]].concat()
    }

    /// Returns `None` for an empty, damaged or unknown frame.
    pub fn decode(bytes: &mut [u8]) -> Option<Self> {
        let [_, .., 0] = bytes else { return None };
        let len = cobs::decode_in_place(bytes).ok()?;
        postcard::from_bytes(&bytes[..len]).ok()
    }
}

/// The agent's vsock port, for hypervisors without virtio-serial.
pub const VSOCK_PORT: u32 = 744;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_stable() {
        let encode = |message| {
            Frame {
                session: 5,
                message,
            }
            .encode()
        };
        assert_eq!(encode(Message::Data(vec![9, 0])), [0, 5, 5, 5, 2, 9, 1, 0]);
        assert_eq!(encode(Message::Open(Request::Freeze)), [0, 4, 5, 3, 4, 0]);
        assert_eq!(encode(Message::Close), [0, 3, 5, 12, 0]);
    }

    #[test]
    fn a_truncated_frame_is_skipped_and_the_next_one_is_read() {
        let frame = Frame {
            session: 7,
            message: Message::Data((0..=255).collect()),
        };
        let whole = frame.encode();
        for cut in 0..whole.len() - 2 {
            let mut stream = [&whole[..cut], &whole].concat();
            let read: Vec<_> = stream
                .split_inclusive_mut(|it| *it == 0)
                .filter_map(Frame::decode)
                .collect();
            assert_eq!(read, std::slice::from_ref(&frame), "cut at {cut}");
        }
    }
}
