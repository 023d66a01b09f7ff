//! Volumes: disks that exist independently of any VM. A volume is created from a [`crate::model::DiskSpec`].

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::{Invalid, Name};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VolumeStatus {
    pub name: Name,
    pub size_gb: f64,
    /// The VM that it is attached to.
    pub vm: Option<Name>,
    /// That VM created it, and deleting the VM deletes it.
    pub is_deleted_with_vm: bool,
    #[serde(default)]
    pub class: crate::storage::Class,
    pub pool: Option<Name>,
}

#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VolumeDetails {
    #[serde(flatten)]
    pub status: VolumeStatus,
    /// Its name in GlideFS or Ceph, unless that is `NAME` or `NAMESPACE__NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub export: Option<String>,
    /// The class as a user writes it. For `durable`, `class` is `replicated` and `pool` is `store`.
    #[serde(default)]
    pub storage_class: String,
    /// The Ceph pool of an `rbd` volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ceph_pool: Option<Name>,
}

impl From<VolumeStatus> for VolumeDetails {
    fn from(status: VolumeStatus) -> Self {
        let backing = crate::storage::Backing {
            class: status.class,
            pool: status.pool.clone(),
        };
        Self {
            status,
            export: None,
            storage_class: backing.to_string(),
            ceph_pool: backing.rbd_pool(),
        }
    }
}

/// Attaches, detaches or grows a volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeUpdate {
    pub attach_to: Option<Name>,
    pub detach: bool,
    pub size_gb: Option<f64>,
    /// Reboot the VM if it is running.
    pub restart: bool,
}

/// A [`VolumeUpdate`] that can also mount the volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct VolumePatch {
    pub attach_to: Option<Name>,
    /// The mount point in the VM of `attach_to`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mount: Option<String>,
    pub detach: bool,
    pub size_gb: Option<f64>,
    /// Reboot a running VM instead of changing it while it runs.
    pub restart: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotAction {
    List,
    Create(String),
    Delete(String),
    /// The volume's VM must be stopped or asleep.
    Restore(String),
}

impl SnapshotAction {
    pub fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::Create(name) | Self::Delete(name) | Self::Restore(name)
                if name.is_empty()
                    || !name
                        .chars()
                        .all(|it| it.is_ascii_alphanumeric() || "._-".contains(it)) =>
            {
                Err("a snapshot name may contain only letters, digits, `.`, `_` and `-`")
            }
            _ => Ok(()),
        }
    }
}

/// The name of an export or of an internal volume, which unlike a [`Name`] may contain dots.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ExportName(Name);

impl TryFrom<String> for ExportName {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "._-".contains(it);
        match !text.is_empty() && text.chars().all(is_plain) {
            true => Ok(Self(Name(text))),
            false => Err(Invalid::new(
                format_args!("invalid export name `{text}`"),
                "use letters, digits, `.`, `_` and `-`",
            )),
        }
    }
}

impl std::str::FromStr for ExportName {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        text.to_owned().try_into()
    }
}

impl From<Name> for ExportName {
    fn from(name: Name) -> Self {
        Self(name)
    }
}

impl std::ops::Deref for ExportName {
    type Target = Name;

    fn deref(&self) -> &Name {
        &self.0
    }
}

impl std::borrow::Borrow<Name> for ExportName {
    fn borrow(&self) -> &Name {
        &self.0
    }
}
