//! The pager process: prefetches the working set, serves page faults, and later fills GlideFS's cache with the rest.

#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "a pager uses plain threads"
)]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use super::fuse::{self, Read};
use super::readahead::{BLOCK_PAGES, Faults};
use super::sources::{Sources, lock};
use super::{FILE, Image, WAITED, WORKING_SET, lock_all, page_numbers, pieces};
use crate::memory::image::{
    HINTS_AT, INDEX_AT, RAM_AT, WINDOW_BYTES, WORKING_SET_AT, hinted_ranges,
};
use crate::memory::{PAGE_BYTES, offset_of};

const WORKERS: usize = 8;
const QUEUE_MAX: usize = 4096;
const CONNECT_INTERVAL: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(250);
/// The working set is what the guest touches in the first 30 s. A VM that suspends again by then fetches only that and its hints.
const RECORDING_TICKS: u64 = 120;
/// The fill waits until no page was requested for this long, but not more often than this in a row.
const QUIET: Duration = Duration::from_millis(20);
const QUIET_WAITS_MAX: usize = 50;

struct Pager {
    sources: Sources,
    /// The image's working set, by page number.
    prefetched: OnceLock<Mutex<BTreeMap<u32, Vec<u8>>>>,
    faults: Mutex<Faults>,
    pending: Mutex<BTreeMap<u64, (Read, Instant)>>,
    requests: AtomicU64,
    windows: Mutex<std::collections::BTreeSet<u64>>,
    /// Blocks to read into the page cache.
    ahead: SyncSender<u32>,
    /// The total time of page faults, and that of longer reads.
    waited: Mutex<([Duration; 2], File)>,
}

/// Returns when no VM uses the image.
pub fn run(directory: &Path) -> io::Result<()> {
    let lock = serve(directory);
    fs::remove_dir_all(directory).ok();
    lock.map(drop)
}

fn serve(directory: &Path) -> io::Result<Option<File>> {
    // Exempt the pager from the OOM killer, because its guests would die with it.
    fs::write("/proc/self/oom_score_adj", "-1000").ok();
    let ((queue, requests), (ahead, blocks)) = (sync_channel(QUEUE_MAX), sync_channel(QUEUE_MAX));
    let pager = Arc::new(Pager {
        sources: Sources::new(serde_json::from_reader(io::stdin())?, directory.to_owned()),
        prefetched: OnceLock::new(),
        faults: Mutex::default(),
        pending: Mutex::default(),
        requests: AtomicU64::new(0),
        windows: Mutex::default(),
        ahead,
        waited: Mutex::new(([Duration::ZERO; 2], File::create(directory.join(WAITED))?)),
    });
    let shared = Arc::clone(&pager);
    spawn(move || {
        shared.prefetch_hints();
        loop {
            shared.sources.connect_ahead(WORKERS);
            sleep(CONNECT_INTERVAL);
        }
    });
    for (pager, requests) in std::iter::repeat_n(
        (Arc::clone(&pager), Arc::new(Mutex::new(requests))),
        WORKERS,
    ) {
        spawn(move || pager.work(&requests));
    }
    let shared = Arc::clone(&pager);
    let (file, session) = fuse::mount(
        &directory.join("mount"),
        pager.sources.image.bytes,
        move |read| {
            let id = shared.requests.fetch_add(1, Ordering::Relaxed);
            lock(&shared.pending).insert(id, (read, Instant::now()));
            queue.send(id).ok();
        },
    )?;
    // There is nothing left to unmount.
    let _session = std::mem::ManuallyDrop::new(session);
    let process = fs::canonicalize("/proc/self")?;
    std::os::unix::fs::symlink(
        process.join(format!("fd/{}", file.as_raw_fd())),
        directory.join(FILE),
    )?;
    spawn(move || {
        for block in blocks {
            rustix::fs::fadvise(
                &file,
                offset_of(block * BLOCK_PAGES),
                offset_of(BLOCK_PAGES).try_into().ok(),
                rustix::fs::Advice::WillNeed,
            )
            .ok();
        }
    });
    Ok(pager.wait_until_unused())
}

impl Pager {
    fn work(&self, requests: &Mutex<Receiver<u64>>) {
        let prefetched = self
            .prefetched
            .get_or_init(|| Mutex::new(self.fetch_working_set()));
        for id in std::iter::from_fn(|| lock(requests).recv().ok()) {
            let Some((at, len, since)) = lock(&self.pending)
                .get(&id)
                .map(|(it, since)| (it.at, it.len, *since))
            else {
                continue;
            };
            let fault = u32::try_from(at / offset_of(1))
                .ok()
                .filter(|it| len == PAGE_BYTES && offset_of(*it) == at);
            let hit = fault.and_then(|it| lock(prefetched).remove(&it));
            match (fault, &hit) {
                (Some(page), Some(_)) => lock(&self.faults).record(page),
                (Some(page), None) => lock(&self.faults)
                    .miss(page)
                    .for_each(|it| _ = self.ahead.try_send(it)),
                (None, _) => {}
            }
            let data = hit.unwrap_or_else(|| self.fetch(at, len));
            let read = lock(&self.pending).remove(&id);
            if let Some((read, _)) = read {
                read.reply.data(&data);
            }
            let (totals, file) = &mut *lock(&self.waited);
            totals[usize::from(fault.is_none())] += since.elapsed();
            let micros = totals.map(|it| u64::try_from(it.as_micros()).unwrap_or(u64::MAX));
            file.write_all_at(micros.map(u64::to_le_bytes).as_flattened(), 0)
                .ok();
        }
    }

    /// Has GlideFS fetch what the guest is likely to need, all at once. Only a VM's image has hints.
    fn prefetch_hints(&self) {
        let image = &self.sources.image;
        if image.at == RAM_AT {
            let ranges = hinted_ranges(&self.sources.read(HINTS_AT, PAGE_BYTES), image.bytes);
            self.sources
                .retry(|it| it.prefetch_all(ranges.iter().map(|(at, len)| (image.at + at, *len))));
        }
    }

    fn fetch(&self, at: u64, len: u32) -> Vec<u8> {
        let (image, start) = (&self.sources.image, at - at % u64::from(WINDOW_BYTES));
        if start + u64::from(WINDOW_BYTES) <= image.bytes && lock(&self.windows).insert(start) {
            self.sources
                .retry(|it| it.prefetch(image.at + start, WINDOW_BYTES));
        }
        self.sources.read(image.at + at, len)
    }

    fn fetch_working_set(&self) -> BTreeMap<u32, Vec<u8>> {
        let Image {
            header_at,
            working_set_pages: count,
            ..
        } = self.sources.image;
        if count == 0 {
            return BTreeMap::new();
        }
        std::thread::scope(|scope| {
            let reads = Vec::from_iter(pieces(offset_of(count)).map(|(at, len)| {
                scope.spawn(move || self.sources.read(header_at + WORKING_SET_AT + at, len))
            }));
            let index = page_numbers(&self.sources.read(header_at + INDEX_AT, count * 4));
            let pieces = Vec::from_iter(
                reads
                    .into_iter()
                    .map(|it| it.join().expect("a read does not panic")),
            );
            index
                .into_iter()
                .zip(
                    pieces
                        .iter()
                        .flat_map(|it| it.chunks(PAGE_BYTES as usize))
                        .map(<[u8]>::to_vec),
                )
                .collect()
        })
    }

    /// Returns the lock that keeps new users away.
    fn wait_until_unused(self: &Arc<Self>) -> Option<File> {
        let (fills_at_once, mut saved_pages) = (self.sources.image.fills_at_once, 0);
        for tick in 0..u64::MAX {
            if tick == if fills_at_once { 0 } else { RECORDING_TICKS } {
                let pager = Arc::clone(self);
                spawn(move || pager.fill());
            }
            sleep(TICK);
            self.release_killed();
            // A function's first invocation may come at any time.
            let pages = lock(&self.faults).working_set.len();
            if (fills_at_once || tick < RECORDING_TICKS)
                && pages > saved_pages
                && self.save_working_set().is_ok()
            {
                saved_pages = pages;
            }
            let Ok(users) = self.sources.users() else {
                continue;
            };
            self.sources.close_others(&users);
            if users.is_empty() {
                let lock = lock_all(&self.sources.directory).ok();
                if self.sources.users().is_ok_and(|it| it.is_empty()) {
                    return lock;
                }
            }
        }
        None
    }

    fn save_working_set(&self) -> io::Result<()> {
        let (path, ram_bytes) = (
            self.sources.directory.join(WORKING_SET),
            self.sources.image.bytes,
        );
        let pages = Vec::from_iter(
            lock(&self.faults)
                .working_set
                .iter()
                .filter(|it| offset_of(**it) < ram_bytes)
                .flat_map(|it| it.to_le_bytes()),
        );
        fs::write(path.with_extension("partial"), pages)?;
        fs::rename(path.with_extension("partial"), path)
    }

    /// A thread cannot die while it waits for a FUSE response, so a VM could not be killed during a store outage.
    fn release_killed(&self) {
        let is_killed = |thread: u32| {
            let status = fs::read_to_string(format!("/proc/{thread}/status")).unwrap_or_default();
            let signals = status
                .lines()
                .find_map(|it| u64::from_str_radix(it.strip_prefix("SigPnd:")?.trim(), 16).ok());
            signals.is_some_and(|it| it & (1 << (libc::SIGKILL - 1)) != 0)
        };
        for (_, (read, _)) in lock(&self.pending).extract_if(.., |_, it| is_killed(it.0.thread)) {
            read.reply.error(fuser::Errno::EIO);
        }
    }

    /// Without a working set, a guest waits for the store at almost every fault, so an early fill does not yield to it.
    fn fill(&self) {
        let image = &self.sources.image;
        if image.fills_at_once {
            return self.sources.retry(|it| {
                it.prefetch_all(pieces(image.bytes).map(|(at, len)| (image.at + at, len)))
            });
        }
        lock(self.prefetched.wait()).clear();
        for (at, len) in pieces(image.bytes) {
            for _ in 0..QUIET_WAITS_MAX {
                let before = self.requests.load(Ordering::Relaxed);
                sleep(QUIET);
                if self.requests.load(Ordering::Relaxed) == before {
                    break;
                }
            }
            self.sources.retry(|it| it.prefetch(image.at + at, len));
        }
    }
}
