//! The gRPC API. Each call becomes in-process requests to the HTTP API with the caller's token, so both have the same
//! validation, authorization and audit log.

mod session;
mod streams;

#[expect(
    unreachable_pub,
    unused_qualifications,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::too_many_lines,
    reason = "generated"
)]
mod proto {
    tonic::include_proto!("blixard.v1");
}

use axum::Router;
use blixard_api::function::{FunctionRef, PAYLOAD_BYTES_MAX};
use blixard_api::model::Name;
use hyper::Method;
use serde_json::Value;
use tonic::{Request, Response, Status};

use orchestrator_cluster::raft::Cluster;
use proto::blixard_server::{Blixard, BlixardServer};
use proto::*;
use session::Session;
use streams::Stream;

const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
const PAGE_SIZE: u32 = 100;

type Result<T> = std::result::Result<T, Status>;

struct Adapter {
    api: Router,
    cluster: Cluster,
}

/// Health and reflection need no token.
pub(super) fn routes(api: Router, cluster: Cluster) -> Router {
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let (reporter, health) = tonic_health::server::health_reporter();
    tokio::spawn(report_health(reporter, cluster.clone()));
    tonic::service::Routes::from(Router::new())
        .add_service(
            BlixardServer::new(Adapter { api, cluster })
                .max_decoding_message_size(PAYLOAD_BYTES_MAX + 1024),
        )
        .add_service(health)
        .add_service(reflection().build_v1().expect("valid descriptors"))
        .add_service(reflection().build_v1alpha().expect("valid descriptors"))
        .into_axum_router()
}

/// A node serves while it has a quorum.
async fn report_health(reporter: tonic_health::server::HealthReporter, cluster: Cluster) {
    let mut reported = None;
    loop {
        let status = match cluster.cut_off_for() < orchestrator_node::agent::plan::LEASE {
            true => tonic_health::ServingStatus::Serving,
            false => tonic_health::ServingStatus::NotServing,
        };
        if reported.replace(status) != Some(status) {
            for service in ["", blixard_server::SERVICE_NAME] {
                reporter.set_service_status(service, status).await;
            }
        }
        tokio::time::sleep(streams::POLL_INTERVAL).await;
    }
}

#[tonic::async_trait]
impl Blixard for Adapter {
    type WatchStream = Stream<WatchEvent>;
    type LogsStream = Stream<LogChunk>;
    type ExecStream = Stream<ExecOutput>;

    async fn apply(&self, request: Request<ApplyRequest>) -> Result<Response<Resource>> {
        let (session, request) = Session::open(&self.api, request)?;
        let (path, body) = (collection(&request.kind)?, parse::<Value>(&request.json)?);
        let name: Name = parse(body["name"].as_str().unwrap_or_default())?;
        let done = session.json(Method::PUT, &path, &body).await?;
        Ok(Response::new(Resource {
            name: name.into(),
            json: done.to_string(),
            ..Resource::default()
        }))
    }

    async fn get(&self, request: Request<Reference>) -> Result<Response<Resource>> {
        let (session, request) = Session::open(&self.api, request)?;
        session
            .find(&request.kind, &parse(&request.name)?)
            .await
            .map(Response::new)
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>> {
        let (session, request) = Session::open(&self.api, request)?;
        let mut query = format!(
            "limit={}",
            if request.page_size == 0 {
                PAGE_SIZE
            } else {
                request.page_size
            }
        );
        if !request.page_token.is_empty() {
            query += &format!(
                "&cursor={}",
                parse::<blixard_api::image::ImageRef>(&request.page_token)?
            );
        }
        session.list(&request.kind, &query).await.map(Response::new)
    }

    async fn delete(&self, request: Request<Reference>) -> Result<Response<Resource>> {
        let (session, request) = Session::open(&self.api, request)?;
        let path = format!(
            "{}/{}",
            collection(&request.kind)?,
            parse::<blixard_api::image::ImageRef>(&request.name)?
        );
        let done = session.json(Method::DELETE, &path, &Value::Null).await?;
        Ok(Response::new(Resource {
            name: request.name,
            json: done.to_string(),
            ..Resource::default()
        }))
    }

    async fn watch(&self, request: Request<Reference>) -> Result<Response<Self::WatchStream>> {
        let (session, request) = Session::open(&self.api, request)?;
        Ok(streams::spawn(|output| {
            streams::watch(session, request, self.cluster.known().changes(), output)
        }))
    }

    async fn logs(&self, request: Request<LogsRequest>) -> Result<Response<Self::LogsStream>> {
        let (session, request) = Session::open(&self.api, request)?;
        Ok(streams::spawn(|output| {
            streams::logs(session, request, output)
        }))
    }

    async fn exec(&self, request: Request<ExecRequest>) -> Result<Response<Self::ExecStream>> {
        let (session, request) = Session::open(&self.api, request)?;
        Ok(streams::spawn(|output| {
            streams::exec(session, request, output)
        }))
    }

    async fn invoke(&self, request: Request<InvokeRequest>) -> Result<Response<InvokeResponse>> {
        let (session, request) = Session::open(&self.api, request)?;
        let path = format!(
            "/2015-03-31/functions/{}/invocations",
            parse::<FunctionRef>(&request.function)?
        );
        let (headers, payload) = session.send(Method::POST, &path, request.payload).await?;
        Ok(Response::new(InvokeResponse {
            payload: payload.into(),
            failed: headers.contains_key("x-amz-function-error"),
        }))
    }
}

fn collection(kind: &str) -> Result<String> {
    match blixard_api::resource::KindInfo::find(kind) {
        Some(info) => Ok(info.path()),
        None if ["node", "event"].contains(&kind) => Ok(format!("/v1/{kind}s")),
        None => {
            let names = Vec::from_iter(blixard_api::kinds::ALL.iter().map(|it| it.name));
            Err(Status::invalid_argument(format!(
                "`kind` must be one of {}, node, event",
                names.join(", ")
            )))
        }
    }
}

fn parse<T: std::str::FromStr<Err: ToString>>(text: &str) -> Result<T> {
    text.parse()
        .map_err(|error: T::Err| Status::invalid_argument(error.to_string()))
}

fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}
