//! Joins the fills of a server's shards into one cache.
//!
//! Each frame has a home shard, chosen from its key, so that one volume can use the space of all. The home writes the
//! frame into its own log and evicts it by its own policy. Any shard reads it from there
//! ([`crate::index::directory`]). A lookup also tries the other logs, which hold the frames of an earlier release or
//! shard count.

use std::cell::OnceCell;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use world::sync::{Receiver, Sender, channel, oneshot};
use world::{File, World};

use super::read::fills::Way;
use super::{Cache, FillKey, Shared};
use crate::PAGE_BYTES;
use crate::index::directory::{FillDirectory, Report};
use crate::log::ChunkState;
use crate::log::usage::Access;

/// Consecutive frames with the same home. At up to 2 MiB, they make one long write.
const STRIPE_FRAMES: u32 = 16;
/// Fill requests queued for one shard. Senders wait when the queue is full.
const REQUESTS_MAX: usize = 64;

/// The caches of one server's shards. Cheap to clone, and can be sent to their threads.
#[derive(Clone, Debug)]
pub struct SharedFills(Arc<[OnceLock<Member>]>);

#[derive(Debug)]
struct Member {
    directory: FillDirectory,
    path: PathBuf,
    requests: Sender<FillRequest>,
}

#[derive(Debug)]
struct FillRequest {
    frames: Vec<(FillKey, Bytes)>,
    way: Way,
    /// Gets the number of leading frames that were handled. It is dropped if the log takes no more fills.
    reply: oneshot::Sender<usize>,
}

/// One shard's view of the others.
pub(super) struct Siblings<W: World> {
    all: SharedFills,
    own: usize,
    /// `None` inside: the log cannot be opened.
    opened: Vec<OnceCell<Option<Sibling<W>>>>,
}

/// Another shard's cache.
pub(super) struct Sibling<W: World> {
    pub(super) number: usize,
    pub(super) directory: FillDirectory,
    pub(super) file: W::File,
    requests: Sender<FillRequest>,
}

impl SharedFills {
    pub fn new(shards: usize) -> Self {
        Self((0..shards).map(|_| OnceLock::new()).collect())
    }
}

impl<W: World> Cache<W> {
    /// Shares this cache's fills with the other shards, as shard number `own`. Only the first call has an effect.
    pub fn share(&self, all: &SharedFills, own: usize) {
        let shared = &self.shared;
        let (requests, queue) = channel(REQUESTS_MAX);
        let member = Member {
            directory: shared.log.borrow().fills.clone(),
            path: shared.config.dir.join("log"),
            requests,
        };
        if all.0.len() == 1 || all.0[own].set(member).is_err() {
            return;
        }
        shared.siblings.get_or_init(|| Siblings {
            all: all.clone(),
            own,
            opened: all.0.iter().map(|_| OnceCell::new()).collect(),
        });
        shared.world.spawn(serve(Rc::clone(shared), queue));
        shared.world.spawn(count_reports(Rc::clone(shared)));
    }

    /// The number of shards that share their fills, including this one.
    pub fn shard_count(&self) -> u64 {
        let siblings = self.shared.siblings.get();
        siblings.map_or(1, |it| it.opened.len() as u64)
    }
}

impl<W: World> Sibling<W> {
    /// Has the sibling cache the leading frames for which it has space. `None` if it has stopped.
    pub(super) async fn fill(&self, frames: &[(FillKey, Bytes)], way: Way) -> Option<usize> {
        let (reply, count) = oneshot::channel();
        let frames = frames.to_vec();
        let request = FillRequest { frames, way, reply };
        self.requests.send(request).await.ok()?;
        count.await.ok()
    }
}

impl<W: World> Shared<W> {
    /// The shard with this number, unless it is this one or is not running.
    pub(super) fn sibling(&self, number: usize) -> Option<&Sibling<W>> {
        let siblings = self.siblings.get().filter(|it| it.own != number)?;
        let member = siblings.all.0[number].get()?;
        let opened = siblings.opened[number].get_or_init(|| {
            let file = self.world.open_to_read(&member.path).inspect_err(|error| {
                tracing::warn!(%error, "cannot share cached data with another shard");
            });
            Some(Sibling {
                number,
                directory: member.directory.clone(),
                file: file.ok()?,
                requests: member.requests.clone(),
            })
        });
        opened.as_ref().filter(|it| !it.requests.is_closed())
    }

    /// The first result of `find` for a log, starting with the frame's home. `None` stands for this shard.
    pub(super) fn search<'a, T>(
        &'a self,
        key: FillKey,
        find: impl Fn(Option<&'a Sibling<W>>, &FillDirectory) -> Option<T>,
    ) -> Option<T> {
        let own = || find(None, &self.log.borrow().fills);
        let Some(siblings) = self.siblings.get() else {
            return own();
        };
        let count = siblings.opened.len();
        let home = home(key, count, None);
        (home..count).chain(0..home).find_map(|number| {
            if number == siblings.own {
                return own();
            }
            let sibling = self.sibling(number)?;
            find(Some(sibling), &sibling.directory)
        })
    }

    /// The shard that caches a new frame.
    pub(super) fn home_of(&self, key: FillKey, way: Way) -> usize {
        self.siblings.get().map_or(0, |it| {
            home(key, it.opened.len(), (way == Way::Spill).then_some(it.own))
        })
    }

    /// Counts the accesses of other shards.
    pub(super) fn apply_reports(&self) {
        let reports = self.log.borrow().fills.take_reports();
        for report in reports {
            self.apply(report);
        }
    }

    fn apply(&self, report: Report) {
        let Report { at, end, .. } = report;
        let mut log = self.log.borrow_mut();
        let chunk = log.chunk(log.place_of(at).0);
        if chunk.life != report.life || chunk.state == ChunkState::Evicting {
            return;
        }
        if let Access::Read(_) = report.access {
            self.file
                .was_read_elsewhere(at.0 * PAGE_BYTES..end.0 * PAGE_BYTES);
        }
        log.update_usage(at, end.0 - at.0, |_, page| page.after(report.access));
    }
}

/// Deals an object's stripes to `count` shards in turn. Those of `avoided` are dealt to the others.
fn home(key: FillKey, count: usize, avoided: Option<usize>) -> usize {
    let start = u16::from_le_bytes([key.object.0[0], key.object.0[15]]);
    let stripe = usize::from(start) + (key.whole().frame / STRIPE_FRAMES) as usize;
    match stripe % count {
        home if Some(home) == avoided => (home + 1 + stripe / count % (count - 1)) % count,
        home => home,
    }
}

async fn serve<W: World>(shared: Rc<Shared<W>>, mut queue: Receiver<FillRequest>) {
    while let Some(FillRequest { frames, way, reply }) = queue.recv().await {
        if shared.is_over() {
            continue;
        }
        let home = Rc::clone(&shared);
        shared.world.spawn(async move {
            let mut patience = Duration::ZERO;
            let count = home.fill_in(None, &frames, way, (&mut patience, || true));
            // The sender may have given up.
            let _sent = reply.send(count.await);
        });
    }
}

async fn count_reports<W: World>(shared: Rc<Shared<W>>) {
    let directory = shared.log.borrow().fills.clone();
    loop {
        directory.reported().await;
        shared.apply_reports();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Id;

    fn frame(frame: u32) -> FillKey {
        let object = Id([7; 16]);
        FillKey { object, frame }
    }

    #[test]
    fn an_object_is_spread_evenly_and_a_part_stays_with_its_frame() {
        let spread = |avoided| {
            let mut counts = [0; 8];
            for number in 0..56 * STRIPE_FRAMES {
                counts[home(frame(number), 8, avoided)] += 1;
            }
            counts
        };
        assert_eq!(spread(None), [112; 8]);
        assert_eq!(spread(Some(2)), [128, 128, 0, 128, 128, 128, 128, 128]);
        for number in 0..200 {
            let part = frame(number).part(&(3..5)).expect("a part");
            assert_eq!(home(part, 8, None), home(frame(number), 8, None));
        }
    }
}
