//! The `glidefs` binary. It passes the arguments and the environment to the library, which reads neither itself.

use std::ffi::OsString;
use std::process::ExitCode;

use glidefs::cli::Hangups;
use glidefs::config::Environment;

fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    // Do this first, so that a SIGHUP during startup does not kill the server.
    let hangups = Hangups::of(&arguments);
    // Ignore variables that are not UTF-8, which cannot be meant for this program.
    let environment: Environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    glidefs::cli::run(arguments, &environment, hangups)
}
