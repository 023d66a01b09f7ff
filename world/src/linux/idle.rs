//! Threads that run only when no other thread of this process's cgroup wants their CPU.
//!
//! An unprivileged thread cannot raise its priority again. A caller that can wait no longer therefore abandons its job,
//! and repeats the work at normal priority. Submitting takes no lock, which a starved thread could hold for long.

#![expect(unsafe_code, reason = "neither std nor rustix has sched_setscheduler")]

use std::sync::LazyLock;
use std::thread::{self, Thread};

use crossbeam_queue::ArrayQueue;

use crate::sync::oneshot;

/// How often a waiting caller checks whether its work has become urgent.
pub(super) const CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(10);
const THREADS_MAX: usize = 32;
/// Further callers use normal priority. This also bounds the memory of abandoned jobs.
const JOBS_PER_THREAD: usize = 4;

type Job = Box<dyn FnOnce() + Send>;

static JOBS: LazyLock<ArrayQueue<Job>> =
    LazyLock::new(|| ArrayQueue::new(JOBS_PER_THREAD * THREADS.len().max(1)));
static THREADS: LazyLock<Vec<Thread>> = LazyLock::new(|| {
    let count = thread::available_parallelism()
        .map_or(1, usize::from)
        .min(THREADS_MAX);
    (0..count)
        .filter_map(|_| {
            Some(
                thread::Builder::new()
                    .name("idle".to_owned())
                    .spawn(serve)
                    .ok()?
                    .thread()
                    .clone(),
            )
        })
        .collect()
});

/// The channel closes without a value if the queue is full.
pub(super) fn submit<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> oneshot::Receiver<T> {
    let (sender, receiver) = oneshot::channel();
    let job = move || {
        if !sender.is_closed() {
            sender.send(work()).ok();
        }
    };
    if !THREADS.is_empty() && JOBS.push(Box::new(job)).is_ok() {
        THREADS.iter().for_each(Thread::unpark);
    }
    receiver
}

fn serve() {
    LazyLock::force(&JOBS);
    // SAFETY: the pointer is to a live `sched_param`, which the kernel only reads. A failure only costs speed.
    unsafe {
        libc::sched_setscheduler(
            0,
            libc::SCHED_IDLE,
            &libc::sched_param { sched_priority: 0 },
        )
    };
    loop {
        match JOBS.pop() {
            Some(job) => job(),
            None => thread::park(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_runs_under_the_idle_policy() {
        // SAFETY: the call takes no pointer.
        let policy = submit(|| unsafe { libc::sched_getscheduler(0) });
        assert_eq!(policy.blocking_recv(), Ok(libc::SCHED_IDLE));
    }
}
