//! Runs one task per key, for controllers that follow the cluster state.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use tokio::task::JoinHandle;

/// A task that is cancelled when this handle is dropped.
#[derive(Debug)]
pub struct Task(JoinHandle<()>);

impl Task {
    pub fn spawn(work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(work))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Cancels the tasks that are no longer wanted, and starts the missing ones. A finished task starts again.
pub async fn reconcile<K: Ord>(
    tasks: &mut BTreeMap<K, Task>,
    wanted: BTreeSet<K>,
    start: impl Fn(&K) -> Task,
) {
    let ended: Vec<_> = tasks
        .extract_if(.., |key, task| {
            !wanted.contains(key) || task.0.is_finished()
        })
        .collect();
    for (_, mut task) in ended {
        task.0.abort();
        // Its successor may need its socket.
        (&mut task.0).await.ok();
    }
    for key in wanted {
        tasks.entry(key).or_insert_with_key(&start);
    }
}

/// Runs work that blocks between its requests on a thread of its own. Dropping the future stops it at its next `await`.
pub async fn on_thread<T: Send + 'static, F: Future<Output = T>>(
    name: &str,
    work: impl FnOnce() -> F + Send + 'static,
) -> io::Result<T> {
    let (mut sender, receiver) = tokio::sync::oneshot::channel();
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let outcome = runtime.and_then(|it| {
            it.block_on(async {
                tokio::select! {
                    biased;
                    () = sender.closed() => Err(io::ErrorKind::Interrupted.into()),
                    outcome = Box::pin(work()) => Ok(outcome),
                }
            })
        });
        sender.send(outcome).ok();
    };
    std::thread::Builder::new()
        .name(name.to_owned())
        .stack_size(8 << 20)
        .spawn(run)?;
    receiver.await.map_err(io::Error::other)?
}
