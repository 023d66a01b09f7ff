//! The error of a control request, and the way that its reason takes to the API.

use glidefs_client::types::Reason;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use world::sync::oneshot;

use super::{ExportDocument, Reply, Request};

/// A refused or failed request. `kind` determines the HTTP status.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, thiserror::Error, ToSchema)]
#[error("{message}")]
pub struct ControlError {
    pub kind: ControlErrorKind,
    /// What is wrong and what to do.
    pub message: String,
    /// The status of the export that caused the refusal.
    pub export: Option<Box<ExportDocument>>,
    /// The status of all members, if the export is in a group.
    #[serde(default)]
    pub members: Vec<ExportDocument>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ControlErrorKind {
    /// 404
    NotFound,
    /// 400
    Invalid,
    /// 409
    Conflict,
    /// 503
    Unavailable,
    /// 500
    Failed,
}

impl ControlError {
    pub fn new(kind: ControlErrorKind, message: impl Into<String>) -> Self {
        RequestError::new(kind, message).into()
    }
}

/// A [`ControlError`] with its reason, for which that released type has no field.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct RequestError {
    pub(crate) kind: ControlErrorKind,
    /// `None` if the kind says all that a client can act on.
    pub(crate) cause: Option<Reason>,
    pub(crate) message: String,
    pub(crate) export: Option<Box<ExportDocument>>,
    pub(crate) members: Vec<ExportDocument>,
}

impl RequestError {
    pub(crate) fn new(kind: ControlErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            cause: None,
            message: message.into(),
            export: None,
            members: Vec::new(),
        }
    }

    pub(crate) fn shutting_down() -> Self {
        Self::new(ControlErrorKind::Unavailable, "the server is shutting down")
            .because(Reason::ShuttingDown)
    }

    pub(crate) fn because(self, reason: impl Into<Option<Reason>>) -> Self {
        Self {
            cause: reason.into().or(self.cause),
            ..self
        }
    }

    pub(crate) fn with_export(self, export: ExportDocument) -> Self {
        Self {
            export: Some(Box::new(export)),
            ..self
        }
    }

    /// Rewrites the message, and keeps the reason.
    pub(crate) fn reworded(self, text: impl FnOnce(&str) -> String) -> Self {
        Self {
            message: text(&self.message),
            ..self
        }
    }

    pub(crate) fn reason(&self) -> Reason {
        self.cause.unwrap_or(match self.kind {
            ControlErrorKind::NotFound => Reason::NotFound,
            ControlErrorKind::Invalid => Reason::Invalid,
            ControlErrorKind::Conflict => Reason::Conflict,
            ControlErrorKind::Unavailable => Reason::Unavailable,
            ControlErrorKind::Failed => Reason::Failed,
        })
    }
}

impl From<ControlError> for RequestError {
    fn from(error: ControlError) -> Self {
        Self {
            export: error.export,
            members: error.members,
            ..Self::new(error.kind, error.message)
        }
    }
}

impl From<RequestError> for ControlError {
    fn from(error: RequestError) -> Self {
        Self {
            kind: error.kind,
            message: error.message,
            export: error.export,
            members: error.members,
        }
    }
}

/// A request in a shard's queue.
#[derive(Debug)]
pub(crate) struct Envelope {
    pub(crate) request: Request,
    pub(crate) responder: Responder,
}

impl From<Request> for Envelope {
    fn from(request: Request) -> Self {
        Self {
            request,
            responder: Responder::default(),
        }
    }
}

/// The details of an error that a [`Reply`] cannot carry.
#[derive(Debug, Default)]
pub(super) struct Details {
    pub(super) reason: Option<Reason>,
    /// The export turned out to be on another shard, where a new request would go.
    pub(super) is_misrouted: bool,
}

/// How a request reached its shard.
pub(crate) trait Routing: std::fmt::Debug + Send + Sync {
    /// Whether the export has since been confirmed to be on another shard.
    fn is_outdated(&self) -> bool;
}

/// Replies to a request. The details of an error take a second channel.
#[derive(Debug, Default)]
pub(crate) struct Responder {
    details: Option<oneshot::Sender<Details>>,
    route: Option<Box<dyn Routing>>,
}

impl Responder {
    pub(super) fn new() -> (Self, oneshot::Receiver<Details>) {
        let (sender, receiver) = oneshot::channel();
        let (details, route) = (Some(sender), None);
        (Self { details, route }, receiver)
    }

    pub(crate) fn via(self, route: impl Routing + 'static) -> Self {
        Self {
            route: Some(Box::new(route)),
            ..self
        }
    }

    /// Sends the details first, so that the requester has them when the error arrives. The requester may have left.
    pub(crate) fn send<T>(self, reply: Reply<T>, answer: Result<T, RequestError>) {
        if let (Some(sender), Err(error)) = (self.details, &answer) {
            let details = Details {
                reason: error.cause,
                is_misrouted: self.route.is_some_and(|it| it.is_outdated()),
            };
            sender.send(details).ok();
        }
        drop(reply.send(answer.map_err(ControlError::from)));
    }
}
