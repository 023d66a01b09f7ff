//! Exports that are opened together: all members of a group, or a single standalone volume (rule 30).
//!
//! ```text
//! lock the name -> get the group's members from the store -> lock all members -> take them with one CAS, or
//!                                                                                load them with one read
//! ```
//!
//! Either all members are opened or none. They are released together, and only when none has a client. If another node
//! owns the group, all members show the same point in time for as long as any of them has a reader.
//!
//! `volume/src/group.rs` defines how a group is stored, and `sync.rs` publishes it.

use std::cell::OnceCell;
use std::rc::{Rc, Weak};

use blockcache::LocalVolume;
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{GroupState, Members, Volume};
use world::World;
use world::sync::OwnedSemaphorePermit;

use super::Export;
use super::context::ShardContext;
use super::open::decide::Seen;

/// All exports of an export's group, including itself. Unset for a standalone volume.
#[derive(Debug)]
pub(crate) struct Fellows<W: World>(OnceCell<Rc<[Weak<Export<W>>]>>);

impl<W: World> Default for Fellows<W> {
    fn default() -> Self {
        Self(OnceCell::new())
    }
}

/// The exports that a request about a member of a group applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    #[default]
    Group,
    Member,
}

/// Links the exports of a group to each other.
pub(super) fn bind<W: World>(exports: &[Rc<Export<W>>]) {
    if exports.len() == 1 {
        return;
    }
    let all: Rc<[Weak<Export<W>>]> = exports.iter().map(Rc::downgrade).collect();
    for export in exports {
        let set = export.fellows.0.set(Rc::clone(&all));
        assert!(set.is_ok(), "`{}` is opened once", export.name());
    }
}

impl<W: World> Export<W> {
    /// All exports of its group including itself, or only itself if it is standalone.
    pub(crate) fn together(self: &Rc<Self>) -> Vec<Rc<Self>> {
        match self.fellows.0.get() {
            Some(all) => all.iter().filter_map(Weak::upgrade).collect(),
            None => vec![Rc::clone(self)],
        }
    }

    pub(crate) fn within(self: &Rc<Self>, scope: Scope) -> Vec<Rc<Self>> {
        match scope {
            Scope::Group => self.together(),
            Scope::Member => vec![Rc::clone(self)],
        }
    }

    /// Whether it was opened with other members of a group.
    pub(crate) fn has_fellows(&self) -> bool {
        self.fellows.0.get().is_some()
    }

    /// Whether it or another member of its group has a client.
    pub(crate) fn is_used(&self) -> bool {
        let is_used = |it: &Weak<Self>| it.upgrade().is_some_and(|it| it.clients.count() > 0);
        match self.fellows.0.get() {
            Some(all) => all.iter().any(is_used),
            None => self.clients.count() > 0,
        }
    }
}

/// Waits until all writes that these exports have acknowledged so far are published. Returns an error as soon as an
/// attempt fails, although the sync task keeps retrying.
pub(crate) async fn drain<W: World>(exports: &[Rc<Export<W>>]) -> Result<(), String> {
    // All drains start together, so one cut covers every member. One that started later would also wait for the writes made meanwhile.
    let drains = exports.iter().map(|export| export.drain());
    futures_util::future::try_join_all(drains).await.map(drop)
}

/// A lock guard for a set of export names. Only its holder can change which exports the names refer to.
#[derive(Debug, Default)]
pub(crate) struct Door {
    pub(super) names: Vec<String>,
    pub(super) permits: Vec<OwnedSemaphorePermit>,
    /// The locked names that are published together, as of the last check.
    pub(super) together: Vec<String>,
}

impl Door {
    /// Prepares to open one of the locked names, whose group is not known yet. Keeps all locks.
    pub(crate) fn narrow_to(&mut self, name: &str) {
        self.together = vec![name.to_owned()];
    }

    pub(crate) fn together(&self) -> &[String] {
        &self.together
    }
}

impl<W: World> ShardContext<W> {
    /// The members of a volume's group, including itself, according to the log. Returns only those that are attached
    /// here, because this node cannot resume the others.
    pub(super) fn known_together(&self, local: &LocalVolume) -> Vec<LocalVolume> {
        let ids = self.cache.together_with(local.id).into_iter();
        let known = ids.filter_map(|id| self.cache.volume(id)?.state());
        known.filter(|it| it.attached).collect()
    }

    /// The names of a group's members: from `members` if the store returned them, or from the log during an outage.
    pub(super) fn names_of(
        &self,
        name: &str,
        seen: &Seen,
        members: Option<&Members<W>>,
    ) -> Vec<String> {
        if let Some(members) = members {
            return names(members.volumes());
        }
        match seen {
            Seen::Unreachable(_) => self.names_in_log(name),
            Seen::Root(_) | Seen::Absent | Seen::Unreadable(_) => vec![name.to_owned()],
        }
    }

    fn names_in_log(&self, name: &str) -> Vec<String> {
        match self.local_volume(name, None) {
            Some(local) if local.attached => {
                let known = self.known_together(&local).into_iter();
                known.map(|it| it.name).collect()
            }
            _ => vec![name.to_owned()],
        }
    }

    /// Like [`Self::names_of`] when only one root was read. Fetches the group's member list if needed.
    pub(super) async fn names_seen(
        &self,
        name: &str,
        seen: &Seen,
    ) -> Result<Vec<String>, ConnectError> {
        let group = match seen {
            Seen::Root(root) => root.group.as_ref(),
            // A caller that drops this volume's local data must know which other volumes' writes depend on it.
            Seen::Absent | Seen::Unreachable(_) | Seen::Unreadable(_) => {
                return Ok(self.names_in_log(name));
            }
        };
        let Some(group) = group else {
            return Ok(vec![name.to_owned()]);
        };
        let unavailable = |why: String| {
            ConnectError::Unavailable(format!(
                "cannot determine the members of group `{}`, which contains `{name}`: {why}",
                group.name
            ))
        };
        let bucket = self.lazy_bucket.bucket().await;
        let bucket = bucket.map_err(|error| unavailable(error.to_string()))?;
        let found = Box::pin(bucket.group(group.id)).await;
        let found = found.map_err(|error| unavailable(error.to_string()))?;
        let formed = found.filter(|it| it.state == GroupState::Formed);
        let formed =
            formed.ok_or_else(|| unavailable("the group was dissolved concurrently".to_owned()))?;
        Ok(formed.members.into_iter().map(|it| it.name).collect())
    }
}

fn names<W: World>(volumes: &[Volume<W>]) -> Vec<String> {
    let names = volumes.iter().map(|volume| volume.root().name);
    names.collect()
}
