//! Keeps the logs of invocations through a restart of the daemon, as lines of JSON.

use std::fs::{self, File};
use std::io::{self, BufRead as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::function::LogRecord;
use blixard_api::model::Name;
use tokio::task::spawn_blocking;

use super::history::LOG_BYTES_MAX;
use super::{Functions, lock};

/// Interval between saves. A restart loses the records since the last one.
const SAVE_INTERVAL: Duration = Duration::from_millis(250);

/// A function, the ID of the version, and a record. The ID tells it from a deleted function of the same name.
type Line = (Name, Name, LogRecord);

impl Functions {
    /// Loads the file, and then keeps appending to it. Never returns.
    pub async fn keep_logs(&self, path: &Path) {
        let source = path.to_owned();
        let lines = spawn_blocking(move || read(&source))
            .await
            .unwrap_or_default();
        for (name, id, record) in lines {
            if self.version_id(&name, &record) == Some(id) {
                lock(&self.history).keep(&name, record);
            }
        }
        // The first save rewrites the file, which drops a torn line and deleted functions.
        let (mut saved, mut appended) = (0, usize::MAX);
        loop {
            tokio::time::sleep(SAVE_INTERVAL).await;
            let sequence = lock(&self.history).sequence;
            if sequence == saved {
                continue;
            }
            let since = (appended <= LOG_BYTES_MAX).then_some(saved);
            appended = match self.save_logs(path, since).await {
                Ok(bytes) => since.map_or(0, |_| appended + bytes),
                Err(error) => {
                    tracing::debug!(%error, "cannot save the logs of functions");
                    usize::MAX
                }
            };
            saved = sequence;
        }
    }

    /// Appends the records after `since`, or else replaces the file. Returns the bytes written.
    async fn save_logs(&self, path: &Path, since: Option<u64>) -> io::Result<usize> {
        let records = lock(&self.history).since(since.unwrap_or(0));
        let lines = records
            .into_iter()
            .filter_map(|(name, it)| Some((name.clone(), self.version_id(&name, &it)?, it)));
        let (lines, path) = (Vec::from_iter(lines), path.to_owned());
        spawn_blocking(move || write(&path, &lines, since.is_some())).await?
    }

    /// A deploy logs its initialization before the version exists.
    fn version_id(&self, name: &Name, record: &LogRecord) -> Option<Name> {
        self.cluster.known().look(|state| {
            let published = state
                .function(name)
                .ok()
                .and_then(|it| it.version(record.version));
            let building = || {
                state
                    .functions
                    .builds
                    .iter()
                    .find(|it| it.1.0 == *name)
                    .map(|it| it.0)
            };
            published.map(|it| &it.id).or_else(building).cloned()
        })
    }
}

fn read(path: &Path) -> Vec<Line> {
    let lines = File::open(path)
        .into_iter()
        .flat_map(|it| io::BufReader::new(it).split(b'\n').map_while(Result::ok));
    lines
        .filter_map(|it| serde_json::from_slice(&it).ok())
        .collect()
}

fn write(path: &Path, lines: &[Line], appends: bool) -> io::Result<usize> {
    let mut text = Vec::new();
    for line in lines {
        serde_json::to_writer(&mut text, line)?;
        text.push(b'\n');
    }
    let target: PathBuf = if appends {
        path.to_owned()
    } else {
        path.with_extension("new")
    };
    File::options()
        .create(true)
        .write(true)
        .append(appends)
        .truncate(!appends)
        .mode(0o600)
        .open(&target)?
        .write_all(&text)?;
    fs::rename(target, path).map(|()| text.len())
}
