//! The built-in queue for asynchronous invocations: one file per event, named `TIME.ID.FUNCTION`, on the accepting node.
//!
//! An event is on disk before it is acknowledged, and is deleted after its handler succeeds. So it survives a crash or a
//! power cut, but not the loss of the disk.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_api::model::Name;
use tokio::task::spawn_blocking;

use crate::functions::{Event, Functions, InvokeError, lock};
use orchestrator_runtime::clock::now_ms;

/// For one function, and for the node. Further events are throttled.
const FUNCTION_BYTES_MAX: u64 = 256 << 20;
const BYTES_MAX: u64 = 2 << 30;
/// The oldest dead letters are deleted beyond this.
const DEAD_BYTES_MAX: u64 = 64 << 20;
/// Each file takes at least one block.
const BLOCK_BYTES: u64 = 4096;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Spool {
    functions: Arc<Functions>,
    directory: PathBuf,
    queues: Mutex<BTreeMap<Name, Queue>>,
}

#[derive(Debug, Default)]
struct Queue {
    /// File names with their sizes.
    waiting: VecDeque<(String, u64)>,
    bytes: u64,
    workers: usize,
}

impl Spool {
    pub fn new(functions: Arc<Functions>, directory: PathBuf) -> io::Result<Arc<Self>> {
        fs::create_dir_all(directory.join("dead"))?;
        directory
            .ancestors()
            .take(3)
            .try_for_each(|it| File::open(it)?.sync_all())?;
        Ok(Arc::new(Self {
            functions,
            directory,
            queues: Mutex::default(),
        }))
    }

    /// Delivers the events that an earlier daemon accepted. Call it before the first `push`.
    pub fn recover(self: &Arc<Self>) -> io::Result<()> {
        for (file, bytes) in list(&self.directory)? {
            match parse(&file) {
                Some(event) => self.enqueue(event.function.name, file, bytes),
                None if file.starts_with(".tmp") => fs::remove_file(self.directory.join(file))?,
                None => {}
            }
        }
        Ok(())
    }

    pub async fn push(self: &Arc<Self>, event: Event) -> Result<(), InvokeError> {
        let (spool, name) = (Arc::clone(self), event.function.name.clone());
        let is_full = |queues: &BTreeMap<Name, Queue>| {
            queues
                .get(&name)
                .is_some_and(|it| it.bytes >= FUNCTION_BYTES_MAX)
                || queues.values().map(|it| it.bytes).sum::<u64>() >= BYTES_MAX
        };
        if is_full(&lock(&self.queues)) {
            return Err(InvokeError::Throttled(name));
        }
        let store = move || {
            let (file, mut temporary) = (
                format!("{}.{}.{}", now_ms(), event.id, event.function),
                tempfile::NamedTempFile::new_in(&spool.directory)?,
            );
            temporary.write_all(&event.payload)?;
            temporary.as_file().sync_all()?;
            temporary.persist(spool.directory.join(&file))?;
            spool.enqueue(name, file, (event.payload.len() as u64).max(BLOCK_BYTES));
            File::open(&spool.directory)?.sync_all()
        };
        blocking(store)
            .await
            .map_err(|error| InvokeError::Unavailable(format!("cannot store the event: {error}")))
    }

    fn enqueue(self: &Arc<Self>, name: Name, file: String, bytes: u64) {
        let workers_max = self.functions.concurrency(&name);
        let mut queues = lock(&self.queues);
        let queue = queues.entry(name.clone()).or_default();
        queue.waiting.push_back((file, bytes));
        queue.bytes += bytes;
        if queue.workers < workers_max {
            queue.workers += 1;
            tokio::spawn(Arc::clone(self).work(name));
        }
    }

    async fn work(self: Arc<Self>, name: Name) {
        while let Some(file) = self.next(&name) {
            while let Err(error) = self.process(&file).await
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%error, file, "cannot process a queued event; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// `None` ends the calling worker.
    fn next(&self, name: &Name) -> Option<String> {
        let mut queues = lock(&self.queues);
        let queue = queues.get_mut(name)?;
        let Some((file, bytes)) = queue.waiting.pop_front() else {
            queue.workers -= 1;
            queues.retain(|_, it| it.workers > 0);
            return None;
        };
        queue.bytes -= bytes;
        Some(file)
    }

    async fn process(&self, file: &str) -> io::Result<()> {
        let (path, dead) = (self.directory.join(file), self.directory.join("dead"));
        let (source, event) = (path.clone(), parse(file).ok_or(io::ErrorKind::NotFound)?);
        let event = Event {
            payload: blocking(|| fs::read(source)).await?.into(),
            ..event
        };
        let Err(why) = self.functions.deliver(&event).await else {
            return blocking(|| fs::remove_file(path)).await;
        };
        let target = dead.join(file);
        tracing::warn!(function = %event.function, why, "gave up on an asynchronous event; it is saved as {}", target.display());
        blocking(move || fs::rename(path, target).and(trim(&dead))).await
    }
}

/// The event that a file name describes, without its payload.
fn parse(file: &str) -> Option<Event> {
    let (id, function) = file.split_once('.')?.1.split_once('.')?;
    Some(Event {
        id: id.to_owned(),
        function: function.parse().ok()?,
        payload: bytes::Bytes::new(),
        origin: crate::functions::Origin::Other,
    })
}

/// File names with their sizes, oldest first.
fn list(directory: &Path) -> io::Result<BTreeMap<String, u64>> {
    Ok(fs::read_dir(directory)?
        .flatten()
        .filter_map(|it| {
            Some((
                it.file_name().into_string().ok()?,
                it.metadata().ok()?.len().max(BLOCK_BYTES),
            ))
        })
        .collect())
}

fn trim(directory: &Path) -> io::Result<()> {
    let mut total = 0;
    for (file, bytes) in list(directory)?.into_iter().rev() {
        total += bytes;
        if total > DEAD_BYTES_MAX {
            fs::remove_file(directory.join(file))?;
        }
    }
    Ok(())
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}
