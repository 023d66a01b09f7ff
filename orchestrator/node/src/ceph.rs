//! Manages a Ceph cluster through its command-line tools. Keys reach them only in private files or on standard input.
//!
//! The administrative key is on a node's disk only while a command runs. VMs and GlideFS get keys for their own data.

mod buckets;
mod mirror;
pub(crate) mod pools;
mod rbd;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::storage::CephConnection;
use futures_util::future::BoxFuture;
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::process::Command;

use orchestrator_runtime::program;
use orchestrator_runtime::program::tolerate;
pub use pools::{DEFAULT_POOL, JOURNAL_POOL};
pub use rbd::Image;

pub(crate) const COMMAND_WAIT_MAX: Duration = Duration::from_secs(120);
/// For commands that copy or delete a whole volume.
pub(crate) const COPY_WAIT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

// The tools exit with an errno.
pub(crate) const ABSENT: i32 = 2;
const EXISTS: i32 = 17;
const INVALID: i32 = 22;

/// An administrative session.
#[derive(Debug)]
pub struct Ceph {
    connection: CephConnection,
    conf: NamedTempFile,
    directory: PathBuf,
}

impl Ceph {
    pub fn new(connection: CephConnection, data: &Path) -> io::Result<Self> {
        let directory = data.join("ceph");
        std::fs::create_dir_all(&directory)?;
        let mut conf = NamedTempFile::with_prefix_in("ceph.", &directory)?;
        conf.write_all(conf_text(&connection.monitors, &connection.key.0).as_bytes())?;
        Ok(Self {
            connection,
            conf,
            directory,
        })
    }

    /// `line` is split at spaces, so it may contain only validated names.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let mut command = Command::new(words.next().unwrap_or_default());
        command
            .env_remove("CEPH_ARGS")
            .args(["--cluster", "ceph", "--id", &self.connection.user, "--conf"])
            .arg(self.conf.path())
            .args(words);
        command
    }

    pub(crate) fn run(&self, line: &str) -> BoxFuture<'static, io::Result<String>> {
        self.run_with(line, &[], COMMAND_WAIT_MAX)
    }

    pub(crate) fn run_with(
        &self,
        line: &str,
        arguments: &[&str],
        wait_max: Duration,
    ) -> BoxFuture<'static, io::Result<String>> {
        let mut command = self.command(line);
        command.args(arguments);
        Box::pin(async move { program::run(&mut command, "", wait_max).await })
    }

    pub(crate) async fn json(&self, line: &str) -> io::Result<Value> {
        Ok(serde_json::from_str(
            &self.run(&format!("{line} --format json")).await?,
        )?)
    }

    /// The key of a user with exactly these capabilities.
    pub(crate) async fn scoped_key(&self, user: &str, capabilities: &[&str]) -> io::Result<String> {
        let auth = |verb: &str| {
            self.run_with(
                &format!("ceph auth {verb} client.{user}"),
                capabilities,
                COMMAND_WAIT_MAX,
            )
        };
        let key = match tolerate(&[INVALID], auth("get-or-create-key").await)? {
            Some(key) => key,
            None => {
                auth("caps").await?;
                auth("get-or-create-key").await?
            }
        };
        Ok(key.trim().to_owned())
    }

    /// Writes a user's configuration to a file that is named after the user.
    pub(crate) fn write_conf(&self, user: &str, key: &str, settings: &str) -> io::Result<PathBuf> {
        let path = self.directory.join(user);
        program::write_private(
            &path,
            &(conf_text(&self.connection.monitors, key) + settings),
        )?;
        Ok(path)
    }

    pub(crate) async fn remove_user(&self, user: &str) -> io::Result<()> {
        std::fs::remove_file(self.directory.join(user)).ok();
        self.run(&format!("ceph auth rm client.{user}"))
            .await
            .map(drop)
    }
}

fn conf_text(monitors: &str, key: &str) -> String {
    format!(
        "[global]\nmon_host = {monitors}\n[client]\nkey = {key}\nkeyring = /dev/null\nlog_file =\nadmin_socket =\nclient_mount_timeout = 20\n"
    )
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a validated size"
)]
pub(crate) fn bytes_of(size_gb: f64) -> u64 {
    ((size_gb * GIB).ceil() as u64).next_multiple_of(4096)
}

pub(crate) const GIB: f64 = 1_073_741_824.0;
