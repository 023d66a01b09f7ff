//! Finds the API of the local server, and secures connections to any server.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::Remote;
use crate::config::FullConfig;
use crate::program::{Failure, tls};

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

impl Remote {
    /// The server that runs with this configuration on this host.
    pub(super) fn local(config: &FullConfig) -> Self {
        let mut address = config.api.address;
        if address.ip().is_unspecified() {
            address.set_ip(match address {
                SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
            });
        }
        Self {
            api: format!(
                "{}://{address}",
                if config.api_tls.is_some() {
                    "https"
                } else {
                    "http"
                }
            ),
            token: config
                .api
                .token
                .as_ref()
                .and_then(|it| it.tokens().next())
                .map(|it| it.reveal().to_owned()),
            ca_file: None,
            certificate_file: config
                .api_tls
                .as_ref()
                .map(|it| it.certificate_file.clone()),
        }
    }

    pub(super) fn tls_config(&self) -> Result<Arc<ClientConfig>, Failure> {
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let builder = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .expect("the provider supports them");
        let builder = match (&self.certificate_file, &self.ca_file) {
            (Some(file), _) => {
                let pinned = Pinned(
                    tls::certificates(file)?.swap_remove(0),
                    builder.crypto_provider().signature_verification_algorithms,
                );
                builder
                    .dangerous()
                    .with_custom_certificate_verifier(Arc::new(pinned))
            }
            (None, Some(file)) => builder.with_root_certificates(tls::roots(file)?),
            (None, None) => builder
                .with_platform_verifier()
                .map_err(|error| Failure::unusable(format!("{error}; pass --ca-file")))?,
        };
        Ok(Arc::new(builder.with_no_client_auth()))
    }
}

pub(super) async fn connect(
    authority: &str,
    tls: Option<Arc<ClientConfig>>,
) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(authority).await?;
    let Some(tls) = tls else {
        return Ok(Box::new(stream));
    };
    let host = authority
        .rsplit_once(':')
        .map_or(authority, |it| it.0)
        .trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let secured = Box::pin(tokio_rustls::TlsConnector::from(tls).connect(name, stream)).await;
    Ok(Box::new(secured.map_err(|error| {
        io::Error::other(format!("{error} (for a private CA, pass --ca-file)"))
    })?))
}

/// Accepts exactly one certificate, which need not name the loopback address.
#[derive(Debug)]
struct Pinned(CertificateDer<'static>, WebPkiSupportedAlgorithms);

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        (*certificate == self.0)
            .then(ServerCertVerified::assertion)
            .ok_or_else(|| {
                Error::General("the server does not use the configured certificate".to_owned())
            })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.1)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.1)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.1.supported_schemes()
    }
}
