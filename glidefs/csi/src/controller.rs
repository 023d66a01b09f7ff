//! The controller service: validates each call, and runs it under its volume's lock.

mod attachments;
mod listing;
mod snapshots;
mod volumes;

use tonic::{Request, Response};

use crate::api::Api;
use crate::calls::Calls;
use crate::proto::*;
use crate::request::{self, Settings, Use, required};
use crate::{Result, identity, names};

/// Create and delete, publish, list, snapshot, list snapshots, clone, expand, condition, get, and `ReadWriteOncePod`.
const CAPABILITIES: [i32; 10] = [1, 2, 3, 5, 6, 7, 9, 11, 12, 13];

#[derive(Debug)]
pub(crate) struct Controller {
    api: Api,
    calls: Calls,
    /// Nomad sends a volume's name without its namespace, and does not create a volume that it knows again.
    is_under_nomad: bool,
}

impl Controller {
    pub(crate) fn new(api: Api, is_under_nomad: bool) -> Self {
        Self {
            api,
            calls: Calls::default(),
            is_under_nomad,
        }
    }
}

#[tonic::async_trait]
impl controller_server::Controller for Controller {
    async fn controller_get_capabilities(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<Capabilities>> {
        Ok(identity::capabilities(&CAPABILITIES))
    }

    async fn create_volume(&self, call: Request<NewVolume>) -> Result<Response<CreatedVolume>> {
        let call = call.into_inner();
        let id = names::export(names::VOLUME, required(&call.name, "the name")?, 0);
        self.calls
            .run(
                "CreateVolume",
                id,
                volumes::create(self.api.clone(), call, self.is_under_nomad),
            )
            .await
    }

    async fn delete_volume(&self, call: Request<VolumeId>) -> Result<Response<Empty>> {
        let id = call.into_inner().volume_id;
        if !names::is_volume(required(&id, "the volume ID")?) {
            return Ok(Response::new(Empty {}));
        }
        self.calls
            .run(
                "DeleteVolume",
                id.clone(),
                volumes::purge(self.api.clone(), id),
            )
            .await
    }

    async fn controller_get_volume(
        &self,
        call: Request<VolumeId>,
    ) -> Result<Response<VolumeEntry>> {
        listing::volume(&self.api, request::volume(&call.get_ref().volume_id)?)
            .await
            .map(Response::new)
    }

    async fn list_volumes(&self, call: Request<Page>) -> Result<Response<VolumeList>> {
        listing::volumes(&self.api, call.get_ref())
            .await
            .map(Response::new)
    }

    async fn validate_volume_capabilities(
        &self,
        call: Request<Validation>,
    ) -> Result<Response<Verdict>> {
        let Validation {
            volume_id,
            context,
            capabilities,
            parameters,
        } = call.into_inner();
        if capabilities.is_empty() {
            return Err(request::missing("the volume capability"));
        }
        volumes::existing(&self.api, request::volume(&volume_id)?).await?;
        let uses = capabilities
            .iter()
            .try_for_each(|it| Use::parse(Some(it)).map(drop));
        Ok(Response::new(
            match uses
                .and(Settings::parse(&context))
                .and(Settings::parse(&parameters))
            {
                Ok(_) => Verdict {
                    confirmed: Some(Confirmation {
                        context,
                        capabilities,
                        parameters,
                    }),
                    message: String::new(),
                },
                Err(error) => Verdict {
                    confirmed: None,
                    message: error.message().to_owned(),
                },
            },
        ))
    }

    async fn controller_expand_volume(
        &self,
        call: Request<Expansion>,
    ) -> Result<Response<Expanded>> {
        let Expansion {
            volume_id,
            capacity,
        } = call.into_inner();
        let capacity = capacity.ok_or_else(|| request::missing("the capacity"))?;
        let id = request::volume(&volume_id)?.to_owned();
        self.calls
            .run(
                "ControllerExpandVolume",
                id,
                volumes::expand(self.api.clone(), volume_id, capacity),
            )
            .await
    }

    async fn controller_publish_volume(
        &self,
        call: Request<Attachment>,
    ) -> Result<Response<Attached>> {
        let Attachment {
            volume_id,
            node_id,
            capability,
        } = call.into_inner();
        required(&node_id, "the node ID")?;
        let access = Use::parse(capability.as_ref())?.access;
        // Each node has its own fork, so readers need not wait for each other.
        let export = crate::node::export_for(request::volume(&volume_id)?, &node_id, access);
        self.calls
            .run(
                "ControllerPublishVolume",
                export,
                attachments::publish(self.api.clone(), volume_id, node_id, access),
            )
            .await
    }

    async fn controller_unpublish_volume(
        &self,
        call: Request<Detachment>,
    ) -> Result<Response<Empty>> {
        let Detachment { volume_id, node_id } = call.into_inner();
        if !names::is_volume(required(&volume_id, "the volume ID")?) {
            return Ok(Response::new(Empty {}));
        }
        let reader = names::reader(&volume_id, &node_id);
        self.calls
            .run(
                "ControllerUnpublishVolume",
                reader,
                attachments::unpublish(self.api.clone(), volume_id, node_id),
            )
            .await
    }

    async fn create_snapshot(&self, call: Request<NewSnapshot>) -> Result<Response<SnapshotEntry>> {
        let call = call.into_inner();
        let id = names::export(names::SNAPSHOT, required(&call.name, "the name")?, 0);
        self.calls
            .run(
                "CreateSnapshot",
                id,
                snapshots::create(self.api.clone(), call),
            )
            .await
    }

    async fn delete_snapshot(&self, call: Request<SnapshotId>) -> Result<Response<Empty>> {
        let id = call.into_inner().snapshot_id;
        if !names::is_snapshot(required(&id, "the snapshot ID")?) {
            return Ok(Response::new(Empty {}));
        }
        self.calls
            .run(
                "DeleteSnapshot",
                id.clone(),
                volumes::purge(self.api.clone(), id),
            )
            .await
    }

    async fn list_snapshots(&self, call: Request<Page>) -> Result<Response<SnapshotList>> {
        listing::snapshots(&self.api, call.get_ref())
            .await
            .map(Response::new)
    }
}
