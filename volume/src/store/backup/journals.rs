//! Makes a backup wait until the writes that were flushed to a journal in the store before it are published.

use std::time::Duration;

use blockcache::Seq;
use world::{Instant, Store, World};

use super::Backup;
use crate::VolumeError;
use crate::format::name::VolumeName;
use crate::format::root::{Home, Root, Stored};
use crate::journal::{Codec, DurabilitySetting, StoreSession};

/// Beyond the owner's sync delay.
const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The newest write in a journal.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flushed {
    session: [u8; 16],
    member: usize,
    seq: Seq,
    deadline: Instant,
}

impl<W: World, T: Store> Backup<'_, W, T> {
    pub(super) async fn note_flushed(&self, name: &VolumeName, stored: &Stored) {
        match Box::pin(self.newest_write(stored)).await {
            Ok(flushed) => self
                .flushed
                .borrow_mut()
                .extend(flushed.map(|it| (name.as_str().to_owned(), it))),
            Err(why) => self.report_missing(name, &why),
        }
    }

    pub(super) async fn await_flushed(&self, name: &VolumeName) -> Result<(), VolumeError> {
        let (world, flushed) = (
            self.source.world(),
            self.flushed.borrow_mut().remove(name.as_str()),
        );
        while let Some(flushed) = flushed
            && let Some(stored) = Box::pin(self.source.read_root(name)).await?
            && !is_published(flushed, &members(&stored))
        {
            if world.now() >= flushed.deadline {
                self.report_missing(
                    name,
                    "its owner does not publish them; restart that server, or take the volume over",
                );
                break;
            }
            world.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn newest_write(&self, stored: &Stored) -> Result<Option<Flushed>, String> {
        let roots = members(stored);
        let Some(session) = session(&roots) else {
            return Ok(None);
        };
        let bucket = match session.is_separate {
            true => self.journals.clone().ok_or("`journal.url` is not set")?,
            false => self.source.journal_bucket(),
        };
        let journal = bucket.journal(blockcache::Id(roots[0].volume), session);
        let batch = journal
            .last_batch()
            .await
            .map_err(|error| error.to_string())?;
        let entries =
            Codec::new(session.id, self.source.root_mac()).decode(&batch.unwrap_or_default())?;
        let flushed = entries.last().map(|entry| Flushed {
            session: session.id,
            member: entry.member.into(),
            seq: entry.seq,
            deadline: self.source.world().now() + self.options.sync_delay + WAIT_MAX,
        });
        Ok(flushed.filter(|it| !is_published(*it, &roots)))
    }

    fn report_missing(&self, name: &VolumeName, why: &str) {
        let why = format!("was backed up without the writes in its journal: {why}");
        self.report
            .borrow_mut()
            .failed
            .insert(name.as_str().to_owned(), why);
    }
}

/// In the journal's order.
fn members(stored: &Stored) -> Vec<&Root> {
    let mut roots = match &stored.home {
        Home::Group(it) => it.group.roots().collect(),
        Home::Own | Home::Forming(_) => vec![&stored.root],
    };
    roots.sort_by_key(|it| it.volume);
    roots
}

fn session(roots: &[&Root]) -> Option<StoreSession> {
    roots.iter().find_map(|root| match root.durability? {
        DurabilitySetting::StoreJournal(session) => Some(session),
        _ => None,
    })
}

fn is_published(flushed: Flushed, roots: &[&Root]) -> bool {
    session(roots).is_none_or(|it| it.id != flushed.session)
        || roots
            .get(flushed.member)
            .is_none_or(|root| root.content.cut_seq >= flushed.seq.0)
}
