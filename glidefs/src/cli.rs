//! The command line: arguments in, an exit code out.
//!
//! | code | means |
//! |---|---|
//! | 0 | done; for `status`: safe to stop; for `check`: all is well |
//! | 1 | the answer is no: not safe to stop, a check failed, the server refused or failed |
//! | 2 | nothing was tried: wrong usage, wrong configuration, a port that is taken, server not reachable |
//! | 130, 143 | `run` was told twice to stop (by SIGINT, SIGTERM) and stopped at once |
//!
//! Everything is printed by `output`; logs go to standard error, results to standard output.

mod backup;
mod cached;
mod check;
mod client;
mod connect;
mod diff;
mod doors;
mod durability;
mod export;
mod files;
mod fork;
mod gc;
mod group;
mod image;
mod key;
mod operation;
mod salvage;
mod snapshot;
mod status;
mod subcommands;
mod top;
mod upgrade;
mod warm;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use crate::config::{Environment, FILE_NAME};
pub use crate::program::process::Hangups;
use crate::program::{Failure, config_file, output, process, secret};
use subcommands::{
    ExportCommand, GcCommand, GroupCommand, KeyCommand, SalvageCommand, SnapshotCommand,
};

const AFTER_HELP: &str = "\
Examples:
  glidefs init
  glidefs check -c glidefs.toml
  glidefs run -c glidefs.toml

Exit codes:
  0    Success (status: safe to stop; check: all checks passed)
  1    Failure (status: not safe to stop; check: a check failed; or a request failed)
  2    Not attempted: invalid usage or configuration, port in use, or server unreachable
  130  `run` exited immediately after a second SIGINT
  143  `run` exited immediately after a second SIGTERM";

/// Block devices on S3: an NBD server with a local write-back cache.
#[derive(Debug, Parser)]
#[command(name = "glidefs", version, about, after_help = AFTER_HELP, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the server
    ///
    /// The first SIGTERM or SIGINT publishes all writes, releases the exports and exits. A second signal exits
    /// immediately and leaves unpublished writes in the cache.
    #[command(after_help = "Example:
  glidefs run -c glidefs.toml")]
    Run(ConfigArgument),
    /// Write a commented configuration file
    #[command(after_help = "Example:
  glidefs init --path glidefs.toml")]
    Init {
        /// Output file; an existing file is never overwritten
        #[arg(long, value_name = "FILE", default_value = FILE_NAME)]
        path: PathBuf,
    },
    /// Check the configuration, cache directory, listen addresses and object store
    #[command(after_help = "Example:
  glidefs check -c glidefs.toml")]
    Check {
        #[command(flatten)]
        config: ConfigArgument,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Report unpublished writes and whether the server is safe to stop
    #[command(after_help = "Examples:
  glidefs status
  glidefs status --api http://node-a:8080 --json")]
    Status {
        #[command(flatten)]
        remote: Remote,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show live state, throughput, latency, errors and sync lag for each export
    #[command(after_help = "Examples:
  glidefs top
  glidefs top --once --interval-ms 5000")]
    Top {
        #[command(flatten)]
        remote: Remote,
        /// Sampling interval in milliseconds
        #[arg(long, value_name = "MS", default_value_t = 1000)]
        interval_ms: u64,
        /// Print one sample as a table and exit
        #[arg(long)]
        once: bool,
        /// Print one sample as JSON and exit
        #[arg(long)]
        json: bool,
    },
    /// Switch a running server to the newly installed binary
    ///
    /// Replace the binary on disk first. Read-write clients stay connected and see a short pause.
    #[command(after_help = "Example:
  glidefs upgrade")]
    Upgrade {
        #[command(flatten)]
        remote: Remote,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Serve an export to one VM over vhost-user-blk
    ///
    /// Requires a running server. Exits when the VM stops.
    #[command(after_help = "Example:
  glidefs vhost-user -c glidefs.toml vm-alice /run/vm-alice.sock")]
    VhostUser(doors::VhostUser),
    /// Attach an export as a local ublk device, such as /dev/ublkb0
    ///
    /// Requires root, a running server and the ublk driver of Linux 6.5 or later. Runs until SIGTERM or SIGINT;
    /// unmount the device first. If the process is killed, I/O waits until the same command adopts the device.
    #[command(after_help = "Example:
  glidefs ublk -c glidefs.toml vm-alice")]
    Ublk(doors::Ublk),
    /// Attach an export as a local NBD device that reconnects automatically
    ///
    /// Requires root, a running server and the nbd kernel module. Runs until SIGTERM or SIGINT; unmount the device
    /// first. If the process is killed, the device remains, and the same command adopts it.
    #[command(after_help = "Examples:
  glidefs attach -c glidefs.toml vm-alice
  glidefs attach -c glidefs.toml vm-alice /dev/nbd0")]
    Attach(doors::Attach),
    /// Create, inspect, move and delete exports
    #[command(after_help = "Examples:
  glidefs export create vm-alice 20
  glidefs export list --all
  glidefs export drain vm-alice")]
    Export {
        #[command(subcommand)]
        command: ExportCommand,
    },
    /// Prefetch an export into the cache
    ///
    /// Waits until the prefetch finishes. Client I/O has priority. If the export is closed, this server opens it
    /// and takes ownership.
    #[command(after_help = "Examples:
  glidefs warm vm-alice
  glidefs warm vm-alice --range 0..4G --bytes 512M")]
    Warm(WarmArguments),
    /// Create, list, restore and delete snapshots
    #[command(after_help = "Examples:
  glidefs snapshot take vm-alice before-upgrade
  glidefs snapshot list vm-alice
  glidefs snapshot restore vm-alice before-upgrade")]
    Snapshot {
        #[command(subcommand)]
        command: SnapshotCommand,
    },
    /// Create a copy-on-write clone of an export or a snapshot (EXPORT@SNAPSHOT)
    #[command(after_help = "Examples:
  glidefs fork vm-alice vm-bob
  glidefs fork vm-alice@before-upgrade vm-test")]
    Fork(ForkArguments),
    /// List the ranges that differ between two snapshots, without reading their data
    ///
    /// The list has every change. It can also include ranges that were rewritten with the same bytes.
    #[command(after_help = "Example:\n  glidefs diff vm-alice@monday vm-alice@tuesday")]
    Diff(diff::Arguments),
    /// Manage consistency groups, which preserve write order across exports
    ///
    /// Members are published, snapshotted, restored and forked together. Use a group for a database with separate
    /// log and data disks.
    #[command(after_help = "Examples:
  glidefs group make db db-log db-data
  glidefs group snapshot db nightly")]
    Group {
        #[command(subcommand)]
        command: GroupCommand,
    },
    /// Recover unpublished writes after another node took over an export
    #[command(after_help = "Examples:
  glidefs salvage list
  glidefs salvage export VOLUME_ID --to lost.img")]
    Salvage {
        #[command(subcommand)]
        command: SalvageCommand,
    },
    /// Run garbage collection and inspect background operations
    ///
    /// The server also collects garbage automatically.
    #[command(after_help = "Examples:
  glidefs gc run vm-alice --dry-run
  glidefs gc run vm-alice
  glidefs gc list")]
    Gc {
        #[command(subcommand)]
        command: GcCommand,
    },
    /// Manage encryption passwords and data keys
    ///
    /// These commands access the object store directly and do not require a running server.
    #[command(after_help = "Examples:
  glidefs key list -c glidefs.toml
  glidefs key rotate --new-password-file new-password.txt")]
    Key {
        #[command(subcommand)]
        command: KeyCommand,
    },
    /// Copy all published volumes and snapshots to a second store, incrementally
    #[command(after_help = "Example:\n  glidefs backup -c glidefs.toml s3://second-bucket/vms")]
    Backup(backup::Arguments),
    /// Copy one volume or snapshot from a backup copy into the store, as a new volume
    ///
    /// Does not require a running server, and does not change the copy. Also finds what the copy keeps after the source has
    /// deleted it.
    #[command(
        after_help = "Example:\n  glidefs restore -c glidefs.toml --from s3://second-bucket/disks db@nightly db-old"
    )]
    Restore {
        #[command(flatten)]
        config: ConfigArgument,
        #[command(flatten)]
        arguments: crate::daemon::RestoreArguments,
    },
    /// List, get, put or delete plain files in a directory of the store
    ///
    /// Reads the file names from standard input, one per line. The files are not encrypted.
    #[command(after_help = "Example:\n  echo notes.txt | glidefs files -c glidefs.toml put shared")]
    Files(files::Arguments),
    /// Heal a damaged volume from a backup copy and the server's cache, or copy what survives to a new volume
    ///
    /// Only healing from the cache requires a running server. Without a target, exits with 1 if damage remains. With one,
    /// exits with 0 once the new volume is complete, even if data was lost.
    #[command(
        after_help = "Examples:\n  glidefs repair -c glidefs.toml --from s3://second-bucket/disks vm-alice\n  glidefs repair -c glidefs.toml vm-alice vm-alice-repaired"
    )]
    Repair {
        #[command(flatten)]
        config: ConfigArgument,
        #[command(flatten)]
        arguments: crate::daemon::RepairArguments,
    },
    /// Read all published data of a volume from the store, and report damaged ranges
    ///
    /// Does not require a running server. Exits with 1 if it finds damage.
    #[command(after_help = "Example:\n  glidefs verify -c glidefs.toml vm-alice")]
    Verify {
        #[command(flatten)]
        config: ConfigArgument,
        /// Volume name, or VOLUME@SNAPSHOT
        volume: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Create an export from a raw or qcow2 image
    ///
    /// Requires a running server and qemu-img. The export's size is rounded up to 4 KiB.
    #[command(after_help = "Example:\n  glidefs import -c glidefs.toml debian debian-12.qcow2")]
    Import(image::Transfer),
    /// Write an unused export or a snapshot to a new raw or qcow2 file
    ///
    /// Requires a running server and qemu-img.
    #[command(after_help = "Example:\n  glidefs dump -c glidefs.toml vm-alice@nightly alice.qcow2")]
    Dump {
        #[command(flatten)]
        transfer: image::Transfer,
        /// Cut a raw file to this length, such as that of the imported file
        #[arg(long, value_name = "BYTES", value_parser = warm::bytes)]
        length: Option<u64>,
    },
    /// Write manual pages into a directory
    #[command(after_help = "Example:\n  glidefs man /usr/local/share/man/man1")]
    Man {
        /// An existing directory
        directory: PathBuf,
    },
    /// Print a shell completion script
    #[command(after_help = "Example:
  glidefs completions bash")]
    Completions {
        /// Shell to generate the script for
        shell: Shell,
    },
}

#[derive(Debug, Args)]
struct ConfigArgument {
    /// Configuration file. Defaults to ./glidefs.toml if it exists, otherwise to built-in settings that store all
    /// data in ./glidefs-data
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct Remote {
    /// URL of the server's HTTP API
    #[arg(
        long,
        value_name = "URL",
        env = "GLIDEFS_API",
        default_value = "http://127.0.0.1:8080"
    )]
    api: String,
    /// API token (`servers.api.token`); prefer the environment variable. Defaults to the token in ./glidefs.toml or /etc/glidefs
    #[arg(
        long,
        value_name = "TOKEN",
        env = "GLIDEFS_API_TOKEN",
        hide_env_values = true
    )]
    token: Option<String>,
    /// CA certificate of an https:// API; defaults to the system's
    #[arg(long, value_name = "FILE", env = "GLIDEFS_API_CA_FILE")]
    ca_file: Option<PathBuf>,
    /// The server's own certificate, from its configuration.
    #[arg(skip)]
    certificate_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct WarmArguments {
    #[command(flatten)]
    named: Named,
    /// Byte range to prefetch, such as 0..4G; defaults to the whole export, newest data first
    #[arg(long, value_name = "FROM..TO", value_parser = warm::range)]
    range: Option<std::ops::Range<u64>>,
    /// Maximum cache space to fill, such as 512M; defaults to as much as the cache allows
    #[arg(long, value_name = "BYTES", value_parser = warm::bytes)]
    bytes: Option<u64>,
}

/// A group at a server.
#[derive(Debug, Args)]
struct OfGroup {
    /// Group name, or the ID of an existing group
    group: String,
    #[command(flatten)]
    remote: Remote,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct ForkArguments {
    #[command(flatten)]
    of: Of,
    /// Name of the new export
    name: String,
    /// Idempotency key: a retry with the same value does not repeat the operation
    #[arg(long, value_name = "ID")]
    request_id: Option<String>,
    /// Return once the fork is usable on this server, before it is published
    #[arg(long)]
    live: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// An export at a server.
#[derive(Debug, Args)]
struct Of {
    #[command(flatten)]
    remote: Remote,
    /// Export name
    export: String,
}

#[derive(Debug, Args)]
struct NewSlot {
    #[command(flatten)]
    config: ConfigArgument,
    /// File containing the new password, or `-` for standard input. Defaults to GLIDEFS_NEW_PASSWORD, then to a
    /// prompt
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct Named {
    /// Export name
    name: String,
    #[command(flatten)]
    remote: Remote,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command that the arguments name. `hangups`: what came of SIGHUP until now, for a server.
pub fn run(
    arguments: impl IntoIterator<Item = OsString>,
    environment: &Environment,
    hangups: Hangups,
) -> ExitCode {
    let parsed = match Arguments::try_parse_from(arguments) {
        Ok(parsed) => parsed,
        Err(error) => return output::usage(&error),
    };
    process::protect();
    let environment = environment.clone().with_files(secret::read);
    match dispatch(parsed.command, &environment, hangups) {
        Ok(code) => code,
        Err(failure) => {
            output::failure(&failure.message);
            ExitCode::from(failure.code)
        }
    }
}

fn dispatch(
    command: Command,
    environment: &Environment,
    hangups: Hangups,
) -> Result<ExitCode, Failure> {
    let load =
        |argument: &ConfigArgument| config_file::load(argument.config.as_deref(), environment);
    match command {
        Command::Run(argument) => {
            crate::daemon::run(load(&argument)?, argument.config, environment, hangups)
        }
        Command::Init { path } => config_file::init(&path),
        Command::Check { config, json } => {
            let config = config_file::load(config.config.as_deref(), environment);
            let config = config.inspect_err(|why| {
                if json {
                    check::refuse(why);
                }
            })?;
            Ok(check::run(&config, json))
        }
        Command::Status { remote, json } => status::run(&remote, json),
        Command::Upgrade { remote, json } => upgrade::run(&remote, json),
        Command::VhostUser(arguments) => doors::vhost_user(arguments, environment),
        Command::Ublk(arguments) => doors::ublk(arguments, environment),
        Command::Attach(arguments) => doors::attach(arguments, environment),
        Command::Top {
            remote,
            interval_ms,
            once,
            json,
        } => {
            let shown = match (json, once) {
                (true, _) => top::Shown::Json,
                (false, true) => top::Shown::Table,
                (false, false) => top::Shown::Live,
            };
            top::run(&remote, interval_ms, shown)
        }
        Command::Export { command } => export::run(command),
        Command::Warm(arguments) => warm::run(&arguments),
        Command::Snapshot { command } => snapshot::run(command),
        Command::Fork(arguments) => fork::run(arguments),
        Command::Diff(arguments) => arguments.run(),
        Command::Group { command } => group::run(command),
        Command::Salvage { command } => salvage::run(command),
        Command::Gc { command } => gc::run(command),
        Command::Backup(arguments) => arguments.run(environment),
        Command::Restore { config, arguments } => {
            backup::restore(&load(&config)?, arguments, environment)
        }
        Command::Files(arguments) => arguments.run(environment),
        Command::Key { command } => key::run(command, environment),
        Command::Repair { config, arguments } => {
            backup::repair(&load(&config)?, arguments, environment)
        }
        Command::Verify {
            config,
            volume,
            json,
        } => crate::daemon::verify(&load(&config)?, &volume, json),
        Command::Import(transfer) => transfer.import(environment),
        Command::Dump { transfer, length } => transfer.dump(length, environment),
        Command::Man { directory } => std::fs::create_dir_all(&directory)
            .and_then(|()| clap_mangen::generate_to(Arguments::command(), &directory))
            .map(|()| ExitCode::SUCCESS)
            .map_err(|error| Failure::unusable(format!("{}: {error}", directory.display()))),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "glidefs", &mut script);
            output::line(String::from_utf8_lossy(&script).trim_end());
            Ok(ExitCode::SUCCESS)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_of_the_arguments_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn every_main_command_has_an_example_and_all_examples_parse() {
        let root = Arguments::command();
        for command in root.get_subcommands() {
            let name = command.get_name();
            assert!(command.get_after_help().is_some(), "{name} has no example");
        }
        let mut pending = vec![&root];
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands());
            let help = command.get_after_help().map(ToString::to_string);
            let help = help.unwrap_or_default();
            for line in help.lines().filter(|line| line.starts_with("  glidefs ")) {
                let parsed = Arguments::try_parse_from(line.split_whitespace());
                assert!(parsed.is_ok(), "{line}: {parsed:?}");
            }
        }
    }

    /// Lines of code blocks in the manuals that begin with `glidefs`.
    #[test]
    fn commands_in_the_runbooks_parse() {
        let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/runbooks");
        let mut checked = 0;
        for entry in std::fs::read_dir(folder).expect("runbooks") {
            let path = entry.expect("an entry").path();
            let text = std::fs::read_to_string(&path).expect("text");
            let blocks = text.split("```").skip(1).step_by(2);
            let lines = blocks.flat_map(str::lines).map(str::trim);
            for line in lines.filter(|line| line.starts_with("glidefs ")) {
                let command = line.split('#').next().unwrap_or_default();
                let parsed = Arguments::try_parse_from(command.split_whitespace());
                assert!(parsed.is_ok(), "{}: {line}: {parsed:?}", path.display());
                checked += 1;
            }
        }
        assert!(checked > 10, "only {checked} commands: is this test blind?");
    }

    #[test]
    fn force_wants_the_epoch_that_was_seen() {
        let parse = |words: &[&str]| Arguments::try_parse_from(words);
        assert!(parse(&["glidefs", "export", "promote", "a", "--force"]).is_err());
        let words = [
            "glidefs",
            "export",
            "promote",
            "a",
            "--force",
            "--expected-epoch",
            "7",
        ];
        assert!(parse(&words).is_ok());
    }
}
