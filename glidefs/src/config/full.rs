//! The complete server configuration. Pure.

use std::ops::Deref;

use super::{Config, ConfigError, Environment, Source};

const PREPARE_ON_CONNECT: &str = "servers.nbd.prepare_on_connect";

/// [`Config`] plus the settings that it cannot hold. Programs construct `Config` and its parts with struct literals,
/// so a new field there would break them.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FullConfig {
    pub base: Config,
    /// A connect to a volume that another node owns acts as `prepare` (protocol rule 23).
    pub prepare_on_connect: bool,
}

impl FullConfig {
    /// Parses `text`. Error messages refer to it as `file`.
    pub(crate) fn parse(
        file: &str,
        text: &str,
        environment: &Environment,
    ) -> Result<Self, ConfigError> {
        let mut source = Source::parse(file, text, environment)?;
        let base = super::read(&mut source, file, environment);
        let prepare_on_connect = source.boolean(PREPARE_ON_CONNECT).unwrap_or(false);
        source.finish()?;
        Ok(Self {
            base: base.expect("a missing required value was reported as a problem"),
            prepare_on_connect,
        })
    }

    /// The keys whose effective values differ in `other`.
    pub(crate) fn changed_keys(&self, other: &Self) -> Vec<&'static str> {
        let mut keys = self.base.changed_keys(&other.base);
        if self.prepare_on_connect != other.prepare_on_connect {
            keys.push(PREPARE_ON_CONNECT);
        }
        keys
    }
}

impl From<Config> for FullConfig {
    fn from(base: Config) -> Self {
        Self {
            base,
            prepare_on_connect: false,
        }
    }
}

impl Deref for FullConfig {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.base
    }
}
