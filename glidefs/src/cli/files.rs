//! The arguments of `glidefs files`.

use std::path::PathBuf;
use std::process::ExitCode;

use super::{ConfigArgument, Environment, config_file};
use crate::daemon::{FileAction, transfer_files};
use crate::program::Failure;

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    config: ConfigArgument,
    /// What to do; `get` skips the files that do not exist
    action: FileAction,
    /// The directory in the store
    directory: String,
    /// The local directory for `get` and `put`
    #[arg(default_value = ".")]
    local: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Arguments {
    pub(super) fn run(self, environment: &Environment) -> Result<ExitCode, Failure> {
        let config = config_file::load(self.config.config.as_deref(), environment)?;
        transfer_files(
            &config,
            self.action,
            (self.directory, &self.local),
            self.json,
        )
    }
}
