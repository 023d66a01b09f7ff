//! One operation of the API: its route, handler, access rules and types. The router, the gateway and the OpenAPI document
//! are all built from this, so none of them can miss an operation.

use axum::extract::{FromRequestParts, Query};
use axum::handler::Handler;
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::{MethodRouter, on};
use axum::{Extension, RequestPartsExt as _};
use blixard_api::access::AccessRole;
use blixard_api::model::Name;
use blixard_api::requests::Options;
use blixard_api::resources::Done;
use utoipa::ToSchema;

use super::gateway::Key;
use super::openapi::{Schema, list, of};
use orchestrator_service::{Caller, ListOptions, Node};
use orchestrator_state::Kind;

pub(super) struct Operation {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) summary: String,
    pub(super) access: Access,
    pub(super) query: Option<Schema>,
    pub(super) request: Option<Schema>,
    pub(super) response: Output,
    pub(super) handler: MethodRouter<Node>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Access {
    pub(super) role: AccessRole,
    pub(super) scope: Scope,
    pub(super) is_audited: bool,
}

/// What an operation touches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The request's namespace, which the handler enforces.
    Namespace,
    /// The resource that the first path parameter names. The handler gets its key.
    Object(Kind),
    /// The whole cluster: refused to a token of one namespace.
    Cluster,
    /// Like `Cluster`, and available without a quorum.
    Diagnostics,
}

#[derive(Clone, Copy)]
pub(super) enum Output {
    Json(Schema),
    Bytes,
    Upgrade,
}

/// `route` is the method and the path. By default an operation returns [`Done`], and is audited unless a viewer may use it.
pub(super) fn op<T: 'static>(
    route: &str,
    role: AccessRole,
    scope: Scope,
    summary: &str,
    handler: impl Handler<T, Node>,
) -> Operation {
    let (method, path) = route.split_once(' ').expect("a method and a path");
    let method: Method = method.parse().expect("a method");
    Operation {
        handler: on(
            method.clone().try_into().expect("a standard method"),
            handler,
        ),
        method,
        path: path.to_owned(),
        summary: summary.to_owned(),
        access: Access {
            role,
            scope,
            is_audited: role != AccessRole::Viewer,
        },
        query: None,
        request: None,
        response: Output::Json(of::<Done>),
    }
}

impl Operation {
    pub(super) fn query<T: ToSchema>(self) -> Self {
        Self {
            query: Some(of::<T>),
            ..self
        }
    }

    pub(super) fn takes(self, schema: Schema) -> Self {
        Self {
            request: Some(schema),
            ..self
        }
    }

    pub(super) fn returns(self, schema: Schema) -> Self {
        self.sends(Output::Json(schema))
    }

    pub(super) fn lists<T: ToSchema>(self) -> Self {
        self.returns(list::<T>).query::<ListOptions>().unaudited()
    }

    pub(super) fn sends(self, response: Output) -> Self {
        Self { response, ..self }
    }

    pub(super) fn unaudited(mut self) -> Self {
        self.access.is_audited = false;
        self
    }

    pub(super) fn body_limit(self, bytes: usize) -> Self {
        Self {
            handler: self
                .handler
                .layer(axum::extract::DefaultBodyLimit::max(bytes)),
            ..self
        }
    }
}

/// What every request about one resource has.
pub(crate) struct Call {
    pub(crate) node: Node,
    pub(crate) caller: Caller,
    pub(crate) key: Name,
    pub(crate) options: Options,
}

impl FromRequestParts<Node> for Call {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, node: &Node) -> Result<Self, Response> {
        let (Extension(caller), Extension(Key(key)), Query(options)) = parts.extract().await?;
        let node = node.clone();
        Ok(Self {
            node,
            caller,
            key,
            options,
        })
    }
}
