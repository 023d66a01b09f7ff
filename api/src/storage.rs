//! Ceph: the connection, pools, storage classes, buckets and mirroring.

use std::fmt;
use std::num::NonZeroU16;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::function::SecretValue;
use crate::model::{DiskSpec, Name};

/// A share with this prefix in its `source` mounts a `cephfs` volume.
pub const SHARE_PREFIX: &str = "volume:";

/// Where a volume's data lives.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Class {
    /// The object store, with a cache on the node.
    #[default]
    Glidefs,
    /// Like `Glidefs`, with flushes journaled in Ceph.
    Replicated,
    Rbd,
    /// A shared directory instead of a disk.
    Cephfs,
}

impl Class {
    pub fn is_glidefs(self) -> bool {
        matches!(self, Self::Glidefs | Self::Replicated)
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl FromStr for Class {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        serde_json::from_value(text.to_lowercase().into())
            .map_err(|_unknown| "use glidefs, replicated, rbd or cephfs")
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Backing {
    pub class: Class,
    /// For `rbd`, the Ceph pool. For `replicated`, `store` makes flushes wait for the object store instead of Ceph.
    pub pool: Option<Name>,
}

/// The pool of a `replicated` volume that needs no Ceph. `durable` is the name of this combination.
pub const STORE_POOL: &str = "store";

impl Backing {
    /// Whether flushes wait for the object store.
    pub fn is_durable(&self) -> bool {
        self.class == Class::Replicated
            && self
                .pool
                .as_ref()
                .is_some_and(|it| it.as_str() == STORE_POOL)
    }

    pub fn needs_ceph(&self) -> bool {
        self.class != Class::Glidefs && !self.is_durable()
    }

    /// The pool of an `rbd` volume.
    pub fn rbd_pool(self) -> Option<Name> {
        self.pool.filter(|_| self.class == Class::Rbd)
    }
}

/// The name of its class, without the pool of an `rbd` volume.
impl fmt::Display for Backing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_durable() {
            f.write_str("durable")
        } else {
            self.class.fmt(f)
        }
    }
}

/// Parses the name of a class.
impl FromStr for Backing {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.eq_ignore_ascii_case("durable") {
            return Ok(Self {
                class: Class::Replicated,
                pool: STORE_POOL.parse().ok(),
            });
        }
        let class = text
            .parse()
            .map_err(|_unknown| "use glidefs, durable, replicated, rbd or cephfs")?;
        Ok(Self { class, pool: None })
    }
}

/// Reads the keys for a class and a pool, in which the class may be `durable`.
pub(crate) fn class_and_pool(
    class: Option<&str>,
    pool: Option<Name>,
) -> Result<(Option<Class>, Option<Name>), String> {
    let Some(name) = class else {
        return Ok((None, pool));
    };
    let named: Backing = name
        .parse()
        .map_err(|hint| format!("unknown class `{name}`; {hint}"))?;
    match (named.pool, pool) {
        (Some(implied), Some(pool)) if implied != pool => {
            Err("the class durable takes no pool".to_owned())
        }
        (implied, pool) => Ok((Some(named.class), pool.or(implied))),
    }
}

/// A volume to create.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "serde_json::Map<String, serde_json::Value>")]
pub struct VolumeSpec {
    #[serde(flatten)]
    pub disk: DiskSpec,
    /// The default is the class of the source, or `glidefs`. `durable` stands for `replicated` with the pool `store`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub class: Option<Class>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<Name>,
}

/// A flattened `DiskSpec` would accept misspelled keys.
impl TryFrom<serde_json::Map<String, serde_json::Value>> for VolumeSpec {
    type Error = serde_json::Error;

    fn try_from(
        mut fields: serde_json::Map<String, serde_json::Value>,
    ) -> Result<Self, Self::Error> {
        let class: Option<String> =
            serde_json::from_value(fields.remove("class").unwrap_or_default())?;
        let pool = serde_json::from_value(fields.remove("pool").unwrap_or_default())?;
        let (class, pool) =
            class_and_pool(class.as_deref(), pool).map_err(serde::de::Error::custom)?;
        Ok(Self {
            class,
            pool,
            disk: serde_json::from_value(fields.into())?,
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CephConnection {
    /// The value of `mon_host` in `ceph.conf`.
    pub monitors: String,
    /// A cephx user that may create pools and keys, without `client.`.
    pub user: String,
    pub key: SecretValue,
    /// The URL of radosgw, for buckets.
    pub s3_endpoint: Option<String>,
}

impl CephConnection {
    /// These values are written into a configuration file.
    pub fn check(&self) -> Result<(), &'static str> {
        let is = |text: &str, extra: &str| {
            (1..2000).contains(&text.len())
                && !text.starts_with('-')
                && text
                    .chars()
                    .all(|it| it.is_ascii_alphanumeric() || extra.contains(it))
        };
        if !is(&self.monitors, "[]:/.,-_ ") {
            Err("`monitors` must be the value of `mon_host`, such as 192.0.2.1,192.0.2.2")
        } else if !is(&self.user, "._-") || !is(&self.key.0, "+/=") {
            Err("`user` and `key` must be a cephx user and its Base64 key")
        } else if self.s3_endpoint.as_ref().is_some_and(|it| {
            !is(it, "[]:/.-") || !it.starts_with("http://") && !it.starts_with("https://")
        }) {
            Err("`s3_endpoint` must be an HTTP or HTTPS URL")
        } else {
            Ok(())
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolSpec {
    pub name: Name,
    /// Copies of each object. In an erasure-coded pool this applies to the metadata. The default is Ceph's.
    pub replicas: Option<u8>,
    pub erasure: Option<Erasure>,
    /// Such as `ssd` or `hdd`.
    pub device_class: Option<Name>,
    /// Such as `osd`, `host` or `rack`.
    pub failure_domain: Option<Name>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Erasure {
    pub data_chunks: u8,
    pub coding_chunks: u8,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StorageStatus {
    /// `HEALTH_OK`, `HEALTH_WARN` or `HEALTH_ERR`.
    pub health: String,
    pub problems: Vec<String>,
    pub osds: u64,
    pub osds_up: u64,
    pub total_bytes: u64,
    pub used_bytes: u64,
    pub degraded_objects: u64,
    /// Objects that rebalancing still has to move.
    pub misplaced_objects: u64,
    pub recovering_bytes_per_s: u64,
    pub pools: Vec<PoolUsage>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PoolUsage {
    pub name: String,
    pub stored_bytes: u64,
    pub available_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BucketSpec {
    pub name: Name,
    #[serde(default)]
    pub versioning: bool,
    /// Delete objects at this age.
    #[schema(value_type = Option<u16>)]
    pub expire_days: Option<NonZeroU16>,
    /// Delete old versions this long after they were replaced.
    #[schema(value_type = Option<u16>)]
    pub expire_versions_days: Option<NonZeroU16>,
}

impl BucketSpec {
    /// The secrets with the bucket's access key ID, secret access key and endpoint. `None` if the name has a bad length.
    pub fn secrets(&self) -> Option<[Name; 3]> {
        (3..=52).contains(&self.name.local().len()).then(|| {
            ["access-key", "secret-key", "endpoint"].map(|it| Name(format!("{}-{it}", self.name)))
        })
    }
}

/// Pairs a pool with the pool of the same name in another Ceph cluster.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Peering {
    /// The name of this site.
    pub site: Name,
    /// The other site's token. Without it, the response is this site's token.
    pub token: Option<SecretValue>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MirrorAction {
    Status,
    Enable { interval_minutes: u16 },
    Disable,
    Promote { force: bool, interval_minutes: u16 },
    Demote,
    Resync,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MirrorStatus {
    pub is_enabled: bool,
    pub is_primary: bool,
    /// As rbd-mirror reports it for the secondary copy, such as `up+replaying`.
    pub state: Option<String>,
    /// Age of the newest snapshot that the secondary has.
    pub lag_s: Option<u64>,
}
