//! The commands that use a backup copy: `backup`, `restore` and `repair`.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use glidefs_client::Export;
use glidefs_volume::BackupOptions;

use super::client::request;
use super::{ConfigArgument, Remote};
use crate::config::{Environment, FullConfig, StoreUrl};
use crate::daemon::{self, RepairArguments, RestoreArguments};
use crate::program::{Failure, config_file};

/// This many keys fit in the body of a request.
const HEAL_OBJECTS_MAX: usize = 400;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    config: ConfigArgument,
    /// A store URL that the same credentials can write, or another configuration file
    target: String,
    /// Also copy this directory of the store, which another program writes. Repeatable
    #[arg(long, value_name = "DIRECTORY")]
    include: Vec<String>,
    /// Keep what the source deletes or overwrites for this long; the copy remembers it, and begins with 0
    #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u64).range(0..=36_500))]
    keep_deleted_days: Option<u64>,
    /// Read the whole copy, and replace its damaged objects; otherwise only their sizes are compared
    #[arg(long)]
    verify: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Arguments {
    pub(super) fn run(&self, environment: &Environment) -> Result<ExitCode, Failure> {
        let source = config_file::load(self.config.config.as_deref(), environment)?;
        let copy = copy_of(&source, &self.target, environment)?;
        let mut options = BackupOptions::default();
        let prefixes = self
            .include
            .iter()
            .map(|it| format!("{}/", it.trim_matches('/')));
        options.prefixes = prefixes.collect();
        options.keep_deleted = self
            .keep_deleted_days
            .map(|it| Duration::from_secs(it * 86_400));
        options.verifies_copy = self.verify;
        daemon::back_up(&source, &copy, options, self.json)
    }
}

pub(super) fn restore(
    config: &FullConfig,
    arguments: RestoreArguments,
    environment: &Environment,
) -> Result<ExitCode, Failure> {
    let copy = copy_of(config, &arguments.from, environment)?;
    daemon::restore(config, &copy, arguments)
}

pub(super) fn repair(
    config: &FullConfig,
    arguments: RepairArguments,
    environment: &Environment,
) -> Result<ExitCode, Failure> {
    let copy = arguments.from.as_deref();
    let copy = copy
        .map(|it| copy_of(config, it, environment))
        .transpose()?;
    let remote = Remote::local(config);
    let heal = move |name: &str, objects: &BTreeSet<String>| {
        // The cache gives only published data.
        request(&remote, Export::named(name).drain())?;
        let objects = Vec::from_iter(objects.iter().cloned());
        let batches = objects.chunks(HEAL_OBJECTS_MAX);
        batches
            .map(|it| Ok(request(&remote, Export::named(name).heal(it))?.healed_bytes))
            .sum()
    };
    daemon::repair(config, copy.as_ref(), arguments, heal)
}

/// `place` is a URL, for which the other settings are those of `source`, or a configuration file.
fn copy_of(
    source: &FullConfig,
    place: &str,
    environment: &Environment,
) -> Result<FullConfig, Failure> {
    if !place.contains("://") {
        return config_file::load(Some(place.as_ref()), environment);
    }
    let mut copy = source.clone();
    copy.base.storage.url =
        StoreUrl::parse(place).map_err(|why| Failure::unusable(format!("the target {why}")))?;
    Ok(copy)
}
