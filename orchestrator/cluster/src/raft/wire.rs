//! The encoding of Raft's RPCs. It is the same in every release, because a cluster is upgraded one node at a time.

use std::io;

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::log::encode;
use super::{LogId, Types, Vote};

pub(super) const APPEND: &str = "append";
pub(super) const VOTE: &str = "vote";
pub(super) const SNAPSHOT: &str = "snapshot";

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AppendResponse {
    Success,
    /// The follower has accepted the entries up to this one.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    /// `last` is the request's last log ID.
    pub(super) fn new(result: AppendResult<Types>, last: Option<LogId>) -> Self {
        match result {
            Ok(accepted) if accepted == last => Self::Success,
            Ok(accepted) => Self::PartialSuccess(accepted),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// What this means as the response to `request`.
    pub(super) fn to(
        self,
        request: &AppendEntriesRequest<Types>,
    ) -> io::Result<AppendResult<Types>> {
        Ok(match self {
            Self::Success => Ok(request.last_log_id()),
            Self::PartialSuccess(accepted) => Ok(accepted),
            Self::Conflict => {
                let impossible = || io::Error::other("a conflict before the first entry");
                let log_id = request.prev_log_id.ok_or_else(impossible)?;
                Err(AppendError::Conflict { log_id, hint: None })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// Decodes a response. The form of a peer's error depends on its release, so it is only shown.
pub(super) fn response<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let outcome: Result<T, serde_json::Value> = serde_json::from_slice(bytes)?;
    outcome.map_err(|error| io::Error::other(format!("the peer's Raft has stopped: {error}")))
}

/// Encodes one line of JSON followed by raw bytes.
pub(super) fn pack(head: &impl Serialize, bytes: &[u8]) -> Vec<u8> {
    let mut packed = encode(head);
    packed.push(b'\n');
    packed.extend_from_slice(bytes);
    packed
}

pub(super) fn unpack<T: DeserializeOwned>(packed: &[u8]) -> Result<(T, &[u8]), serde_json::Error> {
    let end = packed.iter().position(|it| *it == b'\n');
    let (head, bytes) = packed.split_at(end.unwrap_or(packed.len()));
    Ok((
        serde_json::from_slice(head)?,
        bytes.get(1..).unwrap_or_default(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::raft::{SnapshotResponse, VoteRequest, VoteResponse};
    use serde_json::{Value, json};

    use crate::raft::SnapshotMeta;

    fn vote() -> Value {
        json!({"leader_id": {"term": 3, "node_id": 7}, "committed": true})
    }

    fn log_id(index: u64) -> Value {
        json!({"leader_id": vote()["leader_id"], "index": index})
    }

    fn append() -> Value {
        let entries = json!([{"log_id": log_id(5), "payload": "Blank"}, {"log_id": log_id(6), "payload": {"Normal": []}}]);
        json!({"vote": vote(), "prev_log_id": log_id(4), "entries": entries, "leader_commit": log_id(4)})
    }

    /// Earlier releases ignore fields that they do not know.
    fn assert_unchanged<T: Serialize + DeserializeOwned>(released: &Value) {
        let decoded: T = serde_json::from_value(released.clone()).unwrap();
        let encoded = json!(decoded);
        for (field, value) in released.as_object().unwrap() {
            assert_eq!(encoded.get(field), Some(value), "{field}");
        }
    }

    #[test]
    fn messages_keep_their_released_form() {
        assert_unchanged::<AppendEntriesRequest<Types>>(&append());
        assert_unchanged::<VoteRequest<Types>>(&json!({"vote": vote(), "last_log_id": log_id(4)}));
        assert_unchanged::<VoteResponse<Types>>(
            &json!({"vote": vote(), "vote_granted": true, "last_log_id": null}),
        );
        assert_unchanged::<SnapshotResponse<Types>>(&json!({"vote": vote()}));
        let membership = json!({"configs": [[7]], "nodes": {"7": {"addr": "a:1"}}});
        let membership = json!({"log_id": log_id(1), "membership": membership});
        assert_unchanged::<SnapshotMeta>(
            &json!({"last_log_id": log_id(4), "last_membership": membership, "snapshot_id": ""}),
        );
    }

    #[test]
    fn append_responses_keep_their_released_form_and_meaning() {
        let request: AppendEntriesRequest<Types> = serde_json::from_value(append()).unwrap();
        let conflict = AppendError::Conflict {
            log_id: request.prev_log_id.unwrap(),
            hint: None,
        };
        for (released, meaning) in [
            (json!("Success"), Ok(Some(request.entries[1].log_id))),
            (
                json!({"PartialSuccess": log_id(5)}),
                Ok(Some(request.entries[0].log_id)),
            ),
            (json!("Conflict"), Err(conflict)),
            (
                json!({"HigherVote": vote()}),
                Err(AppendError::HigherVote(request.vote)),
            ),
        ] {
            let decoded: AppendResponse = response(&encode(&json!({"Ok": released}))).unwrap();
            assert_eq!(decoded.to(&request).unwrap(), meaning);
            assert_eq!(
                json!(AppendResponse::new(meaning, request.last_log_id())),
                released
            );
        }
        let stopped = response::<AppendResponse>(br#"{"Err": {"Fatal": "Stopped"}}"#);
        assert!(stopped.unwrap_err().to_string().contains("Stopped"));
    }
}
