//! Validates a request, calls the device and builds the reply. Validation and encoding are pure.

use std::rc::Rc;

use bytes::Bytes;

use super::handshake::Features;
use super::wire::{
    self, CHUNK_HEADER_BYTES, ChunkHeader, Errno, RequestHeader, allocation, chunk, command,
    dirty_bitmap, flag,
};
use crate::decoder::Request;
use crate::device::{Access, BlockDevice, Fua, IoError, Run, RunKind};

/// Extents per `BLOCK_STATUS` reply. The client requests the rest separately.
pub(crate) const STATUS_RUNS_MAX: usize = 2048;
/// Largest BLOCK_STATUS reply body: the context ID, plus the length and flags of each run.
pub(crate) const STATUS_BYTES_MAX: u64 = 4 + 8 * STATUS_RUNS_MAX as u64;

const HEAD_BYTES_MAX: usize = CHUNK_HEADER_BYTES + 8;

/// An encoded reply: a header, and a body that is not copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    head: [u8; HEAD_BYTES_MAX],
    head_bytes: usize,
    pub(crate) body: Bytes,
}

impl Reply {
    pub(crate) fn head(&self) -> &[u8] {
        &self.head[..self.head_bytes]
    }

    fn new(head: &[u8], body: Bytes) -> Self {
        let mut reply = Self {
            head: [0; HEAD_BYTES_MAX],
            head_bytes: head.len(),
            body,
        };
        reply.head[..head.len()].copy_from_slice(head);
        reply
    }
}

/// A validated request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Read { at: u64, len: u64 },
    Write { at: u64, data: Bytes, fua: Fua },
    Zero { at: u64, len: u64, fua: Fua },
    Flush,
    Prefetch { at: u64, len: u64 },
    Status { at: u64, len: u64, runs_max: usize },
    Nothing,
}

/// The result of a successful operation.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Answer {
    Done,
    Data(Bytes),
    /// The ID and the extents of each selected context.
    Status(Vec<(u32, Vec<Run>)>),
}

/// Executes one request to completion, even if the client has disconnected. Returns `None` if the server exits first,
/// which a VM must not see as a disk error.
pub(crate) async fn answer<D: BlockDevice>(
    device: Rc<D>,
    features: Features,
    request: Request,
) -> Option<Reply> {
    let header = request.header;
    let outcome = match judge(request, features, device.size_bytes(), device.access()) {
        Ok(operation) => match perform(&*device, features, operation).await {
            Ok(answer) => Ok(answer),
            Err(why) => Err((errno(why)?, why.to_string())),
        },
        Err(refusal) => Err((refusal.errno, refusal.text.to_owned())),
    };
    Some(match outcome {
        Ok(answer) if features.structured => structured_reply(&header, answer),
        Ok(answer) => simple_reply(&header, answer),
        Err((errno, text)) if features.structured => structured_error(&header, errno, &text),
        Err((errno, _)) => Reply::new(
            &wire::simple_reply(header.cookie, errno.number()),
            Bytes::new(),
        ),
    })
}

/// Why a request failed validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    errno: Errno,
    text: &'static str,
}

const fn invalid(text: &'static str) -> Refusal {
    let errno = Errno::Invalid;
    Refusal { errno, text }
}

pub(crate) fn judge(
    request: Request,
    features: Features,
    size_bytes: u64,
    access: Access,
) -> Result<Operation, Refusal> {
    let header = request.header;
    check_flags(&header, features)?;
    let (at, len) = (header.offset, u64::from(header.length));
    let fua = if header.flags & flag::FUA == 0 {
        Fua::No
    } else {
        Fua::Yes
    };
    if header.command == command::FLUSH {
        return if (at, len) == (0, 0) {
            Ok(Operation::Flush)
        } else {
            Err(invalid("a flush must have zero offset and length"))
        };
    }
    check_place(&header, size_bytes, access)?;
    if header.command == command::BLOCK_STATUS {
        return judge_status(&header, features);
    }
    if len == 0 {
        return Ok(match header.command {
            command::READ => Operation::Read { at, len },
            _ => Operation::Nothing,
        });
    }
    let data = request.payload;
    Ok(match header.command {
        command::READ => Operation::Read { at, len },
        command::WRITE => Operation::Write { at, data, fua },
        command::CACHE => Operation::Prefetch { at, len },
        // TRIM and WRITE_ZEROES both zero the range in O(1), so FAST_ZERO always holds and NO_HOLE is ignored.
        _ => Operation::Zero { at, len, fua },
    })
}

/// The protocol allows FUA on every command. Other flags are allowed only where they apply.
fn check_flags(header: &RequestHeader, features: Features) -> Result<(), Refusal> {
    let known = match header.command {
        command::READ if features.structured => flag::DF,
        command::READ | command::WRITE | command::FLUSH | command::TRIM | command::CACHE => 0,
        command::WRITE_ZEROES => flag::NO_HOLE | flag::FAST_ZERO,
        command::BLOCK_STATUS => flag::REQ_ONE,
        _ => return Err(invalid("unknown command")),
    };
    if header.flags & !(known | flag::FUA) != 0 {
        return Err(invalid("unknown flag for this command"));
    }
    Ok(())
}

fn check_place(header: &RequestHeader, size_bytes: u64, access: Access) -> Result<(), Refusal> {
    let (at, len) = (header.offset, u64::from(header.length));
    let changes = matches!(
        header.command,
        command::WRITE | command::TRIM | command::WRITE_ZEROES
    );
    if changes && access == Access::ReadOnly {
        let errno = Errno::NotPermitted;
        let text = "the export is read-only";
        return Err(Refusal { errno, text });
    }
    let has_payload = matches!(header.command, command::READ | command::WRITE);
    if has_payload && header.length > wire::REQUEST_BYTES_MAX {
        return Err(invalid("longer than 32 MiB"));
    }
    if at.checked_add(len).is_none_or(|end| end > size_bytes) {
        let text = "beyond the end of the export";
        return Err(if changes && header.command != command::TRIM {
            let errno = Errno::NoSpace;
            Refusal { errno, text }
        } else {
            invalid(text)
        });
    }
    let block = u64::from(wire::BLOCK_BYTES_MIN);
    let is_aligned = at.is_multiple_of(block) && len.is_multiple_of(block);
    // Unaligned reads are widened instead: that is free, and clients that negotiate no block size send them.
    if !is_aligned && header.command != command::READ {
        return Err(invalid("not a multiple of 512 bytes"));
    }
    Ok(())
}

fn judge_status(header: &RequestHeader, features: Features) -> Result<Operation, Refusal> {
    if !features.allocation && !features.dirty_bitmap {
        return Err(invalid("no metadata context was negotiated"));
    }
    if header.length == 0 {
        return Err(invalid("zero-length block status"));
    }
    let runs_max = if header.flags & flag::REQ_ONE == 0 {
        STATUS_RUNS_MAX
    } else {
        1
    };
    Ok(Operation::Status {
        at: header.offset,
        len: u64::from(header.length),
        runs_max,
    })
}

async fn perform<D: BlockDevice>(
    device: &D,
    features: Features,
    operation: Operation,
) -> Result<Answer, IoError> {
    match operation {
        Operation::Read { len: 0, .. } => Ok(Answer::Data(Bytes::new())),
        Operation::Read { at, len } => read(device, at, len).await.map(Answer::Data),
        Operation::Write { at, data, fua } => done(device.write(at, data, fua).await),
        Operation::Zero { at, len, fua } => done(device.zero(at, len, fua).await),
        Operation::Flush => done(device.flush().await),
        // Box these rare futures so that they do not enlarge every request's future.
        Operation::Prefetch { at, len } => done(Box::pin(device.prefetch(at, len)).await),
        Operation::Status { at, len, runs_max } => {
            Box::pin(status(device, features, (at, len), runs_max)).await
        }
        Operation::Nothing => Ok(Answer::Done),
    }
}

async fn status<D: BlockDevice>(
    device: &D,
    features: Features,
    (at, len): (u64, u64),
    runs_max: usize,
) -> Result<Answer, IoError> {
    // Two contexts share the memory that is reserved for one reply.
    let runs_max = match features.allocation && features.dirty_bitmap {
        true => runs_max.min(STATUS_RUNS_MAX / 4),
        false => runs_max,
    };
    let mut contexts = Vec::new();
    if features.allocation {
        let runs = device.status(at, len, runs_max).await?;
        contexts.push((allocation::CONTEXT_ID, whole_runs(runs, len, runs_max)));
    }
    if features.dirty_bitmap {
        let runs = device.changes(at, len, runs_max).await?;
        contexts.push((dirty_bitmap::CONTEXT_ID, whole_runs(runs, len, runs_max)));
    }
    Ok(Answer::Status(contexts))
}

fn done(outcome: Result<(), IoError>) -> Result<Answer, IoError> {
    outcome.map(|()| Answer::Done)
}

/// Reads the enclosing aligned blocks and returns the requested slice.
async fn read<D: BlockDevice>(device: &D, at: u64, len: u64) -> Result<Bytes, IoError> {
    let block = u64::from(wire::BLOCK_BYTES_MIN);
    let start = at - at % block;
    let end = (at + len).next_multiple_of(block).min(device.size_bytes());
    let bytes = device.read(start, end - start).await?;
    let skip = usize::try_from(at - start).expect("less than a block");
    let len = usize::try_from(len).expect("bounded by REQUEST_BYTES_MAX");
    assert!(bytes.len() >= skip + len, "the device read less than asked");
    Ok(bytes.slice(skip..skip + len))
}

/// Merges adjacent runs of one kind and clips them to the request. The protocol forbids empty runs and, with REQ_ONE,
/// runs beyond the request. Without any run, reports data, which is always safe.
fn whole_runs(runs: Vec<Run>, len: u64, runs_max: usize) -> Vec<Run> {
    let mut whole: Vec<Run> = Vec::new();
    let mut left = len;
    for run in runs {
        let run = Run {
            len: run.len.min(left),
            ..run
        };
        left -= run.len;
        match whole.last_mut() {
            _ if run.len == 0 => {}
            Some(last) if last.kind == run.kind => last.len += run.len,
            _ => whole.push(run),
        }
    }
    whole.truncate(runs_max);
    if whole.is_empty() {
        let kind = RunKind::Data;
        whole.push(Run { len, kind });
    }
    whole
}

fn errno(why: IoError) -> Option<Errno> {
    match why {
        IoError::ReadOnly => Some(Errno::NotPermitted),
        IoError::NoSpace => Some(Errno::NoSpace),
        IoError::Shutdown => Some(Errno::Shutdown),
        IoError::Stopped => None,
        IoError::Io => Some(Errno::Io),
    }
}

fn simple_reply(header: &RequestHeader, answer: Answer) -> Reply {
    let body = match answer {
        Answer::Data(data) => data,
        Answer::Done => Bytes::new(),
        // `judge_status` requires a metadata context, which requires structured replies.
        Answer::Status(_) => unreachable!("block status without structured replies"),
    };
    Reply::new(&wire::simple_reply(header.cookie, 0), body)
}

/// A read has one chunk, so DF is always honoured.
fn structured_reply(header: &RequestHeader, answer: Answer) -> Reply {
    match answer {
        Answer::Data(data) if !data.is_empty() => {
            let length = u32::try_from(data.len() + 8).expect("bounded by REQUEST_BYTES_MAX");
            let mut head = [0; HEAD_BYTES_MAX];
            head[..CHUNK_HEADER_BYTES].copy_from_slice(&last_chunk(
                header,
                chunk::OFFSET_DATA,
                length,
            ));
            head[CHUNK_HEADER_BYTES..].copy_from_slice(&header.offset.to_be_bytes());
            Reply::new(&head, data)
        }
        // The protocol forbids empty data chunks.
        Answer::Data(_) => Reply::new(&last_chunk(header, chunk::NONE, 0), Bytes::new()),
        // A simple reply is allowed except for reads. libnbd reads it with one system call, and a chunk with two.
        Answer::Done => simple_reply(header, answer),
        Answer::Status(contexts) => status_reply(header, &contexts),
    }
}

/// One chunk for each context.
fn status_reply(header: &RequestHeader, contexts: &[(u32, Vec<Run>)]) -> Reply {
    let mut bytes = Vec::new();
    for (number, (id, runs)) in contexts.iter().enumerate() {
        let chunk = ChunkHeader {
            flags: if number + 1 == contexts.len() {
                chunk::DONE
            } else {
                0
            },
            kind: chunk::BLOCK_STATUS,
            cookie: header.cookie,
            length: u32::try_from(4 + 8 * runs.len()).expect("a bounded number of runs"),
        };
        bytes.extend_from_slice(&chunk.encode());
        bytes.extend_from_slice(&id.to_be_bytes());
        for run in runs {
            let length = u32::try_from(run.len).expect("cut to the request, which is a u32");
            let flags = match (*id, run.kind) {
                (dirty_bitmap::CONTEXT_ID, RunKind::Data) => dirty_bitmap::DIRTY,
                (allocation::CONTEXT_ID, RunKind::Hole) => allocation::HOLE | allocation::ZERO,
                _ => 0,
            };
            bytes.extend_from_slice(&length.to_be_bytes());
            bytes.extend_from_slice(&flags.to_be_bytes());
        }
    }
    let body = bytes.split_off(CHUNK_HEADER_BYTES);
    Reply::new(&bytes, body.into())
}

fn structured_error(header: &RequestHeader, errno: Errno, text: &str) -> Reply {
    let text = wire::clip(text);
    let length = u16::try_from(text.len()).expect("clipped to 4096");
    let mut body = errno.number().to_be_bytes().to_vec();
    body.extend_from_slice(&length.to_be_bytes());
    body.extend_from_slice(text.as_bytes());
    with_body(header, chunk::ERROR, body)
}

fn with_body(header: &RequestHeader, kind: u16, body: Vec<u8>) -> Reply {
    let length = u32::try_from(body.len()).expect("a bounded number of runs, or a clipped text");
    Reply::new(&last_chunk(header, kind, length), body.into())
}

fn last_chunk(header: &RequestHeader, kind: u16, length: u32) -> [u8; CHUNK_HEADER_BYTES] {
    let chunk = ChunkHeader {
        flags: chunk::DONE,
        kind,
        cookie: header.cookie,
        length,
    };
    chunk.encode()
}

#[cfg(test)]
mod tests;
