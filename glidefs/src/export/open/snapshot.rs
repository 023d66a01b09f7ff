//! Opens a snapshot of a volume for reading.

use std::rc::Rc;

use blockcache::Opened;
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{Volume, VolumeError, VolumeState};
use world::World;

use super::opened;
use super::refusals::unavailable;
use crate::control::HEAD;
use crate::export::context::ShardContext;
use crate::export::read::read_only::{self, Reading};
use crate::export::registry::check_name;
use crate::export::{Export, Role};

impl<W: World> ShardContext<W> {
    /// Opens a snapshot for reading.
    pub(crate) async fn open_snapshot(
        &self,
        volume: &str,
        snapshot: &str,
    ) -> Result<Volume<W>, ConnectError> {
        self.open_snapshot_of(volume, snapshot, None).await
    }

    /// With `owner`, its list of snapshots is used instead of the store's.
    pub(crate) async fn open_snapshot_of(
        &self,
        volume: &str,
        snapshot: &str,
        owner: Option<&Volume<W>>,
    ) -> Result<Volume<W>, ConnectError> {
        check_name(volume)?;
        if snapshot != HEAD {
            check_name(snapshot)?;
        }
        let name = format!("{volume}@{snapshot}");
        let failed = |error: VolumeError| match error {
            VolumeError::Vanished { .. } => ConnectError::Unknown(format!(
                "cannot open the snapshot: no export `{volume}`; list exports with `glidefs export list --all`"
            )),
            error => unavailable(&name, &error),
        };
        let bucket = self.lazy_bucket.bucket().await.map_err(failed)?;
        let opened = match owner {
            _ if snapshot == HEAD => {
                let opened = Box::pin(bucket.open_volume(volume)).await;
                let has_data = |it: &Volume<W>| {
                    matches!(it.root().state, VolumeState::Open | VolumeState::Detached)
                };
                opened.map(|it| Some(it).filter(has_data))
            }
            Some(owner) => Box::pin(owner.open_snapshot(snapshot)).await,
            None => Box::pin(bucket.open_snapshot(volume, snapshot)).await,
        };
        opened.map_err(failed)?.ok_or_else(|| {
            ConnectError::Unknown(format!(
                "`{volume}` has no snapshot `{snapshot}`; see `glidefs snapshot list {volume}`"
            ))
        })
    }

    /// Wraps an open snapshot in an export. A pin keeps it readable even if the snapshot is deleted.
    pub(crate) async fn snapshot_export(
        &self,
        name: &str,
        volume: Volume<W>,
        owner: Option<&Volume<W>>,
    ) -> Result<Rc<Export<W>>, ConnectError> {
        let pinned = Box::pin(volume.pin_snapshot(owner, &self.owner.host)).await;
        let Some(pin) = pinned.map_err(|error| unavailable(name, &error))? else {
            return Err(ConnectError::Unavailable(format!(
                "`{name}` was deleted while it was being opened; reconnect to look up the name again"
            )));
        };
        let opened = Opened {
            name: name.to_owned(),
            ..opened(&volume.root())
        };
        let export = self.export(Role::ReadOnly, opened, None, Some(volume.clone()));
        let reading = Reading::Snapshot(volume);
        read_only::watch(self, std::slice::from_ref(&export), reading, pin, None);
        Ok(export)
    }
}
