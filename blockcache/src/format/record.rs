//! Encodes and decodes the log's records and batches. Pure; `docs/format/log.md` explains their use.
//!
//! A batch is one header page followed by its records' data pages. The header CRC covers the chunk's random life ID, so
//! batches from an earlier use of the chunk are invalid (rule 4). Each data page has a CRC in its record's descriptor,
//! verified on every read.
//!
//! # Batch header
//!
//! ```text
//! offset  bytes
//! 0       4      "GBAT"
//! 4       4      CRC of the life id and bytes 8..4096
//! 8       8      LSN, consecutive across write chunks; in frame chunks, the page number
//! 16      8      durable_lsn: last durable batch at the time of writing
//! 24      4      data page count
//! 28      4      end of the descriptors
//! 32             descriptors, then zeros
//! 4093-5n 5n     predecessors, newest last; each: LSN distance (1), first 4 bytes of a volume id
//! 4093    2      n
//! 4095    1      number of preceding batches that the list describes completely, at most 16
//! ```
//!
//! # Descriptors
//!
//! A stamp is the volume id, epoch (8) and seq (8). Numbers in parentheses are sizes in bytes.
//!
//! ```text
//! kind       fields                                                         data pages
//! 1 write    stamp, first page (8), count (4; at most 256), CRC per page    count
//! 2 partial  stamp, page (8), sector mask (1; bit 0 is first), CRC          1, sectors in place
//! 3 zero     stamp, first page (8), end page (8)                            0
//! 4 state    see below                                                      0
//! 5 frame    object id, frame (4), count (4), CRC per page                  count
//! 6 moved    a complete descriptor of kind 1, 2 or 3                        as that kind
//! ```
//!
//! # State record
//!
//! Here `text` is a length (2) followed by UTF-8.
//!
//! ```text
//! bytes
//! 16     volume id
//! text   name
//! 8      size in bytes
//! 8      epoch
//! 16     nonce of the last root known to be this log's
//! 8      published seq
//! 8      last seq
//! 8      LSN before which this volume's writes are invalid (rule 11)
//! 1      attached
//! 1      damaged: a loss awaits acceptance
//! 1      intent count, at most 8; each: nonce (16), cut (8), ETag to replace (text)
//! 1      accepted loss count, at most 4; each: LSN (8), highest valid seq before that LSN (8)
//! 1      pending fork count, at most 16; each: volume id, cut (8), snapshot published (1)
//! 1      1 for an unpublished fork, followed by parent id, parent name (text), cut (8)
//! ```

use smallvec::SmallVec;
use world::ETag;

use super::codec::{Put, Take, crc32c};
use super::predecessors::Predecessors;
use crate::cache::{FillKey, ForkBase, Intent, PendingFork};
use crate::{Epoch, Id, PageNo, PageRange, Seq};

/// Page size in bytes.
pub(crate) const PAGE: usize = 4096;
pub(crate) const PAGE_U32: u32 = 4096;
/// Fixed part of a batch header.
pub(crate) const BATCH_HEAD_BYTES: usize = 32;
/// Space for descriptors in one batch header.
pub(crate) const DESCRIPTORS_BYTES_MAX: usize = PAGE - BATCH_HEAD_BYTES;
/// Data pages of one record: its checksums must fit a header with room for others.
pub(crate) const RECORD_PAGES_MAX: u64 = 256;
/// Maximum publishes with unknown outcome per volume. A further intent replaces the oldest.
pub(crate) const INTENTS_MAX: usize = 8;
/// Maximum accepted losses per volume. Each marks a branch of history that replay must skip. Dropping the volume from
/// the log resets the count.
pub(crate) const LOSSES_MAX: usize = 4;
/// Maximum forks per volume that are recorded in the log but not yet complete in the store.
pub const FORKS_MAX: usize = 16;
/// Longest volume name and longest ETag that a state record takes.
pub(crate) const TEXT_BYTES_MAX: usize = 255;

/// A state record without its name and lists: kind, id, length of the name, size, epoch, nonce, published,
/// last, `valid_lsn`, attached, damaged, and the counts of intents, losses, forks and bases.
const STATE_FIXED_BYTES: usize = 1 + 16 + 2 + 8 + 8 + 16 + 8 + 8 + 8 + 1 + 1 + 1 + 1 + 1 + 1;
const FORK_BYTES: usize = 16 + 8 + 1;
/// A base without its name.
const BASE_BYTES: usize = 16 + 2 + 8;

const BATCH_MAGIC: u32 = u32::from_le_bytes(*b"GBAT");
const WRITE: u8 = 1;
const PARTIAL: u8 = 2;
const ZERO: u8 = 3;
const STATE: u8 = 4;
const FILL: u8 = 5;
const MOVED: u8 = 6;

const _: () = assert!(46 + 4 * RECORD_PAGES_MAX <= DESCRIPTORS_BYTES_MAX as u64);
const _: () = assert!(
    (INTENTS_MAX + 2) * (2 + TEXT_BYTES_MAX + 24) + LOSSES_MAX * 16 + FORKS_MAX * FORK_BYTES + 128
        <= DESCRIPTORS_BYTES_MAX,
    "a full state record fits one batch"
);

/// Checksums of a record's data pages. Inline for short records, because recovery reads millions of them.
pub(crate) type Crcs = SmallVec<u32, 4>;

/// Identifies a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) volume: Id,
    pub(crate) epoch: Epoch,
    pub(crate) seq: Seq,
}

impl Stamp {
    /// The sequence number of copies of published pages. No write uses it and it always counts as published, so
    /// recovery never mistakes a copy for a missing write.
    pub(crate) const COPY: Seq = Seq(0);
}

/// One descriptor. Its data pages, if any, follow in the batch in order of the descriptors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    /// Whole pages from `start`, one CRC each.
    Write {
        stamp: Stamp,
        start: PageNo,
        crcs: Crcs,
    },
    /// Some 512-byte sectors of one page (bit 0 is the first); the data page holds them in place.
    Partial {
        stamp: Stamp,
        page: PageNo,
        mask: u8,
        crc: u32,
    },
    /// These pages are zeros.
    Zero { stamp: Stamp, pages: PageRange },
    /// A volume's state; the newest record wins. Boxed because it is large and rare.
    State(Box<VolumeState>),
    /// A decoded frame of an immutable object.
    Fill { key: FillKey, crcs: Crcs },
    /// A write, partial or zero record relocated from an evicted chunk. It keeps its sequence number and is valid only
    /// while unpublished, because newer writes may precede it in the log.
    Moved(Box<Record>),
}

/// A volume's persistent state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VolumeState {
    pub(crate) id: Id,
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    pub(crate) epoch: Epoch,
    pub(crate) nonce: Id,
    pub(crate) published: Seq,
    /// The last write when this state was recorded. If recovery does not find it, it was lost.
    pub(crate) last: Seq,
    /// LBA-keyed records in earlier batches are invalid (rule 11).
    pub(crate) valid_lsn: u64,
    pub(crate) attached: bool,
    /// Recovery found unpublished records missing, and no operator has accepted the loss yet.
    pub(crate) damaged: bool,
    pub(crate) intents: Vec<Intent>,
    pub(crate) losses: Vec<Loss>,
    /// Forks of this volume that are not yet complete in the store.
    pub(crate) forks: Vec<PendingFork>,
    /// The parent and cut, if this volume is a fork that is not yet in the store.
    pub(crate) base: Option<ForkBase>,
}

/// A loss accepted by an operator (rule 8). In batches before `lsn`, only records up to `kept` are valid. Records after
/// the hole must not reappear alongside newer writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    pub(crate) lsn: u64,
    pub(crate) kept: Seq,
}

impl VolumeState {
    /// The state of a new volume, for tests.
    #[cfg(test)]
    pub(crate) fn sample(id: Id) -> Self {
        Self {
            id,
            name: format!("vm-{}", id.0[0]),
            size_bytes: 1 << 30,
            epoch: Epoch(1),
            nonce: Id([9; 16]),
            published: Seq(0),
            last: Seq(0),
            valid_lsn: 0,
            attached: true,
            damaged: false,
            intents: Vec::new(),
            losses: Vec::new(),
            forks: Vec::new(),
            base: None,
        }
    }

    /// Whether this volume's record `seq` in batch `lsn` is valid.
    pub(crate) fn counts(&self, lsn: u64, seq: Seq) -> bool {
        let mut losses = self.losses.iter();
        lsn >= self.valid_lsn && losses.all(|loss| lsn >= loss.lsn || seq <= loss.kept)
    }
}

impl Record {
    /// Descriptor size in bytes for a frame of `pages` pages.
    pub(crate) fn fill_len(pages: usize) -> usize {
        1 + 16 + 4 + 4 + 4 * pages
    }

    /// How many data pages follow.
    pub(crate) fn data_pages(&self) -> usize {
        match self {
            Self::Write { crcs, .. } | Self::Fill { crcs, .. } => crcs.len(),
            Self::Partial { .. } => 1,
            Self::Zero { .. } | Self::State(_) => 0,
            Self::Moved(record) => record.data_pages(),
        }
    }

    pub(crate) fn volume(&self) -> Option<Id> {
        match self {
            Self::State(state) => Some(state.id),
            Self::Moved(record) => record.volume(),
            _ => self.stamp().map(|it| it.volume),
        }
    }

    /// The stamp of a write, partial or zero record that has not been relocated.
    pub(crate) fn stamp(&self) -> Option<Stamp> {
        match self {
            Self::Write { stamp, .. } | Self::Partial { stamp, .. } | Self::Zero { stamp, .. } => {
                Some(*stamp)
            }
            Self::State(_) | Self::Fill { .. } | Self::Moved(_) => None,
        }
    }

    /// The checksums of its data pages.
    pub(crate) fn crcs(&self) -> &[u32] {
        match self {
            Self::Write { crcs, .. } | Self::Fill { crcs, .. } => crcs,
            Self::Partial { crc, .. } => std::slice::from_ref(crc),
            Self::Zero { .. } | Self::State(_) => &[],
            Self::Moved(record) => record.crcs(),
        }
    }

    pub(crate) fn encoded_len(&self) -> usize {
        match self {
            Self::Write { crcs, .. } => 1 + 32 + 8 + 4 + 4 * crcs.len(),
            Self::Partial { .. } => 1 + 32 + 8 + 1 + 4,
            Self::Zero { .. } => 1 + 32 + 16,
            Self::State(state) => {
                let tags: usize = state
                    .intents
                    .iter()
                    .map(|i| 16 + 8 + 2 + i.replaces.0.len())
                    .sum();
                let lists = 16 * state.losses.len() + FORK_BYTES * state.forks.len();
                let base = state
                    .base
                    .as_ref()
                    .map_or(0, |it| BASE_BYTES + it.name.len());
                STATE_FIXED_BYTES + state.name.len() + tags + lists + base
            }
            Self::Fill { crcs, .. } => Self::fill_len(crcs.len()),
            Self::Moved(record) => 1 + record.encoded_len(),
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let before = out.len();
        match self {
            Self::Write { stamp, start, crcs } => {
                put_stamp(out, WRITE, *stamp);
                out.put_u64(start.0);
                put_crcs(out, crcs);
            }
            Self::Partial {
                stamp,
                page,
                mask,
                crc,
            } => {
                put_stamp(out, PARTIAL, *stamp);
                out.put_u64(page.0);
                out.put_u8(*mask);
                out.put_u32(*crc);
            }
            Self::Zero { stamp, pages } => {
                put_stamp(out, ZERO, *stamp);
                out.put_u64(pages.start.0);
                out.put_u64(pages.end.0);
            }
            Self::State(state) => put_state(out, state),
            Self::Fill { key, crcs } => {
                out.put_u8(FILL);
                out.put(&key.object.0);
                out.put_u32(key.frame);
                put_crcs(out, crcs);
            }
            Self::Moved(record) => {
                out.put_u8(MOVED);
                record.encode(out);
            }
        }
        assert_eq!(
            out.len() - before,
            self.encoded_len(),
            "the length told is the length written"
        );
    }

    /// Decodes the next descriptor, or returns `None` if it is malformed.
    pub(crate) fn decode(take: &mut Take<'_>) -> Option<Self> {
        match take.u8()? {
            WRITE => {
                let stamp = take_stamp(take)?;
                Some(Self::Write {
                    stamp,
                    start: take.page()?,
                    crcs: take_crcs(take)?,
                })
            }
            PARTIAL => {
                let stamp = take_stamp(take)?;
                Some(Self::Partial {
                    stamp,
                    page: take.page()?,
                    mask: take.u8()?,
                    crc: take.u32()?,
                })
            }
            ZERO => {
                let stamp = take_stamp(take)?;
                let (start, end) = (take.u64()?, take.u64()?);
                (start <= end).then(|| Self::Zero {
                    stamp,
                    pages: PageRange::new(start, end),
                })
            }
            STATE => take_state(take).map(|state| Self::State(Box::new(state))),
            FILL => {
                let key = FillKey {
                    object: take.id()?,
                    frame: take.u32()?,
                };
                Some(Self::Fill {
                    key,
                    crcs: take_crcs(take)?,
                })
            }
            // Accept only relocatable kinds, which prevents nesting.
            MOVED if matches!(take.0.first(), Some(&(WRITE | PARTIAL | ZERO))) => {
                Some(Self::Moved(Box::new(Self::decode(take)?)))
            }
            _ => None,
        }
    }
}

fn put_stamp(out: &mut Vec<u8>, kind: u8, stamp: Stamp) {
    out.put_u8(kind);
    out.put(&stamp.volume.0);
    out.put_u64(stamp.epoch.0);
    out.put_u64(stamp.seq.0);
}

fn take_stamp(take: &mut Take<'_>) -> Option<Stamp> {
    Some(Stamp {
        volume: take.id()?,
        epoch: Epoch(take.u64()?),
        seq: take.seq()?,
    })
}

fn put_crcs(out: &mut Vec<u8>, crcs: &[u32]) {
    out.put_u32(u32::try_from(crcs.len()).expect("at most RECORD_PAGES_MAX"));
    crcs.iter().for_each(|crc| out.put_u32(*crc));
}

fn take_crcs(take: &mut Take<'_>) -> Option<Crcs> {
    let count = u64::from(take.u32()?);
    if count == 0 || count > RECORD_PAGES_MAX {
        return None;
    }
    let (crcs, _) = take.bytes(usize::try_from(count).ok()? * 4)?.as_chunks();
    Some(crcs.iter().map(|crc| u32::from_le_bytes(*crc)).collect())
}

fn put_state(out: &mut Vec<u8>, state: &VolumeState) {
    out.put_u8(STATE);
    out.put(&state.id.0);
    out.put_text(&state.name);
    out.put_u64(state.size_bytes);
    out.put_u64(state.epoch.0);
    out.put(&state.nonce.0);
    out.put_u64(state.published.0);
    out.put_u64(state.last.0);
    out.put_u64(state.valid_lsn);
    out.put_u8(u8::from(state.attached));
    out.put_u8(u8::from(state.damaged));
    out.put_u8(u8::try_from(state.intents.len()).expect("at most INTENTS_MAX"));
    for intent in &state.intents {
        out.put(&intent.nonce.0);
        out.put_u64(intent.cut.0);
        out.put_text(&intent.replaces.0);
    }
    out.put_u8(u8::try_from(state.losses.len()).expect("at most LOSSES_MAX"));
    for loss in &state.losses {
        out.put_u64(loss.lsn);
        out.put_u64(loss.kept.0);
    }
    out.put_u8(u8::try_from(state.forks.len()).expect("at most FORKS_MAX"));
    for fork in &state.forks {
        out.put(&fork.child.0);
        out.put_u64(fork.cut.0);
        out.put_u8(u8::from(fork.is_carried));
    }
    out.put_u8(u8::from(state.base.is_some()));
    if let Some(base) = &state.base {
        out.put(&base.parent.0);
        out.put_text(&base.name);
        out.put_u64(base.cut.0);
    }
}

fn take_state(take: &mut Take<'_>) -> Option<VolumeState> {
    let id = take.id()?;
    let name = take.text()?;
    let size_bytes = take.u64()?;
    let epoch = Epoch(take.u64()?);
    let nonce = take.id()?;
    let published = take.seq()?;
    let last = take.seq()?;
    let valid_lsn = take.u64()?;
    let (attached, damaged) = (take.u8()? != 0, take.u8()? != 0);
    let intents = (0..take.u8()?)
        .map(|_| {
            let (nonce, cut) = (take.id()?, take.seq()?);
            Some(Intent {
                nonce,
                cut,
                replaces: ETag(take.text()?),
            })
        })
        .collect::<Option<Vec<_>>>()?;
    let losses = (0..take.u8()?)
        .map(|_| {
            Some(Loss {
                lsn: take.u64()?,
                kept: take.seq()?,
            })
        })
        .collect::<Option<Vec<_>>>()?;
    let forks = (0..take.u8()?)
        .map(|_| {
            Some(PendingFork {
                child: take.id()?,
                cut: take.seq()?,
                is_carried: take.u8()? != 0,
            })
        })
        .collect::<Option<Vec<_>>>()?;
    let base = match take.u8()? {
        0 => None,
        _ => Some(ForkBase {
            parent: take.id()?,
            name: take.text()?,
            cut: take.seq()?,
        }),
    };
    Some(VolumeState {
        id,
        name,
        size_bytes,
        epoch,
        nonce,
        published,
        last,
        valid_lsn,
        attached,
        damaged,
        intents,
        losses,
        forks,
        base,
    })
}

/// The fixed fields of a batch header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHead {
    /// Log sequence number; consecutive across batches.
    pub(crate) lsn: u64,
    /// Everything up to this batch was durable when this one was written. A hole at or below it is
    /// damage, not a torn tail.
    pub(crate) durable_lsn: u64,
    pub(crate) data_pages: u32,
}

/// Completes a header page whose descriptors are at `BATCH_HEAD_BYTES..used`.
pub(crate) fn seal_batch(page: &mut [u8], used: usize, head: BatchHead, life: Id) {
    seal_batch_after(page, used, head, life, &Predecessors::default());
}

/// Like [`seal_batch`], and describes the preceding batches in the rest of the page.
pub(crate) fn seal_batch_after(
    page: &mut [u8],
    used: usize,
    head: BatchHead,
    life: Id,
    predecessors: &Predecessors,
) {
    let mut fixed = &mut page[..BATCH_HEAD_BYTES];
    fixed.put_u32(BATCH_MAGIC);
    fixed.put_u32(0);
    fixed.put_u64(head.lsn);
    fixed.put_u64(head.durable_lsn);
    fixed.put_u32(head.data_pages);
    fixed.put_u32(u32::try_from(used).expect("within one page"));
    page[used..PAGE].fill(0);
    predecessors.encode(head.lsn, &mut page[used..PAGE]);
    let crc = crc32c(&[&life.0, &page[8..PAGE]]);
    page[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// Verifies a header page against the chunk's life ID. Returns the fixed fields and the descriptor bytes.
pub(crate) fn open_batch(page: &[u8], life: Id) -> Option<(BatchHead, &[u8])> {
    let page = page.get(..PAGE)?;
    let mut take = Take(page);
    if take.u32()? != BATCH_MAGIC {
        return None;
    }
    let crc = take.u32()?;
    if crc != crc32c(&[&life.0, &page[8..]]) {
        return None;
    }
    let head = BatchHead {
        lsn: take.u64()?,
        durable_lsn: take.u64()?,
        data_pages: take.u32()?,
    };
    let used = usize::try_from(take.u32()?).ok()?;
    Some((head, page.get(BATCH_HEAD_BYTES..used)?))
}

/// Replaces a lost page in a relocated record. The original checksum stays, so reads report damage. The marker stops
/// recovery from treating the page as a torn write and discarding everything after it.
const DECAYED: [u8; 16] = *b"GlideFS: decayed";

pub(crate) fn decay(page: &mut [u8]) {
    page.as_chunks_mut().0.fill(DECAYED);
}

pub(crate) fn is_decayed(page: &[u8]) -> bool {
    page.as_chunks().0.iter().all(|it| *it == DECAYED)
}

/// All descriptors of a batch; none if they do not parse to the end.
pub(crate) fn records(descriptors: &[u8]) -> Option<Vec<Record>> {
    let mut take = Take(descriptors);
    let mut records = Vec::new();
    while !take.0.is_empty() {
        records.push(Record::decode(&mut take)?);
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn samples() -> Vec<Record> {
        let stamp = Stamp {
            volume: Id([7; 16]),
            epoch: Epoch(3),
            seq: Seq(9),
        };
        let intent = Intent {
            nonce: Id([1; 16]),
            cut: Seq(8),
            replaces: ETag("\"e\"".into()),
        };
        vec![
            Record::Write {
                stamp,
                start: PageNo(5),
                crcs: Crcs::from([1, 2, 3]),
            },
            Record::Partial {
                stamp,
                page: PageNo(6),
                mask: 0b101,
                crc: 9,
            },
            Record::Zero {
                stamp,
                pages: PageRange::new(0, 1 << 40),
            },
            Record::State(Box::new(VolumeState {
                id: Id([7; 16]),
                name: "vm-alice".into(),
                size_bytes: 1 << 30,
                epoch: Epoch(3),
                nonce: Id([2; 16]),
                published: Seq(4),
                last: Seq(9),
                valid_lsn: 17,
                attached: true,
                damaged: false,
                intents: vec![intent],
                losses: vec![Loss {
                    lsn: 18,
                    kept: Seq(6),
                }],
                forks: vec![PendingFork {
                    child: Id([5; 16]),
                    cut: Seq(9),
                    is_carried: true,
                }],
                base: Some(ForkBase {
                    parent: Id([6; 16]),
                    name: "golden".into(),
                    cut: Seq(4),
                }),
            })),
            Record::Fill {
                key: FillKey {
                    object: Id([4; 16]),
                    frame: 2,
                },
                crcs: Crcs::from([5]),
            },
            Record::Moved(Box::new(Record::Partial {
                stamp,
                page: PageNo(1),
                mask: 0b10,
                crc: 4,
            })),
        ]
    }

    fn page_of(records_in: &[Record], life: Id) -> (Vec<u8>, BatchHead) {
        let mut page = vec![0; BATCH_HEAD_BYTES];
        records_in
            .iter()
            .for_each(|record| record.encode(&mut page));
        let used = page.len();
        page.resize(PAGE, 0);
        let head = BatchHead {
            lsn: 11,
            durable_lsn: 10,
            data_pages: 6,
        };
        seal_batch(&mut page, used, head, life);
        (page, head)
    }

    #[test]
    fn a_batch_reads_back_as_written() {
        let life = Id([9; 16]);
        let (page, head) = page_of(&samples(), life);
        let (read, descriptors) = open_batch(&page, life).expect("valid");
        assert_eq!(read, head);
        assert_eq!(records(descriptors).expect("parses"), samples());
    }

    #[test]
    fn a_batch_of_another_life_does_not_count() {
        let (page, _) = page_of(&samples(), Id([9; 16]));
        assert!(open_batch(&page, Id([8; 16])).is_none());
    }

    #[test]
    fn any_flipped_bit_is_seen() {
        let life = Id([9; 16]);
        let (page, _) = page_of(&samples(), life);
        for at in 0..PAGE {
            let mut bad = page.clone();
            bad[at] ^= 1 << (at % 8);
            assert!(open_batch(&bad, life).is_none(), "flip at byte {at}");
        }
    }

    proptest! {
        #[test]
        fn random_descriptors_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = records(&bytes);
        }
    }
}
