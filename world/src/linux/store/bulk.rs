//! The threads that hash, encrypt and send large uploads. They have a low priority, so that a sync yields to clients.
//!
//! A connection is served by the runtime that opened it. These threads therefore have their own connections, and no read
//! or root update waits for them.

use std::cell::Cell;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Handle, Runtime};

/// A smaller upload costs little CPU time, and a flush may wait for it.
const BODY_BYTES_MIN: usize = 512 << 10;
/// A tenth of a busy core. Under `SCHED_IDLE`, a busy host would stall a request that cannot be taken back.
const NICE: i32 = 10;

thread_local! {
    static IS_BULK: Cell<bool> = const { Cell::new(false) };
}

static RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads((cpus / 4).clamp(2, 32))
        .thread_name("upload")
        .enable_all();
    builder.on_thread_start(|| {
        IS_BULK.set(true);
        // On Linux this affects only the calling thread. A failure only costs speed.
        rustix::process::setpriority_process(None, NICE).ok();
    });
    builder.build().ok()
});

/// The runtime for an upload of this size, unless the edge runtime should send it.
pub(super) fn runtime_for(body_bytes: usize) -> Option<&'static Handle> {
    (body_bytes >= BODY_BYTES_MIN).then(|| RUNTIME.as_ref().map(Runtime::handle))?
}

pub(super) fn is_current() -> bool {
    IS_BULK.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_large_uploads_run_at_low_priority() {
        assert!(runtime_for(BODY_BYTES_MIN - 1).is_none());
        let task = async {
            (
                is_current(),
                rustix::process::getpriority_process(None).unwrap(),
            )
        };
        let (is_bulk, nice) = runtime_for(BODY_BYTES_MIN)
            .unwrap()
            .spawn(task)
            .await
            .unwrap();
        assert!(is_bulk && nice >= NICE && !is_current());
    }
}
