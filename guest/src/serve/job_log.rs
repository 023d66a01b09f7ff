//! Remembers when jobs started and how they ended.

use std::collections::VecDeque;
use std::sync::Mutex;

use blixard_guest::calls::LogEntry;

use crate::session::lock;

/// The oldest entry then makes room.
const ENTRIES_MAX: usize = 1000;
const MESSAGE_CHARS_MAX: usize = 500;

static ENTRIES: Mutex<VecDeque<LogEntry>> = Mutex::new(VecDeque::new());

pub(super) fn started(pid: u32, command: &[String]) {
    add(pid, false, &format!("started: {}", command.join(" ")));
}

pub(super) fn exited(pid: u32, code: u8, note: Option<&str>) {
    let note = note.map(|it| format!(": {it}")).unwrap_or_default();
    add(pid, code != 0, &format!("exited with status {code}{note}"));
}

pub(super) fn entries() -> VecDeque<LogEntry> {
    lock(&ENTRIES).clone()
}

fn add(pid: u32, is_error: bool, message: &str) {
    let (mut entry, now) = (
        LogEntry::default(),
        std::time::UNIX_EPOCH.elapsed().unwrap_or_default(),
    );
    (entry.unix_ms, entry.pid, entry.is_error) = (
        now.as_millis().try_into().unwrap_or(u64::MAX),
        pid,
        is_error,
    );
    entry.message = message.chars().take(MESSAGE_CHARS_MAX).collect();
    let mut entries = lock(&ENTRIES);
    if entries.len() == ENTRIES_MAX {
        entries.pop_front();
    }
    entries.push_back(entry);
}
