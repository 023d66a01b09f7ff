//! Distributes the keyring, follows CA rotations (see `state/keys.rs`) and renews this node's certificate.

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::identity::{Authority, Identity, IdentityError, TlsConfigs};
use super::keyring::{Keyring, NodeKey, is_sealed};
use super::raft::{AskError, Cluster};
use orchestrator_state::{KeyChange, RotationPhase, State};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const KEY_WAIT_MAX: Duration = Duration::from_secs(10);

pub struct KeyAgent {
    pub cluster: Cluster,
    pub node_key: NodeKey,
    pub data: PathBuf,
    /// `None` on a node that does not listen.
    pub tls: Option<(Identity, TlsConfigs)>,
}

impl KeyAgent {
    pub async fn run(mut self) {
        let (mut changes, mut loaded) = (self.cluster.known().changes(), None);
        loop {
            let (copy, step) = self.cluster.known().look(|state| {
                (
                    state.keys.copies.get(&self.cluster.me).cloned(),
                    state.keys.step,
                )
            });
            if copy != loaded {
                self.cluster.keyring.send_replace(
                    copy.as_ref()
                        .and_then(|it| self.node_key.open(it))
                        .unwrap_or_default(),
                );
                loaded = copy;
            }
            let keyring = self.cluster.keyring.borrow().clone();
            if let Err(error) = self.update_identity(keyring.authority.as_ref(), step) {
                tracing::error!(%error, "cannot renew this node's certificate; check its data directory");
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            // A leaving node may still be needed for the vote that removes it.
            let may_rotate = self.cluster.left_behind().is_empty();
            let change = self.cluster.known().look(|state| {
                let is_current = state.keys.step == step
                    && state.keys.copies.get(&self.cluster.me) == loaded.as_ref();
                is_current.then(|| self.next_change(state, keyring, may_rotate))?
            });
            match change {
                Some(change) => drop(self.cluster.commit(None, change).await),
                None if may_rotate => drop(timeout(RETRY_INTERVAL, changes.changed()).await),
                None => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Any node with the keyring may propose a change. The state machine accepts the first.
    fn next_change(
        &self,
        state: &State,
        mut keyring: Keyring,
        may_rotate: bool,
    ) -> Option<KeyChange> {
        let (node, keys) = (self.cluster.me, &state.keys);
        state.nodes.get(&node).filter(|_| state.schema >= 9)?;
        if keys.public.get(&node) != Some(&self.node_key.public) {
            return Some(KeyChange::Enroll {
                node,
                public_key: self.node_key.public.clone(),
            });
        }
        if keys.copies.is_empty() {
            keyring.add_key();
        }
        keyring.keys.first()?;
        let rotates = may_rotate && keys.wants_rotation && keys.step.1 == RotationPhase::Done;
        if rotates {
            keyring.add_key();
            keyring.authority = Some(Authority::generate().ok()?);
        }
        if rotates
            || keys
                .public
                .iter()
                .any(|(id, key)| keys.copies.get(id).is_none_or(|it| !it.starts_with(key)))
        {
            return Some(share(state, &keyring, rotates));
        }
        if keys.step.1 != RotationPhase::Done && !keys.acknowledged.contains(&node) {
            return Some(KeyChange::Acknowledge {
                node,
                step: keys.step,
            });
        }
        let (kind, name, plain) = state.secret_values().find(|it| !is_sealed(it.2))?;
        Some(KeyChange::Seal {
            kind,
            name: name.clone(),
            hash: blake3::hash(plain.as_bytes()).to_string(),
            sealed: keyring.seal(plain)?,
        })
    }

    /// The identity is on disk before it is used or acknowledged.
    fn update_identity(
        &mut self,
        authority: Option<&Authority>,
        step: (u64, RotationPhase),
    ) -> Result<(), IdentityError> {
        if let Some((identity, configs)) = &mut self.tls
            && let Some(next) = identity.successor(self.cluster.me, authority, step.0, step.1)?
        {
            next.write(&self.data)?;
            next.install(configs)?;
            *identity = next;
        }
        Ok(())
    }
}

pub fn share(state: &State, keyring: &Keyring, rotates: bool) -> KeyChange {
    let copies = state
        .keys
        .public
        .iter()
        .filter_map(|(node, key)| Some((*node, keyring.copy_for(key)?)))
        .collect();
    KeyChange::Share {
        version: state.keys.version,
        copies,
        rotates,
    }
}

impl Cluster {
    /// Encrypts text for the cluster state. While some node could not decrypt it, the text stays plain and is sealed later.
    pub async fn seal(&self, text: &str) -> Result<String, AskError> {
        match self.known().look(|state| state.schema >= 9) {
            true => self.with_keyring(|it| it.seal(text)).await,
            false => Ok(text.to_owned()),
        }
    }

    pub async fn unseal(&self, text: &str) -> Result<String, AskError> {
        self.with_keyring(|it| it.open(text)).await
    }

    /// Waits until `read` succeeds, because the keyring arrives shortly after a join or rotation.
    pub async fn with_keyring<T>(
        &self,
        read: impl Fn(&Keyring) -> Option<T>,
    ) -> Result<T, AskError> {
        let mut found = None;
        timeout(
            KEY_WAIT_MAX,
            self.keyring.subscribe().wait_for(|it| {
                found = read(it);
                found.is_some()
            }),
        )
        .await
        .ok();
        found.ok_or_else(|| {
            AskError::Unavailable(
                "this node lacks the key of a secret: see `blixard doctor`".to_owned(),
            )
        })
    }
}
