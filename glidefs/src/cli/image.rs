//! `glidefs import` and `glidefs dump`, through the server of the given configuration.
#![expect(clippy::disallowed_types, reason = "the user's image files")]

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use glidefs_doors::image::{self, Format, Location};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use glidefs_client::{Call, Export};

use super::client::{Client, Said, block_on, request};
use super::{ConfigArgument, Remote};
use crate::config::Environment;
use crate::control::DeleteQuery;
use crate::control::HEAD;
use crate::program::text::bytes_text;
use crate::program::{Failure, config_file, output};

#[derive(Debug, Args)]
pub(super) struct Transfer {
    #[command(flatten)]
    config: ConfigArgument,
    /// Export name; `dump` also takes EXPORT@SNAPSHOT
    export: String,
    /// Image file
    file: PathBuf,
    /// Image format; by default `import` looks at the content, and `dump` at the file extension
    #[arg(long, value_parser = PossibleValuesParser::new(["raw", "qcow2"]).map(|it| if it == "raw" { Format::Raw } else { Format::Qcow2 }))]
    format: Option<Format>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Transfer {
    /// The request for the export, or for the snapshot in `EXPORT@SNAPSHOT`.
    fn lookup(&self) -> Call<Value> {
        match self.export.split_once('@') {
            Some((export, snapshot)) => Export::named(export).snapshot(snapshot).returning(),
            None => Export::named(&self.export).get().returning(),
        }
    }

    pub(super) fn import(&self, environment: &Environment) -> Result<ExitCode, Failure> {
        let (remote, socket) = self.server(environment)?;
        let (client, export) = (Client::new(&remote)?, Export::named(&self.export));
        let file = File::open(&self.file).map_err(|error| self.bad_file(&error))?;
        let (format, size_bytes) =
            image::inspect(&file, self.format).map_err(|error| self.bad_file(&error))?;
        match block_on(client.send(export.get()))? {
            Said::No(refusal) if !refusal.is_not_found => {
                return Err(refusal.into_failure());
            }
            Said::Yes(it) if it.role != "deleted" => return Err(self.exists()),
            _ => {}
        }
        let progress = progress()?;
        let created = request(
            &remote,
            export.set_size(size_bytes as f64 / f64::from(1 << 30)),
        )?;
        // Another client may have created it meanwhile.
        if created.clients > 0 || created.last_seq > 0 || created.parent.is_some() {
            return Err(self.exists());
        }

        if let Err(error) = image::import(
            &file,
            format,
            Location::Export(&socket, &self.export),
            progress,
        ) {
            let how = DeleteQuery {
                volume: Some(created.volume),
                ..DeleteQuery::default()
            };
            let outcome = match request(&remote, export.purge(&how)) {
                Ok(_) => "The incomplete export is being deleted".to_owned(),
                Err(_) => format!(
                    "Delete the incomplete export with `glidefs export delete {} --purge`",
                    self.export
                ),
            };
            return Err(Failure::refused(format!("{error}. {outcome}")));
        }
        output::notice("Uploading to the store …");
        request(&remote, export.drain()).map_err(|why| {
            Failure::refused(format!(
                "the image is in the cache, and its upload continues: {why}"
            ))
        })?;
        Ok(self.report("Imported", format, size_bytes))
    }

    /// The file gets its name only once it is complete.
    pub(super) fn dump(
        &self,
        length: Option<u64>,
        environment: &Environment,
    ) -> Result<ExitCode, Failure> {
        let is_qcow2 = self
            .file
            .extension()
            .is_some_and(|it| it.eq_ignore_ascii_case("qcow2"));
        let format = self
            .format
            .unwrap_or(if is_qcow2 { Format::Qcow2 } else { Format::Raw });
        if self.file == Path::new("-") {
            return Err(self.bad_file(&"a dump needs a file; to write to a pipe, use nbdcopy"));
        }
        let extension = self.file.extension().unwrap_or_default();
        if self.format.is_none()
            && ["vmdk", "vdi", "vhd", "vhdx"]
                .iter()
                .any(|it| extension.eq_ignore_ascii_case(it))
        {
            return Err(self.bad_file(
                &"only raw and qcow2 are supported; dump one of those and run `qemu-img convert`",
            ));
        }
        if self.file.symlink_metadata().is_ok() {
            return Err(self.bad_file(&"the file exists; choose another name"));
        }
        let (remote, socket) = self.server(environment)?;
        // Connecting to a mistyped name could create an export.
        let look = || request(&remote, self.lookup());
        let source = look()?;
        if source["clients"].as_u64() > Some(0) {
            return Err(Failure::refused(format!(
                "`{0}` is in use; run `glidefs snapshot take {0} NAME`, and dump {0}@NAME",
                self.export
            )));
        }
        let size_bytes = source["size_bytes"].as_u64().unwrap_or_default();
        if length.is_some_and(|it| it > size_bytes || format != Format::Raw) {
            return Err(Failure::unusable(format!(
                "--length needs the raw format, and at most the export's {size_bytes} bytes"
            )));
        }
        let file = tempfile::NamedTempFile::with_prefix_in(
            "glidefs-dump.",
            self.file.parent().unwrap_or(Path::new(".")),
        )
        .map_err(|error| self.bad_file(&error))?;
        // Connecting to a closed export by its name would take ownership, which changes the store.
        let name =
            match source["role"] == "closed" && source["dirty_bytes"].as_u64().unwrap_or(0) == 0 {
                true => format!("{}@{HEAD}", self.export),
                false => self.export.clone(),
            };
        image::dump(
            Location::Export(&socket, &name),
            file.as_file(),
            format,
            progress()?,
        )
        .and_then(|()| length.map_or(Ok(()), |it| file.as_file().set_len(it)))
        .and_then(|()| file.as_file().sync_all())
        .and_then(|()| match look() {
            Ok(now) if version(&now) == version(&source) => Ok(()),
            Ok(_) => Err(std::io::Error::other(
                "the export changed during the copy; dump a snapshot instead",
            )),
            Err(error) => Err(std::io::Error::other(error.to_string())),
        })
        .and_then(|()| file.persist_noclobber(&self.file)?.sync_all())
        .map_err(|error| Failure::refused(format!("{}: {error}", self.file.display())))?;
        Ok(self.report("Dumped", format, length.unwrap_or(size_bytes)))
    }

    fn server(&self, environment: &Environment) -> Result<(Remote, PathBuf), Failure> {
        let config = config_file::load_quietly(self.config.config.as_deref(), environment)?;
        let socket = config.nbd.unix_socket.clone().ok_or_else(|| {
            Failure::unusable("the server has no Unix socket; set `servers.nbd.unix_socket`")
        })?;
        Ok((Remote::local(&config), socket))
    }

    fn bad_file(&self, why: &dyn std::fmt::Display) -> Failure {
        Failure::unusable(format!("{}: {why}", self.file.display()))
    }

    fn exists(&self) -> Failure {
        Failure::refused(format!(
            "export `{0}` already exists; choose another name, or delete its data with `glidefs export delete {0} --purge`",
            self.export
        ))
    }

    fn report(&self, verb: &str, format: Format, size_bytes: u64) -> ExitCode {
        match self.json {
            true => output::json(
                &json!({"export": self.export, "file": self.file.to_string_lossy(), "format": format.name(), "size_bytes": size_bytes}),
            ),
            false => output::line(format!(
                "{verb} `{}`: {} ({}, {})",
                self.export,
                self.file.display(),
                format.name(),
                bytes_text(size_bytes)
            )),
        }
        ExitCode::SUCCESS
    }
}

fn version(export: &Value) -> (&Value, Option<u64>) {
    (
        &export["volume"],
        export["last_seq"]
            .as_u64()
            .max(export["published_seq"].as_u64()),
    )
}

/// The callback returns false after a signal, so that the caller cleans up. Once it is dropped, a signal ends the process.
#[expect(
    clippy::disallowed_methods,
    clippy::exit,
    reason = "a command line handles signals"
)]
fn progress() -> Result<impl Fn(u8) -> bool, Failure> {
    let failed = |error| Failure::unusable(format!("cannot handle signals: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(failed)?;
    let is_interrupted = Arc::new(AtomicBool::new(false));
    for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
        let mut signals = runtime.block_on(async { signal(kind) }).map_err(failed)?;
        let flag = Arc::downgrade(&is_interrupted);
        runtime.spawn(async move {
            while signals.recv().await.is_some() {
                if flag
                    .upgrade()
                    .is_none_or(|it| it.swap(true, Ordering::Relaxed))
                {
                    std::process::exit(128 + kind.as_raw_value());
                }
            }
        });
    }
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    let bar = output::progress(100);
    Ok(move |percent: u8| {
        bar.set_position(percent.into());
        !is_interrupted.load(Ordering::Relaxed)
    })
}
