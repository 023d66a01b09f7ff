//! The source that owns each declared resource: a GitOps source, or the `--source` of an apply. Pure.

use std::collections::BTreeMap;

use blixard_api::model::Name;
use serde::{Deserialize, Serialize};

use crate::{Kind, ResourceError, State};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OwnerChange {
    /// Refused as a whole if another source owns one of them.
    Take {
        source: Name,
        keys: Vec<(Kind, Name)>,
    },
    Release {
        source: Name,
        keys: Vec<(Kind, Name)>,
    },
    /// Lets this commit of a GitOps source prune everything, and requests a sync.
    Approve { source: Name, commit: String },
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Owners {
    sources: BTreeMap<Kind, BTreeMap<Name, Name>>,
    /// The approved commit of each GitOps source.
    pub approved: BTreeMap<Name, String>,
}

impl Owners {
    pub(crate) fn forget_source(&mut self, source: &Name) {
        self.approved.remove(source);
        self.sources
            .values_mut()
            .for_each(|it| it.retain(|_, owner| owner != source));
    }
}

impl State {
    pub fn source_of(&self, kind: Kind, key: &Name) -> Option<&Name> {
        self.owners.sources.get(&kind)?.get(key)
    }

    /// Includes resources that were deleted since.
    pub fn owned_by(&self, source: &Name) -> Vec<(Kind, Name)> {
        let all = self.owners.sources.iter().flat_map(|(kind, keys)| {
            keys.iter()
                .filter(|it| it.1 == source)
                .map(|it| (*kind, it.0.clone()))
        });
        all.collect()
    }

    pub fn may_own(&self, source: &Name, kind: Kind, key: &Name) -> Result<(), ResourceError> {
        match self
            .source_of(kind, key)
            .filter(|it| *it != source && self.exists(kind, key))
        {
            Some(other) => Err(ResourceError::Owned(kind, key.clone(), other.clone())),
            None => Ok(()),
        }
    }

    pub(crate) fn change_owners(&mut self, change: &OwnerChange) -> Result<(), ResourceError> {
        match change.clone() {
            OwnerChange::Take { source, keys } => {
                keys.iter()
                    .try_for_each(|(kind, key)| self.may_own(&source, *kind, key))?;
                self.forget_stale_owners();
                for (kind, key) in keys {
                    self.owners
                        .sources
                        .entry(kind)
                        .or_default()
                        .insert(key, source.clone());
                }
            }
            OwnerChange::Release { source, keys } => {
                for (kind, key) in keys {
                    if self.source_of(kind, &key) == Some(&source) {
                        self.owners.sources.entry(kind).or_default().remove(&key);
                    }
                }
            }
            OwnerChange::Approve { source, commit } => {
                let missing = || ResourceError::NotFound(Kind::Gitops, source.clone());
                self.automation
                    .git
                    .get_mut(&source)
                    .ok_or_else(missing)?
                    .requested = self.revision;
                self.owners.approved.insert(source, commit);
            }
        }
        Ok(())
    }

    pub(crate) fn forget_stale_owners(&mut self) {
        let mut sources = std::mem::take(&mut self.owners.sources);
        for (kind, keys) in &mut sources {
            keys.retain(|key, _| self.exists(*kind, key));
        }
        self.owners.sources = sources;
    }

    /// Before schema 11, each GitOps source only listed what it had applied. The first source to list a resource gets it.
    pub(crate) fn migrate_owners(&mut self) {
        for (source, status) in self.automation.git.clone() {
            let listed = status.sync.managed.iter().filter_map(|it| {
                let (kind, name) = it.split_once('/')?;
                Some((Kind::named(kind)?, name.parse::<Name>().ok()?))
            });
            for (kind, key) in listed {
                if self.namespace_of(kind, &key) == self.namespace_of(Kind::Gitops, &source) {
                    self.owners
                        .sources
                        .entry(kind)
                        .or_default()
                        .entry(key)
                        .or_insert_with(|| source.clone());
                }
            }
        }
    }
}
