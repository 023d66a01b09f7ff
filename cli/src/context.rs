//! What every command gets: the API, with retries, and the output format.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use blixard_api::client::ClientError;
use blixard_api::model::Name;
use blixard_api::namespace::DEFAULT;
use blixard_api::resources::Done;
use hyper::{Method, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use crate::connection::Api;
use crate::output::{self, Table};
use crate::{Ended, Failure, LOOK_EVERY};

/// Long enough for an election.
const RETRY_TIME_MAX: Duration = Duration::from_secs(20);
/// Long enough for the reboot that another command's update needs.
const STALE_TIME_MAX: Duration = Duration::from_secs(180);

#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) node: Api,
    pub(crate) json: bool,
}

impl blixard_manifest::Cluster for Context {
    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, ClientError> {
        self.ask(method, path, body).await
    }

    async fn stream(&self, path: &str) -> Result<blixard_api::client::Stream, ClientError> {
        Ok(Box::new(self.node.open(path).await?))
    }

    fn progress(&self) -> impl blixard_manifest::Progress {
        crate::wait::Progress::new()
    }
}

impl Context {
    /// The same context in this namespace, unless the user has chosen one.
    pub(crate) fn within(&self, namespace: Option<Name>) -> Self {
        let mut context = self.clone();
        context.node.namespace = context.node.namespace.or(namespace);
        context
    }

    /// This context in its token's namespace. Contexts saved by version 0.2.0 do not record that namespace.
    pub(crate) async fn within_token(&self) -> Result<Self, ClientError> {
        if self.node.namespace.is_some() || self.node.context.is_none() {
            return Ok(self.clone());
        }
        let token: blixard_api::access::Token = self.ask(Method::GET, "/v1/whoami", None).await?;
        Ok(self.within(token.namespace))
    }

    /// A permanent deletion must name a team's namespace, or repeating it would reach the next resource of that name.
    pub(crate) async fn check_purge(&self, name: &Name, home: Option<&Name>) -> Ended {
        let is_named =
            name.qualifier().is_some() || self.within_token().await?.node.namespace.is_some();
        match home.filter(|it| !is_named && it.as_str() != DEFAULT) {
            Some(home) => Err(Failure::refused(format!(
                "`{name}` is in namespace `{home}`; to delete it permanently, add --namespace {home}"
            ))),
            None => Ok(()),
        }
    }

    /// Keeps the items that `name` means, as the API would: those in `default`, or else in the only namespace that has any.
    pub(crate) fn narrow<T>(
        &self,
        items: &mut Vec<T>,
        name: &Name,
        identify: impl Fn(&T) -> (&str, Option<&str>),
    ) -> Ended {
        items.retain(|it| {
            identify(it).0 == name.local()
                && name
                    .qualifier()
                    .is_none_or(|wanted| Some(wanted) == identify(it).1)
        });
        let own = self.node.namespace.as_ref().map_or(DEFAULT, Name::as_str);
        let is_own = |it: &T| identify(it).1.is_none_or(|it| it == own);
        if items.iter().any(is_own) {
            items.retain(is_own);
        }
        match Vec::from_iter(BTreeSet::from_iter(
            items.iter().filter_map(|it| identify(it).1),
        )) {
            all if all.len() > 1 => Err(Failure::refused(format!(
                "several namespaces have `{name}` ({}); choose one with --namespace",
                all.join(", ")
            ))),
            _ => Ok(()),
        }
    }

    /// Prints a command's result as JSON or as text.
    pub(crate) fn print(&self, value: &impl Serialize, text: &str) -> Ended {
        match self.json {
            true => output::json(value),
            false => output::line(text),
        }
        Ok(())
    }

    pub(crate) fn print_table(&self, value: &impl Serialize, table: &Table) -> Ended {
        match self.json {
            true => output::json(value),
            false => table.print(),
        }
        Ok(())
    }

    /// Runs a command that reads a resource and writes it back, until nobody else has changed the resource in between. The
    /// command learns whether it is the first attempt.
    pub(crate) async fn read_modify_write<T>(
        &self,
        command: impl AsyncFn(&Self, bool) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (started, mut context, mut is_first) = (Instant::now(), self.clone(), true);
        loop {
            context.node.if_revision =
                match self.ask::<Done>(Method::GET, "/v1/revision", None).await {
                    // A node up to 0.4.0 cannot check.
                    Err(error) if error.is_absent() => None,
                    read => Some(read?.revision),
                };
            match Box::pin(command(&context, is_first)).await {
                Err(failure) if failure.is_stale && started.elapsed() < STALE_TIME_MAX => {
                    is_first = false;
                }
                outcome => return outcome,
            }
            // Random, so that competing commands do not collide again.
            tokio::time::sleep(Duration::from_millis(random::<1>()[0].into())).await;
        }
    }

    /// Requests a change. All retries have the same request ID, so the cluster executes it once.
    pub(crate) async fn change<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<T, ClientError> {
        let id = uuid::Builder::from_unix_timestamp_millis(now_ms(), &random()).into_uuid();
        let separator = if path.contains('?') { '&' } else { '?' };
        self.ask(
            method,
            &format!("{path}{separator}request_id={id}&replace_settings=true"),
            Some(&body),
        )
        .await
    }

    /// Sends an idempotent request, and retries while the cluster is unavailable, limits the rate or restarts its nodes.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, ClientError> {
        let started = Instant::now();
        loop {
            match self.node.request(method.clone(), path, body, true).await {
                Err(ClientError::Refused {
                    status: StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS,
                    ..
                }) if started.elapsed() < RETRY_TIME_MAX => {}
                response => return response,
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

pub(crate) fn now_ms() -> u64 {
    UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_millis()
        .try_into()
        .unwrap_or(u64::MAX)
}

pub(crate) fn random_hex() -> String {
    format!("{:032x}", u128::from_le_bytes(random()))
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .expect("getrandom does not fail for short reads");
    bytes
}
