//! Manages tokens and namespaces.

use blixard_api::access::{
    AccessRole, AuditRecord, NamespaceSpec, NamespaceStatus, Token, default_namespace,
};
use blixard_api::model::Name;
use blixard_api::requests::Options;

use super::{ApiError, Caller, IfExists, Node, Result, random_token};
use crate::state::{Command, Done, Kind, TenancyChange};

impl Node {
    /// Returns the secret. The cluster keeps only its hash.
    pub(crate) async fn create_token(&self, token: Token) -> Result<String> {
        if token.role == AccessRole::Admin && token.namespace.is_some() {
            return Err(ApiError::invalid(
                "an admin manages the whole cluster; for one namespace, use the role operator",
            ));
        }
        if token.name.as_str() == super::authorization::LOCAL_USER {
            return Err(ApiError::invalid(
                "the audit log uses this name for the nodes' sockets; choose another",
            ));
        }
        let secret = format!("blx_{}", random_token()?);
        let hash = blake3::hash(secret.as_bytes()).to_string();
        self.cluster
            .ask(
                None,
                Command::Tenancy(TenancyChange::CreateToken { token, hash }),
            )
            .await?;
        Ok(secret)
    }

    pub(crate) async fn list_tokens(&self) -> Result<Vec<Token>> {
        let mut tokens: Vec<Token> = self
            .read(|state| state.tenancy.tokens.values().cloned().collect())
            .await?;
        tokens.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(tokens)
    }

    pub(crate) async fn revoke_token(&self, name: Name, options: &Options) -> Result<Done> {
        self.propose(Command::Tenancy(TenancyChange::RevokeToken(name)), options)
            .await
    }

    pub(crate) async fn list_namespaces(&self, caller: &Caller) -> Result<Vec<NamespaceStatus>> {
        self.read(|state| {
            let mut all = state.tenancy.namespaces.clone();
            all.entry(default_namespace()).or_default();
            all.retain(|name, _| caller.token.namespace.as_ref().is_none_or(|it| it == name));
            all.into_iter()
                .map(|(name, quota)| NamespaceStatus {
                    used: state.usage(&name),
                    name,
                    quota,
                })
                .collect()
        })
        .await
    }

    pub(crate) async fn put_namespace(
        &self,
        spec: Box<NamespaceSpec>,
        if_exists: IfExists,
        options: &Options,
    ) -> Result<Done> {
        let exists = |_| {
            format!(
                "namespace `{}` already exists; change its quota with `blixard namespace set`",
                spec.name
            )
        };
        self.admit(options, |state| {
            if_exists
                .check(
                    state.exists(Kind::Namespace, &spec.name),
                    Kind::Namespace,
                    &spec.name,
                )
                .map_err(exists)
        })
        .await?;
        self.propose(Command::Tenancy(TenancyChange::PutNamespace(spec)), options)
            .await
    }

    pub(crate) async fn delete_namespace(&self, name: Name, options: &Options) -> Result<Done> {
        if name == default_namespace() {
            return Err(ApiError::conflict(
                "the namespace `default` cannot be deleted",
            ));
        }
        self.propose(
            Command::Tenancy(TenancyChange::DeleteNamespace(name)),
            options,
        )
        .await
    }

    /// Newest first.
    pub(crate) async fn audit_log(&self) -> Result<Vec<AuditRecord>> {
        self.read(|state| state.tenancy.audit.iter().rev().cloned().collect())
            .await
    }
}
