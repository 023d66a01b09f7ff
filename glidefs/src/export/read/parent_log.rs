//! Pages of frames that were made on this node, from the log of the volume that made them.
//!
//! The log knows pages by volume and address, a fork or a snapshot by frame. Without this a fork of a guest that runs here would be cold
//! from the moment that it is published, beside all its bytes. A page of the parent's log is that of a frame if it is published and the
//! parent's map names that frame for it, both at one moment. Absent: parents that are not open for writing on this shard.

use std::collections::BTreeSet;

use blockcache::{Id, Known, PageRange};
use glidefs_volume::Volume;
use world::World;

use super::fork_base::Lineage;
use super::frames::Piece;
use crate::export::{Export, Role};

/// Fills the parts of `out`, which holds `whole`, that parents have of these pieces of a volume, and takes those away. They are in order of address.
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
        // No await from here to the look at the log: a write that is published in between would pass for the old frame.
        let same = pieces.iter().filter(|it| is_of(&parent, it));
        let same = same.map(|it| it.run).collect();
        let read = local.read_published(same, whole, out).await;
        pieces.retain(|it| {
            read.binary_search_by_key(&it.run.start, |it| it.start)
                .is_err()
        });
    }
}

/// Whether that is likely to find this piece.
pub(crate) fn has<W: World>(lineage: &Lineage<W>, volume: &Volume<W>, piece: &Piece) -> bool {
    let parent = lineage.writer(volume.maker_of(&piece.frame));
    parent.is_some_and(|parent| is_of(&parent, piece))
}

/// Whether its log has these pages, and its map names their frame for them. As far as that is in memory: a fork must not wait for the
/// store twice, nor in the line of its parent.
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
