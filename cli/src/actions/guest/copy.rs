//! `blixard vm cp`: copies a file or directory to or from a guest.

use std::io;
use std::path::{Path, PathBuf};

use blixard_api::client::Stream;
use blixard_api::guest::printable;
use blixard_api::model::Name;
use blixard_guest::archive;
use blixard_guest::protocol::Request;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::task::spawn_blocking;

use super::{BootWait, session};
use crate::{Context, Ended, Failure, input, output};

#[derive(Debug, Args)]
pub(crate) struct Copy {
    /// A local path, or VM:PATH
    source: String,
    /// A local path, or VM:PATH. If it is a directory, the copy goes into it
    target: String,
    /// Directories are always copied recursively
    #[arg(short, long, hide = true)]
    recursive: bool,
    #[command(flatten)]
    wait: BootWait,
}

impl Copy {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let (source, target) = (&self.source, &self.target);
        let progress = ProgressBar::new_spinner().with_style(
            ProgressStyle::with_template("{spinner} {bytes} ({bytes_per_sec})")
                .expect("a valid template"),
        );
        let copied = match (remote(source), remote(target)) {
            (None, Some((vm, path))) => {
                let local = input::file(source).map_err(Failure::unusable)?;
                local
                    .metadata()
                    .map_err(|error| Failure::unusable(format!("{source}: {error}")))?;
                upload(
                    self.wait.open(context, &vm, "agent").await?,
                    local,
                    Request::Upload {
                        path,
                        name: base_name(source),
                    },
                    &progress,
                )
                .await
            }
            (Some((vm, path)), None) => {
                let local = input::file(target).map_err(Failure::unusable)?;
                download(
                    self.wait.open(context, &vm, "agent").await?,
                    path,
                    local,
                    &progress,
                )
                .await
            }
            _ => {
                return Err(Failure::unusable(
                    "write exactly one of the paths as VM:PATH; start a local path that has a colon with ./",
                ));
            }
        };
        progress.finish_and_clear();
        copied.map_err(|error| {
            Failure::refused(format!(
                "cannot copy {source} to {target}: {}",
                printable(&error.to_string())
            ))
        })?;
        if context.json {
            output::json(&serde_json::json!({"source": source, "target": target}));
        }
        Ok(())
    }
}

async fn upload(
    stream: Stream,
    local: PathBuf,
    request: Request,
    progress: &ProgressBar,
) -> io::Result<()> {
    let (reader, writer) = io::pipe()?;
    let packing = spawn_blocking(move || archive::pack(&local, writer));
    let sent = session(
        stream,
        request,
        progress.wrap_read(reader),
        io::sink(),
        io::sink(),
    )
    .await;
    root_cause(packing.await?, sent.map(drop))
}

async fn download(
    stream: Stream,
    path: String,
    local: PathBuf,
    progress: &ProgressBar,
) -> io::Result<()> {
    let ((reader, writer), name) = (io::pipe()?, base_name(&path));
    let unpacking = spawn_blocking(move || archive::unpack(reader, &local, &name));
    let received = session(
        stream,
        Request::Download { path },
        io::empty(),
        progress.wrap_write(writer),
        io::sink(),
    )
    .await;
    root_cause(received.map(drop), unpacking.await?)
}

/// When one end of a pipe fails, so does the other.
fn root_cause(writer: io::Result<()>, reader: io::Result<()>) -> io::Result<()> {
    match &writer {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => reader.and(writer),
        _ => writer.and(reader),
    }
}

fn remote(text: &str) -> Option<(Name, String)> {
    let (vm, path) = text.split_once(':')?;
    Some((
        vm.parse().ok()?,
        format!("/{}", path.trim_start_matches('/')),
    ))
}

/// Empty for `DIR/.`, which stands for the directory's content.
fn base_name(path: &str) -> String {
    Path::new(path)
        .file_name()
        .filter(|_| !path.ends_with("/."))
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}
