//! Rereads the credentials in the configuration file, so that they can be replaced without a restart.
//!
//! Each function takes the value from the start of the daemon, which applies until there is a newer one.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use blixard_api::client::{Address, Client};
use blixard_api::config::{Config, HostConfig};
use blixard_api::function::SecretValue;
use tokio::sync::watch;

const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Latest {
    valid: Option<Box<(Config, HostConfig)>>,
    /// Why the file is unusable now.
    error: Option<String>,
}

static LATEST: LazyLock<watch::Sender<Latest>> = LazyLock::new(watch::Sender::default);

/// Never returns.
pub async fn reload(file: PathBuf) {
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let file = file.clone();
        if let Ok(read) =
            tokio::task::spawn_blocking(move || Config::read_with_host(&file).map(Box::new)).await
        {
            LATEST.send_modify(|latest| {
                // The parser's message can quote a line that holds a secret.
                latest.error = read.is_err().then(|| {
                    "the configuration file is invalid or unreadable, so a restart would fail"
                        .to_owned()
                });
                latest.valid = read.ok().or(latest.valid.take());
            });
        }
    }
}

/// If the file has none any more, no key is valid.
pub fn lambda_access_keys(first: &SecretValue) -> Vec<String> {
    let keys = newest(|config, _| Some(config.functions.lambda_access_key.clone()))
        .unwrap_or_else(|| Some(first.clone()));
    keys.iter()
        .flat_map(|it| it.0.split_whitespace())
        .map(str::to_owned)
        .collect()
}

pub(crate) fn nats_url(first: &str) -> String {
    newest(|config, _| config.functions.nats_url.clone())
        .map_or_else(|| first.to_owned(), |it| it.0)
}

/// The headers for another endpoint are not sent to this one.
pub(crate) fn otlp_headers(
    first: &blixard_api::config::LogsConfig,
) -> BTreeMap<String, SecretValue> {
    let headers = newest(|_, host| {
        (host.logs.otlp_endpoint == first.otlp_endpoint).then(|| host.logs.otlp_headers.clone())
    });
    headers.unwrap_or_else(|| first.otlp_headers.clone())
}

/// The client with the current token, if it is for the external server that the file names.
pub fn glidefs(first: &Client) -> Client {
    let token = newest(|config, _| {
        let named = glidefs_address(config.glidefs.api.as_ref()?);
        (named.to_string() == first.address.to_string()).then(|| config.glidefs.token.clone())
    });
    let tokens = token.unwrap_or_else(|| first.token.clone());
    Client {
        address: first.address.clone(),
        // A copy of the server's token file can have several lines.
        token: tokens.and_then(|it| Some(it.lines().next()?.to_owned())),
    }
}

pub fn glidefs_address(api: &str) -> Address {
    Address::Tcp(
        api.trim_start_matches("http://")
            .trim_end_matches('/')
            .to_owned(),
    )
}

/// Says why the credentials in the file are not in use.
pub fn stale() -> Option<String> {
    LATEST.borrow().error.clone()
}

fn newest<T>(find: impl FnOnce(&Config, &HostConfig) -> Option<T>) -> Option<T> {
    let latest = LATEST.borrow();
    let (config, host) = latest.valid.as_deref()?;
    find(config, host)
}
