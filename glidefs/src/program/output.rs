//! All command output goes through this module.
#![expect(
    clippy::print_stderr,
    reason = "the command line talks to people and pipes"
)]

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use serde::Serialize;

/// Prints to standard output. A closed pipe (`| head`) is not an error.
pub(crate) fn line(text: impl AsRef<str>) {
    let mut out = io::stdout().lock();
    if writeln!(out, "{}", text.as_ref()).is_err() {
        // The reader closed the pipe.
    }
}

/// Prints JSON to standard output.
pub(crate) fn json(value: &impl Serialize) {
    line(serde_json::to_string_pretty(value).expect("our documents are JSON"));
}

/// Prints a diagnostic to standard error.
pub(crate) fn notice(text: impl AsRef<str>) {
    eprintln!("{}", text.as_ref());
}

/// Prints a prompt without a newline.
pub(crate) fn question(text: &str) {
    eprint!("{text}");
}

/// Prints an error to standard error.
pub(crate) fn failure(message: &str) {
    eprintln!("glidefs: {message}");
}

/// Prints clap's help, version or usage error. Usage errors exit with 2.
pub(crate) fn usage(error: &clap::Error) -> ExitCode {
    if error.print().is_err() {
        // There is nowhere to report the failure.
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}

/// A progress bar on standard error, if that is a terminal. It disappears when dropped.
pub(crate) fn progress(total: u64) -> indicatif::ProgressBar {
    let style = indicatif::ProgressStyle::with_template("{wide_bar} {percent}% {elapsed}")
        .expect("a valid template");
    indicatif::ProgressBar::new(total).with_style(style)
}

/// Whether standard error is a terminal.
pub(crate) fn is_watched() -> bool {
    io::stderr().is_terminal()
}
