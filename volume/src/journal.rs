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

impl<W: World> Volume<W> {
    pub fn durability(&self) -> Option<Durability> {
        self.inner.state.borrow().stored.root.durability
    }

    /// Sets the durability that later publishes write into the root.
    pub fn stage_durability(&self, durability: Option<Durability>) {
        self.inner.staged_durability.set(Some(durability));
    }

    pub fn journal_codec(&self, session: Session) -> Codec {
        Codec::new(session.id, self.inner.bucket.root_mac())
    }
}
