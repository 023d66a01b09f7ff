//! Validates chunks and batches in log order, then replays their records.

use world::World;

use super::backlog::Writers;
use super::moved::Moved;
use super::{Gap, Known, Moments, Outcome, Place, Plan};
use crate::cache::{Reader, recovered};
use crate::format::chunk::{Batch, ChunkHeader, FooterBuilder};
use crate::format::record::{Record, Stamp, VolumeState};
use crate::index::VolumeIndex;
use crate::log::{ChunkNo, Log, Volume};
use crate::{CacheError, Id, Seq};

/// A valid chunk.
struct Accepted {
    no: ChunkNo,
    header: ChunkHeader,
    /// The scanned batches of a chunk without a footer. Other chunks have their footer read again.
    scanned: Option<Vec<Batch>>,
    /// The number of batches seen during validation.
    batches: usize,
}

/// The state of the validation pass.
pub(super) struct Accepting<'a> {
    plan: &'a Plan,
    accepted: Vec<Accepted>,
    outcome: Outcome,
    pub(super) tail: Tail,
    moved: Moved,
    writers: Writers,
    /// The ordinal of the previous chunk offered.
    before: u64,
    /// The ordinal of the last chunk whose valid batches directly follow lost ones.
    pub(super) headless: Option<u64>,
    /// Lost batches between valid ones.
    pub(super) gaps: Vec<Gap>,
    /// Scanned writes with a corrupt page, each with its LSN.
    corrupt: Vec<(u64, Stamp)>,
}

/// What precedes a chunk in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Before {
    Chunk,
    /// A lost chunk. The resulting gap in LSNs is not a torn tail.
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
            gaps: Vec::new(),
            corrupt: Vec::new(),
        }
    }

    pub(super) fn last_ordinal(&self) -> u64 {
        self.accepted.last().map_or(0, |chunk| chunk.header.ordinal)
    }

    /// Validates the plan's next write chunk. `end` is the last LSN that may be valid in it.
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
            // A footer is written only after its records and all earlier ones are durable.
            Some(batches) => {
                let last = batches.last().map_or(0, |batch| batch.lsn);
                self.tail.durable = self.tail.durable.max(last);
                (batches, None)
            }
            None => {
                let expected = self.tail.expected.filter(|_lsn| before == Before::Chunk);
                // A process continues after its `accepted_lsn`, even if some of those batches are now lost.
                let expected = expected.map(|lsn| lsn.max(header.accepted_lsn + 1));
                let scanned = reader.scan(no, header.life, expected, end).await?;
                self.tail.durable = self.tail.durable.max(scanned.durable_lsn);
                self.corrupt.extend(scanned.corrupt);
                if scanned.is_headless {
                    // Treat the lost batches as a separate, missing chunk.
                    self.headless = Some(header.ordinal);
                    before = Before::Gap;
                }
                (scanned.batches, Some(scanned.footer))
            }
        };
        self.tail.follows_blank |= footer.is_some() && batches.is_empty();
        let is_explained =
            Box::pin(self.note_gaps(reader, (no, header.life), &batches, before)).await?;
        if before == Before::Chunk && self.tail.jumps(&batches) && !is_explained {
            // This chunk's footer or header proves that the missing batches were durable. If the log ended here, every
            // recovery would drop the writes made after the gap, until the gap is evicted.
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

    /// Records the gaps in a chunk's LSNs. A footer keeps them, so every recovery finds them until the chunk is evicted.
    /// Returns whether batches before the first are lost, and their volumes are known.
    async fn note_gaps<W: World>(
        &mut self,
        reader: &Reader<'_, W>,
        (no, life): (ChunkNo, Id),
        batches: &[Batch],
        before: Before,
    ) -> Result<bool, CacheError> {
        let (mut expected, mut is_explained) = (
            self.tail.expected.filter(|_| before == Before::Chunk),
            false,
        );
        for (at, batch) in batches.iter().enumerate() {
            if let Some(first_lost) = expected.replace(batch.lsn + 1).filter(|it| *it < batch.lsn) {
                let volumes = reader.volumes_of(no, life, first_lost..batch.lsn).await?;
                is_explained |= at == 0 && volumes.is_some();
                self.gaps.push(Gap {
                    resumed_at: batch.lsn,
                    volumes,
                });
            }
        }
        Ok(is_explained)
    }

    /// Keeps empty chunks that precede a valid one, as sealed chunks without records.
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

    /// Whether a volume has client writes but no state record. An intact log drops the state only after the last write.
    pub(super) fn has_nameless(&self, log: &Log) -> bool {
        let mut clients = self.writers.clients();
        clients.any(|id| !log.volumes.contains_key(&id))
    }

    /// Adds the volumes whose writes survived but whose state records were lost. Each is named by its ID and stays
    /// damaged until an operator accepts the loss.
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

    /// Marks the volumes with a corrupt unpublished page as damaged. They keep all their writes. Accepting the loss
    /// restores the page if the volume has a Ceph journal.
    pub(super) fn mark_corrupt(&self, log: &mut Log) {
        for (lsn, Stamp { volume, seq, .. }) in &self.corrupt {
            if let Some(volume) = log.volumes.get_mut(volume)
                && *seq > volume.state.published
                && volume.state.counts(*lsn, *seq)
            {
                volume
                    .damage
                    .get_or_insert_with(|| format!("write {seq} has a corrupt page"));
            }
        }
    }

    /// Defers chunks to the backlog, up to the first that has an unpublished record or no footer.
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

    /// Replays the accepted chunks that were not deferred.
    pub(super) async fn install<W: World>(
        mut self,
        log: &mut Log,
        reader: &Reader<'_, W>,
        moments: &mut Moments,
    ) -> Result<Outcome, CacheError> {
        // Register all chunks first: a relocated record may be replayed before the rest of its chunk.
        for chunk in &self.accepted {
            log.chunks
                .set(chunk.no, recovered(&chunk.header, chunk.header.ordinal, 1));
        }
        for chunk in self.accepted {
            let batches = match chunk.scanned {
                Some(batches) => batches,
                None => match reader.footer(chunk.no, chunk.header.life).await? {
                    Some(batches) => batches,
                    // The footer was readable during validation.
                    None => {
                        let scanned = reader.scan(chunk.no, chunk.header.life, None, u64::MAX);
                        scanned.await?.batches
                    }
                },
            };
            if batches.len() != chunk.batches {
                // Damage is already assessed. Continuing would silently serve older versions of these pages.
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

/// Loads state records. Each volume's newest one wins.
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

/// Tracks LSNs across chunks to find the end of the log.
#[derive(Debug, Default)]
pub(super) struct Tail {
    /// The next LSN; `None` before the first batch.
    expected: Option<u64>,
    /// The `accepted_lsn` in the header of the oldest chunk: the last batch of all earlier processes.
    before_all: u64,
    /// The highest LSN known to have been durable.
    pub(super) durable: u64,
    /// A chunk had neither a footer nor a batch.
    follows_blank: bool,
    /// The first LSN after the last lost chunk.
    pub(super) resumed_at: Option<u64>,
}

impl Tail {
    /// Whether batches are missing before those of the next chunk.
    fn jumps(&self, batches: &[Batch]) -> bool {
        batches.first().is_some_and(|first| match self.expected {
            Some(expected) => first.lsn > expected,
            // The log's first LSN is unknown, but an earlier chunk that looked empty must have held durable batches.
            None => self.follows_blank && (2..=self.durable + 1).contains(&first.lsn),
        })
    }

    /// Whether the next chunk has valid batches. If so, advances past them.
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

    /// Whether a durable batch is missing, which a torn tail cannot explain.
    pub(super) fn is_damaged(&self) -> bool {
        self.expected.unwrap_or(self.before_all + 1) <= self.durable
    }
}

/// Records a chunk's written length and page checksums.
pub(super) fn learn_pages(log: &mut Log, no: ChunkNo, batches: &[Batch]) {
    let chunk = log.chunk_mut(no);
    if let Some(last) = batches.last() {
        chunk.written = last.page + last.pages();
    }
    for (page, record) in batches.iter().flat_map(Batch::placed) {
        chunk.set_crcs(page, record.crcs());
    }
}

/// Replays one chunk's records in order.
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
