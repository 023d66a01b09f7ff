//! Prefetches the boot object on open, and builds the next one from the guest's first reads (rule 28).
//!
//! ```text
//! open      -> fetch boot object and map concurrently -> cache the parts in first-read order
//! drain or
//! detach    -> working set -> look up extents -> read the cached ones -> upload one object
//! ```
//!
//! Waits for either operation are bounded, and building fetches no pages from the store. Neither changes read results:
//! parts are keyed by source frame and never contain later writes. The index is cached too and marks the object as
//! fetched, so reopening on the same node needs no request.
//!
//! [`crate::export::read::frames`] handles reads that arrive during the download.

use std::rc::Rc;
use std::sync::Arc;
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
use crate::export::context::upload_limiter::Priority;
use crate::export::read::frames::{Piece, index, place};
use crate::export::read::in_flight::{Flight, Lead};
use crate::export::read::parent_log;
use crate::export::{Export, Role, apply_patches};

/// How long one part waits for room in the cache.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(1);
/// Total time the prefetch yields to blocked writers, and its poll interval. Reads are served from memory meanwhile.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(10);
const BUSY_PAUSE: Duration = Duration::from_millis(20);
/// How long a drain or detach waits for the boot object before continuing without it.
const LAY_OUT_MAX: Duration = Duration::from_secs(3);
/// Plaintext bytes read per batch before compression and encryption.
const PACKED_BYTES_MAX: usize = 4 << 20;
/// A client that reads less than 1/N of the boot object probed the disk and did not boot.
const LOOK_SHARE: u64 = 8;
/// Reading more than this counts as a boot. A partition and filesystem scan reads about half as much.
const LOOK_BYTES_MAX: u64 = 2 << 20;
/// The boot object is rebuilt if it exceeds the working set by more than 1/N. With index and map, a boot then fetches
/// at most 1.2 times the working set.
const EXCESS_SHARE: u64 = 8;
/// The boot object is fetched again if more than 1/N of it was evicted.
const GONE_SHARE: u64 = 4;

/// Whether to fetch a boot object: it must fit, and not have been built or fetched on this node already.
pub(crate) fn is_wanted<W: World>(cache: &Cache<W>, boot: &ObjectRef) -> bool {
    fits(cache, boot) && !cache.keeps(index_key(Id(boot.id)))
}

fn fits<W: World>(cache: &Cache<W>, boot: &ObjectRef) -> bool {
    boot.bytes <= half_of_room(cache)
}

/// How complete the guest's recorded working set is.
#[derive(Clone, Copy, Debug)]
enum Guest {
    /// Recording is in progress.
    Begins,
    /// The guest left during recording.
    Left,
    /// The guest read past the recording limit.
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

/// Whether to keep the existing boot object, given a working set of `bytes`.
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

/// The index is cached as frame 0 of the boot object.
fn index_key(boot: Id) -> FillKey {
    FillKey {
        object: boot,
        frame: 0,
    }
}

/// Keeps other shards from downloading the object too. The error is their download.
pub(crate) fn claim<W: World>(
    context: &ShardContext<W>,
    boot: &ObjectRef,
) -> Result<Arc<Lead>, Arc<Flight>> {
    let siblings = &context.siblings;
    siblings
        .shared()
        .flights
        .claim_boot(Id(boot.id), siblings.own())
}

/// Prefetches the export's boot object, if any, in the background.
pub(crate) fn start<W: World>(context: &Rc<ShardContext<W>>, export: &Rc<Export<W>>) {
    let Some(volume) = export.frames().volume() else {
        return;
    };
    let Some(object) = volume.boot() else {
        return;
    };
    let claim = claim(context, &object);
    if let Err(download) = &claim {
        export.frames().follow_boot(Arc::clone(download));
    }
    let (context, export) = (Rc::clone(context), Rc::clone(export));
    let world = context.world.clone();
    world.spawn(async move {
        if let Err(download) = &claim {
            download.wait().await;
        }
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
    /// Returns `None` if the prefetch was skipped or incomplete.
    async fn run(&self, object: &ObjectRef) -> Option<()> {
        if self.volume.waking().is_none() {
            let index = recall(&self.context.cache, self.volume, object).await?;
            if !self.begins() || self.is_here(&index) {
                return None;
            }
        }
        // A drain may have built a newer object from cached data meanwhile.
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
                // The remaining parts are still useful.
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

    /// Whether the guest appears to be booting, as opposed to running on across a server restart.
    fn begins(&self) -> bool {
        self.export.role() != Role::ReadWrite || self.export.working_set.are_on()
    }

    /// Whether most of the boot object is still cached.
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
        // Writers have priority for space. The guest may also fetch the whole frame meanwhile.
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

/// Loads the boot index from the cache, if present. A fork can use the index that its parent fetched.
pub(crate) async fn learn_index<W: World>(cache: &Cache<W>, volume: &Volume<W>) {
    if let Some(object) = volume.unknown_boot() {
        recall(cache, volume, &object).await;
    }
}

/// Reads the index from the fill cache.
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

/// Builds and uploads a boot object for the publish that releases the export. `None` leaves the current one, if any, in
/// place. Returns within [`LAY_OUT_MAX`].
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
    // A separate task, so that the timeout does not cancel the upload.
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

/// Builds and publishes boot objects after a drain of exports that publish together, so that forks and failover targets
/// also start warm. Returns once the root references them all, or after [`LAY_OUT_MAX`] while the work continues. Most
/// drains have nothing to build, and none waits for another drain's build.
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
        // Submit all requests together so that they share one publish.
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
            // There is no await since the check, so no notification is lost.
            lead.orders.news.notified().await;
        }
    };
    race(named, context.world.sleep(LAY_OUT_MAX)).await;
}

/// Pages that are not indexed yet would be omitted as if evicted.
fn is_indexed<W: World>(export: &Export<W>) -> bool {
    export.local().is_some_and(CacheVolume::is_indexed)
}

async fn give_back<W: World>(export: &Export<W>, volume: &Volume<W>, late: &BootObject) {
    if let Err(error) = volume.delete_boot(late).await {
        tracing::info!(export = %export.name(), %error, "failed to delete an unused boot object; `glidefs gc run` removes it");
    }
}

/// Builds and uploads a boot object if that is worthwhile. Logs any error.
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
    // A drain may have built the current object.
    learn_index(&context.cache, volume).await;
    let before = volume.boot_worth(&layout).await?;
    if before.is_some_and(|boot| stays(boot, bytes, Guest::of(export))) {
        return Ok(None);
    }
    let _urgent = context.urgency.watch(|| true);
    // As for segments, these permits bound the memory of pending uploads.
    let _turn = context.uploads.acquire(bytes, Priority::Awaited).await;
    let packing = context.packing.acquire().await.expect("never closed");
    let boot = packed(context, export, volume, &layout).await?;
    // After a long run, the cache may hold less of the working set than the old object does.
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

/// Packs the extents of `layout` that are cached and unchanged.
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
            // Page cache hits never suspend, so yield to other clients explicitly.
            context.world.yield_now().await;
            let data = match extent.spot {
                None => None,
                Some(_) => match here(context, export, &extent).await {
                    Some(data) => Some(data),
                    // Evicted. Fetching it would cost the caller more time than it saves the guest.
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

/// Keeps the parts whose data still matches their frames. The log returns the latest write. Stored under an older
/// frame's key, that would leak to readers of an older cut, such as a fork or the next owner after a crash.
///
/// Such a write is either unpublished or has changed the map. The log is checked first, so the map check catches a
/// write that is published in between.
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

/// Unpublished ranges, sorted by address. `None` if the log cannot determine them.
async fn unpublished<W: World>(export: &Export<W>) -> Option<Vec<PageRange>> {
    let (local, state) = (export.local()?, export.local_state()?);
    let written = local.rewritten(state.published, state.last).await.ok()?;
    // If this export closed, another may have reopened the volume, with its own writes and map.
    matches!(export.role(), Role::ReadWrite | Role::Leaving).then_some(written)
}

/// Reads an extent from the log, the fill cache or a parent's log. `None` if any page is missing.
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
