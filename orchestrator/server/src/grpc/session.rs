//! The HTTP requests of one gRPC call.

use axum::Router;
use axum::body::{Body, Bytes};
use blixard_api::client::{BYTES, Connection, Stream};
use blixard_api::model::Name;
use hyper::{HeaderMap, Method, Response};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use serde_json::Value;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::proto::{ListResponse, Resource};
use super::{Result, collection, internal, parse};
use crate::NEXT_CURSOR;

const RESPONSE_BYTES_MAX: usize = 256 << 20;
const PIPE_BYTES: usize = 64 << 10;

pub(super) struct Session {
    api: Router,
    authorization: String,
    query: String,
}

impl Session {
    pub(super) fn open<T>(api: &Router, request: tonic::Request<T>) -> Result<(Self, T)> {
        let text = |key| request.metadata().get(key).and_then(|it| it.to_str().ok());
        let mut query = "replace_settings=true".to_owned();
        for (key, parameter) in [("namespace", "namespace"), ("request-id", "request_id")] {
            if let Some(value) = text(key) {
                query += &format!("&{parameter}={}", parse::<Name>(&value.to_lowercase())?);
            }
        }
        Ok((
            Self {
                api: api.clone(),
                authorization: text("authorization").unwrap_or_default().to_owned(),
                query,
            },
            request.into_inner(),
        ))
    }

    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<(HeaderMap, Bytes)> {
        let request = self
            .request(path)
            .method(method)
            .header("content-type", "application/json")
            .body(Body::from(body))
            .map_err(internal)?;
        read(self.api.clone().oneshot(request).await.map_err(internal)?).await
    }

    pub(super) async fn json(&self, method: Method, path: &str, body: &Value) -> Result<Value> {
        serde_json::from_slice(&self.send(method, path, body.to_string()).await?.1)
            .map_err(internal)
    }

    pub(super) async fn list(&self, kind: &str, query: &str) -> Result<ListResponse> {
        let (headers, body) = self
            .send(
                Method::GET,
                &format!("{}?{query}", collection(kind)?),
                String::new(),
            )
            .await?;

        let resources = serde_json::from_slice::<Vec<Value>>(&body)
            .map_err(internal)?
            .into_iter()
            .map(resource)
            .collect();
        Ok(ListResponse {
            resources,
            next_page_token: headers
                .get(NEXT_CURSOR)
                .and_then(|it| it.to_str().ok())
                .unwrap_or_default()
                .to_owned(),
        })
    }

    /// Of an image's versions, the newest.
    pub(super) async fn find(&self, kind: &str, name: &Name) -> Result<Resource> {
        if let Some(info) = blixard_api::resource::KindInfo::find(kind) {
            return self
                .json(
                    Method::GET,
                    &format!("{}/{name}", info.path()),
                    &Value::Null,
                )
                .await
                .map(resource);
        }
        let found = self
            .list(kind, &format!("search={name}"))
            .await?
            .resources
            .into_iter()
            .rfind(|it| it.name == name.as_str());
        found.ok_or_else(|| Status::not_found(format!("{kind} `{name}` not found")))
    }

    /// An upgrade needs a real HTTP connection, here over a pipe.
    pub(super) async fn upgrade(&self, path: &str) -> Result<Stream> {
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        tokio::spawn(
            hyper::server::conn::http1::Builder::new()
                .serve_connection(
                    TokioIo::new(theirs),
                    TowerToHyperService::new(self.api.clone()),
                )
                .with_upgrades(),
        );
        let request = self
            .request(path)
            .header("connection", "upgrade")
            .header("upgrade", BYTES)
            .body(Bytes::new())
            .map_err(internal)?;
        let mut response = Connection::over(Box::new(ours) as Stream)
            .await?
            .send(request)
            .await?;
        let upgraded = hyper::upgrade::on(&mut response);
        read(response.map(Body::new)).await?;
        Ok(Box::new(TokioIo::new(upgraded.await.map_err(internal)?)))
    }

    fn request(&self, path: &str) -> hyper::http::request::Builder {
        let separator = if path.contains('?') { '&' } else { '?' };
        hyper::Request::builder()
            .uri(format!("{path}{separator}{}", self.query))
            .header("authorization", &self.authorization)
    }
}

async fn read(response: Response<Body>) -> Result<(HeaderMap, Bytes)> {
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, RESPONSE_BYTES_MAX)
        .await
        .map_err(internal)?;
    let code = match head.status.as_u16() {
        ..300 => return Ok((head.headers, body)),
        400 | 405 | 415 | 422 => Code::InvalidArgument,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        409 => Code::FailedPrecondition,
        413 | 429 => Code::ResourceExhausted,
        425 | 503 => Code::Unavailable,
        _ => Code::Internal,
    };
    let error: Value = serde_json::from_slice(&body).unwrap_or_default();
    let mut status = Status::new(
        code,
        error["error"]["message"]
            .as_str()
            .or(error["message"].as_str())
            .unwrap_or(head.status.as_str()),
    );
    for (key, field) in [("blixard-code", "code"), ("blixard-reason", "reason")] {
        if let Some(value) = error["error"][field]
            .as_str()
            .and_then(|it| it.parse().ok())
        {
            status.metadata_mut().insert(key, value);
        }
    }
    Err(status)
}

fn resource(it: Value) -> Resource {
    Resource {
        name: it["name"]
            .as_str()
            .or(it["about"].as_str())
            .unwrap_or_default()
            .to_owned(),
        namespace: it["namespace"]
            .as_str()
            .filter(|it| *it != blixard_api::namespace::DEFAULT)
            .unwrap_or_default()
            .to_owned(),
        json: it.to_string(),
    }
}
