//! Watches directories with inotify. The kernel queues the events, and limits their number and that of the watches.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blixard_guest::calls::Event;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;

use super::files::Files;
use super::reply;
use crate::session::{Input, lock};

const CLOSE_CHECK_INTERVAL: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};
/// A poll returns after about this many, although a busy directory has more.
const EVENTS_MAX: usize = 32_768;
const KINDS: [(ReadFlags, &str); 6] = [
    (ReadFlags::CREATE, "create"),
    (ReadFlags::MOVED_TO, "create"),
    (ReadFlags::MODIFY, "write"),
    (ReadFlags::DELETE, "remove"),
    (ReadFlags::MOVED_FROM, "rename"),
    (ReadFlags::ATTRIB, "chmod"),
];

static WATCHES: Mutex<BTreeMap<u64, Watch>> = Mutex::new(BTreeMap::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

pub(super) struct Watch {
    inotify: OwnedFd,
    root: PathBuf,
    /// By watch descriptor, relative to the root.
    directories: BTreeMap<i32, PathBuf>,
    is_recursive: bool,
    /// Set if events have entries.
    files: Option<Files>,
}

pub(super) fn events(id: u64) -> io::Result<Vec<Event>> {
    lock(&WATCHES).get_mut(&id).ok_or_else(missing)?.drain()
}

pub(super) fn remove(id: u64) -> io::Result<()> {
    lock(&WATCHES).remove(&id).map(drop).ok_or_else(missing)
}

impl Watch {
    pub(super) fn new(root: PathBuf, is_recursive: bool, files: Option<Files>) -> io::Result<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)
            .map_err(|_limit| exceeded("max_user_instances"))?;
        let mut watch = Self {
            inotify,
            root,
            directories: BTreeMap::new(),
            is_recursive,
            files,
        };
        watch.add(PathBuf::new()).map(|_| watch)
    }

    pub(super) fn keep(self) -> u64 {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        lock(&WATCHES).insert(id, self);
        id
    }

    pub(super) fn follow(mut self, input: &Input, output: &mut impl Write) -> io::Result<()> {
        reply(output, [0])?;
        while !input.ends_within(Duration::ZERO) {
            reply(output, self.drain()?)?;
            output.flush()?;
            rustix::io::retry_on_intr(|| {
                poll(
                    &mut [PollFd::new(&self.inotify, PollFlags::IN)],
                    Some(&CLOSE_CHECK_INTERVAL),
                )
            })?;
        }
        Ok(())
    }

    /// Returns the names that a recursive watch finds below the directory.
    fn add(&mut self, directory: PathBuf) -> io::Result<Vec<PathBuf>> {
        let flags = KINDS.iter().fold(WatchFlags::ONLYDIR, |all, it| {
            all | WatchFlags::from_bits_retain(it.0.bits())
        });
        let (mut pending, mut found) = (vec![directory], Vec::new());
        while let Some(directory) = pending.pop() {
            let path = self.root.join(&directory);
            match inotify::add_watch(&self.inotify, &path, flags) {
                Err(Errno::NOENT | Errno::NOTDIR) => continue,
                Err(Errno::NOSPC) => return Err(exceeded("max_user_watches")),
                added => self.directories.insert(added?, directory.clone()),
            };
            for entry in path
                .read_dir()
                .into_iter()
                .filter(|_| self.is_recursive)
                .flatten()
                .flatten()
            {
                let name = directory.join(entry.file_name());
                pending.extend(
                    entry
                        .file_type()
                        .is_ok_and(|it| it.is_dir())
                        .then(|| name.clone()),
                );
                found.push(name);
            }
        }
        Ok(found)
    }

    fn drain(&mut self) -> io::Result<Vec<Event>> {
        let (mut buffer, mut events) = ([MaybeUninit::uninit(); 4096], Vec::new());
        let mut reader = inotify::Reader::new(self.inotify.try_clone()?, &mut buffer);
        while (events.len() < EVENTS_MAX || !reader.is_buffer_empty())
            && let Ok(raw) = reader.next()
        {
            if raw.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                return Err(exceeded("max_queued_events"));
            } else if raw.events().contains(ReadFlags::IGNORED) {
                self.directories.remove(&raw.wd());
            }
            let kind = KINDS.iter().find(|it| raw.events().contains(it.0));
            let (Some((_, kind)), Some(directory), Some(name)) =
                (kind, self.directories.get(&raw.wd()), raw.file_name())
            else {
                continue;
            };
            let name = directory.join(OsStr::from_bytes(name.to_bytes()));
            events.push(self.event(&name, kind));
            if *kind == "rename" {
                self.directories.retain(|_, it| !it.starts_with(&name));
            } else if *kind == "create"
                && self.is_recursive
                && raw.events().contains(ReadFlags::ISDIR)
            {
                // These appeared before their directory was watched.
                for name in self.add(name)? {
                    let has_data = self
                        .root
                        .join(&name)
                        .symlink_metadata()
                        .is_ok_and(|it| it.is_file() && it.len() > 0);
                    events.push(self.event(&name, "create"));
                    events.extend(has_data.then(|| self.event(&name, "write")));
                }
            }
        }
        Ok(events)
    }

    fn event(&self, name: &Path, kind: &str) -> Event {
        let mut event = Event::default();
        (event.name, event.kind) = (name.display().to_string(), kind.to_owned());
        event.entry = self
            .files
            .as_ref()
            .and_then(|it| it.entry(&self.root.join(name)).ok());
        event
    }
}

fn missing() -> io::Error {
    io::Error::new(ErrorKind::NotFound, "no such watch")
}

fn exceeded(limit: &str) -> io::Error {
    io::Error::new(
        ErrorKind::QuotaExceeded,
        format!(
            "the watch exceeds the guest's sysctl fs.inotify.{limit}, and would miss events; raise it, or watch less"
        ),
    )
}
