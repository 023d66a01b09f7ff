//! A volume's side of the replicated journal: the root's durability field, the batch format and replay (rule 32). See
//! `docs/format/journal.md`.

pub(crate) mod batch;
mod replay;

use serde::{Deserialize, Serialize};
use world::World;

use crate::Volume;
pub use batch::{Codec, Content, Entry};
pub use replay::replay;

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
    /// A flush waits for a publish.
    Store,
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
    pub(crate) fn without_session(self) -> Self {
        match self {
            Self::Ceph(_) => Self::Ceph(None),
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
    /// `store` durability has no journal, and shows as `Local`.
    pub fn durability(&self) -> Option<Durability> {
        self.durability_setting().map(|it| match it {
            DurabilitySetting::Local | DurabilitySetting::Store => Durability::Local,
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

    pub fn journal_codec(&self, session: Session) -> Codec {
        Codec::new(session.id, self.inner.bucket.root_mac())
    }
}
