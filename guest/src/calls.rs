//! Calls that the agent serves in its own process: detached commands, files and usage. Pure.
//!
//! [`Request`] is released and cannot gain variants, so a call travels as a subcommand of the agent. It writes lines of
//! JSON, or raw bytes where stated. A failed call writes its message to stderr, and exits with one of the codes below.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::protocol::{AGENT, Process, Request, TerminalSize};

pub const SUBCOMMAND: &str = "call";
/// The agent is older than the call.
pub const EXIT_UNKNOWN: u8 = 2;
pub const EXIT_NOT_FOUND: u8 = 10;
pub const EXIT_EXISTS: u8 = 11;
pub const EXIT_INVALID: u8 = 12;
pub const EXIT_DISK_FULL: u8 = 13;
pub const EXIT_LIMIT: u8 = 14;

/// Calls on files run as root. The request's user owns new files, and relative paths start in that user's home directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Call {
    /// Starts the request's command as a [`Job`], which outlives the session.
    Start {
        tag: Option<String>,
        has_stdin: bool,
        terminal: Option<TerminalSize>,
    },
    /// Lists the running jobs.
    Jobs,
    /// Returns a job, and keeps its unread output for an `Attach` that follows at once.
    Find(Selector),
    /// Connects the session to a job like an `Exec`, from this offset in its output.
    Attach {
        id: u64,
        offset: u64,
    },
    /// Copies the session's input to a job.
    Input(Selector),
    CloseStdin(Selector),
    Signal(Selector, u8),
    Resize(Selector, TerminalSize),
    /// Returns raw bytes.
    Read(String),
    /// Replaces a file's content by the session's input, and its attributes. Returns its [`Entry`].
    Write {
        path: String,
        attributes: BTreeMap<String, String>,
    },
    Stat(String),
    List {
        path: String,
        depth: u32,
    },
    MakeDirectory(String),
    Move {
        source: String,
        target: String,
    },
    Remove(String),
    /// Returns the watch's ID. With `follow`, each [`Event`] follows, and the watch ends with the session.
    Watch {
        path: String,
        is_recursive: bool,
        has_entries: bool,
        follow: bool,
    },
    Events(u64),
    Unwatch(u64),
    /// Returns a [`Usage`] for every 5 s of the last hour, from the first such call on.
    Usage,
    /// Renames a fork. The interface is that of a named network.
    SetIdentity {
        hostname: String,
        interface: Option<Interface>,
    },
    /// Divides the RAM into ranges of `range_bytes`. Returns the numbers of up to `count` that the guest is likely to need soon,
    /// the likeliest first.
    HotMemory {
        ram_bytes: u64,
        range_bytes: u64,
        count: usize,
    },
    /// Returns a [`LogEntry`] for each of the latest starts and exits of jobs.
    Log,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Interface {
    pub mac: [u8; 6],
    pub address: Ipv4Addr,
    pub netmask: Ipv4Addr,
    pub gateway: Ipv4Addr,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LogEntry {
    pub unix_ms: u64,
    pub pid: u32,
    pub is_error: bool,
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Selector {
    Id(u64),
    Pid(u32),
    Tag(String),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Job {
    /// Unlike the PID, it does not repeat after a reboot.
    pub id: u64,
    pub pid: u32,
    pub tag: Option<String>,
    pub process: Process,
    pub has_terminal: bool,
    /// The first byte of output that no client has read.
    pub offset: u64,
}

/// A symbolic link has the mode and size of its target, if that exists.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Entry {
    pub path: String,
    pub mode: u32,
    pub size: u64,
    pub owner: String,
    pub group: String,
    pub modified_ms: i64,
    pub target: Option<String>,
    /// The extended attributes below `user.e2b.`.
    pub attributes: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Event {
    /// Relative to the watched directory.
    pub name: String,
    /// `create`, `write`, `remove`, `rename` or `chmod`.
    pub kind: String,
    pub entry: Option<Entry>,
}

/// The sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Usage {
    pub unix_s: i64,
    pub cpu_percent: f64,
    pub memory_total: u64,
    pub memory_used: u64,
    pub memory_cached: u64,
    pub disk_total: u64,
    pub disk_used: u64,
}

impl Call {
    pub fn request(&self, mut process: Process) -> Request {
        let call = serde_json::json!(self).to_string();
        process
            .command
            .splice(..0, [AGENT.to_owned(), SUBCOMMAND.to_owned(), call]);
        Request::Exec {
            process,
            terminal: None,
        }
    }
}

impl Interface {
    pub fn new(mac: [u8; 6], address: Ipv4Addr, netmask: Ipv4Addr, gateway: Ipv4Addr) -> Self {
        Self {
            mac,
            address,
            netmask,
            gateway,
        }
    }
}
