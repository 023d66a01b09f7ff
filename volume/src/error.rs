//! Errors from opening, reading or publishing a volume, classified by how the caller must react.

use std::time::Duration;

use blockcache::{Epoch, Seq};
use world::StoreError;

use super::group::GROUPS;

/// An error of a volume or of the prefix that it lives in.
#[derive(Clone, Debug, thiserror::Error)]
pub enum VolumeError {
    /// The store failed, after all retries that are safe.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Another owner has raised the epoch. The caller must stop publishing and keep its log (rule 13).
    #[error("volume `{name}` is fenced: epoch {ours} is stale, epoch {theirs} belongs to {owner}")]
    Fenced {
        name: String,
        ours: Epoch,
        theirs: Epoch,
        owner: String,
    },
    /// A delayed publish from an earlier process on the same log completed with a later cut. That root is now
    /// installed. This change was not published and never will be.
    #[error(
        "volume `{name}` is already at cut {at}: an earlier publish from this node completed late"
    )]
    Overtaken { name: String, at: Seq },
    /// The root of a known volume or group is missing (rule 13; promise 7).
    #[error("{}", vanished_text(.name, .key))]
    Vanished { name: String, key: String },
    /// Another node owns the volume, and taking it requires force (rule 15).
    #[error("volume `{name}` is owned by {owner} (epoch {epoch})")]
    Owned {
        name: String,
        owner: String,
        epoch: Epoch,
    },
    /// A volume of this name exists already: open it.
    #[error("volume `{name}` already exists")]
    Exists { name: String },
    /// A volume of this name was deleted, and the name is not free yet.
    #[error(
        "volume `{name}` was deleted but is still needed by {by}: choose another name, or try again when nothing needs it"
    )]
    Needed { name: String, by: String },
    /// The fork's source or target name changed concurrently. A retry sees the new state.
    #[error("volume `{name}` was modified during the fork: try again")]
    Changed { name: String },
    /// Bytes in the store are not what was published.
    #[error("object `{key}` is damaged: {what}")]
    Damaged { key: String, what: String },
    /// An object referenced by the root is missing. If the root has changed since it was read, the owner garbage
    /// collected the object (rule 23). Otherwise it was deleted externally.
    #[error(
        "object `{key}` is missing, but `{root}` refers to it: restore it, or, if `{root}` was rolled back, restore the newest version of that root"
    )]
    Missing { key: String, root: String },
    /// Written by a newer release (rule 31). `needs` comes from the object's header.
    #[error(
        "object `{key}` has format {found}, this version reads up to {known}: use glidefs {needs} or later"
    )]
    Newer {
        key: String,
        found: u16,
        known: u16,
        needs: String,
    },
    /// A problem with keys or password settings.
    #[error("{0}")]
    Key(String),
    /// The keyring is intact, but the password opens no slot.
    #[error("{0}")]
    Password(String),
    /// The request is invalid. The message says why.
    #[error("{0}")]
    Invalid(String),
}

/// Does not suggest deletion for a group: members cannot be deleted without its root, which also listed them.
fn vanished_text(name: &str, key: &str) -> String {
    match key.starts_with(GROUPS) {
        true => format!(
            "`{name}`: the root of the group vanished from the store; restore object `{key}`: no \
             member can be opened or deleted without it"
        ),
        false => format!(
            "volume `{name}`: its root vanished from the store; restore object `{key}` or delete the volume"
        ),
    }
}

impl VolumeError {
    /// The retry delay that the store requested, if any.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Store(error) => error.retry_after,
            _ => None,
        }
    }

    /// Whether a referenced object is missing.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Missing { .. })
    }

    /// Whether an object is missing or corrupt, so that retrying cannot help.
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Missing { .. } | Self::Damaged { .. })
    }

    /// The object of an error that [`Self::is_unreadable`].
    pub fn unreadable_key(&self) -> Option<&str> {
        match self {
            Self::Missing { key, .. } | Self::Damaged { key, .. } => Some(key),
            _ => None,
        }
    }

    pub fn damaged(key: &str, what: impl Into<String>) -> Self {
        Self::Damaged {
            key: key.to_owned(),
            what: what.into(),
        }
    }
}
