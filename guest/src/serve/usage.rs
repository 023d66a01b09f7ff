//! Samples the guest's CPU, memory and disk usage.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, io, thread};

use blixard_guest::calls::Usage;
use rustix::time::{ClockId, clock_gettime};

use crate::session::{lock, small_thread};

const INTERVAL: Duration = Duration::from_secs(5);
const SAMPLES_MAX: usize = 720;

/// Busy and total clock ticks since the boot.
type Ticks = [u64; 2];

static HISTORY: Mutex<VecDeque<(Usage, Ticks)>> = Mutex::new(VecDeque::new());

/// Ends with a current sample.
pub(super) fn history() -> io::Result<Vec<Usage>> {
    let mut history = lock(&HISTORY);
    let now = sample(history.back().map(|it| it.1))?;
    let all = history.iter().chain([&now]).map(|it| it.0).collect();
    if history.is_empty() {
        small_thread().spawn(keep_sampling)?;
        history.push_back(now);
    }
    Ok(all)
}

fn keep_sampling() {
    loop {
        thread::sleep(INTERVAL);
        let mut history = lock(&HISTORY);
        let next = sample(history.back().map(|it| it.1));
        history.extend(next);
        if history.len() > SAMPLES_MAX {
            history.pop_front();
        }
    }
}

fn sample(before: Option<Ticks>) -> io::Result<(Usage, Ticks)> {
    let (stat, memory, disk) = (
        fs::read_to_string("/proc/stat")?,
        fs::read_to_string("/proc/meminfo")?,
        rustix::fs::statvfs("/")?,
    );
    let total: u64 = numbers(&stat, "cpu").take(8).sum();
    let busy = total - numbers(&stat, "cpu").skip(3).take(2).sum::<u64>();
    let bytes = |key| numbers(&memory, key).sum::<u64>() << 10;
    let (mut usage, before) = (Usage::default(), before.unwrap_or_default());
    usage.unix_s = clock_gettime(ClockId::Realtime).tv_sec;
    usage.cpu_percent = 100.0 * busy.saturating_sub(before[0]) as f64
        / total.saturating_sub(before[1]).max(1) as f64;
    (usage.memory_total, usage.memory_cached) = (bytes("MemTotal:"), bytes("Cached:"));
    usage.memory_used = usage.memory_total.saturating_sub(bytes("MemAvailable:"));
    usage.disk_total = disk.f_blocks * disk.f_frsize;
    usage.disk_used = disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize;
    Ok((usage, [busy, total]))
}

fn numbers<'a>(text: &'a str, key: &'a str) -> impl Iterator<Item = u64> + 'a {
    text.split_whitespace()
        .skip_while(move |it| *it != key)
        .skip(1)
        .map_while(|it| it.parse().ok())
}
