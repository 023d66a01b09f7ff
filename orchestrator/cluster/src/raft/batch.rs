//! Batches concurrent commands into one log entry, because each entry costs a disk flush on every node. A lone command
//! is not delayed.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{ClientWriteError, RaftError};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::{Raft, Types};
use orchestrator_state::{AutomationChange, Change, Entry, Outcome, State};

/// Maximum commands per Raft entry.
const BATCH_MAX: usize = 256;
/// Queued commands; further callers block.
const QUEUE_MAX: usize = 4096;
/// Entries in flight. The next batch fills while an entry is written.
const ENTRIES_MAX: u32 = 2;

/// A write may never complete if the leader steps down and receives a snapshot in place of the entry.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(20);

/// The additional time allowed for work on a whole state.
pub(super) fn allowance(state: &State) -> Duration {
    Duration::from_millis(state.vms.len() as u64)
}

fn write_wait_max(entries: &[Entry]) -> Duration {
    entries
        .iter()
        .fold(WRITE_WAIT_MAX, |sum, it| match &it.command {
            Change::Automation(AutomationChange::Restore(state)) => sum + allowance(state),
            _ => sum,
        })
}

/// The commands of one entry. Older logs have a single command per entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "serde_json::Value")]
pub(crate) struct Batch(pub(super) Vec<Entry>);

/// For Raft's logs, which must not show the commands: they can contain secrets.
impl std::fmt::Display for Batch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} commands", self.0.len())
    }
}

/// Not an untagged enum, which cannot read maps with numbers as keys.
impl TryFrom<serde_json::Value> for Batch {
    type Error = serde_json::Error;

    fn try_from(written: serde_json::Value) -> Result<Self, Self::Error> {
        match written.is_array() {
            true => serde_json::from_value(written).map(Self),
            false => serde_json::from_value(written).map(|request| Self(vec![request])),
        }
    }
}

pub(super) type Refusal = RaftError<Types, ClientWriteError<Types>>;
type Answer = oneshot::Sender<Result<Outcome, Refusal>>;

/// The queue of commands to append.
#[derive(Clone)]
pub(super) struct Batches {
    queue: mpsc::Sender<(Entry, Answer)>,
    /// Each entry in flight holds a permit.
    room: Arc<Semaphore>,
}

impl Batches {
    /// Spawns the writer task, which runs until the last clone is dropped.
    pub(super) fn new(raft: Raft) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        let room = Arc::new(Semaphore::new(ENTRIES_MAX as usize));
        tokio::spawn(write(raft, waiting, Arc::clone(&room)));
        Self { queue, room }
    }

    /// Waits for the entries in flight, and holds later ones back until the permit is dropped.
    pub(super) async fn pause(&self) -> OwnedSemaphorePermit {
        let all = Arc::clone(&self.room).acquire_many_owned(ENTRIES_MAX).await;
        all.expect("nobody closes it")
    }

    /// Returns the command's outcome, or `None` if it is unknown because Raft stopped or the write timed out.
    pub(super) async fn write(&self, request: Entry) -> Option<Result<Outcome, Refusal>> {
        let (answer, answered) = oneshot::channel();
        self.queue.send((request, answer)).await.ok()?;
        answered.await.ok()
    }
}

async fn write(raft: Raft, mut waiting: mpsc::Receiver<(Entry, Answer)>, room: Arc<Semaphore>) {
    while let Some(first) = waiting.recv().await {
        let place = Arc::clone(&room).acquire_owned().await;
        let mut batch = vec![first];
        batch.extend(std::iter::from_fn(|| waiting.try_recv().ok()).take(BATCH_MAX - 1));
        let raft = raft.clone();
        tokio::spawn(async move {
            let (requests, answers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let wait_max = write_wait_max(&requests);
            let written = raft.client_write(Batch(requests));
            let written = tokio::time::timeout(wait_max, Box::pin(written)).await;
            drop(place);
            // A failed send only means that the caller is gone.
            match written {
                // Dropping the senders reports an unknown outcome.
                Err(_late) => {}
                Ok(Ok(written)) => {
                    for (answer, outcome) in answers.into_iter().zip(written.data) {
                        answer.send(Ok(outcome)).ok();
                    }
                }
                Ok(Err(error)) => {
                    for answer in answers {
                        answer.send(Err(error.clone())).ok();
                    }
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orchestrator_state::Command;

    fn golden(file: &str) -> String {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../state/src/wire/golden");
        std::fs::read_to_string(format!("{directory}/{file}")).unwrap()
    }

    #[test]
    fn a_restore_may_take_longer_than_other_writes() {
        let entry = |change| {
            [Entry {
                id: None,
                at_ms: 0,
                command: Command::Operations(change).into(),
            }]
        };
        let state = serde_json::from_str(&golden("11.json")).unwrap();
        assert!(write_wait_max(&entry(AutomationChange::Restore(state))) > WRITE_WAIT_MAX);
        assert_eq!(
            write_wait_max(&entry(AutomationChange::Fence)),
            WRITE_WAIT_MAX
        );
    }

    #[test]
    fn every_golden_command_can_be_read_back_from_an_entry() {
        for schema in 1..=orchestrator_state::SCHEMA {
            for line in golden(&format!("{schema}.jsonl")).lines() {
                let requests: Vec<Entry> = vec![serde_json::from_str(line).unwrap()];
                let entry = serde_json::to_string(&Batch(requests.clone())).unwrap();
                assert_eq!(
                    serde_json::from_str::<Batch>(&entry).expect(line).0,
                    requests
                );
            }
        }
    }

    #[test]
    fn entries_of_one_command_are_read_still() {
        let one = r#"{"at_ms": 7, "command": {"wake": {"vm": "web"}}}"#;
        let read = |text: &str| serde_json::from_str::<Batch>(text).expect("an entry").0;
        assert_eq!(read(one), read(&format!("[{one}]")));
        let written = serde_json::to_string(&Batch(read(one))).expect("a document");
        assert_eq!(read(&written), read(one));
    }
}
