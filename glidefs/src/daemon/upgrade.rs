//! Live upgrade: replaces this process with the installed binary while clients stay connected.
//!
//! The new binary is first checked to run and to accept the configuration, so that a bad upgrade drops no connection.
//! The switch then works like a crash and restart, but clients see only a pause: acknowledged writes are in the log,
//! requests in flight finish first, and the sockets stay open (`handover.rs`).

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use world::sync::{OwnedSemaphorePermit, Receiver, watch};

use super::handover::Baton;
use super::reload::{Found, Reload, look};
use crate::api::UpgradeDocument;
use crate::config::{Environment, FullConfig};
use crate::control::{Control, ControlError, ControlErrorKind, Reply, Request};
use crate::program::Failure;

/// The variable that counts this process's upgrades. Unset before the first.
const UPGRADES: &str = "GLIDEFS_UPGRADES";
/// The exit code for an invalid configuration.
const WRONG_CONFIGURATION: i32 = 2;
/// Timeout for each trial run of the new binary. `check` also contacts the store.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(60);
/// Time for the API response to be sent before the process is replaced.
const ANSWER_GRACE: Duration = Duration::from_millis(50);
/// Prefixes of the settings that an upgrade may change: with these, the next process still finds the same cache, store
/// and listeners. A mistake in any other setting would show only after the old process is gone.
const MAY_CHANGE: [&str; 4] = ["servers.nbd.", "log.", "ceph", "journal"];
const MAY_NOT: [&str; 2] = ["servers.nbd.address", "servers.nbd.unix_socket"];
/// Prefixes of the credentials, which an upgrade may change if the new binary reaches the store with them.
const CREDENTIALS: [&str; 7] = [
    "aws.access_key_id",
    "aws.secret_access_key",
    "aws.session_token",
    "servers.api.tls",
    "servers.api.token",
    "storage.encryption_password",
    "store credentials",
];

/// The relevant part of the output of `glidefs check --json`.
#[derive(Debug, Deserialize)]
struct Checked {
    checks: Vec<Check>,
}

#[derive(Debug, Deserialize)]
struct Check {
    detail: String,
    #[serde(default)]
    verdict: String,
    #[serde(default)]
    lasts: bool,
}

/// The first permanent failure in the report, such as a changed password or a missing keyring. Transient failures, such
/// as a store outage, block an upgrade only if it changes credentials, which are then unproven.
fn failure(said: &[u8], has_new_credentials: bool) -> Option<String> {
    let said: Checked = serde_json::from_slice(said).ok()?;
    let mut checks = said.checks.into_iter();
    checks
        .find(|it| it.lasts || has_new_credentials && it.verdict == "failed")
        .map(|it| it.detail)
}

#[expect(
    clippy::disallowed_methods,
    reason = "edge: the answer goes by another of its threads"
)]
async fn answered() {
    tokio::time::sleep(ANSWER_GRACE).await;
}

/// The binary that replaces this process in an upgrade.
#[derive(Clone, Debug)]
pub(super) struct Successor {
    program: OsString,
    /// The arguments that select the configuration file.
    config: Vec<OsString>,
    /// How many upgrades this process has been through.
    pub(super) upgrades: u32,
    settings: Arc<Reload>,
}

impl Successor {
    pub(super) fn new(
        running: &FullConfig,
        named: Option<PathBuf>,
        environment: &Environment,
    ) -> Self {
        let settings = Reload::new(running.clone(), named.clone(), environment.clone());
        let upgrades = environment.get(UPGRADES);
        Self {
            // Use `argv[0]`, which resolves to the new binary after an installation.
            program: std::env::args_os()
                .next()
                .unwrap_or_else(|| "glidefs".into()),
            config: named.map_or_else(Vec::new, |path| vec!["-c".into(), path.into()]),
            upgrades: upgrades.and_then(|it| it.parse().ok()).unwrap_or(0),
            settings: Arc::new(settings),
        }
    }

    /// The state handed over by the previous process, if there was one.
    pub(super) fn baton(&self) -> Baton {
        if self.upgrades == 0 {
            return Baton::default();
        }
        Baton::receive(std::io::stdin()).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the handover state of the previous process, so its clients are disconnected; they can reconnect");
            Baton::default()
        })
    }

    /// Handles upgrade requests, and sets `go` once one passes the checks.
    pub(super) async fn answer(
        self,
        mut asked: Receiver<Reply<UpgradeDocument>>,
        control: Control,
        go: watch::Sender<bool>,
    ) {
        while let Some(reply) = asked.recv().await {
            let mut quiet = None;
            let answer = self.try_out(&control, &mut quiet).await;
            let is_good = answer.is_ok();
            if let Err(why) = &answer {
                tracing::warn!(%why.message, "upgrade refused");
            }
            drop(reply.send(answer));
            if is_good {
                // Clients are still served during this wait. A caller that misses the response can see the count in
                // `/healthz`.
                answered().await;
                go.send_replace(true);
                // Block prepare requests for the rest of this process's life.
                quiet.into_iter().for_each(OwnedSemaphorePermit::forget);
                return;
            }
        }
    }

    /// Checks that an upgrade would succeed. Stores a permit in `quiet` that blocks new prepare requests.
    async fn try_out(
        &self,
        control: &Control,
        quiet: &mut Option<OwnedSemaphorePermit>,
    ) -> Result<UpgradeDocument, ControlError> {
        let refused = |text: String| ControlError::new(ControlErrorKind::Conflict, text);
        let has_new_credentials = self.settled().await.map_err(refused)?;
        let program = self.program.display();
        let said = self.ask(&["--version".into()]).await;
        let said = said.map_err(|error| refused(format!("cannot run `{program}`: {error}")))?;
        let text = String::from_utf8_lossy(&said.stdout).into_owned();
        let version = text.trim().strip_prefix("glidefs ").unwrap_or_default();
        if !said.status.success() || version.is_empty() {
            return Err(refused(format!(
                "`{program} --version` did not report a glidefs version ({}): install a working binary at that path",
                said.status
            )));
        }
        // A binary without live upgrade would leave the handed-over clients waiting forever.
        let said = self.ask(&["upgrade".into(), "--help".into()]).await;
        if !said.is_ok_and(|said| said.status.success()) {
            return Err(refused(format!(
                "glidefs {version} does not support live upgrade: restart instead, when `glidefs status` reports that it is safe"
            )));
        }
        let words = [vec!["check".into(), "--json".into()], self.config.clone()].concat();
        let said = self.ask(&words).await;
        let said = said.map_err(|error| refused(format!("cannot run `{program}`: {error}")))?;
        if said.status.code() == Some(WRONG_CONFIGURATION) {
            let why = String::from_utf8_lossy(&said.stderr).trim().to_owned();
            return Err(refused(format!(
                "glidefs {version} does not start with this configuration: {why}"
            )));
        }
        if let Some(why) = failure(&said.stdout, has_new_credentials) {
            return Err(refused(format!(
                "glidefs {version} would not start, so this server keeps running: {why}"
            )));
        }
        // Check this last, because an export may have been prepared during the trial runs.
        *quiet = control.no_preparations();
        if quiet.is_none() {
            let text = "an export is being prepared for promotion, and an upgrade would lose that state: retry after it is promoted";
            return Err(refused(text.to_owned()));
        }
        let exports = control.ask(Request::List).await?;
        if let Some(export) = exports.iter().find(|it| it.role == "prepared") {
            return Err(refused(format!(
                "`{0}` is prepared for promotion, and an upgrade would lose that state: first run `glidefs export promote {0}` or `glidefs export delete {0}`",
                export.name
            )));
        }
        Ok(UpgradeDocument {
            version: version.to_owned(),
            upgrades: self.upgrades + 1,
        })
    }

    /// Checks that the configuration is valid and has no changes that need a restart.
    /// Returns whether credentials have changed.
    async fn settled(&self) -> Result<bool, String> {
        let mut changed = match look(&self.settings).await {
            Found::Same => return Ok(false),
            Found::Unusable(error) => {
                return Err(format!("the new server would not start: {error}"));
            }
            Found::Changed(keys) => keys,
        };
        let may =
            |key: &str| MAY_CHANGE.iter().any(|it| key.starts_with(it)) && !MAY_NOT.contains(&key);
        let is_credential = |key: &&str| CREDENTIALS.iter().any(|it| key.starts_with(it));
        let has_new_credentials = changed.iter().any(is_credential);
        changed.retain(|key| !may(key) && !is_credential(key));
        match changed.as_slice() {
            [] => Ok(has_new_credentials),
            keys => Err(format!(
                "{} changed in the configuration since startup, which requires a restart: `glidefs status` reports when that is safe. To upgrade without a restart, restore the old value",
                keys.join(", ")
            )),
        }
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "edge: a program that hangs must not keep all others from being tried"
    )]
    async fn ask(&self, words: &[OsString]) -> std::io::Result<Output> {
        let mut command = self.command();
        command.args(words).stdin(Stdio::null());
        let done = tokio::task::spawn_blocking(move || command.output());
        match tokio::time::timeout(ANSWER_WAIT_MAX, done).await {
            Ok(done) => done.unwrap_or_else(|ended| Err(std::io::Error::other(ended))),
            Err(_late) => Err(std::io::ErrorKind::TimedOut.into()),
        }
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the next version of this program"
    )]
    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.env_remove(UPGRADES);
        command
    }

    /// Executes the new binary. Returns only on failure, in which case the clients are disconnected.
    pub(super) fn start(&self, baton: Baton) -> Failure {
        let left = match baton.send() {
            Ok(left) => left,
            Err(error) => return Failure::refused(format!("cannot hand clients over: {error}")),
        };
        let mut command = self.command();
        let upgrades = (self.upgrades + 1).to_string();
        command.arg("run").args(&self.config);
        let error = command.env(UPGRADES, upgrades).stdin(left).exec();
        Failure::refused(format!(
            "cannot start `{}`: {error}; no acknowledged writes are lost. Restart the server",
            self.program.display()
        ))
    }
}
