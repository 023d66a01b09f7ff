//! Encodes a reply as the `application/vnd.amazon.eventstream` of Lambda's streamed invoke.

use std::convert::Infallible;

use axum::body::Body;
use axum::response::IntoResponse;
use futures_util::{StreamExt as _, stream};
use serde_json::json;

use orchestrator_node::functions::Reply;

/// A header's value is a string.
const STRING: u8 = 7;

pub(super) fn response(Reply { head, body }: Reply, wants_log: bool) -> impl IntoResponse {
    let end = json!({"ErrorCode": head.error, "LogResult": wants_log.then_some(head.log_tail)});
    let messages = stream::unfold(Some((body.into_data_stream(), end)), async |state| {
        let (mut chunks, mut end) = state?;
        match chunks.next().await {
            Some(Ok(chunk)) => {
                return Some((
                    message("PayloadChunk", "application/octet-stream", &chunk),
                    Some((chunks, end)),
                ));
            }
            Some(Err(error)) => {
                (end["ErrorCode"], end["ErrorDetails"]) =
                    ("Runtime.StreamError".into(), error.to_string().into());
            }
            None => {}
        }
        Some((
            message(
                "InvokeComplete",
                "application/json",
                end.to_string().as_bytes(),
            ),
            None,
        ))
    });
    (
        [("content-type", "application/vnd.amazon.eventstream")],
        Body::from_stream(messages.map(Ok::<_, Infallible>)),
    )
}

/// Two lengths, their checksum, the headers, the payload, and a checksum of it all.
fn message(kind: &str, content_type: &str, payload: &[u8]) -> Vec<u8> {
    let mut headers = Vec::new();
    for (name, value) in [
        (":event-type", kind),
        (":content-type", content_type),
        (":message-type", "event"),
    ] {
        headers.extend(
            [
                big_endian(name.len(), 1),
                name.into(),
                vec![STRING],
                big_endian(value.len(), 2),
                value.into(),
            ]
            .concat(),
        );
    }
    let checked = |bytes: Vec<u8>| {
        let checksum =
            crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, &bytes).to_be_bytes();
        [&bytes, &checksum[4..]].concat()
    };
    let prelude = checked(
        [
            big_endian(16 + headers.len() + payload.len(), 4),
            big_endian(headers.len(), 4),
        ]
        .concat(),
    );
    checked([&prelude, &headers, payload].concat())
}

fn big_endian(number: usize, bytes: usize) -> Vec<u8> {
    (number as u64).to_be_bytes()[8 - bytes..].to_vec()
}
