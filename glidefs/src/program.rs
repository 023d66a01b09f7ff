//! Shared by the command line and the daemon: exit codes, output, secrets and the configuration file.

pub(crate) mod config_file;
pub(crate) mod output;
pub(crate) mod process;
pub(crate) mod secret;
pub(crate) mod text;
pub(crate) mod tls;

pub(crate) use secret::read as read_secret;

/// A failed command's exit code and message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    pub(crate) message: String,
}

impl Failure {
    /// The operation was attempted and failed.
    pub(crate) fn refused(message: impl Into<String>) -> Self {
        Self {
            code: 1,
            message: message.into(),
        }
    }

    /// A usage or configuration error: nothing was attempted.
    pub(crate) fn unusable(message: impl Into<String>) -> Self {
        Self {
            code: 2,
            message: message.into(),
        }
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}
