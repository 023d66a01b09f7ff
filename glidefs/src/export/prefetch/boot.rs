//! A guest that wakes, and one that goes to sleep: what it read first last time comes into the cache in one piece, and
//! what it read first this time is laid out as the next one (rule 28).
//!
//! ```text
//! opened    -> the boot object comes, beside the map -> its parts into the cache, in the order of the first reads
//! drained,
//! given up  -> first reads -> where the map has them -> their bytes, as far as they are here -> one object
//! ```
//!
//! Promises: neither is waited for beyond a bound; to lay out asks the store for none of the pages; and nothing here changes
//! what is read, for parts are kept by the frame that they are of, and hold no byte that was written since. The index is kept as well: where it is, the parts were,
//! so that a guest that wakes where it fell asleep asks for nothing. Absent: reads that arrive while the boot object
//! does, which find its parts by themselves ([`crate::export::read::frames`]).

use std::rc::Rc;
use std::time::Duration;

use blockcache::{Cache, CacheVolume, FillKey, Id, Known, PAGE_BYTES, PageRange};
use bytes::Bytes;
use futures_util::future::join_all;
use glidefs_volume::{
    BootBuilder, BootExtent, BootIndex, BootObject, BootPart, Extent, Layout, ObjectRef, Volume,
    VolumeError, Worth,
};
use world::World;
use world::race::{First, race};
use world::sync::oneshot;

use super::warm_up::half_of_room;
use crate::export::context::ShardContext;
use crate::export::read::frames::{Piece, index, place};
use crate::export::read::parent_log;
use crate::export::{Export, Role, apply_patches};

/// How long one part waits for room in the cache.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long all parts together wait while writers do, and the pause between two looks. Readers have them from memory meanwhile.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(10);
const BUSY_PAUSE: Duration = Duration::from_millis(20);
/// So long a drain or a detach waits for the boot object; then it goes on without.
const LAY_OUT_MAX: Duration = Duration::from_secs(3);
/// Plain bytes of a boot object that are read before they are sealed.
const PACKED_BYTES_MAX: usize = 4 << 20;
/// A guest that reads less than this share of what the boot object has did not begin: somebody had a look.
const LOOK_SHARE: u64 = 8;
/// Whoever reads more has begun all the same. A search for partitions and file systems reads about half of that.
const LOOK_BYTES_MAX: u64 = 2 << 20;
/// A boot object is made anew if it is by more than this share larger than what the guest read: with the index and the map
/// a wake fetches 1.2 times that at most.
const EXCESS_SHARE: u64 = 8;
/// What is fetched again if more than this share of a boot object was evicted since.
const GONE_SHARE: u64 = 4;

/// Whether a boot object is worth its request: not where it was made, or came before.
pub(crate) fn is_wanted<W: World>(cache: &Cache<W>, boot: &ObjectRef) -> bool {
    fits(cache, boot) && !cache.keeps(index_key(Id(boot.id)))
}

fn fits<W: World>(cache: &Cache<W>, boot: &ObjectRef) -> bool {
    boot.bytes <= half_of_room(cache)
}

/// How far a guest has come with its first reads.
#[derive(Clone, Copy, Debug)]
enum Guest {
    /// There may be more of them.
    Begins,
    /// It is gone, and read nothing else.
    Left,
    /// It has read more later.
    ReadOn,
}

impl Guest {
    fn of<W: World>(export: &Export<W>) -> Self {
        match (export.working_set.are_on(), export.role()) {
            (true, Role::ReadWrite) => Self::Begins,
            (true, _) => Self::Left,
            (false, _) => Self::ReadOn,
        }
    }
}

/// Whether a boot object stays behind a guest that has read so many bytes first.
fn stays(boot: Worth, bytes: u64, guest: Guest) -> bool {
    let says_little = match guest {
        Guest::Begins => bytes < boot.bytes,
        Guest::Left => bytes <= LOOK_BYTES_MAX && bytes * LOOK_SHARE < boot.bytes,
        Guest::ReadOn => false,
    };
    match says_little {
        true => 2 * boot.stale_bytes < boot.bytes,
        false => {
            boot.has_all && boot.stale_bytes == 0 && boot.bytes <= bytes + bytes / EXCESS_SHARE
        }
    }
}

/// The index of a boot object is kept as if it were a frame of it.
fn index_key(boot: Id) -> FillKey {
    FillKey {
        object: boot,
        frame: 0,
    }
}

/// Brings what the boot object has into the cache, in the background, if an export has one.
pub(crate) fn start<W: World>(context: &Rc<ShardContext<W>>, export: &Rc<Export<W>>) {
    let Some(volume) = export.frames().volume() else {
        return;
    };
    let Some(object) = volume.boot() else {
        return;
    };
    let (context, export) = (Rc::clone(context), Rc::clone(export));
    let world = context.world.clone();
    world.spawn(async move {
        let waking = Waking {
            context: &context,
            export: &export,
            volume: &volume,
        };
        Box::pin(waking.run(&object)).await;
        volume.awake();
    });
}

struct Waking<'a, W: World> {
    context: &'a ShardContext<W>,
    export: &'a Export<W>,
    volume: &'a Volume<W>,
}

impl<W: World> Waking<'_, W> {
    /// None: it is over before all is there.
    async fn run(&self, object: &ObjectRef) -> Option<()> {
        if self.volume.waking().is_none() {
            let index = recall(&self.context.cache, self.volume, object).await?;
            if !self.begins() || self.is_here(&index) {
                return None;
            }
        }
        // A drain may have made another one meanwhile, of what is here.
        if !fits(&self.context.cache, object) || self.volume.boot() != Some(*object) {
            return None;
        }
        let wake = self.volume.wake()?;
        let index = wake.arrives().await?;
        let (mut is_whole, mut busy_wait) = (true, BUSY_WAIT_MAX);
        for part in index.in_order() {
            let is_named = self.volume.names(&part).await.ok()?;
            if !is_named || self.has(&part) {
                continue;
            }
            let Some(bytes) = wake.part(&index, &part).await else {
                // The others are worth as much as before.
                is_whole = false;
                continue;
            };
            self.keep(&part, &bytes, &mut busy_wait).await?;
            self.export.count(|io| io.woken_bytes += bytes.len() as u64);
        }
        let stored = self.volume.boot_index_bytes().await.filter(|_| is_whole)?;
        keep_index(&self.context.cache, object, &stored).await;
        tracing::debug!(export = %self.export.name(), bytes = object.bytes, "prefetched the boot object");
        Some(())
    }

    /// A guest begins now, as far as is known. One that goes on over a restart of this server does not.
    fn begins(&self) -> bool {
        self.export.role() != Role::ReadWrite || self.export.working_set.are_on()
    }

    /// Whether most of it was not evicted.
    fn is_here(&self, index: &BootIndex) -> bool {
        let parts = index.in_order();
        let bytes = |part: &BootPart| part.extent.pages.bytes();
        let all: u64 = parts.iter().map(bytes).sum();
        let gone = parts.iter().filter(|part| !self.has(part));
        gone.map(bytes).sum::<u64>() * GONE_SHARE <= all
    }

    fn has(&self, part: &BootPart) -> bool {
        let is_kept = part.extent.fill_key().is_some_and(|key| {
            let cache = &self.context.cache;
            cache.keeps_part(key, &part.extent.in_frame())
        });
        let known = self.export.known(part.extent.pages);
        is_kept || known.iter().all(|(_, known)| *known != Known::Absent)
    }

    async fn keep(&self, part: &BootPart, bytes: &Bytes, busy_wait: &mut Duration) -> Option<()> {
        let (key, pages) = (part.extent.fill_key()?, part.extent.in_frame());
        let key = key
            .part(&pages)
            .filter(|_| bytes.len() as u64 == part.extent.pages.bytes())?;
        let (cache, export, mut patience) = (&self.context.cache, &self.export, ROOM_WAIT_MAX);
        let is_over = || export.stops() || export.role() == Role::Closed;
        // Who writes needs the room more. And the guest may fetch the whole frame meanwhile.
        let gives_way = || is_over() || cache.has_waiting_writers() || self.has(part);
        while !is_over() {
            if !gives_way() {
                cache
                    .fill_within(&[(key, bytes.clone())], &mut patience, gives_way)
                    .await;
            }
            if self.has(part) {
                return Some(());
            }
            if !cache.has_waiting_writers() {
                break;
            }
            *busy_wait = busy_wait.checked_sub(BUSY_PAUSE)?;
            self.context.world.sleep(BUSY_PAUSE).await;
        }
        None
    }
}

async fn keep_index<W: World>(cache: &Cache<W>, object: &ObjectRef, stored: &Bytes) {
    let len = u64::from(object.stored).div_ceil(PAGE_BYTES) * PAGE_BYTES;
    let mut padded = vec![0; index(len)];
    let stored = &stored[..index(u64::from(object.stored))];
    padded[..stored.len()].copy_from_slice(stored);
    cache.fill(index_key(Id(object.id)), &padded.into()).await;
}

/// Has a volume know the index of its boot object, if that was kept: also a fork, of what its parent's wake has brought.
pub(crate) async fn learn_index<W: World>(cache: &Cache<W>, volume: &Volume<W>) {
    if let Some(object) = volume.unknown_boot() {
        recall(cache, volume, &object).await;
    }
}

/// The index, if it was kept.
async fn recall<W: World>(
    cache: &Cache<W>,
    volume: &Volume<W>,
    object: &ObjectRef,
) -> Option<Rc<BootIndex>> {
    let pages = u64::from(object.stored).div_ceil(PAGE_BYTES);
    let mut stored = vec![0; index(pages * PAGE_BYTES)];
    let pages = 0..u32::try_from(pages).ok()?;
    let key = index_key(Id(object.id));
    if !cache.filled(key, pages, &mut stored).await {
        return None;
    }
    volume.recall(object, stored.into()).await.ok()
}

/// Lays out what the guest of an export read first, for the publish that gives it up. None: the boot object that there is
/// stays, or there is none. Returns after [`LAY_OUT_MAX`] at the latest.
pub(crate) async fn lay_out<W: World>(
    context: &Rc<ShardContext<W>>,
    export: &Rc<Export<W>>,
) -> Option<BootObject> {
    let volume = export.frames().volume()?;
    if export.working_set.pages() == 0 || !is_indexed(export) {
        return None;
    }
    let (done, laid) = oneshot::channel();
    let (ours, export) = (Rc::clone(context), Rc::clone(export));
    // A task of its own, for an upload is not to be left where it stands.
    context.world.spawn(async move {
        let laid = uploaded(&ours, &export, &volume).await;
        if let Err(Some(late)) = done.send(laid.ok().flatten()) {
            give_back(&export, &volume, &late).await;
        }
    });
    match race(laid, context.world.sleep(LAY_OUT_MAX)).await {
        First::Left(laid) => laid.ok().flatten(),
        First::Right(()) => None,
    }
}

/// The same behind a drain of exports that are published together, with a publish of its own: so forks, and whoever takes over from
/// a node that dies, begin warm too. Returns once the root names all, and after [`LAY_OUT_MAX`] at the latest; the work goes on.
/// Most drains have nothing to do, and none waits for that of another.
pub(crate) async fn lay_out_drained<W: World>(
    context: &Rc<ShardContext<W>>,
    exports: &[Rc<Export<W>>],
) {
    let due = exports.iter().filter_map(|export| {
        let volume = export.frames().volume()?;
        let may = export.role() == Role::ReadWrite && is_indexed(export);
        (may && export.working_set.begin_lay_out()).then(|| (Rc::clone(export), volume))
    });
    let due: Vec<_> = due.collect();
    let Some(lead) = due.first().map(|(export, _)| Rc::clone(export)) else {
        return;
    };
    let (done, ordered) = oneshot::channel::<()>();
    let ours = Rc::clone(context);
    context.world.spawn(async move {
        let _done = done;
        let laid = due.iter().map(|(it, volume)| uploaded(&ours, it, volume));
        // Then all orders in one step, or each would wait for a publish of its own.
        for ((export, volume), laid) in due.iter().zip(join_all(laid).await) {
            export.working_set.laid_out(laid.is_ok());
            match laid {
                Ok(Some(boot)) if export.role() == Role::ReadWrite => export.orders.name_boot(boot),
                Ok(Some(late)) => give_back(export, volume, &late).await,
                Ok(None) | Err(_) => {}
            }
        }
    });
    let named = async {
        let _over = ordered.await;
        while exports.iter().any(|it| it.orders.boot().is_some()) && lead.halted().is_none() {
            // No wait in between: nothing is missed.
            lead.orders.news.notified().await;
        }
    };
    race(named, context.world.sleep(LAY_OUT_MAX)).await;
}

/// What is not indexed yet would be left out as if it were evicted.
fn is_indexed<W: World>(export: &Export<W>) -> bool {
    export.local().is_some_and(CacheVolume::is_indexed)
}

async fn give_back<W: World>(export: &Export<W>, volume: &Volume<W>, late: &BootObject) {
    if let Err(error) = volume.delete_boot(late).await {
        tracing::info!(export = %export.name(), %error, "failed to delete an unused boot object; `glidefs gc run` removes it");
    }
}

/// A new boot object that is in the store, if one is worth it. An error is told already.
async fn uploaded<W: World>(
    context: &ShardContext<W>,
    export: &Export<W>,
    volume: &Volume<W>,
) -> Result<Option<BootObject>, VolumeError> {
    let laid = Box::pin(laid_out(context, export, volume)).await;
    laid.inspect_err(|error| {
        tracing::info!(export = %export.name(), %error, "failed to write the boot object; boot data will be read on demand");
    })
}

async fn laid_out<W: World>(
    context: &ShardContext<W>,
    export: &Export<W>,
    volume: &Volume<W>,
) -> Result<Option<BootObject>, VolumeError> {
    let layout = volume.lay_out(&export.working_set.in_order()).await?;
    let bytes = layout.bytes();
    if bytes == 0 {
        return Ok(None);
    }
    // Of one that a drain has made.
    learn_index(&context.cache, volume).await;
    let before = volume.boot_worth(&layout).await?;
    if before.is_some_and(|boot| stays(boot, bytes, Guest::of(export))) {
        return Ok(None);
    }
    // They bound the memory that all that is on its way to the store takes, as for segments.
    let _turn = context.uploads.turn().await;
    let packing = context.packing.acquire().await.expect("never closed");
    let boot = packed(context, export, volume, &layout).await?;
    // Behind a guest that ran for long the cache has little left of its first reads, and the old object nearly all.
    let bytes = boot.plain_bytes();
    if bytes == 0 || before.is_some_and(|before| bytes < before.useful_bytes) {
        return Ok(None);
    }
    let (body, boot) = volume.seal_boot(boot).await;
    drop(packing);
    let start = index(u64::from(boot.0.offset));
    let stored = body.slice(start..start + index(u64::from(boot.0.stored)));
    volume.put_boot(body, &boot).await?;
    export.count(|io| io.boot_bytes += boot.0.bytes);
    keep_index(&context.cache, &boot.0, &stored).await;
    Ok(Some(boot))
}

/// What is here of a layout, and has not changed.
async fn packed<W: World>(
    context: &ShardContext<W>,
    export: &Export<W>,
    volume: &Volume<W>,
    layout: &Layout,
) -> Result<BootBuilder, VolumeError> {
    let mut boot = volume.begin_boot(layout);
    let mut extents = layout.extents.iter().rev().peekable();
    while extents.peek().is_some() {
        let (mut laid, mut bytes) = (Vec::new(), 0);
        while let Some(&(extent, said_by)) = extents.next_if(|_| bytes < PACKED_BYTES_MAX) {
            // What the page cache holds is read without waiting: clients of others are served in between.
            context.world.yield_now().await;
            let data = match extent.spot {
                None => None,
                Some(_) => match here(context, export, &extent).await {
                    Some(data) => Some(data),
                    // It was evicted since. To get it would cost who waits more than it spares the guest.
                    None => continue,
                },
            };
            bytes += data.as_ref().map_or(0, Bytes::len);
            laid.push(BootExtent {
                extent,
                data,
                said_by,
            });
        }
        let laid = unchanged(export, volume, laid).await?;
        boot = volume.add_to_boot(boot, laid).await;
    }
    Ok(boot)
}

/// Those of the parts that have the bytes of their frames. The log gives what was written last: under the name of an older frame,
/// that would reach whoever reads an older cut, a fork or the next owner after a crash.
///
/// A write that was read is unpublished still, or has changed the map. So the log is asked first: one that is published
/// between the two looks is found by the second.
async fn unchanged<W: World>(
    export: &Export<W>,
    volume: &Volume<W>,
    laid: Vec<BootExtent>,
) -> Result<Vec<BootExtent>, VolumeError> {
    let Some(written) = unpublished(export).await else {
        return Ok(Vec::new());
    };
    let mut unchanged = Vec::with_capacity(laid.len());
    for part in laid {
        let pages = part.extent.pages;
        let next = written.get(written.partition_point(|it| it.end <= pages.start));
        if next.is_none_or(|it| it.start >= pages.end) && volume.has(&part.extent).await? {
            unchanged.push(part);
        }
    }
    Ok(unchanged)
}

/// In order of address. None: the log cannot tell.
async fn unpublished<W: World>(export: &Export<W>) -> Option<Vec<PageRange>> {
    let (local, state) = (export.local()?, export.local_state()?);
    let written = local.rewritten(state.published, state.last).await.ok()?;
    // Another export may have the volume in the log by now, with writes and a map of its own.
    matches!(export.role(), Role::ReadWrite | Role::Leaving).then_some(written)
}

/// The bytes of some pages of one frame, if they are here: in the log, kept, or in the log of a parent.
async fn here<W: World>(
    context: &ShardContext<W>,
    export: &Export<W>,
    extent: &Extent,
) -> Option<Bytes> {
    let (pages, frame) = (extent.pages, extent.fill_key()?);
    let mut out = vec![0; index(pages.bytes())];
    let missing = export.local()?.read(pages, &mut out).await.ok()?;
    for part in &missing {
        let skip =
            extent.in_frame().start + u32::try_from(part.pages.start.0 - pages.start.0).ok()?;
        let end = skip + u32::try_from(part.pages.pages()).ok()?;
        let into = &mut out[place(pages, part.pages)];
        if context.cache.filled(frame, skip..end, into).await {
            continue;
        }
        let (volume, run) = (export.frames().volume()?, part.pages);
        let frame = volume.frame_of(extent)?;
        let mut lacking = vec![Piece { run, skip, frame }];
        Box::pin(parent_log::read(
            &context.lineage,
            &volume,
            &mut lacking,
            run,
            into,
        ))
        .await;
        if !lacking.is_empty() {
            return None;
        }
    }
    apply_patches(&missing, pages, &mut out);
    Some(out.into())
}

#[cfg(test)]
mod tests {
    use super::Guest::{Begins, Left, ReadOn};
    use super::*;

    #[test]
    fn a_boot_object_stays_for_the_guest_that_it_fits_and_behind_a_look() {
        const MIB: u64 = 1 << 20;
        let boot = |stale_bytes, has_all| Worth {
            bytes: 27 * MIB,
            stale_bytes,
            useful_bytes: 0,
            has_all,
        };
        assert!(stays(boot(0, true), 24 * MIB, ReadOn));
        assert!(!stays(boot(0, true), 23 * MIB, ReadOn), "too large");
        assert!(!stays(boot(4096, true), 27 * MIB, ReadOn));
        assert!(!stays(boot(0, false), 27 * MIB, ReadOn));
        assert!(stays(boot(13 * MIB, false), 2 * MIB, Left), "a look");
        assert!(!stays(boot(14 * MIB, false), 2 * MIB, Left), "of no use");
        assert!(!stays(boot(0, true), 3 * MIB, Left), "a small guest");
        assert!(!stays(boot(0, true), MIB, ReadOn), "one that ran for long");
        assert!(stays(boot(4096, false), 20 * MIB, Begins), "not through");
        assert!(!stays(boot(0, false), 28 * MIB, Begins));
    }
}
