//! The API that a command calls: a node's socket or a remote cluster, within a namespace.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::client::{ANY_NODE, Address, Client, ClientError, Dial, Stream};
use blixard_api::model::{Name, NodeId};
use futures_util::future::BoxFuture;
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, HOST, HeaderValue};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use rustls_platform_verifier::BuilderVerifierExt as _;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::TcpStream;

const CONNECT_WAIT_MAX: Duration = Duration::from_secs(10);
/// In a rolling restart, a request can be cut off by several nodes in turn.
const RETRIES_MAX: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone, Debug)]
pub(crate) struct Api {
    pub(crate) client: Client,
    pub(crate) namespace: Option<Name>,
    /// The saved context of a remote cluster.
    pub(crate) context: Option<Name>,
    /// Requests replace a definition only if it is as it was at this revision.
    pub(crate) if_revision: Option<u64>,
}

impl From<Client> for Api {
    fn from(client: Client) -> Self {
        Self {
            client,
            namespace: None,
            context: None,
            if_revision: None,
        }
    }
}

impl Api {
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, ClientError> {
        let is_repeatable = method == Method::GET;
        self.request(method, path, body, is_repeatable).await
    }

    /// A repeatable request to a remote cluster is sent again if a node cuts it off.
    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        is_repeatable: bool,
    ) -> Result<T, ClientError> {
        let may_retry = self.context.is_some() && is_repeatable;
        let (path, mut retries) = (self.scoped(path), 0);
        loop {
            let started = tokio::time::Instant::now();
            match Box::pin(self.client.ask(method.clone(), &path, body)).await {
                // A node that stops ends its requests, and the next connection goes to another.
                Err(ClientError::Unreachable { .. })
                    if may_retry
                        && retries < RETRIES_MAX
                        && started.elapsed() < CONNECT_WAIT_MAX => {}
                response => return response,
            }
            retries += 1;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    pub(crate) async fn ask_patiently<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, ClientError> {
        Box::pin(self.client.ask_patiently(method, &self.scoped(path), body)).await
    }

    pub(crate) async fn bytes(&self, path: &str) -> Result<Bytes, ClientError> {
        Box::pin(self.client.bytes(&self.scoped(path))).await
    }

    pub(crate) async fn open(&self, path: &str) -> Result<TokioIo<Upgraded>, ClientError> {
        Box::pin(self.client.open(&self.scoped(path))).await
    }

    /// Adds the credentials to any request, and returns the response whatever its status.
    pub(crate) async fn send(
        &self,
        mut request: Request<Bytes>,
    ) -> Result<io::Result<Response<Incoming>>, ClientError> {
        let failed = |why: &dyn std::fmt::Display| ClientError::Unreachable {
            address: self.client.address.clone(),
            why: why.to_string(),
        };
        *request.uri_mut() = self
            .scoped(request.uri().path_and_query().map_or("/", |it| it.as_str()))
            .parse::<hyper::Uri>()
            .map_err(|it| failed(&it))?;
        let host = match &self.client.address {
            Address::Node { address, .. } => address,
            _ => "localhost",
        };
        for (name, value) in [(HOST, host.to_owned())].into_iter().chain(
            self.client
                .token
                .iter()
                .map(|it| (AUTHORIZATION, format!("Bearer {it}"))),
        ) {
            request.headers_mut().insert(
                name,
                HeaderValue::try_from(value).map_err(|it| failed(&it))?,
            );
        }
        let mut connection = Box::pin(self.client.connect())
            .await
            .map_err(|it| failed(&it))?;
        Ok(connection.send(request).await)
    }

    /// Makes a `blixard` that the process starts call the same API.
    pub(crate) fn pass_to(&self, process: &mut std::process::Command) {
        process.envs(
            self.namespace
                .iter()
                .map(|it| ("BLIXARD_NAMESPACE", it.as_str())),
        );
        match &self.context {
            Some(name) => process
                .env_remove("BLIXARD_SOCKET")
                .env("BLIXARD_CONTEXT", name.as_str()),
            None => process.env("BLIXARD_SOCKET", self.client.address.to_string()),
        };
    }

    fn scoped(&self, path: &str) -> String {
        let has_namespace = path
            .split(['?', '&'])
            .any(|it| it.starts_with("namespace="));
        let namespace = self
            .namespace
            .as_ref()
            .filter(|_| !has_namespace)
            .map(|it| format!("namespace={it}"));
        let revision = self.if_revision.map(|it| format!("if_revision={it}"));
        namespace
            .into_iter()
            .chain(revision)
            .fold(path.to_owned(), |path, parameter| {
                let separator = if path.contains('?') { '&' } else { '?' };
                format!("{path}{separator}{parameter}")
            })
    }
}

/// The address of a remote cluster. With `ca`, only its certificates are trusted; without, those of the system.
pub(crate) fn remote(urls: &[String], ca: Option<&str>) -> Result<Address, String> {
    let builder =
        ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(|it| it.to_string())?;
    let builder = match ca {
        None => builder
            .with_platform_verifier()
            .map_err(|it| format!("{it}; pass a certificate with --ca"))?,
        Some(pem) => {
            let mut roots = RootCertStore::empty();
            match roots
                .add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten())
            {
                (0, _) => return Err(
                    "--ca has no PEM certificate; pass `api.crt` from the node's data directory"
                        .to_owned(),
                ),
                _ => builder.with_root_certificates(roots),
            }
        }
    };
    let servers: Vec<_> = urls
        .iter()
        .map(|url| {
            server(url)
                .ok_or_else(|| format!("`{url}` is not a node's URL; write https://HOST:PORT"))
        })
        .collect::<Result<_, _>>()?;
    let address = servers
        .first()
        .ok_or("the context has no URL; run `blixard login` again")?
        .1
        .clone();
    Ok(Address::Node {
        address,
        node: ANY_NODE,
        dialer: Arc::new(TlsDialer {
            config: builder.with_no_client_auth().into(),
            servers,
        }),
    })
}

fn server(url: &str) -> Option<(ServerName<'static>, String)> {
    let url = reqwest::Url::parse(&if url.contains("://") {
        url.to_owned()
    } else {
        format!("https://{url}")
    })
    .ok()?;
    let host = url.host_str().filter(|_| {
        url.scheme() == "https" && url.username().is_empty() && matches!(url.path(), "/" | "/ui/")
    })?;
    Some((
        host.trim_matches(['[', ']']).to_owned().try_into().ok()?,
        format!("{host}:{}", url.port_or_known_default()?),
    ))
}

/// Connects to the first server that responds.
#[derive(Debug)]
struct TlsDialer {
    config: Arc<ClientConfig>,
    servers: Vec<(ServerName<'static>, String)>,
}

impl Dial for TlsDialer {
    fn dial<'a>(&'a self, _: NodeId, _: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let mut errors = Vec::new();
            for (name, address) in &self.servers {
                let connecting = Box::pin(async {
                    let stream = TcpStream::connect(address).await?;
                    stream.set_nodelay(true)?;
                    tokio_rustls::TlsConnector::from(Arc::clone(&self.config))
                        .connect(name.clone(), stream)
                        .await
                });
                match tokio::time::timeout(CONNECT_WAIT_MAX, connecting)
                    .await
                    .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
                {
                    Ok(stream) => return Ok(Box::new(stream) as Stream),
                    Err(error) if errors.is_empty() => errors.push(error.to_string()),
                    Err(error) => errors.push(format!("{address}: {error}")),
                }
            }
            Err(io::Error::other(errors.join("; ")))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_repeatable_request_is_sent_again_after_several_nodes_cut_it_off() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        for is_idempotent in [true, false] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut api = Api::from(Client {
                address: Address::Tcp(listener.local_addr().unwrap().to_string()),
                token: None,
            });
            api.context = Some("remote".parse().unwrap());
            tokio::spawn(async move {
                for response in ["", "", "HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n7"] {
                    let mut stream = listener.accept().await.unwrap().0;
                    assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            });
            let context = crate::Context {
                node: api,
                json: false,
            };
            let response: Result<u8, _> = if is_idempotent {
                context.ask(Method::POST, "/v1/apply", None).await
            } else {
                context.node.ask(Method::POST, "/v1/tokens", None).await
            };
            assert_eq!(response.ok(), is_idempotent.then_some(7));
        }
    }

    #[tokio::test]
    async fn the_read_before_a_change_of_a_vm_waits_for_an_election() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = Api::from(Client {
            address: Address::Tcp(listener.local_addr().unwrap().to_string()),
            token: None,
        });
        tokio::spawn(async move {
            for status in ["503 Service Unavailable", "404 Not Found"] {
                let mut stream = listener.accept().await.unwrap().0;
                assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                let response = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        let context = crate::Context { node, json: false };
        let found = crate::vm::look(&context, &"db".parse().unwrap()).await;
        assert!(found.unwrap_err().is_absent());
    }

    #[test]
    fn a_token_is_only_sent_over_tls() {
        let address = |url| server(url).map(|it| it.1);
        assert_eq!(address("node-1:7443").unwrap(), "node-1:7443");
        assert_eq!(address("https://[::1]/ui/").unwrap(), "[::1]:443");
        assert_eq!(address("http://node-1:7443"), None);
    }
}
