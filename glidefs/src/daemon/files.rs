//! `glidefs files`, which works on the store and needs no server.

#![expect(clippy::disallowed_types, reason = "a command that copies local files")]

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::ExitCode;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use glidefs_volume::Files;
use world::linux::LinuxWorld;
use world::{Store, World};

use super::shard_thread::{linux, ring_text};
use super::{EDGE_END_WAIT_MAX, edge, settings};
use crate::config::FullConfig;
use crate::program::{Failure, output};

/// Each transfer holds one part in memory.
const TRANSFERS_MAX: usize = 8;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum FileAction {
    List,
    Get,
    Put,
    Delete,
}

/// Prints the names that it has listed, found, written or deleted.
pub(crate) fn transfer_files(
    config: &FullConfig,
    action: FileAction,
    (directory, local): (String, &Path),
    json: bool,
) -> std::result::Result<ExitCode, Failure> {
    let (runtime, local) = (edge()?, local.to_owned());
    let store = settings::StoreSettings::new(config)
        .open(runtime.handle().clone())
        .map_err(Failure::unusable)?;
    let run = |world: LinuxWorld| {
        Box::pin(async move {
            let files = Files::open(world, store, &directory)?;
            if action == FileAction::List {
                return Ok(files.list().await?);
            }
            let names = std::io::read_to_string(std::io::stdin())?;
            let names = names.lines().map(str::trim).filter(|it| !it.is_empty());
            let transfers = names.map(|name| Box::pin(transfer(&files, action, name, &local)));
            let done: Vec<Option<String>> = stream::iter(transfers)
                .buffered(TRANSFERS_MAX)
                .try_collect()
                .await?;
            Result::Ok(Vec::from_iter(done.into_iter().flatten()))
        })
    };
    let outcome = world::linux::run(linux(runtime.handle().clone()), run);
    runtime.shutdown_timeout(EDGE_END_WAIT_MAX);
    let names = outcome.map_err(|error| Failure::refused(ring_text(&error)))?;
    let names = names.map_err(|error| Failure::refused(error.to_string()))?;
    match json {
        true => output::json(&names),
        false => names.iter().for_each(output::line),
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns `None` for a file that the store lacks.
async fn transfer(
    files: &Files<impl World, impl Store>,
    action: FileAction,
    name: &str,
    local: &Path,
) -> Result<Option<String>> {
    let path = local.join(name);
    let failed = |error: std::io::Error| format!("{}: {error}", path.display());
    match action {
        FileAction::Get => {
            let mut partial = tempfile::NamedTempFile::new_in(local).map_err(failed)?;
            if !files
                .get(name, |bytes| {
                    Result::Ok(partial.write_all(&bytes).map_err(failed)?)
                })
                .await?
            {
                return Ok(None);
            }
            fs::create_dir_all(path.parent().unwrap_or(local)).map_err(failed)?;
            partial.persist(&path).map_err(|it| failed(it.error))?;
        }
        FileAction::Put => {
            let file = File::open(&path).map_err(failed)?;
            let read = |at, len| {
                let mut bytes = vec![0; usize::try_from(len)?];
                file.read_exact_at(&mut bytes, at).map_err(failed)?;
                Result::Ok(bytes.into())
            };
            files
                .put(name, file.metadata().map_err(failed)?.len(), read)
                .await?;
        }
        FileAction::Delete => files.delete(name).await?,
        FileAction::List => {}
    }
    Ok(Some(name.to_owned()))
}
