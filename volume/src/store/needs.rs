//! Finds the objects that the states of a root need, and checks that they are there while the owner keeps publishing.
//!
//! The ledger lists a volume's own objects in a few requests. The map is read only for what the ledger cannot tell: the
//! objects of ancestors, and which states need an object that is at fault.
//!
//! The collector may delete an object after its root was read. So a fault counts only if a root that was read after it
//! still needs the object.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::rc::Rc;

use blockcache::{Epoch, Id};
use futures_util::{StreamExt, TryStreamExt, stream};
use world::World;

use super::bucket::load_map;
use super::reader::Reader;
use crate::VolumeError;
use crate::format::container::Kind;
use crate::format::extent::ObjectName;
use crate::format::root::{Content, Root};
use crate::gc::ledger_store::entries;
use crate::gc::repack::walk;
use crate::map::runs::{Part, Run};

/// Roots that are read for one volume before its check gives up. Each attempt checks only the objects that are new.
pub(crate) const ATTEMPTS_MAX: u32 = 20;
/// Objects that one state checks at a time.
const CHECKS_MAX: usize = 8;

type Objects = BTreeSet<(Kind, ObjectName)>;

/// An object that is missing or damaged in the store.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) error: VolumeError,
    /// The backup copy has it.
    pub(crate) is_copied: bool,
}

/// The worst fault of each state that has one, by the name of its snapshot. `None` is the current data.
pub(crate) type Faults = BTreeMap<Option<String>, Fault>;

/// How far a check reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Depth {
    Ledger,
    Map,
}

/// The objects that each map part refers to. Snapshots and forks share most parts, and each is read once.
#[derive(Debug, Default)]
pub(crate) struct Needs(RefCell<BTreeMap<ObjectName, Rc<Objects>>>);

impl Needs {
    /// Calls `check` with the key of each object that `root` needs. `suspects` has the keys that were at fault before `root`
    /// was read. Returns `None` if it has gained a key: read the root again, and repeat the call.
    pub(crate) async fn check<W: World>(
        &self,
        (reader, root): (&Reader<W>, &Root),
        depth: Depth,
        suspects: &mut BTreeSet<String>,
        check: &impl AsyncFn(&str) -> Result<Option<Fault>, VolumeError>,
    ) -> Result<Option<Faults>, VolumeError> {
        let known = suspects.len();
        let listed = Box::pin(in_ledger(reader, root)).await;
        let has_gaps = listed.as_ref().is_ok_and(|it| it.1);
        let fault = worst(reader, listed.map(|it| it.0), suspects, check).await?;
        let mut faults = Faults::new();
        if suspects.len() == known && (fault.is_some() || has_gaps || depth == Depth::Map) {
            let snapshots = root.snapshots.iter();
            let snapshots = snapshots.map(|it| (Some(it.name.clone()), &it.content));
            for (name, content) in [(None, &root.content)].into_iter().chain(snapshots) {
                let objects = Box::pin(self.in_map(reader, content)).await;
                let fault = worst(reader, objects, suspects, check).await?;
                faults.extend(fault.map(|it| (name, it)));
            }
        }
        Ok((suspects.len() == known).then_some(faults))
    }

    /// Includes segments whose pages newer runs hide, until the next merge.
    async fn in_map<W: World>(
        &self,
        reader: &Reader<W>,
        content: &Content,
    ) -> Result<Objects, VolumeError> {
        let mut objects = Objects::from_iter(in_root(content));
        let map = load_map(reader, content.map.as_ref()).await?;
        for part in map.runs.iter().flat_map(|it| &it.parts) {
            let name = part.directory.name();
            if !self.0.borrow().contains_key(&name) {
                let found = Box::pin(in_part(reader, part)).await?;
                self.0.borrow_mut().insert(name, Rc::new(found));
            }
            objects.extend(self.0.borrow()[&name].iter());
        }
        Ok(objects)
    }
}

fn in_root(content: &Content) -> impl Iterator<Item = (Kind, ObjectName)> {
    let tail = content.stored_tail().iter();
    tail.map(|it| (Kind::Segment, it.object.name()))
        .chain(content.map.map(|it| (Kind::MapIndex, it.name())))
}

/// Also returns whether the ledger is known to omit objects. It may list some that no state needs.
async fn in_ledger<W: World>(
    reader: &Reader<W>,
    root: &Root,
) -> Result<(Objects, bool), VolumeError> {
    let ledger = load_map(reader, root.content.map.as_ref()).await?.ledger;
    let table = entries(reader, &ledger).await?;
    let cuts = root.snapshots.iter().map(|it| it.content.cut_seq).collect();
    let held = table.dead.iter().filter(|it| it.is_held(&cuts));
    let own = held
        .map(|it| (it.kind, it.epoch, it.id))
        .chain(table.live.iter().map(|it| (it.kind, it.epoch, it.id)))
        .map(|(kind, epoch, id)| {
            let (volume, epoch, id) = (Id(root.volume), Epoch(epoch), Id(id));
            (kind, ObjectName { volume, epoch, id })
        });
    let chunks = ledger.chunks.iter();
    let objects = own
        .chain(chunks.map(|it| (Kind::Ledger, it.object.name())))
        .chain(in_root(&root.content))
        .chain(root.snapshots.iter().flat_map(|it| in_root(&it.content)))
        // No read depends on a boot object.
        .filter(|(kind, _)| *kind != Kind::Boot);
    Ok((objects.collect(), ledger.has_gaps))
}

async fn in_part<W: World>(reader: &Reader<W>, part: &Part) -> Result<Objects, VolumeError> {
    let directory = reader.bucket.nodes().directory(reader, part).await?;
    let leaves = directory.leaves.iter().map(|it| it.object);
    let mut objects = Objects::from_iter(
        leaves
            .chain([part.directory.name()])
            .map(|it| (Kind::MapPart, it)),
    );
    let alone = Rc::new(Run {
        id: part.directory.id,
        level: 0,
        hides_bytes: 0,
        parts: vec![part.clone()],
    });
    walk(reader, &[alone], 0, |extent| {
        objects.extend(extent.spot.map(|it| (Kind::Segment, it.segment)));
        ControlFlow::Continue(())
    })
    .await?;
    Ok(objects)
}

/// Checks all the objects, and adds those at fault to `suspects`. An unreadable object in the search for them is a fault too.
async fn worst<W: World>(
    reader: &Reader<W>,
    objects: Result<Objects, VolumeError>,
    suspects: &mut BTreeSet<String>,
    check: &impl AsyncFn(&str) -> Result<Option<Fault>, VolumeError>,
) -> Result<Option<Fault>, VolumeError> {
    let faults: Vec<Fault> = match objects {
        Ok(objects) => {
            let checks = stream::iter(objects).map(async |(kind, name)| {
                Box::pin(check(&reader.volumes.address(kind, name)?.key)).await
            });
            let checks = checks.buffer_unordered(CHECKS_MAX);
            let faults = checks.try_filter_map(|it| std::future::ready(Ok(it)));
            faults.try_collect().await?
        }
        Err(error) if error.is_unreadable() => vec![Fault {
            error,
            is_copied: false,
        }],
        Err(error) => return Err(error),
    };
    let keys = faults.iter().filter_map(|it| it.error.unreadable_key());
    suspects.extend(keys.map(str::to_owned));
    Ok(faults.into_iter().min_by_key(|it| it.is_copied))
}
