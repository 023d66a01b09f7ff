//! Sends one record for each request to the OTLP receiver, with OpenTelemetry's attribute names for HTTP.

use std::net::IpAddr;
use std::time::Duration;

use blixard_api::model::Name;
use hyper::header::HOST;
use hyper::{Method, Request};
use orchestrator_node::logs::otlp;
use orchestrator_runtime::clock::now_ms;
use orchestrator_service::Node;
use orchestrator_state::Kind;
use serde_json::json;

const FIELD_CHARS_MAX: usize = 1024;

/// It leaves out the query, which may hold credentials.
pub(super) struct Entry {
    client: IpAddr,
    method: Method,
    host: String,
    path: String,
}

impl Entry {
    /// `None` if the node has no receiver.
    pub(super) fn begin<B>(request: &Request<B>, client: IpAddr) -> Option<Self> {
        let host = || {
            request
                .uri()
                .host()
                .or_else(|| request.headers().get(HOST)?.to_str().ok())
        };
        let cut = |text: &str| text.chars().take(FIELD_CHARS_MAX).collect();
        otlp::is_enabled().then(|| Self {
            client,
            method: request.method().clone(),
            host: cut(host().unwrap_or_default()),
            path: cut(request.uri().path()),
        })
    }

    pub(super) fn finish(self, node: &Node, route: Option<&Name>, code: u16, time: Duration) {
        let Self {
            client,
            method,
            host,
            path,
        } = self;
        let namespace = route.map(|it| {
            node.cluster
                .known()
                .look(|state| state.namespace_of(Kind::Ingress, it).to_owned())
        });
        otlp::send(otlp::Record {
            service: "blixard-ingress".to_owned(),
            namespace: namespace.unwrap_or_default(),
            at_ms: now_ms(),
            text: format!(
                "{client} {method} {host}{path} {code} {} ms",
                time.as_millis()
            ),
            attributes: vec![
                ("client.address", json!(client)),
                ("http.request.method", json!(method.as_str())),
                ("server.address", json!(host)),
                ("url.path", json!(path)),
                ("http.response.status_code", json!(code)),
                ("blixard.route", json!(route.map_or("", Name::local))),
            ],
        });
    }
}
