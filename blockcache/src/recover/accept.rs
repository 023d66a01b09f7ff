//! Which chunks and batches count, one chunk after the other; then their records, in order.

use world::World;

use super::backlog::Writers;
use super::moved::Moved;
use super::{Known, Moments, Outcome, Place, Plan};
use crate::cache::{Reader, recovered};
use crate::format::chunk::{Batch, ChunkHeader, FooterBuilder};
use crate::format::record::{Record, VolumeState};
use crate::index::VolumeIndex;
use crate::log::{ChunkNo, Log, Volume};
use crate::{CacheError, Id, Seq};

/// A chunk that counts.
struct Accepted {
    no: ChunkNo,
    header: ChunkHeader,
    /// Of a chunk without a footer, what the scan found; the others are read again.
    scanned: Option<Vec<Batch>>,
    /// How many there were when the log was judged.
    batches: usize,
}

/// What was accepted so far.
pub(super) struct Accepting<'a> {
    plan: &'a Plan,
    accepted: Vec<Accepted>,
    outcome: Outcome,
    pub(super) tail: Tail,
    moved: Moved,
    writers: Writers,
    /// The ordinal of the last chunk that was offered.
    before: u64,
    /// The last chunk right before whose batches some are lost.
    pub(super) headless: Option<u64>,
}

/// What lies before a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Before {
    Chunk,
    /// A chunk that is lost takes its batches with it: what follows is no torn tail.
    Gap,
}

impl<'a> Accepting<'a> {
    pub(super) fn new(plan: &'a Plan, known: Known) -> Self {
        let tail = Tail {
            durable: known.answered_lsn,
            before_all: plan.writes.first().map_or(0, |(_, it)| it.accepted_lsn),
            ..Tail::default()
        };
        Self {
            plan,
            accepted: Vec::new(),
            outcome: Outcome::default(),
            tail,
            moved: Moved::default(),
            writers: Writers::default(),
            before: plan.live_from.saturating_sub(1),
            headless: None,
        }
    }

    pub(super) fn last_ordinal(&self) -> u64 {
        self.accepted.last().map_or(0, |chunk| chunk.header.ordinal)
    }

    /// The next write chunk of the plan with the last batch that may count in it, and what its footer says.
    pub(super) async fn offer<W: World>(
        &mut self,
        log: &mut Log,
        reader: &Reader<'_, W>,
        (no, header, end): (ChunkNo, ChunkHeader, u64),
        footer: Option<Vec<Batch>>,
    ) -> Result<(), CacheError> {
        let accepted_lsn = self.outcome.accepted_lsn.max(header.accepted_lsn);
        self.outcome.accepted_lsn = accepted_lsn;
        self.tail.durable = self.tail.durable.max(header.accepted_lsn);
        let mut before = if header.ordinal > self.before + 1 {
            Before::Gap
        } else {
            Before::Chunk
        };
        self.before = header.ordinal;
        let footer = footer.filter(|batches| batches.last().is_none_or(|it| it.lsn <= end));
        let (batches, footer) = match footer {
            // Written only after its records, and all before them, were durable.
            Some(batches) => {
                let last = batches.last().map_or(0, |batch| batch.lsn);
                self.tail.durable = self.tail.durable.max(last);
                (batches, None)
            }
            None => {
                let expected = self.tail.expected.filter(|_lsn| before == Before::Chunk);
                // A run went on behind what its start accepted, also if some of that is gone by now.
                let expected = expected.map(|lsn| lsn.max(header.accepted_lsn + 1));
                let scanned = reader.scan(no, header.life, expected, end).await?;
                self.tail.durable = self.tail.durable.max(scanned.durable_lsn);
                if scanned.is_headless {
                    // As if the chunk were two, of which the first is lost.
                    self.headless = Some(header.ordinal);
                    before = Before::Gap;
                }
                (scanned.batches, Some(scanned.footer))
            }
        };
        self.tail.follows_blank |= footer.is_some() && batches.is_empty();
        if before == Before::Chunk && self.tail.jumps(&batches) {
            // Its footer or its header tells that those before were durable. Were this the end of the log, each start would
            // drop what was written behind the hole since, for as long as the hole is in the log.
            self.headless = Some(header.ordinal);
            before = Before::Gap;
        }
        if !self.tail.accepts(&batches, before) {
            self.outcome.unused.push((no, header.ordinal));
            return Ok(());
        }
        self.keep_unused();
        let so_far = self.tail.expected.unwrap_or(1) - 1;
        self.outcome.accepted_lsn = self.outcome.accepted_lsn.max(so_far);
        learn_states(log, no, &batches);
        self.moved.learn(no, &batches);
        self.writers.learn(header.ordinal, &batches);
        self.accepted.push(Accepted {
            no,
            header,
            batches: batches.len(),
            scanned: footer.is_some().then_some(batches),
        });
        let unsealed = footer.map(|footer| (no, footer));
        self.outcome.unsealed.extend(unsealed);
        Ok(())
    }

    /// Empty ones that something follows stay in the order, as sealed chunks without records.
    fn keep_unused(&mut self) {
        for (empty, ordinal) in std::mem::take(&mut self.outcome.unused) {
            let mut writes = self.plan.writes.iter();
            let kept = writes.find(|(_, header)| header.ordinal == ordinal);
            let (_, header) = *kept.expect("it came from the plan");
            self.accepted.push(Accepted {
                no: empty,
                header,
                batches: 0,
                scanned: Some(Vec::new()),
            });
            let footer = FooterBuilder::default();
            self.outcome.unsealed.push((empty, footer));
        }
    }

    /// Whether a client's writes are here, and no state of their volume. A sound log forgets a volume only behind its last write.
    pub(super) fn has_nameless(&self, log: &Log) -> bool {
        let mut clients = self.writers.clients();
        clients.any(|id| !log.volumes.contains_key(&id))
    }

    /// Volumes whose writes are here and of which nothing else is known: what was known went with a lost
    /// chunk. They are kept under their ids, damaged, until somebody accepts the loss.
    pub(super) fn adopt_nameless(&self, log: &mut Log) {
        for (id, epoch) in self.writers.epochs() {
            if log.volumes.contains_key(&id) {
                continue;
            }
            let state = VolumeState {
                id,
                name: id.to_string(),
                size_bytes: 0,
                epoch,
                nonce: Id::default(),
                published: Seq(0),
                last: Seq(0),
                valid_lsn: 0,
                attached: false,
                damaged: false,
                intents: Vec::new(),
                losses: Vec::new(),
                forks: Vec::new(),
                base: None,
            };
            let mut volume = Volume::new(state);
            volume.damage = Some("the volume's metadata is not readable".to_owned());
            log.volumes.insert(id, volume);
        }
    }

    /// Leaves the chunks before the first that has an unpublished record, or no footer, to the backlog.
    pub(super) fn put_off_published(&mut self, log: &mut Log) {
        let first = self.writers.first_unpublished(log);
        let may_wait = |chunk: &&Accepted| chunk.header.ordinal < first && chunk.scanned.is_none();
        let count = self.accepted.iter().take_while(may_wait).count();
        for chunk in self.accepted.drain(..count) {
            self.outcome.backlog.push(log, chunk.no, &chunk.header);
        }
        for volume in log.volumes.values_mut() {
            volume.index = VolumeIndex::awaiting_older();
        }
    }

    /// Puts the records of what was accepted and not put off into the log.
    pub(super) async fn install<W: World>(
        mut self,
        log: &mut Log,
        reader: &Reader<'_, W>,
        moments: &mut Moments,
    ) -> Result<Outcome, CacheError> {
        // All chunks before the first record: a moved one counts before its chunk's turn.
        for chunk in &self.accepted {
            log.chunks
                .set(chunk.no, recovered(&chunk.header, chunk.header.ordinal, 1));
        }
        for chunk in self.accepted {
            let batches = match chunk.scanned {
                Some(batches) => batches,
                None => match reader.footer(chunk.no, chunk.header.life).await? {
                    Some(batches) => batches,
                    // It was readable a moment ago.
                    None => {
                        let scanned = reader.scan(chunk.no, chunk.header.life, None, u64::MAX);
                        scanned.await?.batches
                    }
                },
            };
            if batches.len() != chunk.batches {
                // Who is harmed is decided by now: older pages would show in place of these, and nobody be told.
                return Err(reader.changed(chunk.no));
            }
            install(
                log,
                moments,
                &mut self.moved,
                (chunk.no, batches.as_slice()),
            );
        }
        self.moved.replay_rest(log, moments);
        for (no, header) in &self.plan.fills {
            self.outcome.backlog.push(log, *no, header);
        }
        Ok(self.outcome)
    }
}

/// The newest state record of each volume counts.
fn learn_states(log: &mut Log, no: ChunkNo, batches: &[Batch]) {
    for batch in batches {
        for (_, record) in batch.placed() {
            let Record::State(state) = record else {
                continue;
            };
            let volume = log
                .volumes
                .entry(state.id)
                .or_insert_with(|| Volume::new(VolumeState::clone(state)));
            volume.state = VolumeState::clone(state);
            volume.last = state.published;
            volume.noted = state.published;
            (volume.state_lsn, volume.state_chunk) = (batch.lsn, no);
            volume.last_lsn = batch.lsn;
            log.last_kept_lsn = batch.lsn;
        }
    }
}

/// Follows the batch numbers through the chunks.
#[derive(Debug, Default)]
pub(super) struct Tail {
    /// The next batch number; none before the first batch.
    expected: Option<u64>,
    /// The last batch of the runs before the one that prepared the oldest chunk.
    before_all: u64,
    /// The highest batch that is known to have been durable once.
    pub(super) durable: u64,
    /// A chunk had neither a footer nor a batch.
    follows_blank: bool,
    /// The first batch behind the last chunk that is lost.
    pub(super) resumed_at: Option<u64>,
}

impl Tail {
    /// Whether some are missing before the batches of the next chunk.
    fn jumps(&self, batches: &[Batch]) -> bool {
        batches.first().is_some_and(|first| match self.expected {
            Some(expected) => first.lsn > expected,
            // Nobody knows what the oldest chunk began with, but one that was passed was not empty.
            None => self.follows_blank && (2..=self.durable + 1).contains(&first.lsn),
        })
    }

    /// Whether the batches of the next chunk count.
    fn accepts(&mut self, batches: &[Batch], before: Before) -> bool {
        let (Some(first), Some(last)) = (batches.first(), batches.last()) else {
            return false;
        };
        if before == Before::Gap {
            self.resumed_at = Some(first.lsn);
        }
        self.expected = Some(last.lsn + 1);
        true
    }

    /// Something that was durable is not there any more: no torn tail does that.
    pub(super) fn is_damaged(&self) -> bool {
        self.expected.unwrap_or(self.before_all + 1) <= self.durable
    }
}

/// Which pages of a chunk were written, and their checksums.
pub(super) fn learn_pages(log: &mut Log, no: ChunkNo, batches: &[Batch]) {
    let chunk = log.chunk_mut(no);
    if let Some(last) = batches.last() {
        chunk.written = last.page + last.pages();
    }
    for (page, record) in batches.iter().flat_map(Batch::placed) {
        chunk.set_crcs(page, record.crcs());
    }
}

/// Puts the records of one chunk into the log, in their order.
pub(super) fn install(
    log: &mut Log,
    moments: &mut Moments,
    moved: &mut Moved,
    (no, batches): (ChunkNo, &[Batch]),
) {
    learn_pages(log, no, batches);
    for batch in batches {
        for (page, record) in batch.placed() {
            let place = Place {
                no,
                lsn: batch.lsn,
                moved: false,
            };
            if let Some(stamp) = record.stamp()
                && place.counts(log, stamp)
            {
                moved.replay_before(log, moments, stamp);
            }
            place.replay(log, moments, page, record);
        }
    }
}
