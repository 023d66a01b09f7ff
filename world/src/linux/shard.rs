//! A shard's event loop: run the ready tasks, submit their operations, and sleep when idle.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::{Future, poll_fn};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::background::Background;
use super::outbox::Outbox;
use super::ring::{Doorbell, Ring};
use super::spin::Spin;
use super::timers::Timers;
use super::{LinuxConfig, LinuxWorld};
use crate::Instant;
use crate::exec::{Executor, yield_now};

/// How long tasks run between two checks for completions. A new request can go unnoticed for this long, plus the rest
/// of the current poll.
const TURN_MAX: Duration = Duration::from_micros(50);
/// System calls that a task may make before it must yield. Otherwise a peer that never stops sending would monopolize
/// the shard.
const CALLS_PER_POLL_MAX: u32 = 32;
/// Maximum rounds of dropping tasks at shutdown. Their destructors may spawn new ones.
const KILL_ROUNDS_MAX: u32 = 16;

/// The nice value of compute threads, which gives them a third of a shard thread's CPU share.
const COMPUTE_NICE: i32 = 5;

/// The state shared by all handles of one shard.
pub(crate) struct Shard {
    pub(crate) executor: Executor,
    pub(crate) ring: Ring,
    pub(super) outbox: Outbox,
    pub(crate) timers: Timers,
    pub(crate) config: LinuxConfig,
    doorbell: Arc<Doorbell>,
    calls_left: Cell<u32>,
    /// The number of task polls so far.
    polls: Cell<u64>,
    spin: Cell<Spin>,
    background: RefCell<Background>,
}

/// Runs a shard on the calling thread until the future from `main` completes. Then drops all other tasks, cancels the
/// operations in flight and waits for them.
///
/// Fails if `io_uring` is unavailable or too old.
pub fn run<T, F>(config: LinuxConfig, main: impl FnOnce(LinuxWorld) -> F) -> io::Result<T>
where
    T: 'static,
    F: Future<Output = T> + 'static,
{
    let running = Running(Rc::new(Shard::new(config)?));
    let shard = &running.0;
    let outcome: Rc<RefCell<Option<T>>> = Rc::default();
    let (told, future) = (Rc::clone(&outcome), main(LinuxWorld::new(shard)));
    shard.executor.spawn(async move {
        let output = future.await;
        *told.borrow_mut() = Some(output);
    });
    loop {
        shard.run_tasks();
        // Check before waiting: there may be no event left to end the wait.
        if let Some(output) = outcome.borrow_mut().take() {
            return Ok(output);
        }
        shard.wait()?;
    }
}

/// Shuts the shard down on every exit path, including a panic.
struct Running(Rc<Shard>);

impl Drop for Running {
    fn drop(&mut self) {
        let executor = &self.0.executor;
        for _ in 0..KILL_ROUNDS_MAX {
            executor.kill();
            if executor.task_count() == 0 {
                break;
            }
        }
        self.0.ring.close();
    }
}

impl Shard {
    fn new(config: LinuxConfig) -> io::Result<Self> {
        let doorbell = Arc::new(Doorbell::new()?);
        let bell = Arc::clone(&doorbell);
        let spin = Spin::new(config.spin_max);
        Ok(Self {
            executor: Executor::new(move || bell.ring()),
            ring: Ring::new(Arc::clone(&doorbell))?,
            outbox: Outbox::default(),
            timers: Timers::default(),
            config,
            doorbell,
            calls_left: Cell::new(0),
            polls: Cell::new(0),
            spin: Cell::new(spin),
            background: RefCell::default(),
        })
    }

    fn run_tasks(&self) {
        let until = now() + TURN_MAX;
        loop {
            self.calls_left.set(CALLS_PER_POLL_MAX);
            self.polls.update(|it| it + 1);
            if !self.executor.run_next() || now() >= until {
                break;
            }
        }
        self.timers.fire(now());
    }

    /// Submits operations and reaps completions. Waits if no task is ready.
    fn wait(&self) -> io::Result<()> {
        self.outbox.leaves();
        if !self.background.borrow().is_empty() {
            self.release_background()?;
            if self.executor.ready_count() > 0 {
                return Ok(());
            }
        }
        if self.executor.ready_count() > 0 {
            return self.ring.turn(Some(Duration::ZERO));
        }
        // Do not spin during an `fdatasync`. Spinning keeps its kernel worker off the CPU, which costs 50 of a commit's
        // 320 µs.
        if self.ring.is_persisting() {
            return self.sleep();
        }
        let (began, mut spin) = (now(), self.spin.get());
        if spin.window().is_zero() || !self.look_out(began, spin.window())? {
            self.sleep()?;
        }
        // A timer wakeup is no reason to spin: a few microseconds of timer latency do not matter.
        let has_work = self.executor.ready_count() > 0;
        spin.learn(if has_work {
            now().since(began)
        } else {
            Duration::MAX
        });
        self.spin.set(spin);
        Ok(())
    }

    /// Wakes the next background step if it is due.
    fn release_background(&self) -> io::Result<()> {
        // Reap first, so that the tasks of new requests count as ready.
        self.ring.turn(Some(Duration::ZERO))?;
        let is_idle = self.executor.ready_count() == 0;
        if let Some(next) = self.background.borrow_mut().call(now(), is_idle) {
            next.wake();
        }
        Ok(())
    }

    /// Busy-polls for up to `window`, and returns whether it found work.
    fn look_out(&self, began: Instant, window: Duration) -> io::Result<bool> {
        self.ring.turn(Some(Duration::ZERO))?;
        let due = self.timers.next_deadline();
        loop {
            if self.ring.has_news() {
                self.ring.turn(Some(Duration::ZERO))?;
            }
            if self.executor.ready_count() > 0 {
                return Ok(true);
            }
            let now = now();
            if due.is_some_and(|due| due <= now) {
                return Ok(true);
            }
            if now.since(began) >= window {
                return Ok(false);
            }
            std::hint::spin_loop();
        }
    }

    fn sleep(&self) -> io::Result<()> {
        self.doorbell.announce_sleep();
        // Check after the announcement: a wake from another thread is either seen here or rings the doorbell.
        let timeout = if self.executor.ready_count() > 0 {
            Some(Duration::ZERO)
        } else {
            let step = self.background.borrow().due(now(), true);
            let deadlines = step.into_iter().chain(self.timers.next_deadline());
            deadlines.min().map(|at| at.since(now()))
        };
        if timeout == Some(Duration::ZERO) {
            self.doorbell.announce_awake();
        }
        let turned = self.ring.turn(timeout);
        self.doorbell.announce_awake();
        turned
    }

    /// Records that one socket call transferred `bytes`.
    pub(crate) fn moved(&self, bytes: usize) {
        self.spin.update(|spin| spin.moved(bytes));
    }

    /// [`crate::World::yield_to_clients`].
    pub(crate) async fn yield_to_clients(&self, is_urgent: bool) {
        let ticket = self.background.borrow_mut().ticket(is_urgent);
        poll_fn(|cx| self.background.borrow_mut().poll(ticket, cx.waker())).await;
    }

    /// Records that a durable write begins, which slows background work down.
    pub(crate) fn flush_begins(&self) {
        self.background.borrow_mut().flush_begins(now());
    }

    /// The number of the current task poll.
    pub(crate) fn poll_number(&self) -> u64 {
        self.polls.get()
    }

    /// Yields until task poll `number` is over, even if the task polls this future several times within it.
    pub(crate) async fn poll_after(&self, number: u64) {
        while self.polls.get() == number {
            yield_now().await;
        }
    }

    /// Cooperative scheduling: await this before a system call that could keep succeeding without blocking.
    pub(crate) async fn take_turns(&self) {
        if self.calls_left.get() == 0 {
            yield_now().await;
        }
        self.calls_left.set(self.calls_left.get().saturating_sub(1));
    }
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard")
            .field("executor", &self.executor)
            .field("ring", &self.ring)
            .finish_non_exhaustive()
    }
}

thread_local! {
    static GIVES_WAY: Cell<bool> = const { Cell::new(false) };
}

/// Lowers the calling thread's priority below that of shards and guests. Compute work can wait, but responses cannot.
pub(crate) fn give_way() {
    if !GIVES_WAY.replace(true) {
        // On Linux this affects only the calling thread. A failure only costs speed.
        rustix::process::setpriority_process(None, COMPUTE_NICE).ok();
    }
}

/// `CLOCK_MONOTONIC`, which never jumps, and stops while the host is suspended.
pub(crate) fn now() -> Instant {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    Instant::from_nanos(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::World;
    use crate::linux::background::PAUSE_MAX;
    use crate::sync::oneshot;

    fn edge() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .expect("a runtime")
    }

    /// Sets its flag when dropped.
    struct Tell(Rc<Cell<bool>>);

    impl Drop for Tell {
        fn drop(&mut self) {
            self.0.set(true);
        }
    }

    #[test]
    fn main_ends_the_shard_and_its_other_tasks() {
        let edge = edge();
        let dropped = Rc::new(Cell::new(false));
        let tell = Tell(Rc::clone(&dropped));
        let config = LinuxConfig::new(edge.handle().clone(), 1);
        let output = run(config, |world| async move {
            let sleeper = world.clone();
            world.spawn(async move {
                let _tell = tell;
                sleeper.sleep(Duration::from_secs(3600)).await;
            });
            world.yield_now().await;
            world.sleep(Duration::from_nanos(1)).await;
            7
        });
        assert_eq!(output.expect("io_uring is available"), 7);
        assert!(dropped.get());
    }

    #[test]
    fn work_that_can_wait_ends_on_a_shard_that_is_never_idle_and_behind_one_that_was_given_up() {
        use futures_util::FutureExt as _;

        let edge = edge();
        for is_busy in [false, true] {
            let config = LinuxConfig::new(edge.handle().clone(), 1);
            let ended = run(config, |world| async move {
                if is_busy {
                    world.spawn(async {
                        loop {
                            yield_now().await;
                        }
                    });
                }
                let began = now();
                for _ in 0..10 {
                    assert!(world.yield_to_clients(false).now_or_never().is_none());
                    world.yield_to_clients(false).await;
                }
                // Each step left a pause for clients. A slow host only lengthens the total.
                assert!(!is_busy || now().since(began) >= 19 * PAUSE_MAX);
            });
            ended.expect("io_uring is available");
        }
    }

    #[test]
    fn a_panic_on_a_computing_thread_reaches_who_waits_for_it() {
        let edge = edge();
        let config = LinuxConfig::new(edge.handle().clone(), 1);
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            run(config, |world| async move {
                assert_eq!(world.compute(|| 3).await, 3);
                let () = world.compute(|| panic!("on purpose")).await;
            })
        }));
        assert!(outcome.is_err());
    }

    #[test]
    fn another_thread_wakes_a_sleeping_shard() {
        let edge = edge();
        let config = LinuxConfig::new(edge.handle().clone(), 1);
        let (to_shard, mut from_thread) = crate::sync::channel::<u32>(1);
        let (ready, told) = oneshot::channel();
        let sum = std::thread::scope(|scope| {
            scope.spawn(move || {
                told.blocking_recv().expect("the shard runs");
                for number in 1..=100 {
                    to_shard.blocking_send(number).expect("the shard listens");
                }
            });
            run(config, |_world| async move {
                ready.send(()).expect("the thread waits");
                let mut sum = 0;
                while let Some(number) = from_thread.recv().await {
                    sum += number;
                }
                sum
            })
        });
        assert_eq!(sum.expect("io_uring is available"), 5050);
    }
}
