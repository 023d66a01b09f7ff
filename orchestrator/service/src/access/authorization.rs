//! Decides whether a caller may touch the resources of a request.

use blixard_api::access::{AccessRole, Token, default_namespace};
use blixard_api::image::BUILT_IN;
use blixard_api::model::Name;
use blixard_api::recovery::policy_of;
use blixard_api::storage::Backing;

use crate::{ApiError, Node, Result};
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{Footprint, Kind, ResourceError, State, TenancyChange};

pub(crate) const LOCAL_USER: &str = "local";

#[derive(Debug, Clone)]
pub struct Caller {
    pub token: Token,
    /// The token's namespace, or else the request's. Without one, the caller sees all.
    pub namespace: Option<Name>,
    /// Another node, which has checked the request already. It sends and expects keys instead of names.
    pub is_peer: bool,
}

impl Caller {
    /// The node's socket.
    pub fn local() -> Self {
        Self {
            token: Token {
                name: LOCAL_USER.parse().expect("a valid name"),
                role: AccessRole::Admin,
                namespace: None,
                expires_ms: None,
            },
            namespace: None,
            is_peer: false,
        }
    }

    pub fn local_operator(namespace: Name) -> Self {
        let token = Token {
            role: AccessRole::Operator,
            namespace: Some(namespace.clone()),
            ..Self::local().token
        };
        Self {
            token,
            namespace: Some(namespace),
            is_peer: false,
        }
    }

    pub fn with_secret(state: &State, secret: &str) -> Option<Self> {
        let token = state
            .tenancy
            .tokens
            .get(blake3::hash(secret.as_bytes()).to_hex().as_str())?;
        token
            .expires_ms
            .is_none_or(|it| it > now_ms())
            .then(|| Self {
                token: token.clone(),
                namespace: token.namespace.clone(),
                is_peer: false,
            })
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.token.role == AccessRole::Admin
    }

    pub(crate) fn require_admin(&self, action: &str) -> Result<()> {
        let refused = || ApiError::forbidden(format!("only an admin may {action}"));
        self.is_admin().then_some(()).ok_or_else(refused)
    }

    /// A snapshot with a backup's name counts toward the policy's retention, so creating one could displace a backup.
    pub(crate) fn may_change_snapshot(&self, snapshot: &str) -> Result<()> {
        policy_of(snapshot).map_or(Ok(()), |_| {
            self.require_admin("create or delete a backup's snapshot")
        })
    }

    pub fn sees(&self, state: &State, kind: Kind, name: &Name) -> bool {
        self.namespace
            .as_ref()
            .is_none_or(|it| state.is_visible(it, kind, name))
    }

    pub fn require_role(&self, role: AccessRole) -> Result<()> {
        let Token {
            name, role: own, ..
        } = &self.token;
        let refused = || {
            ApiError::forbidden(format!(
                "this needs the role {role}, but token `{name}` has the role {own}"
            ))
        };
        (*own >= role).then_some(()).ok_or_else(refused)
    }

    /// The same caller, acting in the namespace of an existing resource.
    pub fn beside(&self, state: &State, kind: Kind, key: &Name) -> Self {
        Self {
            namespace: self
                .namespace
                .clone()
                .or_else(|| state.scope_of(kind, key)?.parse().ok()),
            ..self.clone()
        }
    }

    /// The key of an existing resource. Another namespace's looks like one that does not exist.
    pub fn locate(&self, state: &State, kind: Kind, name: &Name) -> Result<Name> {
        if self.is_peer {
            return Ok(name.clone());
        }
        if !kind.info().is_namespaced {
            return Ok(state.key_for(self.namespace.as_ref(), kind, name, now_ms()));
        }
        let named = name.qualifier().and_then(|it| it.parse().ok());
        let key = match named.as_ref().or(self.namespace.as_ref()) {
            Some(namespace) => {
                Some(state.key_of_reference(Some(namespace), kind, &name.to_local(), now_ms()))
                    .filter(|it| state.is_visible(namespace, kind, it))
            }
            None => Some(state.find_anywhere(kind, name, now_ms())?),
        };
        Ok(key
            .filter(|it| self.sees(state, kind, it))
            .ok_or_else(|| ResourceError::NotFound(kind, name.clone()))?)
    }

    /// Refuses a change that names no namespace, if it may be meant for a deleted resource with the name of `key`.
    pub fn check_namesakes(
        &self,
        state: &State,
        kind: Kind,
        name: &Name,
        key: &Name,
    ) -> Result<()> {
        match state.deleted_namesake(kind, key, now_ms()) {
            Some(namespace)
                if !self.is_peer && self.namespace.is_none() && name.qualifier().is_none() =>
            {
                let home = state.home(kind, key);
                Err(ApiError::not_found(format!(
                    "{kind} `{name}` was deleted from namespace `{namespace}`; for the one in `{home}`, add --namespace {home}"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns the namespace that the request acts in.
    pub fn check(&self, state: &State, footprint: &Footprint) -> Result<Name> {
        if let Some(what) = footprint.privilege {
            self.require_admin(&format!("name {what}"))?;
        }
        let mut namespace = self.namespace.clone().unwrap_or_else(default_namespace);
        if let Some((Kind::Image, name)) = footprint.defines.first()
            && BUILT_IN.contains(&name.as_str())
        {
            namespace = default_namespace();
            if self
                .token
                .namespace
                .as_ref()
                .is_some_and(|it| *it != namespace)
            {
                return Err(ApiError::forbidden(format!(
                    "all namespaces share the image `{name}`; an admin can import it by using it once"
                )));
            }
        }
        footprint.check(state, &namespace, now_ms())?;
        Ok(namespace)
    }
}

impl Node {
    /// Like [`Caller::locate`]. An unambiguous name needs no quorum, so that consoles and invocations work without one.
    pub async fn locate(&self, caller: &Caller, kind: Kind, name: &Name) -> Result<Name> {
        let known = self.cluster.known();
        let is_certain = known.look(|state| {
            let named = name.qualifier().and_then(|it| it.parse().ok());
            let key = state.key_for(
                named.as_ref().or(caller.namespace.as_ref()),
                kind,
                &name.to_local(),
                now_ms(),
            );
            caller.is_peer || state.tenancy.namespaces.is_empty() || state.exists(kind, &key)
        });
        if !is_certain {
            self.cluster.current().await.ok();
        }
        known.look(|state| caller.locate(state, kind, name))
    }

    /// Checks the footprint against the state just read, and claims its new unqualified keys.
    pub(crate) async fn claim(
        &self,
        caller: &Caller,
        footprint: Footprint,
        backing: &Backing,
    ) -> Result<()> {
        let known = self.cluster.known();
        let namespace = known.look(|state| caller.check(state, &footprint))?;
        let new: Vec<_> = known.look(|state| {
            footprint
                .defines
                .iter()
                .filter(|it| !state.exists(it.0, &it.1))
                .collect()
        });
        // Naming a new volume adopts any data of that name that the cluster does not manage.
        for (_, name) in new
            .iter()
            .filter(|it| it.0 == Kind::Volume && !caller.is_admin())
        {
            if self.disks.find_in(name, backing).await?.is_some() {
                return Err(ApiError::forbidden(format!(
                    "the store has unmanaged data named `{name}`, which only an admin may adopt; choose another name"
                )));
            }
        }
        if new.iter().any(|it| it.1.qualifier().is_none())
            && known.look(|state| !state.tenancy.namespaces.is_empty())
        {
            let claim = TenancyChange::Claim {
                namespace,
                names: footprint.defines,
            };
            self.cluster.submit(None, claim).await?;
        }
        Ok(())
    }

    /// Lets an admin adopt exports and mirrored images into a namespace under their own names. Returns whether any exist.
    pub(crate) async fn adopt(
        &self,
        caller: &Caller,
        footprint: &Footprint,
        backing: &Backing,
    ) -> Result<bool> {
        let mut found = Footprint::default();
        for (kind, key) in footprint
            .defines
            .iter()
            .filter(|it| it.0 == Kind::Volume && it.1.qualifier().is_some() && caller.is_admin())
        {
            let bare = Footprint::defining(*kind, &key.to_local());
            let is_free = self
                .cluster
                .known()
                .look(|state| !state.exists(*kind, key) && caller.check(state, &bare).is_ok());
            if is_free
                && self
                    .disks
                    .find_in(&key.to_local(), backing)
                    .await?
                    .is_some()
            {
                found.defines.extend(bare.defines);
            }
        }
        if found.defines.is_empty() {
            return Ok(false);
        }
        self.claim(caller, found, backing).await.map(|()| true)
    }
}
