//! `blixard vm ssh`, which runs OpenSSH with `blixard vm connect` as its proxy.

use std::num::NonZeroU16;
use std::os::unix::process::CommandExt as _;

use blixard_api::model::Name;
use blixard_guest::protocol::DATA_BYTES_MAX;
use clap::Args;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::BootWait;
use crate::{Context, Ended, Failure, console, output};

#[derive(Debug, Args)]
pub(crate) struct Ssh {
    /// The VM. The default user is root
    #[arg(value_name = "[USER@]VM")]
    target: String,
    /// Options and a command for ssh
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Connect {
    name: Name,
    port: NonZeroU16,
    #[command(flatten)]
    wait: BootWait,
}

impl Ssh {
    /// Skips the host key check, because the cluster has already authenticated the path to the VM.
    #[expect(clippy::disallowed_methods, reason = "ssh replaces this process")]
    pub(crate) fn run(self, context: &Context) -> Ended {
        let (user, name) = self
            .target
            .rsplit_once('@')
            .unwrap_or(("root", &self.target));
        let name = name
            .parse::<Name>()
            .map_err(|error| Failure::unusable(error.to_string()))?;
        // The paths go through the environment, so that neither ssh nor the shell interprets them.
        let mut ssh = std::process::Command::new("ssh");
        context.node.pass_to(&mut ssh);
        let error = ssh
            .env(
                "BLIXARD_PROGRAM",
                std::env::current_exe().unwrap_or_else(|_| "blixard".into()),
            )
            .arg(format!(
                "-oProxyCommand=\"$BLIXARD_PROGRAM\" vm connect {name} %p"
            ))
            .args([
                "-oStrictHostKeyChecking=no",
                "-oUserKnownHostsFile=/dev/null",
                "-oLogLevel=ERROR",
                "-l",
                user,
            ])
            .arg(format!("{name}.blixard"))
            .args(self.arguments)
            .exec();
        Err(Failure::unusable(format!(
            "cannot run ssh: {error}; install OpenSSH, or use `blixard vm exec`"
        )))
    }
}

impl Connect {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let (mut reader, mut writer) = tokio::io::split(
            self.wait
                .open(context, &self.name, &format!("ports/{}", self.port))
                .await?,
        );
        tokio::spawn(async move {
            let mut chunks = console::chunks(std::io::stdin());
            while let Some(chunk) = chunks.recv().await {
                writer.write_all(&chunk?).await?;
            }
            writer.shutdown().await
        });
        let mut buffer = vec![0; DATA_BYTES_MAX];
        while let len @ 1.. = reader
            .read(&mut buffer)
            .await
            .map_err(|error| Failure::refused(error.to_string()))?
            && output::has_reader()
        {
            output::bytes(&buffer[..len]);
        }
        Ok(())
    }
}
