//! Commands that come at the same time are one entry of the log: each entry costs a flush of the disk on every node, however much is in
//! it. One that comes alone waits for nobody.

use std::sync::Arc;
use std::time::Duration;

use blixard_api::model::NodeId;
use openraft::Raft;
use openraft::error::{ClientWriteError, RaftError};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::Types;
use crate::state::{Outcome, Request};

/// Commands of one entry.
const BATCH_MAX: usize = 256;
/// Commands that wait for the next entry; who asks further ones waits to ask.
const QUEUE_MAX: usize = 4096;
/// Entries on their way. While one is written, the next one fills.
const ENTRIES_MAX: usize = 2;

/// An entry that is not written by then may never be: its leader has become another, and got a snapshot in its place.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(20);

/// What one entry holds. The first logs had one command in each.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "Written")]
pub(crate) struct Batch(pub(super) Vec<Request>);

#[derive(Deserialize)]
#[serde(untagged)]
enum Written {
    Many(Vec<Request>),
    One(Box<Request>),
}

impl From<Written> for Batch {
    fn from(written: Written) -> Self {
        match written {
            Written::Many(requests) => Self(requests),
            Written::One(request) => Self(vec![*request]),
        }
    }
}

pub(super) type Refusal = RaftError<NodeId, ClientWriteError<NodeId, openraft::BasicNode>>;
type Answer = oneshot::Sender<Result<Outcome, Refusal>>;

/// The way into the log.
#[derive(Clone)]
pub(super) struct Batches(mpsc::Sender<(Request, Answer)>);

impl Batches {
    /// Writes for as long as somebody has a clone of it.
    pub(super) fn new(raft: Raft<Types>) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(write(raft, waiting));
        Self(queue)
    }

    /// What came of a command. None: nobody knows, as Raft has ended.
    pub(super) async fn write(&self, request: Request) -> Option<Result<Outcome, Refusal>> {
        let (answer, answered) = oneshot::channel();
        self.0.send((request, answer)).await.ok()?;
        answered.await.ok()
    }
}

async fn write(raft: Raft<Types>, mut waiting: mpsc::Receiver<(Request, Answer)>) {
    let room = Arc::new(Semaphore::new(ENTRIES_MAX));
    loop {
        let place = Arc::clone(&room).acquire_owned().await;
        let mut batch = Vec::new();
        if waiting.recv_many(&mut batch, BATCH_MAX).await == 0 {
            return;
        }
        let raft = raft.clone();
        tokio::spawn(async move {
            let (requests, answers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let written = raft.client_write(Batch(requests));
            let written = tokio::time::timeout(WRITE_WAIT_MAX, Box::pin(written)).await;
            drop(place);
            // Who has gone needs no answer.
            match written {
                // They hear that nobody knows.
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

    #[test]
    fn entries_of_one_command_are_read_still() {
        let one = r#"{"at_ms": 7, "command": {"wake": {"vm": "web"}}}"#;
        let read = |text: &str| serde_json::from_str::<Batch>(text).expect("an entry").0;
        assert_eq!(read(one), read(&format!("[{one}]")));
        let written = serde_json::to_string(&Batch(read(one))).expect("a document");
        assert_eq!(read(&written), read(one));
    }
}
