//! API tokens. The cluster keeps only the hashes of their secrets.

use blixard_api::access::AccessRole;
use blixard_api::access::Token;
use blixard_api::apply::Action;
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::requests::Options;

use super::{Deletion, Host, Localizer, Rules};
use crate::access::authorization::LOCAL_USER;
use crate::random_token;
use crate::{ApiError, Caller, Node, Result};
use orchestrator_state::{Change, Done, State, TenancyChange};

impl Rules for kinds::Token {
    const READER: AccessRole = AccessRole::Admin;
    const WRITER: AccessRole = AccessRole::Admin;
    const IS_CREATED_FROM_SPEC: bool = false;
    const SAMPLE: [&str; 2] = [r#"{"role": "viewer"}"#, r#"{"role": "operator"}"#];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(Self::current(state, key))
    }

    fn localize(status: &mut Self::Status, _: &Localizer<'_>) {
        status.name = status.name.to_local();
    }

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        state
            .tenancy
            .tokens
            .values()
            .find(|it| it.name == *key)
            .cloned()
    }

    fn namespace_field(spec: &mut Self::Spec) -> Option<&mut Option<Name>> {
        Some(&mut spec.namespace)
    }

    fn is_visible(state: &State, caller: &Caller, key: &Name) -> bool {
        caller.namespace.is_none()
            || Self::current(state, key).is_some_and(|it| it.namespace == caller.namespace)
    }

    fn validate(_: &State, spec: &Self::Spec) -> Result<()> {
        if spec.role == AccessRole::Admin && spec.namespace.is_some() {
            return Err(ApiError::invalid(
                "an admin manages the whole cluster; for one namespace, use the role operator",
            ));
        }
        if spec.name.as_str() == LOCAL_USER {
            return Err(ApiError::invalid(
                "the audit log uses this name for the nodes' sockets; choose another",
            ));
        }
        Ok(())
    }

    /// Uses a placeholder hash, whose length ensures that it matches no secret.
    fn changes(_: &State, spec: Self::Spec, host: &Host) -> Result<Vec<Change>> {
        Ok(vec![Change::Tenancy(TenancyChange::CreateToken {
            token: spec,
            hash: host.random.to_string(),
        })])
    }

    async fn put(_: &Node, _: Self::Spec, _: Action, _: &Options) -> Result<Done> {
        Err(ApiError::invalid(
            "an apply cannot return a token's secret; use `blixard token create`",
        ))
    }

    async fn delete(node: &Node, key: Name, _: Deletion, options: &Options) -> Result<Done> {
        node.propose(TenancyChange::RevokeToken(key), options).await
    }
}

impl Node {
    /// Returns the secret.
    pub async fn create_token(&self, caller: &Caller, token: Token) -> Result<String> {
        let mut token = self.admit_spec::<kinds::Token>(caller, token, None).await?;
        self.cluster
            .known()
            .look(|state| kinds::Token::validate(state, &token))?;
        let holder = self
            .cluster
            .known()
            .look(|state| kinds::Token::current(state, &token.name).filter(|_| state.schema >= 12));
        if let Some(namespace) = token
            .namespace
            .as_ref()
            .filter(|_| holder.is_some_and(|it| it.namespace != token.namespace))
        {
            token.name = token.name.qualified(namespace);
        }
        let secret = format!("blx_{}", random_token()?);
        let hash = blake3::hash(secret.as_bytes()).to_string();
        self.cluster
            .commit(None, TenancyChange::CreateToken { token, hash })
            .await?;
        Ok(secret)
    }
}
