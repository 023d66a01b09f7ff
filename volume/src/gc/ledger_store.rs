//! Stores the ledger (`ledger.rs`). New entries live in the map index until there are enough to spill into chunks.
//! Chunks are immutable objects, so changing a count in one writes a replacement.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, TryStreamExt as _};
use world::World;

use super::ledger::{CHUNK_ENTRIES_MAX, Chunk, Dead, Ledger, News, ObjectId, RECENT_MAX, Table};
use crate::VolumeError;
use crate::format::container::Kind;
use crate::map::writer::Maker;
use crate::store::reader::Reader;

/// The updated ledger for the next root.
#[derive(Debug)]
pub(crate) struct Kept {
    pub(crate) ledger: Ledger,
    /// Deleted objects that this update dropped from the ledger.
    pub(crate) forgotten: Vec<ObjectId>,
}

/// The inputs of a ledger update.
#[derive(Debug)]
pub(crate) struct Change<'a> {
    pub(crate) news: News,
    /// The cut of the base root. `cut` is that of the new root.
    pub(crate) last: u64,
    pub(crate) cut: u64,
    /// Objects that were deleted in the store.
    pub(crate) gone: &'a BTreeSet<ObjectId>,
    /// Also rewrites the chunks in which nothing else changes, to drop those.
    pub(crate) forgets_all: bool,
}

/// Applies a change to the ledger, uploading chunks as needed.
pub(crate) async fn keep<W: World>(
    reader: &Reader<W>,
    maker: &Maker<W>,
    ledger: &Ledger,
    change: Change<'_>,
) -> Result<Kept, VolumeError> {
    let Change {
        news,
        last,
        cut,
        gone,
        forgets_all,
    } = change;
    let mut books = Books {
        recent: ledger.recent.clone(),
        chunks: Vec::with_capacity(ledger.chunks.len()),
        replaced: Vec::new(),
        forgotten: dead_ids(&ledger.recent, gone),
        last,
        cut,
        gone,
    };
    let mut has_gaps = ledger.has_gaps;
    let elsewhere = books.take_in(maker, news, has_gaps);
    if ledger.chunks.is_empty() && !has_gaps {
        report(maker, elsewhere.len());
    }
    let flushes = books.recent.len() > RECENT_MAX;
    if ledger.chunks.is_empty() && flushes {
        books.begin_chunks(maker).await?;
    }
    for (at, chunk) in ledger.chunks.iter().enumerate() {
        let next = ledger.next(at);
        let counts = within(&elsewhere, &chunk.first, next);
        let news = match flushes {
            true => books.recent.take_range(&chunk.first, next),
            false => Table::default(),
        };
        let first_gone = gone.range(chunk.first..).next().filter(|_| forgets_all);
        let forgets = first_gone.is_some_and(|id| next.is_none_or(|next| id < next));
        if counts.is_empty() && news.len() == 0 && !forgets {
            books.chunks.push(*chunk);
            continue;
        }
        // A lost chunk must not block publishing. Its objects are never collected.
        let mut table = known(load(reader, chunk, next).await)?.unwrap_or_else(|lost| {
            has_gaps = true;
            tracing::error!(export = maker.name, error = %lost, "part of the ledger is lost: volume data is intact, but the objects it listed will never be garbage collected; to reclaim the space, copy the volume into a new one (docs/runbooks/bill-too-high.md)");
            Table::default()
        });
        books.forgotten.extend(dead_ids(&table, gone));
        let wrong = table.apply(news, counts, last, gone);
        if !has_gaps {
            report(maker, wrong);
        }
        let old = Dead::of(Kind::Ledger, &chunk.object, chunk.birth, last);
        books.replaced.push(old);
        books.put(maker, chunk.first, table).await?;
    }
    Ok(books.kept(has_gaps))
}

/// Builds the next version of the ledger.
#[derive(Debug)]
struct Books<'a> {
    recent: Table,
    chunks: Vec<Chunk>,
    /// Chunks that this update supersedes.
    replaced: Vec<Dead>,
    forgotten: Vec<ObjectId>,
    last: u64,
    cut: u64,
    gone: &'a BTreeSet<ObjectId>,
}

impl Books<'_> {
    /// Applies the updates to the inline table and returns the deltas that belong to chunks.
    fn take_in<W: World>(
        &mut self,
        maker: &Maker<W>,
        news: News,
        has_gaps: bool,
    ) -> Vec<(ObjectId, i64)> {
        let live = self.recent.live.iter().chain(&news.table.live);
        let fresh: BTreeSet<ObjectId> = live.map(|entry| entry.id).collect();
        let counts = news.counts.into_iter();
        let (here, elsewhere): (Vec<_>, Vec<_>) = counts.partition(|(id, _)| fresh.contains(id));
        let wrong = self.recent.apply(news.table, &here, self.last, self.gone);
        if !has_gaps {
            report(maker, wrong);
        }
        elsewhere
    }

    async fn begin_chunks<W: World>(&mut self, maker: &Maker<W>) -> Result<(), VolumeError> {
        let table = std::mem::take(&mut self.recent);
        self.put(maker, [0; 16], table).await
    }

    /// Uploads a chunk, or several, if it is too large.
    async fn put<W: World>(
        &mut self,
        maker: &Maker<W>,
        first: ObjectId,
        table: Table,
    ) -> Result<(), VolumeError> {
        for (low, table) in table.split(CHUNK_ENTRIES_MAX) {
            let totals = table.totals();
            let object = maker.put_index(Kind::Ledger, table.encode()).await?;
            self.chunks.push(Chunk {
                first: first.max(low),
                object,
                birth: self.cut,
                totals,
            });
        }
        Ok(())
    }

    fn kept(mut self, has_gaps: bool) -> Kept {
        let replaced = Table {
            live: Vec::new(),
            dead: self.replaced,
        };
        self.recent
            .apply(replaced, &[], self.last, &BTreeSet::new());
        let ledger = Ledger {
            chunks: self.chunks,
            recent: self.recent,
            has_gaps,
        };
        Kept {
            ledger,
            forgotten: self.forgotten,
        }
    }
}

/// Loads the whole ledger, which takes tens of bytes per object.
pub(crate) async fn load_all<W: World>(
    reader: &Reader<W>,
    ledger: &Ledger,
) -> Result<Table, VolumeError> {
    let mut all = ledger.recent.clone();
    let mut tables = Box::pin(load_chunks(reader, ledger, |_| true));
    while let Some(table) = tables.next().await.transpose()? {
        all.live.extend(table.live);
        all.dead.extend(table.dead);
    }
    Ok(all)
}

/// Creates a ledger from `table`.
pub(crate) async fn begin<W: World>(
    reader: &Reader<W>,
    maker: &Maker<W>,
    table: Table,
    has_gaps: bool,
    cut: u64,
) -> Result<Ledger, VolumeError> {
    let empty = Ledger {
        has_gaps,
        ..Ledger::default()
    };
    let counts = Vec::new();
    let change = Change {
        news: News { table, counts },
        last: cut,
        cut,
        gone: &BTreeSet::new(),
        forgets_all: false,
    };
    Ok(keep(reader, maker, &empty, change).await?.ledger)
}

/// Separates a permanently lost chunk (inner error) from other read failures (outer error).
pub(crate) fn known(
    loaded: Result<Table, VolumeError>,
) -> Result<Result<Table, VolumeError>, VolumeError> {
    match loaded {
        Err(lost @ (VolumeError::Damaged { .. } | VolumeError::Missing { .. })) => Ok(Err(lost)),
        Err(error) => Err(error),
        Ok(table) => Ok(Ok(table)),
    }
}

/// Loads one chunk.
pub(crate) async fn load<W: World>(
    reader: &Reader<W>,
    chunk: &Chunk,
    next: Option<&ObjectId>,
) -> Result<Table, VolumeError> {
    let bytes = reader.index(Kind::Ledger, &chunk.object).await?;
    Table::parse(&bytes, &chunk.first, next)
        .map_err(|what| reader.damaged(Kind::Ledger, chunk.object.name(), what))
}

fn within<'a>(
    counts: &'a [(ObjectId, i64)],
    first: &ObjectId,
    next: Option<&ObjectId>,
) -> &'a [(ObjectId, i64)] {
    let from = counts.partition_point(|(id, _)| id < first);
    let to = next.map_or(counts.len(), |next| {
        counts.partition_point(|(id, _)| id < next)
    });
    &counts[from..to.max(from)]
}

fn dead_ids(table: &Table, gone: &BTreeSet<ObjectId>) -> Vec<ObjectId> {
    let dead = table.dead.iter().map(|dead| dead.id);
    dead.filter(|id| gone.contains(id)).collect()
}

/// Reports inconsistent counts, which indicate a bug. The affected objects leak, but no data is lost.
fn report<W: World>(maker: &Maker<W>, wrong: usize) {
    debug_assert_eq!(
        wrong, 0,
        "volume `{}` counts what it does not have",
        maker.name
    );
    if wrong > 0 {
        tracing::error!(
            export = maker.name,
            objects = wrong,
            "the ledger has inconsistent reference counts; these objects will never be garbage collected; check the export with `glidefs gc run --dry-run` and report this"
        );
    }
}

/// The tables of the `wanted` chunks, read a few at a time. A lost chunk counts as empty.
pub(crate) fn tables<'a, W: World>(
    reader: &'a Reader<W>,
    ledger: &'a Ledger,
    wanted: fn(&crate::Totals) -> bool,
) -> impl futures_util::Stream<Item = Result<Table, VolumeError>> + 'a {
    load_chunks(reader, ledger, wanted).map(|table| Ok(known(table)?.unwrap_or_default()))
}

/// Reads in batches, so that no request is left unpolled while the caller works on a table.
pub(crate) fn load_chunks<'a, W: World>(
    reader: &'a Reader<W>,
    ledger: &'a Ledger,
    wanted: fn(&crate::Totals) -> bool,
) -> impl futures_util::Stream<Item = Result<Table, VolumeError>> + 'a {
    const READS_MAX: usize = 8;
    let chunks = ledger
        .chunks
        .iter()
        .enumerate()
        .filter(move |(_, it)| wanted(&it.totals));
    futures_util::stream::iter(chunks)
        .map(move |(at, chunk)| load(reader, chunk, ledger.next(at)))
        .chunks(READS_MAX)
        .then(futures_util::future::join_all)
        .flat_map(futures_util::stream::iter)
}

/// All readable entries of a ledger.
pub(crate) async fn entries<W: World>(
    reader: &Reader<W>,
    ledger: &Ledger,
) -> Result<Table, VolumeError> {
    let (mut all, mut tables) = (ledger.recent.clone(), tables(reader, ledger, |_| true));
    while let Some(table) = tables.try_next().await? {
        all.live.extend(table.live);
        all.dead.extend(table.dead);
    }
    Ok(all)
}
