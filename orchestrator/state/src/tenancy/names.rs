//! Maps a name in a namespace to the key of its resource, and a key to its namespace. Pure.
//!
//! Resources from before schema 11 keep their unqualified keys, so that their exports, files and processes stay as they
//! are. New resources get qualified keys, except in `default` while the bare name is free.

use std::ops::Bound;

use blixard_api::image::BUILT_IN;
use blixard_api::model::Name;
use serde::{Deserialize, Serialize};

use super::namespaces::DEFAULT;
use crate::{Kind, ResourceError, State};

/// How many deletions are remembered, and for how long.
const DELETIONS_MAX: usize = 4096;
const DELETION_MS: u64 = 7 * 24 * 3_600_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Deletion {
    kind: Kind,
    name: Name,
    namespace: Name,
    at_ms: u64,
}

impl State {
    /// `None` for a resource of the whole cluster.
    pub fn scope_of<'a>(&'a self, kind: Kind, key: &'a Name) -> Option<&'a str> {
        let info = kind.info();
        if !info.is_namespaced {
            None
        } else if key.qualifier().is_some() {
            key.qualifier()
        } else if info.may_be_global {
            let status = self
                .automation
                .git
                .get(key)
                .filter(|_| kind == Kind::Gitops)?;
            status.source.namespace.as_ref().map(Name::as_str)
        } else {
            Some(
                self.claim_of(kind, key)
                    .map_or(&*DEFAULT, |it| &it.0)
                    .as_str(),
            )
        }
    }

    pub fn namespace_of<'a>(&'a self, kind: Kind, key: &'a Name) -> &'a str {
        self.scope_of(kind, key).unwrap_or(DEFAULT.as_str())
    }

    /// [`Self::namespace_of`] as a name.
    pub fn home(&self, kind: Kind, key: &Name) -> Name {
        self.namespace_of(kind, key)
            .parse()
            .unwrap_or_else(|_| DEFAULT.clone())
    }

    /// Every namespace may use the images of `default`.
    pub fn is_visible(&self, namespace: &Name, kind: Kind, key: &Name) -> bool {
        self.scope_of(kind, key).is_some_and(|it| {
            it == namespace.as_str() || kind == Kind::Image && it == DEFAULT.as_str()
        })
    }

    /// The key that `name` has, or would get, in a namespace. `None` means `default`, or the whole cluster for kinds that
    /// can be global.
    pub fn key_for(&self, namespace: Option<&Name>, kind: Kind, name: &Name, now_ms: u64) -> Name {
        let info = kind.info();
        // A token has a qualified key only if its name was taken when it was created.
        let token = namespace
            .filter(|_| kind == Kind::Token)
            .map(|it| name.qualified(it));
        if let Some(key) = token.filter(|it| self.exists(kind, it)) {
            return key;
        }
        let is_global = !info.is_namespaced
            || info.may_be_global && namespace.is_none()
            || kind == Kind::Image && BUILT_IN.contains(&name.as_str());
        // Only its key confines a backup policy, so an older cluster has to refuse it.
        if is_global || self.schema < 11 && kind != Kind::Backup {
            return name.clone();
        }
        let namespace = namespace.unwrap_or(&DEFAULT);
        let qualified = name.qualified(namespace);
        let is_bare = match self.is_held(kind, name, now_ms) {
            _ if self.exists(kind, &qualified) => false,
            true => self.scope_of(kind, name) == Some(namespace.as_str()),
            false => *namespace == *DEFAULT && !info.may_be_global,
        };
        if is_bare { name.clone() } else { qualified }
    }

    /// Like [`Self::key_for`], for a reference. A namespace's own image hides that of `default`.
    pub fn key_of_reference(
        &self,
        namespace: Option<&Name>,
        kind: Kind,
        name: &Name,
        now_ms: u64,
    ) -> Name {
        let own = self.key_for(namespace, kind, name, now_ms);
        let shared = (kind == Kind::Image && !self.exists(kind, &own))
            .then(|| self.key_for(None, kind, name, now_ms));
        shared.filter(|it| self.exists(kind, it)).unwrap_or(own)
    }

    /// For a request without a namespace: the resource in `default`, or else the only one of this name.
    pub fn find_anywhere(
        &self,
        kind: Kind,
        name: &Name,
        now_ms: u64,
    ) -> Result<Name, ResourceError> {
        let own = self.key_for(None, kind, name, now_ms);
        if self.exists(kind, &own) && self.namespace_of(kind, &own) == DEFAULT.as_str() {
            return Ok(own);
        }
        let keys = self
            .keys(Kind::Namespace, Bound::Unbounded)
            .map(|it| name.qualified(it));
        let mut found = Vec::from_iter(
            keys.chain([name.clone()])
                .filter(|it| self.exists(kind, it)),
        );
        if found.len() > 1 {
            let namespaces =
                Vec::from_iter(found.iter().take(5).map(|it| self.namespace_of(kind, it)));
            return Err(ResourceError::Ambiguous(
                kind,
                name.clone(),
                namespaces.join(", "),
            ));
        }
        Ok(found.pop().unwrap_or(own))
    }

    /// Another namespace in which a resource with the name of `key` was deleted lately. A request that names no namespace
    /// may be meant for that one.
    pub fn deleted_namesake(&self, kind: Kind, key: &Name, now_ms: u64) -> Option<&Name> {
        let home = self
            .scope_of(kind, key)
            .filter(|it| *it != DEFAULT.as_str())?;
        let recent = self.deletions.iter().filter(|it| {
            it.kind == kind
                && it.name.as_str() == key.local()
                && now_ms.saturating_sub(it.at_ms) < DELETION_MS
        });
        recent
            .map(|it| &it.namespace)
            .find(|it| it.as_str() != home)
    }

    pub(crate) fn record_deletion(&mut self, kind: Kind, key: &Name, at_ms: u64) {
        let (name, namespace) = (key.to_local(), self.home(kind, key));
        self.deletions
            .retain(|it| (it.kind, &it.name, &it.namespace) != (kind, &name, &namespace));
        if self.deletions.len() == DELETIONS_MAX {
            // The namespace that deletes most loses its oldest record, so that it cannot push out those of the others.
            let mut counts = std::collections::BTreeMap::<&Name, usize>::new();
            self.deletions
                .iter()
                .for_each(|it| *counts.entry(&it.namespace).or_default() += 1);
            let oldest = (0..DELETIONS_MAX)
                .rev()
                .max_by_key(|at| counts[&self.deletions[*at].namespace]);
            self.deletions.remove(oldest.unwrap_or(0));
        }
        self.deletions.push_back(Deletion {
            kind,
            name,
            namespace,
            at_ms,
        });
    }

    /// An event does not name its subject's kind, so all resources with an unqualified key have to agree.
    pub fn namespace_of_event<'a>(&'a self, about: &'a Name) -> Option<&'a str> {
        about.qualifier().or_else(|| {
            let kinds = [Kind::Vm, Kind::Function, Kind::Deployment, Kind::Ingress].into_iter();
            let mut all = kinds
                .filter(|it| self.exists(*it, about))
                .map(|it| self.namespace_of(it, about));
            all.next().filter(|first| all.all(|it| it == *first))
        })
    }

    /// Whether an error about one resource may name another. Before schema 11, some nodes cannot decode the anonymous error.
    pub(crate) fn may_name(&self, about: (Kind, &Name), other: (Kind, &Name)) -> bool {
        self.schema < 11
            || self.namespace_of(about.0, about.1) == self.namespace_of(other.0, other.1)
    }

    /// Whether the placement rules of one VM see the labels of another.
    pub(crate) fn are_neighbors(&self, a: &Name, b: &Name) -> bool {
        self.schema < 11 || self.namespace_of(Kind::Vm, a) == self.namespace_of(Kind::Vm, b)
    }

    pub(crate) fn any_resource_in(&self, namespace: &Name) -> Option<(Kind, &Name)> {
        let all = Kind::ALL
            .iter()
            .flat_map(|kind| self.keys(*kind, Bound::Unbounded).map(|it| (*kind, it)));
        all.chain(self.pending())
            .find(|(kind, key)| self.scope_of(*kind, key) == Some(namespace.as_str()))
    }
}
