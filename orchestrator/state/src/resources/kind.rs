//! The kinds of resources as the state stores them, and iterators over their keys. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Bound, RangeBounds as _};

use blixard_api::model::Name;
use blixard_api::resource::KindInfo;
use serde::{Deserialize, Serialize};

use crate::{ResourceError, State};

macro_rules! define_kind {
    ($($kind:ident)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        #[non_exhaustive]
        pub enum Kind {
            $($kind),*
        }

        impl Kind {
            pub const ALL: &[Self] = &[$(Self::$kind),*];
        }
    };
}
blixard_api::with_kinds!(define_kind);

pub(crate) type Keys<'a> = Box<dyn Iterator<Item = &'a Name> + 'a>;

impl Kind {
    pub fn info(self) -> &'static KindInfo {
        &blixard_api::kinds::ALL[self as usize]
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|it| it.info().name == name)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Vm {
            "VM"
        } else {
            self.info().name
        })
    }
}

impl State {
    pub fn contains(&self, kind: Kind, key: &Name) -> bool {
        self.keys(kind, Bound::Included(key)).next() == Some(key)
    }

    /// Like [`Self::contains`], and also true while a node is creating the resource.
    pub fn exists(&self, kind: Kind, key: &Name) -> bool {
        self.contains(kind, key) || self.pending().any(|it| it == (kind, key))
    }

    /// The volumes and functions that nodes are working on.
    pub fn pending(&self) -> impl Iterator<Item = (Kind, &Name)> {
        let builds = self
            .functions
            .builds
            .values()
            .map(|it| (Kind::Function, &it.0));
        builds.chain(self.volume_locks.keys().map(|it| (Kind::Volume, it)))
    }

    pub fn require(&self, kind: Kind, key: &Name) -> Result<(), ResourceError> {
        self.exists(kind, key)
            .then_some(())
            .ok_or_else(|| ResourceError::NotFound(kind, key.clone()))
    }
}

pub(crate) fn keys_of<'a, T>(map: &'a BTreeMap<Name, T>, from: Bound<&Name>) -> Keys<'a> {
    Box::new(
        map.range::<Name, _>((from, Bound::Unbounded))
            .map(|it| it.0),
    )
}

/// Most callers want only the first key, so the rest is sorted on demand.
pub(crate) fn sorted<'a>(keys: impl IntoIterator<Item = &'a Name>, from: Bound<&Name>) -> Keys<'a> {
    let range: (Bound<&Name>, Bound<&Name>) = (from, Bound::Unbounded);
    let keys = Vec::from_iter(keys.into_iter().filter(|it| range.contains(*it)));
    let first = keys.iter().min().copied();
    let rest = std::iter::once(keys).flat_map(|it| BTreeSet::from_iter(it).into_iter().skip(1));
    Box::new(first.into_iter().chain(rest))
}

pub(crate) fn merged<'a>(a: Keys<'a>, b: Keys<'a>) -> Keys<'a> {
    let (mut a, mut b) = (a.peekable(), b.peekable());
    Box::new(std::iter::from_fn(move || {
        let least = *a.peek().into_iter().chain(b.peek()).min()?;
        a.next_if_eq(&least).or(b.next_if_eq(&least))
    }))
}
