//! Crash recovery: selects the valid chunks from their headers, then replays them in log order.
//!
//! 1. The superblock gives the oldest live ordinal. It is made durable before an older chunk is overwritten.
//! 2. Every later chunk whose header was ever durable must exist. If one is missing, clean records are dropped, because
//!    it may have held newer versions of their pages (rule 1). Volumes that may have lost unpublished records are
//!    marked damaged and reported by name.
//! 3. A chunk without a footer is scanned batch by batch. The first gap in the batch numbers (LSNs) is the torn tail,
//!    and later batches are discarded (rules 3, 4). If the missing batch was provably durable, the gap is damage
//!    to the volumes that may have had records in it, and the scan continues.
//! 4. Fills, and chunks before the first unpublished record, go to the [`Backlog`] and are indexed later.

use std::collections::BTreeSet;

use futures_util::{StreamExt, stream};
use world::{Instant, World};

use crate::cache::{READS_MAX, Reader, is_fill};
use crate::format::chunk::{ChunkHeader, FooterBuilder};
use crate::format::predecessors::{Tag, tag};
use crate::format::record::{Record, Stamp};
use crate::index::{Overlay, Position};
use crate::log::{ChunkNo, Dirty, Log, Volume, Written};
use crate::{CacheError, Id, PageRange};

mod accept;
mod backlog;
mod moments;
mod moved;

use accept::Accepting;
pub(crate) use backlog::Backlog;
use moments::Moments;

/// The result of reading one chunk's header.
#[derive(Clone, Debug)]
pub(crate) struct ChunkScan {
    pub(crate) no: ChunkNo,
    /// `None` if the chunk is free or doubtful.
    pub(crate) header: Option<ChunkHeader>,
    /// The header is corrupt or unreadable.
    pub(crate) is_doubtful: bool,
}

/// The live chunks, in ordinal order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Plan {
    pub(crate) writes: Vec<(ChunkNo, ChunkHeader)>,
    pub(crate) fills: Vec<(ChunkNo, ChunkHeader)>,
    /// Chunks whose header is corrupt or unreadable.
    pub(crate) doubtful: Vec<ChunkNo>,
    /// The oldest live ordinal.
    pub(crate) live_from: u64,
    /// Every write chunk from `live_from` to this ordinal must exist.
    pub(crate) durable_ordinal: u64,
    pub(crate) newest_ordinal: u64,
    pub(crate) next_fill_ordinal: u64,
    pub(crate) newest_process: Id,
}

/// Selects the live chunks, using only their headers and the superblock's `oldest_live`.
pub(crate) fn plan(scans: Vec<ChunkScan>, oldest_live: u64) -> Plan {
    let doubtful = scans.iter().filter(|scan| scan.is_doubtful);
    let doubtful = doubtful.map(|scan| scan.no).collect();
    let all = scans
        .into_iter()
        .filter_map(|scan| Some((scan.no, scan.header?)));
    let (mut fills, mut writes): (Vec<_>, Vec<_>) = all.partition(|(_, header)| is_fill(header));
    fills.sort_by_key(|(_, header)| header.ordinal);
    writes.sort_by_key(|(_, header)| header.ordinal);
    let next_fill_ordinal = fills.last().map_or(1, |(_, header)| header.ordinal + 1);
    let headers = || writes.iter().chain(&fills).map(|(_, header)| header);
    let durable_ordinal = headers().map(|header| header.durable_ordinal).max();
    let Some((_, newest)) = writes.last().copied() else {
        return Plan {
            durable_ordinal: durable_ordinal.unwrap_or(0),
            live_from: oldest_live,
            fills,
            doubtful,
            newest_ordinal: 0,
            next_fill_ordinal,
            ..Plan::default()
        };
    };
    let live_from = oldest_live.max(newest.oldest_live);
    writes.retain(|(_, header)| header.ordinal >= live_from);
    Plan {
        writes,
        fills,
        doubtful,
        live_from,
        durable_ordinal: durable_ordinal.unwrap_or(0),
        newest_ordinal: newest.ordinal,
        next_fill_ordinal,
        newest_process: newest.process,
    }
}

impl Plan {
    /// The last LSN that may be valid in each write chunk. Batches that a later recovery rejected stay invalid
    /// (rule 4), because their LSNs were reused. This holds even if they become readable again, or the disk lost the
    /// write that invalidated them.
    fn ends(&self) -> Vec<u64> {
        let mut ends = vec![u64::MAX; self.writes.len()];
        for (at, pair) in self.writes.windows(2).enumerate().rev() {
            let (header, next) = (&pair[0].1, &pair[1].1);
            let is_later =
                next.accepted_lsn > header.accepted_lsn || next.previous == header.process;
            ends[at] = match is_later {
                true => next.accepted_lsn,
                false if next.process == header.process => ends[at + 1],
                false => u64::MAX,
            };
        }
        ends
    }

    /// The highest missing ordinal, given that all chunks up to `last` were in use.
    fn missing(&self, last: u64) -> Option<u64> {
        let present: Vec<u64> = self.writes.iter().map(|(_, h)| h.ordinal).collect();
        // A power failure cannot tear a header, so a corrupt one may have belonged to the chunk after `last`.
        let last = match self.doubtful.is_empty() {
            true => last,
            false => self.live_from.max(last + 1),
        };
        (self.live_from..=last.max(self.durable_ordinal))
            .rev()
            .find(|ordinal| present.binary_search(ordinal).is_err())
    }
}

/// The superblock's record of how the previous process ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Known {
    /// The last acknowledged batch when the log stopped; 0 if it did not stop.
    pub(crate) answered_lsn: u64,
    /// An earlier recovery found damage but had not yet recorded it for each volume.
    pub(crate) damaged: bool,
}

/// The results of the replay, other than the index.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) accepted_lsn: u64,
    /// Batches up to this one are known to have reached the device.
    pub(crate) durable_lsn: u64,
    /// Chunks that still need a footer.
    pub(crate) unsealed: Vec<(ChunkNo, FooterBuilder)>,
    /// Trailing chunks without a valid batch. They get new life IDs first, so that their torn batches stay invalid
    /// (rule 4).
    pub(crate) unused: Vec<(ChunkNo, u64)>,
    /// Follows the last valid chunk, so that ordinals stay consecutive.
    pub(crate) next_ordinal: u64,
    /// Durable records are missing, and a volume is newly damaged.
    pub(crate) damaged: bool,
    /// The loss may include every record of some volume.
    pub(crate) forgot: bool,
    pub(crate) backlog: Backlog,
}

/// Replays a plan into an empty log. Loads volume states before writes, because a volume's newest state record may
/// follow the writes that it describes.
pub(crate) async fn replay<W: World>(
    log: &mut Log,
    plan: &Plan,
    reader: &Reader<'_, W>,
    known: Known,
    now: Instant,
) -> Result<Outcome, CacheError> {
    let mut accepting = Accepting::new(plan, known);
    let footers = stream::iter(&plan.writes)
        .map(|chunk| async move { (*chunk, reader.footer(chunk.0, chunk.1.life).await) });
    let mut footers = footers.buffered(READS_MAX);
    let mut ends = plan.ends().into_iter();
    while let (Some(((no, header), footer)), Some(end)) = (footers.next().await, ends.next()) {
        let chunk = (no, header, end);
        accepting.offer(log, reader, chunk, footer?).await?;
    }
    let last = accepting.last_ordinal();
    let missing = plan.missing(last).max(accepting.headless);
    let lost = Lost {
        gaps: std::mem::take(&mut accepting.gaps),
        tail: accepting.tail.is_damaged() || known.damaged,
        // If no batch follows the lost chunk, no volume is provably intact.
        chunk: missing.map(|ordinal| {
            let is_followed = ordinal < last || accepting.headless == Some(ordinal);
            let behind = accepting.tail.resumed_at.filter(|_lsn| is_followed);
            (ordinal, behind.unwrap_or(u64::MAX))
        }),
    };
    // An earlier recovery may have found a chunk missing and crashed before recording the affected volumes.
    let is_nameless = accepting.has_nameless(log);
    if missing.is_some() || known.damaged || is_nameless {
        accepting.adopt_nameless(log);
    }
    accepting.mark_corrupt(log);
    let durable_lsn = accepting.tail.durable;
    // After a loss, finding the affected volumes requires all their records.
    if !lost.is_any() {
        accepting.put_off_published(log);
    }
    let mut moments = Moments::new(now);
    let mut outcome = accepting.install(log, reader, &mut moments).await?;
    outcome.next_ordinal = plan.live_from.max(last.max(missing.unwrap_or(0)) + 1);
    outcome.durable_lsn = durable_lsn;
    outcome.forgot = lost.is_any() || is_nameless;
    outcome.damaged = finish(log, moments, &lost);
    Ok(outcome)
}

/// The chunk and batch of a replayed record.
#[derive(Clone, Copy, Debug)]
struct Place {
    no: ChunkNo,
    lsn: u64,
    /// The record was relocated.
    moved: bool,
}

impl Place {
    fn replay(self, log: &mut Log, moments: &mut Moments, page: u32, record: &Record) {
        if let Some((stamp, what)) = written(record, log.position(self.no, page)) {
            self.replay_write(log, moments, stamp, what);
        }
    }

    /// Whether the record is valid. A volume without a state record was dropped from the log.
    fn counts(self, log: &Log, stamp: Stamp) -> bool {
        let volume = log.volumes.get(&stamp.volume);
        volume.is_some_and(|volume| volume.state.counts(self.lsn, stamp.seq))
    }

    fn replay_write(self, log: &mut Log, moments: &mut Moments, stamp: Stamp, what: Written) {
        if !self.counts(log, stamp) {
            return;
        }
        let volume = log.volumes.get_mut(&stamp.volume).expect("it counts");
        volume.apply(what, stamp.seq);
        // A relocated record or copy must not vouch for a lost chunk: it does not prove that no write came in between.
        if !self.moved && stamp.seq != Stamp::COPY {
            volume.last_lsn = volume.last_lsn.max(self.lsn);
        }
        volume.last = volume.last.max(stamp.seq);
        let published = volume.state.published;
        if stamp.seq <= published {
            return;
        }
        let expected = volume
            .dirty
            .back()
            .map_or(published, |record| record.seq)
            .next();
        if stamp.seq != expected {
            let last_missing = stamp.seq.0.saturating_sub(1);
            volume.damage = Some(format!("writes {expected} to {last_missing} are missing"));
        }
        let log_pages = match what {
            Written::Pages { pages, .. } => u16::try_from(pages.pages()).expect("one record"),
            Written::Sectors { .. } | Written::Zeros { .. } => 1,
        };
        let log_bytes = u64::from(log_pages) * crate::PAGE_BYTES;
        let chunk = self.no;
        let since = match self.moved {
            true => moments.of_copy(volume),
            false => moments.of_record(volume, stamp.seq, what.pages()),
        };
        volume.push_dirty(Dirty {
            seq: stamp.seq,
            packed: what.pack(),
            chunk,
            log_pages,
            since,
            moved: self.moved,
        });
        volume.dirty_bytes += log_bytes;
        log.dirty_bytes += log_bytes;
        log.chunks.dirtied(chunk);
    }
}

/// Describes a write, partial or zero record whose data is at `at`. Returns `None` for other kinds.
fn written(record: &Record, at: Position) -> Option<(Stamp, Written)> {
    let what = match *record {
        Record::State(_) | Record::Moved(_) | Record::Fill { .. } => return None,
        Record::Write {
            start, ref crcs, ..
        } => {
            let pages = PageRange::new(start.0, start.0 + crcs.len() as u64);
            Written::Pages { pages, at }
        }
        Record::Partial { page, mask, .. } => Written::Sectors {
            page,
            overlay: Overlay { at, mask },
        },
        Record::Zero { pages, .. } => Written::Zeros { pages },
    };
    Some((record.stamp()?, what))
}

/// Data that was durable and is now missing.
#[derive(Debug)]
struct Lost {
    gaps: Vec<Gap>,
    /// Batches at the end of the log.
    tail: bool,
    /// A lost chunk's ordinal, and the LSN of the first batch after it.
    chunk: Option<(u64, u64)>,
}

/// Lost batches that valid ones follow.
#[derive(Debug)]
struct Gap {
    /// The LSN after them.
    resumed_at: u64,
    /// The volumes that had records in them, if known.
    volumes: Option<BTreeSet<Tag>>,
}

impl Lost {
    fn is_any(&self) -> bool {
        self.tail || self.chunk.is_some() || !self.gaps.is_empty()
    }

    /// The LSN after the last gap or lost chunk in which the volume may have had records.
    fn resumed_at(&self, volume: Id) -> Option<u64> {
        let gaps = self.gaps.iter().filter(|gap| {
            gap.volumes
                .as_ref()
                .is_none_or(|it| it.contains(&tag(volume)))
        });
        gaps.map(|gap| gap.resumed_at)
            .chain(self.chunk.map(|(_, lsn)| lsn))
            .max()
    }
}

/// Marks damaged volumes and drops clean data after a loss. Returns whether a volume is newly damaged.
fn finish(log: &mut Log, mut moments: Moments, lost: &Lost) -> bool {
    if lost.is_any() {
        moments.not_certain();
    }
    moments.settle(log);
    if lost.is_any() {
        tracing::error!(
            ?lost,
            "the cache log is damaged: cached data that the store also holds is dropped; replace the disk of `cache.dir` if this recurs (docs/runbooks/fsync-failed.md)"
        );
    }
    for volume in log.volumes.values_mut() {
        if volume.damage.is_none() {
            volume.damage = damage(volume, lost);
        }
    }
    log.spread_damage();
    let mut damaged = false;
    for volume in log.volumes.values_mut() {
        if lost.tail || lost.resumed_at(volume.state.id).is_some() || volume.damage.is_some() {
            // Omit records after a gap, so that a damaged volume reads as a consistent prefix of its writes.
            let kept = volume.kept();
            volume.rebuild_index(kept);
        }
        damaged |= volume.damage.is_some() && !volume.state.damaged;
    }
    damaged
}

/// Why a volume may have lost unpublished records. The replay has already detected gaps between surviving records.
fn damage(volume: &Volume, lost: &Lost) -> Option<String> {
    let state = &volume.state;
    if state.damaged {
        return Some("an earlier start found unpublished writes missing".to_owned());
    }
    if volume.last < state.last {
        let (from, to) = (volume.last.next(), state.last);
        return Some(format!("writes {from} to {to} are missing"));
    }
    let concerned = state.attached || volume.last > state.published;
    if concerned && lost.tail {
        return Some("durable records at the end of the log are missing".to_owned());
    }
    // A record after the lost chunk shows how many writes preceded it.
    let silent_since = |resumed_at| volume.last_lsn < resumed_at;
    if concerned && lost.resumed_at(state.id).is_some_and(silent_since) {
        return Some("a part of the log is not readable, and it may have held writes".to_owned());
    }
    None
}

#[cfg(test)]
mod tests;
