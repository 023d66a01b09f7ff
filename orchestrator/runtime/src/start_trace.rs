//! Divides the time of each start among its causes, for the metrics and for `blixard doctor --self-test`.

#![expect(
    clippy::disallowed_types,
    reason = "like the metrics, traces belong to the process"
)]

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::metrics::METRICS;

/// In each list. The oldest trace then makes room.
const TRACES_MAX: usize = 256;
/// After this long, the start is assumed to have continued on another node.
const HANDOVER_MAX: Duration = Duration::from_secs(60);

static HANDED_OVER: Mutex<VecDeque<(String, Trace)>> = Mutex::new(VecDeque::new());
static FINISHED: Mutex<VecDeque<Finished>> = Mutex::new(VecDeque::new());

#[derive(Clone, Copy, Debug)]
pub enum Phase {
    /// Commits, placement and waiting for a turn.
    Raft,
    /// Forking and opening volumes, and downloading the kernel.
    Store,
    /// Starting the hypervisor, its firewall rules and its devices.
    Hypervisor,
    /// The guest waits for pages of its memory.
    Paging,
    /// The guest runs until its agent responds.
    Guest,
}

pub const PHASES: [&str; 5] = ["raft", "store", "hypervisor", "paging", "guest"];

#[derive(Clone, Copy, Debug)]
pub struct Trace {
    marked_at: Instant,
    phases: [Duration; PHASES.len()],
}

#[derive(Clone, Debug)]
pub struct Finished {
    pub name: String,
    pub kind: &'static str,
    pub ended_ms: u64,
    /// In the order of [`PHASES`].
    pub phases: [Duration; PHASES.len()],
}

impl Trace {
    pub fn begin() -> Self {
        Self {
            marked_at: Instant::now(),
            phases: Default::default(),
        }
    }

    /// Continues the trace that was handed over under this name, or else begins one.
    pub fn take_over(name: &str) -> Self {
        let mut all = lock(&HANDED_OVER);
        let found = all
            .iter()
            .rposition(|it| it.0 == name)
            .and_then(|at| all.remove(at));
        let mut trace = found
            .map(|it| it.1)
            .filter(|it| it.marked_at.elapsed() < HANDOVER_MAX)
            .unwrap_or_else(Self::begin);
        trace.mark(Phase::Raft);
        trace
    }

    /// The time until [`Self::take_over`] counts as [`Phase::Raft`].
    pub fn hand_over(self, name: &str) {
        push(&HANDED_OVER, (name.to_owned(), self));
    }

    /// Adds the time since the last mark to this phase.
    pub fn mark(&mut self, phase: Phase) {
        let now = Instant::now();
        self.phases[phase as usize] += now - std::mem::replace(&mut self.marked_at, now);
    }

    /// `paged` is the part of the guest's time that it spent waiting for pages.
    pub fn finish(mut self, name: &str, kind: &'static str, paged: Duration) {
        let paged = paged.min(self.phases[Phase::Guest as usize]);
        self.phases[Phase::Guest as usize] -= paged;
        self.phases[Phase::Paging as usize] += paged;
        for (phase, time) in PHASES.into_iter().zip(self.phases) {
            METRICS
                .start_phase_seconds
                .get_or_create(&[("kind", kind), ("phase", phase)])
                .observe(time.as_secs_f64());
        }
        push(
            &FINISHED,
            Finished {
                name: name.to_owned(),
                kind,
                ended_ms: crate::clock::now_ms(),
                phases: self.phases,
            },
        );
    }
}

/// Oldest first.
pub fn recent() -> Vec<Finished> {
    lock(&FINISHED).iter().cloned().collect()
}

fn push<T>(list: &Mutex<VecDeque<T>>, item: T) {
    let mut list = lock(list);
    if list.len() == TRACES_MAX {
        list.pop_front();
    }
    list.push_back(item);
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_phases_add_up_to_the_whole_start() {
        let (mut trace, wait) = (Trace::begin(), |s| {
            tokio::time::advance(Duration::from_secs(s))
        });
        wait(2).await;
        trace.mark(Phase::Store);
        trace.hand_over("web");
        wait(1).await;
        let mut trace = Trace::take_over("web");
        wait(9).await;
        trace.mark(Phase::Guest);
        trace.finish("web", "fork", Duration::from_secs(4));
        assert_eq!(recent()[0].phases.map(|it| it.as_secs()), [1, 2, 0, 4, 5]);
    }
}
