//! Tells from the directories alone that two maps are the same in a range.

use blockcache::PageRange;
use world::World;

use super::leaf::LeafRow;
use super::lookup::rows;
use super::runs::Part;
use crate::{Volume, VolumeError};

impl<W: World> Volume<W> {
    /// Whether both states resolve `pages` through the same tail extents and leaves, and so have the same content
    /// there. This reads no leaf. States for which it is `false` may have the same content too.
    pub async fn shares_map(&self, other: &Self, pages: PageRange) -> Result<bool, VolumeError> {
        let [ours, theirs] = [self, other].map(|it| {
            let state = it.inner.state.borrow();
            let is_inside = pages.end.byte() <= state.stored.root.size_bytes;
            let tail = is_inside.then(|| Vec::from_iter(state.tail.within(pages)));
            (tail, state.map.runs.clone(), it.reader(&state))
        });
        if ours.0.is_none() || ours.0 != theirs.0 {
            return Ok(false);
        }
        let [our_parts, their_parts]: [Vec<&Part>; 2] =
            [&ours.1, &theirs.1].map(|runs| runs.iter().flat_map(|it| it.within(pages)).collect());
        if our_parts == their_parts {
            return Ok(true);
        }
        // The rows of a run are disjoint, so their order alone says which of them hides another.
        let in_order = |rows: Vec<(usize, LeafRow)>| rows.into_iter().map(|it| it.1);
        let our_rows = Box::pin(rows(&ours.2, &ours.1, &[pages])).await?;
        let their_rows = Box::pin(rows(&theirs.2, &theirs.1, &[pages])).await?;
        Ok(in_order(our_rows).eq(in_order(their_rows)))
    }
}
