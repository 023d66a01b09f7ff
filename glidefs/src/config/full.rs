//! The complete server configuration. Pure.

use std::ops::Deref;

use world::linux::RadosConfig;

use super::{Config, ConfigError, Environment, Source, StoreAccess};

const DURABILITY: &str = "servers.nbd.durability";
const PREPARE_ON_CONNECT: &str = "servers.nbd.prepare_on_connect";

/// [`Config`] plus the settings that it cannot hold. Programs construct `Config` and its parts with struct literals,
/// so a new field there would break them.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FullConfig {
    pub base: Config,
    /// A connect to a volume that another node owns acts as `prepare` (protocol rule 23).
    pub prepare_on_connect: bool,
    /// The Ceph pool for journals.
    pub journal: Option<RadosConfig>,
    /// Volumes without a setting of their own get `ceph` durability.
    pub journals_by_default: bool,
}

impl FullConfig {
    /// Parses `text`. Error messages refer to it as `file`.
    pub(crate) fn parse(
        file: &str,
        text: &str,
        environment: &Environment,
    ) -> Result<Self, ConfigError> {
        let mut source = Source::parse(file, text, environment)?;
        let mut base = super::read(&mut source, file, environment);
        let (conf, user) = (source.path("ceph.conf"), source.string("ceph.user"));
        let journal = source
            .string("ceph.pool")
            .map(|pool| RadosConfig::new(&pool, conf.as_deref(), user.as_deref()));
        if let Some(base) = base.as_mut().filter(|it| it.storage.url.is_rados()) {
            base.storage.access = StoreAccess {
                endpoint: conf,
                access_key_id: user,
                ..StoreAccess::default()
            };
        }
        let durability = source.string(DURABILITY);
        match durability.as_deref() {
            Some("ceph") if journal.is_none() => source.problem(
                DURABILITY,
                "needs a journal pool",
                "set `pool` under [ceph]",
            ),
            None | Some("local" | "ceph") => {}
            Some(_) => source.problem(
                DURABILITY,
                "is not a durability",
                "use \"local\" or \"ceph\"",
            ),
        }
        let prepare_on_connect = source.boolean(PREPARE_ON_CONNECT).unwrap_or(false);
        source.finish()?;
        Ok(Self {
            base: base.expect("a missing required value was reported as a problem"),
            prepare_on_connect,
            journal,
            journals_by_default: durability.as_deref() == Some("ceph"),
        })
    }

    /// The keys whose effective values differ in `other`.
    pub(crate) fn changed_keys(&self, other: &Self) -> Vec<&'static str> {
        let mut keys = self.base.changed_keys(&other.base);
        let changes = [
            (
                PREPARE_ON_CONNECT,
                self.prepare_on_connect != other.prepare_on_connect,
            ),
            (
                DURABILITY,
                self.journals_by_default != other.journals_by_default,
            ),
            ("ceph", self.journal != other.journal),
        ];
        keys.extend(
            changes
                .into_iter()
                .filter_map(|(key, differs)| differs.then_some(key)),
        );
        keys
    }
}

impl From<Config> for FullConfig {
    fn from(base: Config) -> Self {
        Self {
            base,
            prepare_on_connect: false,
            journal: None,
            journals_by_default: false,
        }
    }
}

impl Deref for FullConfig {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.base
    }
}
