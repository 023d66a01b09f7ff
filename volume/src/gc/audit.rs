//! Audits a stored volume by comparing its whole map with the ledger that drives garbage collection. Used for tests and
//! independent verification.

use std::collections::{BTreeMap, BTreeSet};

use blockcache::{Epoch, Id, PageRange};
use world::World;

use super::ledger::Entry;
use super::ledger_store::load_all;
use crate::format::container::Kind;
use crate::format::extent::{ObjectName, VOLUME_PAGES_MAX};
use crate::map::runs::Map;
use crate::store::reader::Reader;
use crate::{Volume, VolumeError};

#[derive(Clone, Debug, Default)]
pub struct Audit {
    /// Keys of all objects that the volume's data references, including those of other volumes.
    pub needed: BTreeSet<String>,
    /// Keys of the volume's own objects that are known to be dead.
    pub dead: BTreeSet<String>,
    /// Descriptions of errors in the ledger.
    pub mistakes: Vec<String>,
    /// Total size of the objects that the map references. This and the live and dead totals exclude the tail.
    pub named_bytes: u64,
    pub live_bytes: u64,
    pub dead_bytes: u64,
}

/// The referenced amount of each object: pages for segments, bytes for map parts.
type Counted = BTreeMap<(Kind, ObjectName), u64>;

impl<W: World> Volume<W> {
    /// Reads the entire map and checks the ledger against it.
    pub async fn audit(&self) -> Result<Audit, VolumeError> {
        let (reader, map, root) = {
            let state = self.inner.state.borrow();
            let root = state.stored.root.clone();
            (self.reader(&state), state.map.clone(), root)
        };
        let mut audit = Audit::default();
        let mut counted = count(&reader, &map).await?;
        let key = |kind, object| reader.volumes.address(kind, object).map(|it| it.key);
        let tail = root
            .content
            .stored_tail()
            .iter()
            .map(|it| (Kind::Segment, it.object));
        let index = root.content.map.map(|index| (Kind::MapIndex, index));
        let chunks = map.ledger.chunks.iter().map(|it| (Kind::Ledger, it.object));
        let whole = tail.chain(index).chain(chunks);
        let whole = whole.map(|(kind, object)| (kind, object.name()));
        let boot = root.boot.as_ref().map(|boot| boot.object);
        // A fork does not need its parent's boot object, which may have been deleted.
        let boot = boot.filter(|boot| boot.volume == root.volume);
        let whole = whole.chain(boot.map(|boot| (Kind::Boot, boot.name())));
        for (kind, object) in whole.chain(counted.keys().copied()) {
            audit.needed.insert(key(kind, object)?);
        }
        let all = load_all(&reader, &map.ledger).await?;
        let volume = reader.volumes.own();
        let name = |epoch: u64, id| ObjectName {
            volume,
            epoch: Epoch(epoch),
            id: Id(id),
        };
        for entry in &all.live {
            let object = (entry.kind, name(entry.epoch, entry.id));
            let found = counted.remove(&object).unwrap_or(0);
            compare(entry, found, &mut audit.mistakes);
        }
        let own = counted.iter().filter(|((_, it), _)| it.volume == volume);
        let unlisted = own.map(|((kind, object), count)| {
            format!(
                "{kind:?} {} has {count} references but is not listed",
                object.id
            )
        });
        audit.mistakes.extend(unlisted);
        for dead in &all.dead {
            audit
                .dead
                .insert(key(dead.kind, name(dead.epoch, dead.id))?);
        }
        let totals = map.ledger.totals();
        audit.named_bytes = totals.named_bytes;
        audit.live_bytes = totals.live_bytes;
        audit.dead_bytes = totals.dead_bytes;
        let both = audit.needed.intersection(&audit.dead);
        let both = both.map(|key| format!("`{key}` is in use but listed as dead"));
        audit.mistakes.extend(both);
        Ok(audit)
    }
}

async fn count<W: World>(reader: &Reader<W>, map: &Map) -> Result<Counted, VolumeError> {
    let mut counted = Counted::new();
    let mut count = |kind: Kind, object: ObjectName, more: u64| {
        *counted.entry((kind, object)).or_default() += more;
    };
    let nodes = reader.bucket.nodes();
    for part in map.runs.iter().flat_map(|run| &run.parts) {
        let reference = &part.directory;
        count(Kind::MapPart, reference.name(), u64::from(reference.stored));
        let directory = nodes.directory(reader, part).await?;
        let everywhere = PageRange::new(0, VOLUME_PAGES_MAX);
        for row in directory.within(everywhere) {
            count(Kind::MapPart, row.object, u64::from(row.stored));
            let leaf = nodes.leaf(reader, row).await?;
            for extent in (0..leaf.len()).map(|at| leaf.extent(at)) {
                if let Some(spot) = extent.spot {
                    count(Kind::Segment, spot.segment, extent.pages.pages());
                }
            }
        }
    }
    Ok(counted)
}

fn compare(entry: &Entry, found: u64, mistakes: &mut Vec<String>) {
    if entry.live != found {
        mistakes.push(format!(
            "{:?} {} has {found} references, but the ledger lists {} of {}",
            entry.kind,
            Id(entry.id),
            entry.live,
            entry.whole
        ));
    }
}
