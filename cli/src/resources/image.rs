//! `blixard image`: import, list, export and delete images.

mod build;

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use blixard_api::image::{CHUNK_BYTES_MAX, Image, ImageRef, Part};
use blixard_manifest::image::import;
use clap::Subcommand;
use hyper::Method;
use indicatif::HumanBytes;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::kind::IMAGE;
use crate::output::{self, Table};
use crate::wait::Progress;
use crate::{Context, Ended, Failure, input};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Import a raw or qcow2 disk, an OCI image or a kernel as the next version of an image
    #[command(after_help = "Example:\n  blixard image import debian ./debian.qcow2")]
    Import(import::Arguments),
    /// Build a Dockerfile in a VM, as an image and as a sandbox template
    Build(build::Build),
    /// List all image versions
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard image list")]
    List,
    /// Write an image's disk to a new sparse raw file
    #[command(after_help = "Example:\n  blixard image export debian:2 debian.raw")]
    Export {
        image: ImageRef,
        #[arg(value_parser = input::file)]
        file: PathBuf,
        /// The part to export: disk, kernel or initrd
        #[arg(long, default_value = "disk", value_parser = |text: &str| serde_json::from_value::<Part>(text.into()))]
        part: Part,
    },
    /// Delete an image version that no VM uses
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard image delete debian:1"
    )]
    Delete(Delete),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Delete {
    image: ImageRef,
}

pub(crate) async fn run(context: &Context, command: Command) -> Ended {
    let (image, outcome) = match command {
        Command::Build(arguments) => return arguments.run(context).await,
        Command::List => return IMAGE.list(context).await,
        Command::Import(arguments) => (
            Box::pin(import::run(context, arguments, None)).await?,
            "imported",
        ),
        Command::Export { image, file, part } => {
            let context = &IMAGE.locate(context, &image.name).await?;
            let image: Image = context
                .ask(Method::GET, &format!("/v1/images/{image}"), None)
                .await?;
            let stream = context
                .node
                .open(&format!("/v1/images/{image}/{part}"))
                .await?;
            let saved = save(stream, &image, part, &file).await;
            saved.map_err(|error| {
                Failure::refused(format!("cannot export to {}: {error}", file.display()))
            })?;
            (image, "exported")
        }
        Command::Delete(Delete { image }) => {
            let context = &IMAGE.locate_for_change(context, &image.name).await?;
            IMAGE.announce_deletion(context, &image.name);
            (
                context
                    .ask(Method::DELETE, &format!("/v1/images/{image}"), None)
                    .await?,
                "deleted",
            )
        }
    };
    match context.json {
        true => output::json(&image),
        false => output::line(&format!("{image}: {outcome}")),
    }
    Ok(())
}

pub(crate) fn table(images: Vec<Image>) -> Table {
    let mut table = Table::new(&["IMAGE", "STATUS", "DISK", "BOOT", "CREATED"]);
    for image in images {
        let status = if image.is_ready {
            "ready"
        } else {
            "incomplete"
        };
        let disk = image
            .parts
            .get(&Part::Disk)
            .map_or("-".to_owned(), |it| HumanBytes(it.size_bytes).to_string());
        let boot = if image.parts.contains_key(&Part::Kernel) {
            "kernel"
        } else if image.firmware == Some(blixard_api::definition::Firmware::Uefi) {
            "UEFI"
        } else {
            "BIOS"
        };
        table.row([
            image.to_string(),
            status.to_owned(),
            disk,
            boot.to_owned(),
            output::time(image.created_ms),
        ]);
    }
    table
}

/// The file gets its name only once it is complete.
async fn save(
    mut stream: impl AsyncRead + Unpin,
    image: &Image,
    part: Part,
    path: &Path,
) -> io::Result<()> {
    if path.exists() {
        return Err(io::Error::other(
            "the file exists; remove it or choose another name",
        ));
    }
    let size = image
        .parts
        .get(&part)
        .ok_or(io::ErrorKind::NotFound)?
        .size_bytes;
    let file = tempfile::NamedTempFile::with_suffix_in(".partial", path.parent().unwrap_or(path))?;
    file.as_file().set_len(size)?;
    let (mut progress, zeros) = (Progress::new(), vec![0; CHUNK_BYTES_MAX]);
    let mut chunk = zeros.clone();
    for offset in (0..size).step_by(CHUNK_BYTES_MAX) {
        chunk.truncate(usize::try_from(size - offset).unwrap_or(usize::MAX));
        let read = stream.read_exact(&mut chunk).await;
        read.map_err(|error| {
            io::Error::other(format!("the node stopped sending ({error}); see its log"))
        })?;
        if !zeros.starts_with(&chunk) {
            file.as_file().write_all_at(&chunk, offset)?;
        }
        progress.update(
            &image.name,
            format!("exported {} of {}", HumanBytes(offset), HumanBytes(size)),
        );
    }
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    Ok(())
}
