//! The format of a journal, and the queries on it. Pure.
//!
//! A journal is a [`Header`] of JSON, padded with spaces, and a body of records. A record is the line
//! `TIME_MS GENERATION LENGTH`, followed by that many bytes of the console.

use blixard_api::logs::{Log, LogLine, LogQuery};
use blixard_api::model::Name;
use serde::{Deserialize, Serialize};

pub(super) const HEADER_BYTES: usize = 1024;
/// A full body drops its older half.
pub(super) const BODY_BYTES_MAX: u64 = 2 << 20;
/// On one node. The journal with the oldest output makes room for a new one.
pub(super) const JOURNALS_MAX: usize = 4096;
/// The journals that one query reads on one node, newest first.
const READ_JOURNALS_MAX: usize = 64;
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// What a line adds to a response besides its text.
const LINE_OVERHEAD_BYTES: usize = 16;
/// A line without a line break counts as complete after this long.
const PARTIAL_LINE_MS: u64 = 2000;

/// A VM's key and creation time.
pub(super) type Id = (Name, u64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) id: Id,
    pub(super) deployment: Option<Name>,
    /// The instance whose console was read last, and how far.
    pub(super) generation: u64,
    pub(super) offset: u64,
    /// Of the body. Anything after it is from an interrupted write.
    pub(super) len: u64,
    /// Changes whenever the body does other than by an append.
    pub(super) epoch: u64,
    pub(super) last_ms: u64,
    /// When its replica was found to be deleted.
    pub(super) ended_ms: Option<u64>,
}

/// The creation time keeps a name that was used again, perhaps by another tenant, from showing the earlier logs.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    Vm(Name, u64),
    Deployment(Name, u64),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Selection {
    pub subject: Subject,
    pub query: LogQuery,
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(self).expect("a header is JSON");
        bytes.resize(HEADER_BYTES, b' ');
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes)
            .ok()
            .filter(|it: &Self| it.len <= BODY_BYTES_MAX)
    }
}

pub(super) fn encode(at_ms: u64, generation: u64, output: &[u8]) -> Vec<u8> {
    [
        format!("{at_ms} {generation} {}\n", output.len()).as_bytes(),
        output,
    ]
    .concat()
}

/// Takes the first record off `body`. `None` at the end, or at damage.
fn next<'a>(body: &mut &'a [u8]) -> Option<(u64, u64, &'a [u8])> {
    let end = body.iter().take(64).position(|it| *it == b'\n')?;
    let mut fields = str::from_utf8(&body[..end]).ok()?.split(' ');
    let mut number = || fields.next()?.parse::<u64>().ok();
    let (at_ms, generation, len) = (number()?, number()?, number()?);
    let (output, rest) = body[end + 1..].split_at_checked(len.try_into().ok()?)?;
    *body = rest;
    Some((at_ms, generation, output))
}

/// The last records that fit in `bytes_max`.
pub(super) fn newest(mut body: &[u8], bytes_max: u64) -> &[u8] {
    while body.len() as u64 > bytes_max {
        if next(&mut body).is_none() {
            return &[];
        }
    }
    body
}

fn lines(vm: &Name, mut body: &[u8]) -> Vec<LogLine> {
    let mut lines: Vec<(u64, u64, Vec<u8>)> = Vec::new();
    while let Some((at_ms, generation, output)) = next(&mut body) {
        for part in output.split_inclusive(|it| *it == b'\n') {
            let start = lines.pop_if(|it| it.1 == generation && !it.2.ends_with(b"\n"));
            let mut text = start.map(|it| it.2).unwrap_or_default();
            text.extend(part);
            lines.push((at_ms, generation, text));
        }
    }
    let line = |(at_ms, generation, text): (u64, u64, Vec<u8>)| {
        LogLine::new(
            vm.clone(),
            generation,
            at_ms,
            String::from_utf8_lossy(&text).into_owned(),
        )
    };
    lines.into_iter().map(line).collect()
}

impl Selection {
    /// Queries one node's journals. `body` reads the one at a location.
    pub(super) fn read<'a, L>(
        &self,
        journals: impl Iterator<Item = (L, &'a Header)>,
        mut body: impl FnMut(L, &Header) -> std::io::Result<Vec<u8>>,
        now_ms: u64,
    ) -> Log {
        let since_ms = self.query.since_ms.unwrap_or(0);
        let mut found =
            Vec::from_iter(journals.filter(|it| self.includes(it.1) && it.1.last_ms >= since_ms));
        found.sort_by_key(|it| std::cmp::Reverse(it.1.last_ms));
        let mut log = Log::default();
        if found.len() > READ_JOURNALS_MAX {
            log.warnings.push(format!("a node has the logs of {} replicas, and only the newest {READ_JOURNALS_MAX} are shown", found.len()));
        }
        for (location, header) in found.into_iter().take(READ_JOURNALS_MAX) {
            let mut part = Log::default();
            match body(location, header) {
                Ok(body) => part.lines = lines(&header.id.0, &body),
                Err(error) => part.warnings.push(format!(
                    "cannot read the log of `{}`: {error}",
                    header.id.0.local()
                )),
            }
            part.lines.pop_if(|it| {
                self.query.tail.is_some()
                    && !it.text.ends_with('\n')
                    && now_ms < it.at_ms + PARTIAL_LINE_MS
            });
            part.lines.retain(|it| it.at_ms >= since_ms);
            self.merge(&mut log, part);
        }
        log
    }

    fn includes(&self, header: &Header) -> bool {
        match &self.subject {
            Subject::Vm(name, created_ms) => (name, created_ms) == (&header.id.0, &header.id.1),
            Subject::Deployment(name, created_ms) => {
                header.deployment.as_ref() == Some(name) && header.id.1 >= *created_ms
            }
        }
    }

    /// One VM's lines are ordered by generation, so that the clocks of its nodes do not matter.
    pub fn merge(&self, log: &mut Log, more: Log) {
        log.lines.extend(more.lines);
        log.warnings.extend(more.warnings);
        match self.subject {
            Subject::Vm(..) => log.lines.sort_by_key(|it| (it.generation, it.at_ms)),
            Subject::Deployment(..) => log.lines.sort_by_key(|it| it.at_ms),
        }
        let mut bytes = 0;
        let newest = log
            .lines
            .iter()
            .rev()
            .take(self.query.tail.unwrap_or(usize::MAX));
        let kept = newest.take_while(|it| {
            bytes += it.text.len() + LINE_OVERHEAD_BYTES;
            bytes <= RESPONSE_BYTES_MAX
        });
        let dropped = log.lines.len() - kept.count();
        log.lines.drain(..dropped);
    }
}
