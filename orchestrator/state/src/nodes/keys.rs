//! The cluster's keys, encrypted separately for each node, and the progress of a rotation. Pure.
//!
//! ```text
//! Trust (both CAs) -> Reissue (node certificates) -> Revoke (the old CA) -> Done
//! ```
//!
//! A phase ends when every node has acknowledged it, so any two nodes always accept each other.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::model::{Name, NodeId};
use serde::{Deserialize, Serialize};

use crate::{Kind, ResourceError, State};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyChange {
    Enroll {
        node: NodeId,
        public_key: String,
    },
    /// Replaces the copies of the keyring, if `version` is still current.
    Share {
        version: u64,
        copies: BTreeMap<NodeId, String>,
        rotates: bool,
    },
    RequestRotation,
    Acknowledge {
        node: NodeId,
        step: (u64, RotationPhase),
    },
    /// Encrypts a secret or TLS key that an older release stored, if it still has this BLAKE3 hash.
    Seal {
        kind: Kind,
        name: Name,
        hash: String,
        sealed: String,
    },
}

/// The rotation that a public or secret Nix key was made for. Keys have the form `NAME-rROTATION:BASE64`.
pub fn nix_key_rotation(key: &str) -> u64 {
    let number = key.split_once(':').and_then(|it| it.0.rsplit_once("-r"));
    number.and_then(|it| it.1.parse().ok()).unwrap_or(0)
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RotationPhase {
    Trust,
    Reissue,
    Revoke,
    #[default]
    Done,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Keys {
    pub public: BTreeMap<NodeId, String>,
    pub copies: BTreeMap<NodeId, String>,
    /// Changes with the keyring and with its recipients.
    pub version: u64,
    /// The number of the latest rotation, and its phase.
    pub step: (u64, RotationPhase),
    pub acknowledged: BTreeSet<NodeId>,
    pub wants_rotation: bool,
}

impl Keys {
    pub fn is_rotating(&self) -> bool {
        self.wants_rotation || self.step.1 != RotationPhase::Done
    }
}

impl State {
    pub(crate) fn change_keys(&mut self, change: &KeyChange) -> Result<(), ResourceError> {
        let keys = &mut *self.keys;
        match change.clone() {
            KeyChange::Enroll { node, public_key } if self.nodes.contains_key(&node) => {
                keys.public.insert(node, public_key);
                keys.version += 1;
            }
            KeyChange::Share {
                version,
                copies,
                rotates,
            } if version == keys.version => {
                (keys.version, keys.copies) = (version + 1, copies);
                if rotates {
                    (keys.step, keys.wants_rotation) =
                        ((keys.step.0 + 1, RotationPhase::Trust), false);
                    keys.acknowledged.clear();
                }
            }
            KeyChange::RequestRotation => keys.wants_rotation = true,
            KeyChange::Acknowledge { node, step } if step == keys.step => {
                keys.acknowledged.insert(node);
                self.advance_rotation();
            }
            KeyChange::Seal {
                kind,
                name,
                hash,
                sealed,
            } => {
                let stored = match kind {
                    Kind::Ingress => self
                        .ingresses
                        .get_mut(&name)
                        .and_then(|it| Some(&mut it.tls.as_mut()?.key)),
                    _ => self.functions.secrets.get_mut(&name).map(|it| &mut it.0),
                };
                *stored
                    .filter(|it| blake3::hash(it.as_bytes()).to_string() == hash)
                    .ok_or(ResourceError::Outdated)? = sealed;
            }
            _ => return Err(ResourceError::Outdated),
        }
        Ok(())
    }

    pub(crate) fn revoke_nix_keys(&mut self, rotation: u64) -> Result<(), ResourceError> {
        if rotation != self.keys.step.0 {
            return Err(ResourceError::Outdated);
        }
        self.nix_keys.retain(|it| nix_key_rotation(it) == rotation);
        Ok(())
    }

    /// The node that must sign all runners again, if Nix keys of an earlier rotation are still trusted.
    pub fn nix_signer(&self) -> Option<NodeId> {
        let is_retired = |key: &String| nix_key_rotation(key) != self.keys.step.0;
        if self.schema < 13 || !self.nix_keys.iter().any(is_retired) {
            return None;
        }
        let has_nix = |id| {
            self.platforms
                .get(id)
                .is_some_and(|it| it.features.contains(&blixard_api::platform::Feature::Nix))
        };
        let mut nodes = self
            .nodes
            .iter()
            .filter(|(id, node)| !node.is_lost && has_nix(*id));
        nodes.next().map(|it| *it.0)
    }

    /// The disk of a removed node has its invitation and the CA key, so its removal starts a rotation.
    pub(crate) fn revoke_keys(&mut self, node: NodeId) {
        if self.schema >= 9 {
            self.invitations.retain(|_, it| it.node != Some(node));
            self.keys.public.remove(&node);
            self.keys.copies.remove(&node);
            self.keys.version += 1;
            self.keys.wants_rotation = true;
            self.advance_rotation();
        }
    }

    fn advance_rotation(&mut self) {
        if self
            .nodes
            .keys()
            .all(|it| self.keys.acknowledged.contains(it))
        {
            self.keys.acknowledged.clear();
            self.keys.step.1 = match self.keys.step.1 {
                RotationPhase::Trust => RotationPhase::Reissue,
                RotationPhase::Reissue => RotationPhase::Revoke,
                RotationPhase::Revoke | RotationPhase::Done => RotationPhase::Done,
            };
        }
    }

    /// The stored values of all secrets and TLS keys.
    pub fn secret_values(&self) -> impl Iterator<Item = (Kind, &Name, &str)> {
        let secrets = self
            .functions
            .secrets
            .iter()
            .map(|(name, it)| (Kind::Secret, name, it.0.as_str()));
        secrets.chain(
            self.ingresses.iter().filter_map(|(name, it)| {
                Some((Kind::Ingress, name, it.tls.as_ref()?.key.as_str()))
            }),
        )
    }
}
