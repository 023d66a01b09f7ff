//! What every command gets: the API, with retries, and the output format.

use std::time::{Duration, UNIX_EPOCH};

use blixard_api::client::ClientError;
use hyper::{Method, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use crate::connection::Api;
use crate::output::{self, Table};
use crate::{Ended, LOOK_EVERY};

/// Long enough for an election.
const RETRY_TIME_MAX: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) node: Api,
    pub(crate) json: bool,
}

impl Context {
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

    /// Sends an idempotent request, and retries while the cluster is unavailable or limits the rate.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, ClientError> {
        let started = Instant::now();
        loop {
            match self.node.ask(method.clone(), path, body).await {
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
