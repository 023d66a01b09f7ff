//! Fetches the newest commit of a source.

use std::io;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use blixard_api::operations::GitSource;
use tokio::process::Command as Process;

use crate::Node;
use orchestrator_runtime::program;

const GIT_WAIT_MAX: Duration = Duration::from_secs(300);

impl Node {
    /// Returns the commit. Symbolic links become plain files.
    pub(super) async fn check_out(
        &self,
        source: &GitSource,
        directory: &Path,
    ) -> io::Result<String> {
        let mut header = String::new();
        if let Some(name) = &source.secret {
            let sealed = self
                .cluster
                .known()
                .look(|state| state.functions.secrets.get(name).cloned())
                .ok_or_else(|| io::Error::other(format!("secret `{name}` was deleted")))?;
            header = format!(
                "Authorization: Basic {}",
                base64::prelude::BASE64_STANDARD.encode(
                    self.cluster
                        .unseal(&sealed.0)
                        .await
                        .map_err(io::Error::other)?
                )
            );
        }
        std::fs::create_dir_all(directory)?;
        // An interrupted sync leaves these behind.
        for lock in [".git/index.lock", ".git/shallow.lock"] {
            std::fs::remove_file(directory.join(lock)).ok();
        }
        let steps: [&[&str]; 5] = [
            &["init", "--quiet"],
            &[
                "fetch",
                "--quiet",
                "--depth=1",
                "--",
                &source.url,
                source.branch.as_deref().unwrap_or("HEAD"),
            ],
            &[
                "-c",
                "core.symlinks=false",
                "checkout",
                "--quiet",
                "--force",
                "--detach",
                "FETCH_HEAD",
            ],
            &["clean", "--quiet", "-ffdx"],
            &["rev-parse", "HEAD"],
        ];
        let environment = [
            ("GIT_TERMINAL_PROMPT", "0"),
            ("GIT_ALLOW_PROTOCOL", "https:http:ssh:git:file"),
            ("GIT_CONFIG_COUNT", "1"),
            ("GIT_CONFIG_KEY_0", "http.extraHeader"),
            ("GIT_CONFIG_VALUE_0", &header),
        ];
        let mut output = String::new();
        for arguments in steps {
            output = program::run(
                Process::new("git")
                    .current_dir(directory)
                    .envs(environment)
                    .args(arguments),
                "",
                GIT_WAIT_MAX,
            )
            .await?;
        }
        Ok(output.trim().to_owned())
    }
}
