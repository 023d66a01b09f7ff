//! Tells the orchestrator and kubelet which driver this is.

use tonic::{Request, Response};

use crate::Result;
use crate::api::Api;
use crate::proto::registration::{self, Outcome, Plugin};
use crate::proto::*;

const CONTROLLER_SERVICE: i32 = 1;
const ONLINE_EXPANSION: i32 = 1;

#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) api: Api,
}

/// The response of `ControllerGetCapabilities` or `NodeGetCapabilities`.
pub(crate) fn capabilities(codes: &[i32]) -> Response<Capabilities> {
    let all = codes
        .iter()
        .map(|&value| Capability {
            rpc: Some(Code { value }),
        })
        .collect();
    Response::new(Capabilities { all })
}

#[tonic::async_trait]
impl identity_server::Identity for Identity {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Result<Response<PluginInfo>> {
        Ok(Response::new(PluginInfo {
            name: self.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<PluginCapabilities>> {
        let all = vec![
            PluginCapability {
                service: Some(Code {
                    value: CONTROLLER_SERVICE,
                }),
                expansion: None,
            },
            PluginCapability {
                service: None,
                expansion: Some(Code {
                    value: ONLINE_EXPANSION,
                }),
            },
        ];
        Ok(Response::new(PluginCapabilities { all }))
    }

    async fn probe(&self, _: Request<Empty>) -> Result<Response<Readiness>> {
        let status = self.api.send(glidefs_client::server::status()).await;
        let value = status
            .inspect_err(|error| tracing::warn!("not ready: {}", error.message()))
            .is_ok();
        Ok(Response::new(Readiness {
            ready: Some(Flag { value }),
        }))
    }
}

#[tonic::async_trait]
impl registration::registration_server::Registration for Identity {
    async fn get_info(&self, _: Request<registration::Empty>) -> Result<Response<Plugin>> {
        Ok(Response::new(Plugin {
            kind: "CSIPlugin".to_owned(),
            name: self.name.clone(),
            versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        outcome: Request<Outcome>,
    ) -> Result<Response<registration::Empty>> {
        match outcome.into_inner() {
            Outcome {
                registered: true, ..
            } => tracing::info!("registered with kubelet"),
            Outcome { error, .. } => tracing::error!(error, "kubelet refused the driver"),
        }
        Ok(Response::new(registration::Empty {}))
    }
}
