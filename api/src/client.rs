//! JSON-over-HTTP client for the local GlideFS API and for the Blixard API of any node.

use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::error::{ErrorCode, Reason};
use crate::model::NodeId;

/// Timeout for a response from another node. Long polls respond within 20 s.
const NODE_WAIT_MAX: Duration = Duration::from_secs(30);
/// The `Upgrade` protocol name for a raw bidirectional byte stream.
pub const BYTES: &str = "blixard-bytes";
/// In [`Address::Node`], marks the public API of whichever node the dialer reaches. Its requests have no time limit.
pub const ANY_NODE: NodeId = NodeId(0);

/// Where an API listens.
#[derive(Clone, Debug)]
pub enum Address {
    Unix(PathBuf),
    /// `host:port`
    Tcp(String),
    /// A cluster node, whose identity is verified on connect.
    Node {
        address: String,
        node: NodeId,
        dialer: Arc<dyn Dial>,
    },
}

/// How other nodes are reached.
pub trait Dial: std::fmt::Debug + Send + Sync {
    /// Connects to `address` and verifies that the peer is `node`.
    fn dial<'a>(&'a self, node: NodeId, address: &'a str) -> BoxFuture<'a, io::Result<Stream>>;
}

/// A bidirectional byte stream.
pub type Stream = Box<dyn ReadWrite>;

/// Combines `AsyncRead` and `AsyncWrite` for use in a trait object.
pub trait ReadWrite: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> ReadWrite for T {}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "{}", path.display()),
            Self::Tcp(address)
            | Self::Node {
                address,
                node: ANY_NODE,
                ..
            } => f.write_str(address),
            Self::Node { address, node, .. } => write!(f, "node {node} at {address}"),
        }
    }
}

/// An API client that opens one connection per request.
#[derive(Clone, Debug)]
pub struct Client {
    pub address: Address,
    pub token: Option<String>,
}

/// A transport failure or an error response.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("{address}: {why}")]
    Unreachable { address: Address, why: String },
    /// An error response, with the server's message.
    #[error("{message}")]
    Refused { status: StatusCode, message: String },
}

impl ClientError {
    /// The request conflicts with the current state; retrying alone will not help.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == StatusCode::CONFLICT)
    }

    /// The outcome is unknown: the cluster has no leader, or lost it during the request.
    pub fn is_unclear(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == StatusCode::SERVICE_UNAVAILABLE)
    }

    /// The caller is no longer authorized.
    pub fn is_forbidden(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == StatusCode::FORBIDDEN)
    }

    /// The resource does not exist.
    pub fn is_absent(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == StatusCode::NOT_FOUND)
    }
}

/// A [`ClientError`] with its code and reason. Decide by those, and only display the message.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
#[non_exhaustive]
pub struct RequestError {
    pub error: ClientError,
    pub code: ErrorCode,
    pub reason: Reason,
    /// The body of the error response, if there was one.
    pub body: Bytes,
}

impl RequestError {
    /// Releases up to 0.4.0 send only a code, and the first ones only a status.
    fn parse(server: &Address, status: StatusCode, body: Bytes) -> Self {
        let json: Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = json["error"]["message"]
            .as_str()
            .or(json["message"].as_str())
            .map_or_else(|| format!("{server}: {status}"), str::to_owned);
        let code = ErrorCode::deserialize(&json["error"]["code"]).unwrap_or(status.into());
        let reason = match Reason::deserialize(&json["error"]["reason"]) {
            Ok(Reason::Internal) | Err(_) => code.into(),
            Ok(reason) => reason,
        };
        Self {
            error: ClientError::Refused { status, message },
            code,
            reason,
            body,
        }
    }
}

impl From<ClientError> for RequestError {
    fn from(error: ClientError) -> Self {
        let code = match &error {
            ClientError::Refused { status, .. } => (*status).into(),
            ClientError::Unreachable { .. } => ErrorCode::Unavailable,
        };
        Self {
            error,
            code,
            reason: code.into(),
            body: Bytes::new(),
        }
    }
}

impl Client {
    /// Sends a request and parses the JSON response.
    pub async fn ask<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, ClientError> {
        let response = self.ask_with_reason(method, path, body).await;
        response.map_err(|it| it.error)
    }

    /// Like [`Self::ask`], and an error has its code and reason.
    pub async fn ask_with_reason<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, RequestError> {
        let bytes = self.exchange(method, path, body).await?;
        Ok(serde_json::from_slice(&bytes).map_err(|error| self.unreachable(&error))?)
    }

    /// Like [`Self::ask`], without a time limit for the response.
    pub async fn ask_patiently<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, ClientError> {
        let response = self.ask_patiently_with_reason(method, path, body).await;
        response.map_err(|it| it.error)
    }

    /// Like [`Self::ask_patiently`], and also returns the code of an error.
    pub async fn ask_with_code<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, (ClientError, ErrorCode)> {
        let response = self.ask_patiently_with_reason(method, path, body).await;
        response.map_err(|it| (it.error, it.code))
    }

    /// Like [`Self::ask_patiently`], and an error has its code and reason.
    pub async fn ask_patiently_with_reason<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, RequestError> {
        let lost = |error: &dyn std::fmt::Display| self.unreachable(error);
        let request = self.request(method, path, body)?;
        let response = self.send(request).await.map_err(|error| lost(&error))?;
        if !response.status().is_success() {
            return Err(self.refused(response).await);
        }
        let body = response.into_body().collect().await;
        let body = body.map_err(|error| lost(&error))?.to_bytes();
        Ok(serde_json::from_slice(&body).map_err(|error| lost(&error))?)
    }

    /// Sends a GET request and returns the raw body.
    pub async fn bytes(&self, path: &str) -> Result<Bytes, ClientError> {
        let response = self.exchange(Method::GET, path, None).await;
        response.map_err(|it| it.error)
    }

    /// Upgrades a connection to a byte stream for a VM's console or memory.
    pub async fn open(&self, path: &str) -> Result<TokioIo<Upgraded>, ClientError> {
        self.open_with_reason(path).await.map_err(|it| it.error)
    }

    /// Like [`Self::open`], and an error has its code and reason.
    pub async fn open_with_reason(&self, path: &str) -> Result<TokioIo<Upgraded>, RequestError> {
        let request = self.request(Method::GET, path, None)?;
        let (mut parts, body) = request.into_parts();
        parts
            .headers
            .insert(CONNECTION, "upgrade".parse().expect("plain"));
        parts.headers.insert(UPGRADE, BYTES.parse().expect("plain"));
        let answer = self.send(Request::from_parts(parts, body));
        let answer = self.in_time(answer).await?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(self.refused(answer).await);
        }
        let upgraded = hyper::upgrade::on(answer).await;
        Ok(TokioIo::new(
            upgraded.map_err(|error| self.unreachable(&error))?,
        ))
    }

    /// Sends a request and returns the raw body.
    pub async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Bytes, RequestError> {
        let answer = self.send(self.request(method, path, body)?);
        let answer = self.in_time(answer).await?;
        if !answer.status().is_success() {
            return Err(self.refused(answer).await);
        }
        let body = async { answer.into_body().collect().await.map_err(io::Error::other) };
        Ok(self.in_time(body).await?.to_bytes())
    }

    /// Applies a timeout to other nodes, which may lose power mid-response without closing the connection.
    async fn in_time<T>(
        &self,
        work: impl Future<Output = io::Result<T>>,
    ) -> Result<T, ClientError> {
        let done = match &self.address {
            Address::Node { node, .. } if *node != ANY_NODE => {
                match tokio::time::timeout(NODE_WAIT_MAX, work).await {
                    Ok(done) => done,
                    Err(late) => Err(io::Error::other(late)),
                }
            }
            // Requests to the local GlideFS, such as a drain, may take a long time.
            _ => work.await,
        };
        done.map_err(|error| self.unreachable(&error))
    }

    fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Request<Full<Bytes>>, ClientError> {
        let host = match &self.address {
            Address::Unix(_) => "localhost",
            Address::Tcp(address) | Address::Node { address, .. } => address,
        };
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, host);
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let body = body.map_or_else(String::new, Value::to_string);
        let request = request.header(CONTENT_TYPE, "application/json");
        request
            .body(Full::from(body))
            .map_err(|error| ClientError::Refused {
                status: StatusCode::BAD_REQUEST,
                message: format!("{path}: {error}"),
            })
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> io::Result<Response<Incoming>> {
        let mut line = self.connect().await?;
        let answer = line.sender.send_request(request).await;
        answer.map_err(io::Error::other)
    }

    /// Opens a persistent connection.
    pub async fn connect(&self) -> io::Result<Connection> {
        match &self.address {
            Address::Unix(path) => Connection::over(crate::paths::connect(path).await?).await,
            Address::Tcp(address) => Connection::over(TcpStream::connect(address).await?).await,
            Address::Node {
                address,
                node,
                dialer,
            } => Connection::over(dialer.dial(*node, address).await?).await,
        }
    }

    async fn refused(&self, answer: Response<Incoming>) -> RequestError {
        let status = answer.status();
        let body = answer.into_body().collect().await;
        let body = body.map(|it| it.to_bytes()).unwrap_or_default();
        RequestError::parse(&self.address, status, body)
    }

    fn unreachable(&self, why: &dyn std::fmt::Display) -> ClientError {
        ClientError::Unreachable {
            address: self.address.clone(),
            why: why.to_string(),
        }
    }
}

/// A persistent HTTP connection.
#[derive(Debug)]
pub struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
}

impl Connection {
    pub async fn over<S>(stream: S) -> io::Result<Self>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let shaken = http1::handshake(TokioIo::new(stream)).await;
        let (sender, connection) = shaken.map_err(io::Error::other)?;
        // The task exits after the last request or an upgrade.
        tokio::spawn(connection.with_upgrades());
        Ok(Self { sender })
    }

    /// Whether the connection is open and has finished its last response.
    pub fn is_ready(&self) -> bool {
        self.sender.is_ready()
    }

    /// Sends any request, and returns the response whatever its status.
    pub async fn send(&mut self, request: Request<Bytes>) -> io::Result<Response<Incoming>> {
        self.sender
            .send_request(request.map(Full::new))
            .await
            .map_err(io::Error::other)
    }

    /// Sends a POST request and returns the response body.
    pub async fn post(&mut self, path: &str, body: Bytes) -> io::Result<Bytes> {
        let request = Request::builder().method(Method::POST).uri(path);
        let request = request.header(HOST, "node").body(Full::new(body));
        let request = request.expect("names are plain");
        self.sender.ready().await.map_err(io::Error::other)?;
        let answer = self.sender.send_request(request).await;
        let answer = answer.map_err(io::Error::other)?;
        if !answer.status().is_success() {
            return Err(io::Error::other(format!("{path}: {}", answer.status())));
        }
        let body = answer.into_body().collect().await;
        Ok(body.map_err(io::Error::other)?.to_bytes())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_error_has_a_reason_whichever_release_sends_it() {
        let parse = |error: Value| {
            let (server, body) = (Address::Tcp("node".into()), json!({"error": error}));
            let error = RequestError::parse(&server, StatusCode::CONFLICT, body.to_string().into());
            (error.code, error.reason)
        };
        let specific = json!({"code": "conflict", "reason": "vm_running"});
        assert_eq!(parse(specific), (ErrorCode::Conflict, Reason::VmRunning));
        for reason in [Value::Null, json!("later"), json!(7)] {
            let error = json!({"code": "in_use", "reason": reason});
            assert_eq!(parse(error), (ErrorCode::InUse, Reason::InUse));
        }
        assert_eq!(parse(Value::Null), (ErrorCode::Conflict, Reason::Conflict));
    }
}
