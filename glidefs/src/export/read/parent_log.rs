//! Reads a frame's pages from the local log of the volume that wrote them.
//!
//! The log indexes pages by volume and address, but forks and snapshots look them up by frame. Without this module a
//! fork of a local guest would turn cold when published, although its data is on this node. A logged page matches a
//! frame if, at one instant, it is published and the parent's map points to that frame. Only parents open for writing
//! on this shard are used.

use std::collections::BTreeSet;

use blockcache::{Id, Known, PageRange};
use glidefs_volume::Volume;
use world::World;

use super::fork_base::Lineage;
use super::frames::Piece;
use crate::export::{Export, Role};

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
fn is_of<W: World>(parent: &Export<W>, piece: &Piece) -> bool {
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
