//! Reads a frame's pages from the local log of the volume that wrote them.
//!
//! The log indexes pages by volume and address, but forks and snapshots look them up by frame. Without this module a
//! fork of a local guest would turn cold when published, although its data is on this node. A logged page matches a
//! frame if, at one instant, it is published and the parent's map points to that frame. Only parents open for writing
//! are used. One on another shard sends whole frames on request, which are then cached like fetched ones.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use blockcache::{Id, Known, PageRange};
use bytes::Bytes;
use glidefs_volume::{FrameRef, Volume};
use world::World;
use world::race::{First, race};
use world::sync::oneshot;

use super::fork_base::Lineage;
use super::frames::{Piece, index};
use crate::export::context::ShardContext;
use crate::export::context::inbox::LogRequest;
use crate::export::context::shard_map::ShardMap;
use crate::export::{Export, Role};

/// A stalled shard delays another's read for at most this long.
const SIBLING_WAIT_MAX: Duration = Duration::from_millis(250);

/// Asks another shard for frames that one of its volumes wrote.
#[derive(Debug)]
pub(crate) struct FramesRequest {
    parent: Id,
    frames: Vec<FrameRef>,
    reply: oneshot::Sender<Vec<Option<Bytes>>>,
}

/// Reads the pieces found in parents' logs into `out`, which covers `whole`, and removes them from `pieces`. `pieces`
/// must be sorted by address.
pub(crate) async fn read<W: World>(
    lineage: &Lineage<W>,
    volume: &Volume<W>,
    pieces: &mut Vec<Piece>,
    whole: PageRange,
    out: &mut [u8],
) {
    let makers: BTreeSet<Id> = pieces.iter().map(|it| volume.maker_of(&it.frame)).collect();
    for parent in makers.into_iter().filter_map(|it| lineage.writer(it)) {
        let Some(local) = parent.local() else {
            continue;
        };
        // No await until the log lookup: a write published in between would be mistaken for the old frame.
        let same = pieces.iter().filter(|it| is_of(&parent, it));
        let same = same.map(|it| it.run).collect();
        let read = local.read_published(same, whole, out).await;
        pieces.retain(|it| {
            read.binary_search_by_key(&it.run.start, |it| it.start)
                .is_err()
        });
    }
}

/// Whether [`read`] is likely to find this piece.
pub(crate) fn has<W: World>(lineage: &Lineage<W>, volume: &Volume<W>, piece: &Piece) -> bool {
    let parent = lineage.writer(volume.maker_of(&piece.frame));
    parent.is_some_and(|parent| is_of(&parent, piece))
}

/// Whether the parent's log has the pages and its map points to the same frame. Checks only the in-memory map: a fork
/// must not wait for the store twice, or in its parent's queue.
pub(crate) fn is_of<W: World>(parent: &Export<W>, piece: &Piece) -> bool {
    let is_here = parent.role() == Role::ReadWrite
        && parent
            .known(piece.run)
            .iter()
            .all(|(_, it)| *it != Known::Absent);
    let Some(map) = parent.frames().volume().filter(|_| is_here) else {
        return false;
    };
    let mut is_same = true;
    let is_known = map.lookup_now(piece.run, |extent| {
        is_same &= piece.frame.holds(&extent);
        true
    });
    if !is_known {
        parent.frames().expect_lookup(piece.run);
    }
    is_known && is_same
}

/// Reads pages from an export's log, if they are all there and published. The lookup precedes the first await.
pub(crate) async fn published<W: World>(export: &Export<W>, pages: PageRange) -> Option<Bytes> {
    let mut data = vec![0; index(pages.bytes())];
    let read = Box::pin(
        export
            .local()?
            .read_published(vec![pages], pages, &mut data),
    )
    .await;
    (!read.is_empty()).then(|| data.into())
}

/// The data of each of these frames of one segment, as far as a parent on another shard has it.
pub(crate) async fn ask_sibling<W: World>(
    world: &W,
    siblings: &ShardMap,
    volume: &Volume<W>,
    frames: &[FrameRef],
) -> Option<Vec<Option<Bytes>>> {
    let shard = siblings.known_elsewhere(&volume.maker_name(frames.first()?)?)?;
    let (reply, data) = oneshot::channel();
    let request = FramesRequest {
        parent: volume.maker_of(&frames[0]),
        frames: frames.to_vec(),
        reply,
    };
    siblings.shared().logs[shard]
        .get()?
        .try_send(LogRequest::Frames(request))
        .ok()?;
    match race(data, world.sleep(SIBLING_WAIT_MAX)).await {
        First::Left(data) => data.ok(),
        First::Right(()) => None,
    }
}

/// Starts answering [`ask_sibling`].
pub(crate) fn start_answer<W: World>(context: &ShardContext<W>, request: FramesRequest) {
    if let Some(parent) = context.lineage.writer(request.parent) {
        context.world.spawn(answer(parent, request));
    }
}

async fn answer<W: World>(parent: Rc<Export<W>>, request: FramesRequest) {
    let mut data = Vec::with_capacity(request.frames.len());
    for frame in request.frames {
        let (run, skip) = (frame.pages, 0);
        data.push(match is_of(&parent, &Piece { run, skip, frame }) {
            true => published(&parent, run).await,
            false => None,
        });
        parent.world().yield_now().await;
    }
    // The other shard may have stopped waiting.
    drop(request.reply.send(data));
}
