//! Persistent Raft state: the log, the vote, the latest snapshot and the node ID.
//!
//! All of it is in one `redb` file with atomic transactions. Commits are durable, except for new entries, which are
//! made durable in the faster [`journal`] and replayed at startup. Entries are JSON so that future versions and
//! operators can read them.

#![expect(
    clippy::disallowed_types,
    reason = "Raft's own task writes entries, and another the snapshots: one change at a time"
)]

use std::fmt::Debug;
use std::io;
use std::ops::{Range, RangeBounds};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use blixard_api::model::NodeId;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, RaftLogReader};
use redb::{
    Database, Durability, ReadableDatabase as _, ReadableTable as _, TableDefinition,
    WriteTransaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;

use super::journal::{self, Journal, Medium};
use super::{LogEntry, LogId, Types, Vote};

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const FACTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");
const NODE: &str = "node";
const VOTE: &str = "vote";
const PURGED: &str = "purged";
pub(super) const SNAPSHOT: &str = "snapshot";
const SNAPSHOT_INDEX: &str = "snapshot-index";
/// The generation of the journal whose entries the file may lack.
const JOURNAL: &str = "journal";

/// Timeout for a snapshot to become durable. Raft must not wait forever if the writing task has died.
const COVER_WAIT_MAX: Duration = Duration::from_secs(120);
/// Size limit for the entries of one replication message.
const MESSAGE_BYTES_MAX: usize = 128 << 10;

/// The database and journal, shared by all clones.
#[derive(Clone)]
pub(super) struct Log {
    file: Arc<Database>,
    journal: Arc<Mutex<Journal>>,
    node: NodeId,
    /// The last index covered by a durable snapshot. `None` if the expected snapshot was abandoned.
    covered: watch::Sender<Option<u64>>,
}

impl Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Log(node {})", self.node)
    }
}

impl Log {
    /// Opens the log, or creates it with a new node ID.
    pub(super) fn open(path: &Path) -> Result<Self, redb::Error> {
        // The default cache of 1 GiB would keep old snapshots in memory.
        let file = Database::builder().set_cache_size(16 << 20).create(path)?;
        let is_new = {
            let change = file.begin_write()?;
            known::<u64>(&change, JOURNAL)?.is_none()
        };
        let path = path.with_extension("journal");
        let journal = journal::file(&path, is_new).map_err(|error| {
            let why = format!("cannot open the Raft journal {}: {error}", path.display());
            redb::Error::Io(io::Error::new(error.kind(), why))
        })?;
        Self::of(file, Box::new(journal), chance())
    }

    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn in_memory(disk: &super::Disk, node: NodeId) -> Self {
        let file = Database::builder().create_with_backend(disk.clone());
        let file = file.expect("memory");
        Self::of(file, Box::new(disk.clone()), node.0).expect("memory")
    }

    fn of(file: Database, journal: Box<dyn Medium>, newly: u64) -> Result<Self, redb::Error> {
        let change = file.begin_write()?;
        let generation = known(&change, JOURNAL)?.unwrap_or(1);
        let (mut journal, newest) = Journal::open(journal, generation)?;
        put(&change, &newest)?;
        let node = known(&change, NODE)?.unwrap_or(NodeId(newly));
        note(&change, NODE, &encode(&node))?;
        let covered = known(&change, SNAPSHOT_INDEX)?.unwrap_or(0);
        commit(change, &mut journal)?;
        Ok(Self {
            covered: watch::Sender::new(Some(covered)),
            file: Arc::new(file),
            journal: Arc::new(Mutex::new(journal)),
            node,
        })
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    /// Reads a metadata value.
    pub(super) fn fact<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, redb::Error> {
        self.raw_fact(name)?
            .map(|it| decode(&it))
            .transpose()
            .map_err(redb::Error::Io)
    }

    pub(super) fn raw_fact(&self, name: &str) -> Result<Option<Vec<u8>>, redb::Error> {
        let facts = self.file.begin_read()?.open_table(FACTS)?;
        Ok(facts.get(name)?.map(|it| it.value().to_vec()))
    }

    pub(super) fn has_voted_for(&self, node: NodeId) -> bool {
        let vote: Option<Vote> = self.fact(VOTE).ok().flatten();
        vote.is_some_and(|vote| vote.leader_id.node_id == node)
    }

    /// Writes a metadata value durably.
    pub(super) async fn note(&self, name: &'static str, fact: Vec<u8>) -> Result<(), redb::Error> {
        self.change(move |change| note(change, name, &fact)).await
    }

    /// Saves a snapshot unless a newer one exists: a local snapshot can race with a received one.
    pub(super) async fn keep_snapshot(
        &self,
        index: u64,
        snapshot: Vec<u8>,
    ) -> Result<(), redb::Error> {
        self.change(move |change| {
            if known::<u64>(change, SNAPSHOT_INDEX)?.is_none_or(|known| known <= index) {
                note(change, SNAPSHOT, &snapshot)?;
                note(change, SNAPSHOT_INDEX, &encode(&index))?;
            }
            Ok(())
        })
        .await?;
        self.covered
            .send_modify(|known| *known = (*known).max(Some(index)));
        Ok(())
    }

    /// Tells waiters that the received snapshot will not be saved.
    pub(super) fn give_up_snapshot(&self) {
        self.covered.send_replace(None);
    }

    /// Waits until a durable snapshot covers `index`. Returns false if the snapshot was abandoned.
    async fn is_covered(&self, index: u64) -> bool {
        let mut covered = self.covered.subscribe();
        let covered = covered.wait_for(|it| it.is_none_or(|known| known >= index));
        covered.await.is_ok_and(|it| it.is_some())
    }

    /// Commits a transaction, making it and all earlier writes durable.
    async fn change(
        &self,
        work: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error> + Send + 'static,
    ) -> Result<(), redb::Error> {
        self.write(move |change, journal| {
            work(&change)?;
            commit(change, journal)
        })
        .await
    }

    /// Blocks in place, because a handoff to another thread would take as long as the disk write. Tokio moves this
    /// thread's other tasks elsewhere.
    async fn write(
        &self,
        work: impl FnOnce(WriteTransaction, &mut Journal) -> Result<(), redb::Error> + Send,
    ) -> Result<(), redb::Error> {
        let work = || {
            let mut journal = self.journal.lock().unwrap_or_else(PoisonError::into_inner);
            work(self.file.begin_write()?, &mut journal)
        };
        blocking(work)
    }

    pub(super) fn entries(
        &self,
        range: impl RangeBounds<u64>,
    ) -> Result<Vec<LogEntry>, redb::Error> {
        let entries = self.file.begin_read()?.open_table(ENTRIES)?;
        let found = entries.range((range.start_bound(), range.end_bound()))?;
        let entries = found.map(|entry| decode(entry?.1.value()).map_err(redb::Error::Io));
        entries.collect()
    }

    /// Reads entries up to the message size limit, but at least one. A lagging follower would never finish receiving a
    /// larger message.
    fn first_of(&self, range: Range<u64>) -> Result<Vec<LogEntry>, redb::Error> {
        let entries = self.file.begin_read()?.open_table(ENTRIES)?;
        let mut found = Vec::new();
        let mut bytes = 0;
        for entry in entries.range(range)? {
            let (_, entry) = entry?;
            bytes += entry.value().len();
            if bytes > MESSAGE_BYTES_MAX && !found.is_empty() {
                break;
            }
            found.push(decode(entry.value()).map_err(redb::Error::Io)?);
        }
        Ok(found)
    }

    fn last(&self) -> Result<Option<LogId>, redb::Error> {
        let entries = self.file.begin_read()?.open_table(ENTRIES)?;
        let last = entries.last()?.map(|(_, it)| decode(it.value()));
        let last: Option<LogEntry> = last.transpose().map_err(redb::Error::Io)?;
        Ok(last.map(|it| it.log_id))
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<LogEntry>> {
        self.entries(range).map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.fact(VOTE).map_err(io::Error::other)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        self.first_of(start..end).map_err(io::Error::other)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = || {
            let purged = self.fact(PURGED)?;
            let last = self.last()?.or(purged);
            Ok::<_, redb::Error>((purged, last))
        };
        let state = state().map_err(io::Error::other);
        let (last_purged_log_id, last_log_id) = state?;
        Ok(LogState {
            last_purged_log_id,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.note(VOTE, encode(vote))
            .await
            .map_err(io::Error::other)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + Send,
        I::IntoIter: Send,
    {
        let entries = entries.into_iter();
        let entries: Vec<_> = entries.map(|it| (it.log_id.index, encode(&it))).collect();
        let written = self.write(move |mut change, journal| {
            put(&change, &entries)?;
            if !journal.append(&entries)? {
                return commit(change, journal);
            }
            // The journal protects these entries until the next durable commit.
            change.set_durability(Durability::None)?;
            Ok(change.commit()?)
        });
        written.await.map_err(io::Error::other)?;
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, kept: Option<LogId>) -> io::Result<()> {
        let from = kept.map_or(0, |it| it.index + 1);
        let cut = self.change(move |change| {
            let mut entries = change.open_table(ENTRIES)?;
            entries.retain_in(from.., |_, _| false)?;
            Ok(())
        });
        cut.await.map_err(io::Error::other)
    }

    async fn purge(&mut self, to: LogId) -> io::Result<()> {
        // openraft purges entries while another task is still saving their snapshot. A power loss in between would
        // leave a gap between the old snapshot and the log.
        let covered = tokio::time::timeout(COVER_WAIT_MAX, self.is_covered(to.index));
        let covered = covered.await.map_err(|_late| {
            let why =
                "the received Raft snapshot was not saved; check the disk and restart blixardd";
            io::Error::new(io::ErrorKind::TimedOut, why)
        })?;
        if !covered {
            return Ok(());
        }
        let purged = self.change(move |change| {
            // Update both atomically, or the log could appear to have a hole.
            note(change, PURGED, &encode(&to))?;
            let mut entries = change.open_table(ENTRIES)?;
            entries.retain_in(..=to.index, |_, _| false)?;
            Ok(())
        });
        purged.await.map_err(io::Error::other)
    }
}

/// Makes this and all earlier transactions durable, then restarts the journal.
fn commit(change: WriteTransaction, journal: &mut Journal) -> Result<(), redb::Error> {
    // If the commit fails, the generation on disk is unknown, so the journal stays closed.
    let next = journal.close();
    note(&change, JOURNAL, &encode(&next))?;
    change.commit()?;
    journal.begin(next);
    Ok(())
}

fn put(change: &WriteTransaction, entries: &[journal::Written]) -> Result<(), redb::Error> {
    let mut table = change.open_table(ENTRIES)?;
    for (index, entry) in entries {
        table.insert(index, entry.as_slice())?;
    }
    Ok(())
}

fn note(change: &WriteTransaction, name: &str, fact: &[u8]) -> Result<(), redb::Error> {
    change.open_table(FACTS)?.insert(name, fact)?;
    Ok(())
}

fn known<T: DeserializeOwned>(
    change: &WriteTransaction,
    name: &str,
) -> Result<Option<T>, redb::Error> {
    let facts = change.open_table(FACTS)?;
    let fact = facts.get(name)?.map(|it| decode(it.value()));
    fact.transpose().map_err(redb::Error::Io)
}

/// Runs long work on this thread, while tokio moves its other tasks elsewhere.
pub(super) fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        // Tests and the simulation use a single-threaded runtime, where `block_in_place` would panic.
        RuntimeFlavor::CurrentThread => work(),
        _ => tokio::task::block_in_place(work),
    }
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("ours are documents")
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    Ok(serde_json::from_slice(bytes)?)
}

fn chance() -> u64 {
    let mut bytes = [0; 8];
    let flags = rustix::rand::GetRandomFlags::empty();
    rustix::rand::getrandom(&mut bytes, flags).expect("the system has chance");
    u64::from_le_bytes(bytes)
}
