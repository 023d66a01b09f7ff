//! A volume's side of its journal: the root's durability field, the batch format and replay (rules 32 and 52). See
//! `docs/format/journal.md`.

pub(crate) mod batch;
mod objects;
mod replay;

use serde::{Deserialize, Serialize};
use world::World;

use crate::Volume;
pub use batch::{Codec, Content, Entry};
pub use objects::{IN_FLIGHT_MAX, JournalBucket, StoreJournal};
pub use replay::replay;

/// The format of a root that names a [`StoreSession`].
pub const FORMAT_JOURNAL: u16 = 5;

/// What a flush guarantees, as recorded in the root. Without it, the server's default applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Durability {
    Local,
    /// The session's journal may hold acknowledged writes that the cut lacks. Without a session, the cut has them all.
    Ceph(Option<Session>),
}

/// [`Durability`] with the settings that came after it. The order of the variants is part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum DurabilitySetting {
    Local,
    Ceph(Option<Session>),
    /// The cut has all flushed writes.
    Store,
    /// `store` durability, whose journal may hold flushed writes that the cut lacks.
    StoreJournal(StoreSession),
}

/// One uninterrupted run of batches in an object store, by one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoreSession {
    pub id: [u8; 16],
    /// That of its writer.
    pub epoch: u64,
    /// It is in the bucket of `journal.url`, and not in the volume's own.
    pub is_separate: bool,
    /// The cut covers all earlier batches.
    pub first: u32,
}

impl StoreSession {
    pub fn new(id: [u8; 16], epoch: u64, is_separate: bool) -> Self {
        Self {
            id,
            epoch,
            is_separate,
            first: 0,
        }
    }
}

/// One uninterrupted run of journal writes by one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// A hash of the Ceph pool's identity.
    pub pool: [u8; 16],
    pub id: [u8; 16],
}

impl Durability {
    pub fn session(self) -> Option<Session> {
        match self {
            Self::Local => None,
            Self::Ceph(session) => session,
        }
    }

    #[must_use]
    pub fn without_session(self) -> Self {
        match self {
            Self::Local => Self::Local,
            Self::Ceph(_) => Self::Ceph(None),
        }
    }
}

impl DurabilitySetting {
    #[must_use]
    pub fn without_session(self) -> Self {
        match self {
            Self::Ceph(_) => Self::Ceph(None),
            Self::StoreJournal(_) => Self::Store,
            Self::Local | Self::Store => self,
        }
    }
}

impl From<Durability> for DurabilitySetting {
    fn from(durability: Durability) -> Self {
        match durability {
            Durability::Local => Self::Local,
            Durability::Ceph(session) => Self::Ceph(session),
        }
    }
}

impl<W: World> Volume<W> {
    /// `store` durability shows as `Local`.
    pub fn durability(&self) -> Option<Durability> {
        self.durability_setting().map(|it| match it {
            DurabilitySetting::Local
            | DurabilitySetting::Store
            | DurabilitySetting::StoreJournal(_) => Durability::Local,
            DurabilitySetting::Ceph(session) => Durability::Ceph(session),
        })
    }

    pub fn durability_setting(&self) -> Option<DurabilitySetting> {
        self.inner.state.borrow().stored.root.durability
    }

    /// Like [`Self::stage_durability_setting`].
    pub fn stage_durability(&self, durability: Option<Durability>) {
        self.stage_durability_setting(durability.map(Into::into));
    }

    /// Sets the durability that later publishes write into the root.
    pub fn stage_durability_setting(&self, setting: Option<DurabilitySetting>) {
        self.inner.staged_durability.set(Some(setting));
    }

    pub fn store_journal_codec(&self, session: StoreSession) -> Codec {
        Codec::new(session.id, self.inner.bucket.root_mac())
    }

    pub fn journal_codec(&self, session: Session) -> Codec {
        Codec::new(session.id, self.inner.bucket.root_mac())
    }
}
