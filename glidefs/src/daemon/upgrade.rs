//! Replacing this process by the program that is installed now, while clients stay connected.
//!
//! The new one is asked first whether it runs, and whether it takes the configuration: what is wrong with either must
//! cost nobody a connection. Then it is a crash and a start, but that no client notices more than a pause: what was
//! answered is in the log, what was begun is answered before, and the sockets stay open (`handover.rs`).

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

/// How often the process was replaced; set for none that was not.
const UPGRADES: &str = "GLIDEFS_UPGRADES";
/// The exit code of a program that finds its configuration wrong.
const WRONG_CONFIGURATION: i32 = 2;
/// How long it may take to say anything: it asks the store as well.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(60);
/// For the answer to get on its way, before nothing of this process can send it.
const ANSWER_GRACE: Duration = Duration::from_millis(50);
/// Settings with which the next process finds the same cache, the same store, and its doors free. What is wrong with any other shows
/// when it is too late.
const MAY_CHANGE: [&str; 3] = ["servers.nbd.", "log.", "ceph"];
const MAY_NOT: [&str; 2] = ["servers.nbd.address", "servers.nbd.unix_socket"];

/// What `glidefs check --json` says, as far as it matters here.
#[derive(Debug, Deserialize)]
struct Checked {
    checks: Vec<Check>,
}

#[derive(Debug, Deserialize)]
struct Check {
    detail: String,
    #[serde(default)]
    lasts: bool,
}

/// Why each start would fail, also later: a password that was changed, or a keyring that is gone. What may pass, as an outage of the
/// store, is in nobody's way.
fn lasting(said: &[u8]) -> Option<String> {
    let said: Checked = serde_json::from_slice(said).ok()?;
    let mut checks = said.checks.into_iter();
    checks.find(|it| it.lasts).map(|it| it.detail)
}

#[expect(
    clippy::disallowed_methods,
    reason = "edge: the answer goes by another of its threads"
)]
async fn answered() {
    tokio::time::sleep(ANSWER_GRACE).await;
}

/// The program that would take the place of this one.
#[derive(Clone, Debug)]
pub(super) struct Successor {
    program: OsString,
    /// What its configuration comes from, as arguments.
    config: Vec<OsString>,
    /// So often this process was replaced already.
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
            // By the name that it was started by: the file behind it is another one after an installation.
            program: std::env::args_os()
                .next()
                .unwrap_or_else(|| "glidefs".into()),
            config: named.map_or_else(Vec::new, |path| vec!["-c".into(), path.into()]),
            upgrades: upgrades.and_then(|it| it.parse().ok()).unwrap_or(0),
            settings: Arc::new(settings),
        }
    }

    /// What the process before this one left, if there was one.
    pub(super) fn baton(&self) -> Baton {
        if self.upgrades == 0 {
            return Baton::default();
        }
        Baton::receive(std::io::stdin()).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the handover state of the previous process, so its clients are disconnected; they can reconnect");
            Baton::default()
        })
    }

    /// Answers everybody who asks for an upgrade, and says `go` once one may be.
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
                // Its clients are served meanwhile. Whoever misses the answer all the same sees the count in `/healthz`.
                answered().await;
                go.send_replace(true);
                // This process prepares nothing any more.
                quiet.into_iter().for_each(OwnedSemaphorePermit::forget);
                return;
            }
        }
    }

    /// `quiet` keeps exports from being prepared from the moment on in which there is none.
    async fn try_out(
        &self,
        control: &Control,
        quiet: &mut Option<OwnedSemaphorePermit>,
    ) -> Result<UpgradeDocument, ControlError> {
        let refused = |text: String| ControlError::new(ControlErrorKind::Conflict, text);
        self.settled().await.map_err(refused)?;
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
        // One that does not know how would leave its clients waiting for ever.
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
        if let Some(why) = lasting(&said.stdout) {
            return Err(refused(format!(
                "glidefs {version} would not start, so this server keeps running: {why}"
            )));
        }
        // Last, as one may have been prepared while the program was asked.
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

    /// Whether the next process would find what this one has.
    async fn settled(&self) -> Result<(), String> {
        let mut changed = match look(&self.settings).await {
            Found::Same => return Ok(()),
            Found::Unusable(error) => {
                return Err(format!("the new server would not start: {error}"));
            }
            Found::Changed(keys) => keys,
        };
        let may =
            |key: &str| MAY_CHANGE.iter().any(|it| key.starts_with(it)) && !MAY_NOT.contains(&key);
        changed.retain(|key| !may(key));
        match changed.as_slice() {
            [] => Ok(()),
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

    /// Becomes that program. Returns only if the kernel refuses, and then the clients are lost.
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
