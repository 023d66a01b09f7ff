//! The node service: validates each call, and runs it under its volume's lock.

mod devices;
mod filesystem;
mod format;
mod health;
mod holders;
mod mounts;
mod publish;
mod stage;

use std::sync::Arc;

use glidefs_doors::kernel::Monitor;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::api::Api;
use crate::calls::{Calls, blocking};
use crate::proto::*;
use crate::request::{self, Access, Settings, Sizes, Use, signed};
use crate::{Result, identity, names};
pub(crate) use devices::Devices;
pub(crate) use health::{Health, condition_of};

/// Stage, statistics, expand, condition, and `ReadWriteOncePod`.
const CAPABILITIES: [i32; 5] = [1, 2, 3, 4, 5];
/// Volumes that are formatted at once, each through a temporary file. Others wait.
const FORMATS_MAX: usize = 4;

#[derive(Clone, Debug)]
pub(crate) struct Node {
    api: Api,
    devices: Arc<Devices>,
    calls: Calls,
    formats: Arc<Semaphore>,
    max_volumes: u32,
}

/// The export that a node attaches for a volume.
pub(crate) fn export_for(volume: &str, node: &str, access: Access) -> String {
    match access {
        Access::Read => names::reader(volume, node),
        Access::Write | Access::WriteAlone => volume.to_owned(),
    }
}

impl Node {
    pub(crate) fn new(api: Api, devices: Devices, max_volumes: u32) -> Self {
        Self {
            api,
            devices: Arc::new(devices),
            calls: Calls::default(),
            formats: Arc::new(Semaphore::new(FORMATS_MAX)),
            max_volumes,
        }
    }

    /// The volume's own export, and this node's fork for readers.
    fn exports(&self, volume: &str) -> [String; 2] {
        [Access::Write, Access::Read].map(|access| export_for(volume, &self.api.node, access))
    }

    fn attached(&self, volume: &str) -> impl Iterator<Item = (String, Monitor)> {
        self.exports(volume)
            .into_iter()
            .filter_map(|export| self.devices.get(&export).map(|device| (export, device)))
    }
}

#[tonic::async_trait]
impl node_server::Node for Node {
    async fn node_get_capabilities(&self, _: Request<Empty>) -> Result<Response<Capabilities>> {
        Ok(identity::capabilities(&CAPABILITIES))
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Result<Response<NodeInfo>> {
        Ok(Response::new(NodeInfo {
            node_id: self.api.node.clone(),
            max_volumes: self.max_volumes.into(),
        }))
    }

    async fn node_stage_volume(&self, call: Request<Staging>) -> Result<Response<Empty>> {
        let call = call.into_inner();
        let (path, wanted) = (
            request::path(&call.staging_path)?,
            Use::parse(call.capability.as_ref())?,
        );
        let (id, mut settings) = (
            request::volume(&call.volume_id)?.to_owned(),
            Settings::parse(&call.context)?,
        );
        settings.generation = call
            .publish_context
            .get(request::GENERATION)
            .and_then(|it| it.parse().ok());
        self.calls
            .run(
                "NodeStageVolume",
                id,
                stage::stage(self.clone(), call.volume_id, path, wanted, settings),
            )
            .await
    }

    async fn node_unstage_volume(&self, call: Request<VolumeAt>) -> Result<Response<Empty>> {
        let VolumeAt { volume_id, path } = call.into_inner();
        let (path, id) = (
            request::path(&path)?,
            request::volume(&volume_id)?.to_owned(),
        );
        self.calls
            .run(
                "NodeUnstageVolume",
                id,
                stage::unstage(self.clone(), volume_id, path),
            )
            .await
    }

    async fn node_publish_volume(&self, call: Request<Publication>) -> Result<Response<Empty>> {
        let call = call.into_inner();
        let (target, wanted) = (
            request::path(&call.target_path)?,
            Use::parse(call.capability.as_ref())?,
        );
        let (staging, id) = (
            request::path(&call.staging_path)?,
            request::volume(&call.volume_id)?.to_owned(),
        );
        let (node, export) = (self.clone(), export_for(&id, &self.api.node, wanted.access));
        let work = async move {
            let device = health::usable(&node, &export).await?;
            blocking(move || publish::publish(device, &staging, &target, &wanted, call.readonly))
                .await
        };
        self.calls.run("NodePublishVolume", id, work).await
    }

    async fn node_unpublish_volume(&self, call: Request<VolumeAt>) -> Result<Response<Empty>> {
        let VolumeAt { volume_id, path } = call.into_inner();
        request::required(&volume_id, "the volume ID")?;
        let path = request::path(&path)?;
        self.calls
            .run(
                "NodeUnpublishVolume",
                volume_id,
                blocking(move || mounts::remove(&path).map(|()| Empty {})),
            )
            .await
    }

    async fn node_get_volume_stats(
        &self,
        call: Request<VolumeAt>,
    ) -> Result<Response<VolumeStats>> {
        let VolumeAt { volume_id, path } = call.get_ref();
        request::required(path, "the path")?;
        health::stats(self, request::volume(volume_id)?, path.as_ref())
            .await
            .map(Response::new)
    }

    /// Finds the filesystem through its device, because some Nomad releases send a wrong staging path.
    async fn node_expand_volume(&self, call: Request<NodeExpansion>) -> Result<Response<Expanded>> {
        let NodeExpansion {
            volume_id,
            path,
            capacity,
        } = call.into_inner();
        request::required(&path, "the path")?;
        let wanted = Sizes::parse(capacity)?.at_least(0)?;
        let (export, device) = self
            .attached(request::volume(&volume_id)?)
            .next()
            .ok_or_else(|| not_staged(&volume_id))?;
        let is_writer = export == volume_id;
        let work = blocking(move || {
            // A reader keeps the state and size from when it was attached.
            if is_writer {
                filesystem::grow(&device)?;
            }
            match device.size_bytes() {
                bytes if is_writer && bytes < wanted => Err(Status::out_of_range(format!(
                    "the volume has only {bytes} bytes; expand it through the controller first"
                ))),
                bytes => Ok(Expanded {
                    capacity_bytes: signed(bytes),
                    needs_node_expansion: false,
                }),
            }
        });
        self.calls.run("NodeExpandVolume", volume_id, work).await
    }
}

fn not_staged(volume: &str) -> Status {
    Status::not_found(format!(
        "`{volume}` is not staged on this node at that path"
    ))
}
