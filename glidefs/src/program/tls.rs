//! Loads certificates, and accepts TLS connections for NBD and the API.
#![expect(
    clippy::disallowed_methods,
    reason = "edge: handshakes and reloads run in real time"
)]

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use world::sync::watch;

use super::Failure;
use crate::config::TlsSettings;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
const LINGER_MAX: Duration = Duration::from_secs(2);
const PEM_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Debug)]
pub(crate) struct Acceptor {
    pub(crate) settings: Arc<TlsSettings>,
    current: watch::Sender<Arc<ServerConfig>>,
}

impl Acceptor {
    pub(crate) fn new(settings: &TlsSettings) -> Result<Self, Failure> {
        Ok(Self {
            settings: Arc::new(settings.clone()),
            current: watch::Sender::new(server_config(settings)?),
        })
    }

    /// Like [`Self::new`], and picks up renewed files from then on.
    pub(crate) fn reloading(settings: &TlsSettings) -> Result<Self, Failure> {
        Self::new(settings).inspect(|it| drop(tokio::spawn(it.clone().reload())))
    }

    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Box<TlsStream<TcpStream>>> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.current.borrow()));
        let handshake = Box::pin(acceptor.accept(stream).into_fallible());
        let (error, mut stream) = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await? {
            Ok(client) => return Ok(Box::new(client)),
            Err(failed) => failed,
        };
        // Closing now would reset a client that is still writing, before it reads the alert.
        stream.shutdown().await.ok();
        let mut sink = tokio::io::sink();
        drop(tokio::time::timeout(LINGER_MAX, tokio::io::copy(&mut stream, &mut sink)).await);
        Err(error)
    }

    async fn reload(self) {
        let mut was_valid = true;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let settings = Arc::clone(&self.settings);
            let Ok(loaded) = tokio::task::spawn_blocking(move || server_config(&settings)).await
            else {
                return;
            };
            match (std::mem::replace(&mut was_valid, loaded.is_ok()), loaded) {
                (_, Ok(config)) => drop(self.current.send_replace(config)),
                (true, Err(error)) => {
                    tracing::warn!(%error, "cannot reload the TLS files; using the last valid ones");
                }
                (false, Err(_)) => {}
            }
        }
    }
}

fn server_config(settings: &TlsSettings) -> Result<Arc<ServerConfig>, Failure> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = match &settings.client_ca_file {
        Some(file) => {
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots(file)?), provider.clone())
                .build()
                .map_err(|error| invalid(file, &error))?
        }
        None => WebPkiClientVerifier::no_client_auth(),
    };
    let key: PrivateKeyDer<'_> =
        read_pem(&settings.key_file, "unencrypted private key")?.swap_remove(0);
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the provider supports them")
        .with_client_cert_verifier(verifier)
        .with_single_cert(certificates(&settings.certificate_file)?, key);
    let mut config = config.map_err(|error| {
        invalid(
            &settings.certificate_file,
            &format!(
                "{error}; use an X.509 v3 certificate that matches {}",
                settings.key_file.display()
            ),
        )
    })?;
    // A reload forgets all sessions.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

pub(crate) fn roots(file: &Path) -> Result<RootCertStore, Failure> {
    let mut roots = RootCertStore::empty();
    certificates(file)?
        .into_iter()
        .try_for_each(|it| roots.add(it))
        .map_err(|error| invalid(file, &error))?;
    Ok(roots)
}

pub(crate) fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    read_pem(file, "certificate")
}

/// A warning if every certificate of a CA file, or the first of a chain, expires within two weeks.
pub(crate) fn expiry_warning(file: &Path, is_ca: bool) -> Option<String> {
    const WARNING_DAYS: i64 = 14;
    let all = certificates(file).ok()?;
    let parsed = all
        .iter()
        .take(if is_ca { usize::MAX } else { 1 })
        .filter_map(|it| x509_parser::parse_x509_certificate(it).ok());
    let validity = parsed
        .map(|(_, it)| it.validity().clone())
        .max_by_key(|it| it.not_after.timestamp())?;
    let days =
        (validity.not_after.timestamp() - x509_parser::time::ASN1Time::now().timestamp()) / 86_400;
    (days < WARNING_DAYS).then(|| {
        format!(
            "{} is valid only until {}; replace it",
            file.display(),
            validity.not_after
        )
    })
}

/// Never returns an empty list. The parser's errors can quote a key, so they are not shown.
fn read_pem<T: PemObject>(file: &Path, what: &str) -> Result<Vec<T>, Failure> {
    let text = std::fs::OpenOptions::new()
        .read(true)
        .open(file)
        .and_then(|it| io::read_to_string(io::Read::take(it, PEM_BYTES_MAX)));
    let text = zeroize::Zeroizing::new(
        text.map_err(|error| invalid(file, &format!("{error}; it must be a readable PEM file")))?,
    );
    let items: Result<Vec<T>, _> =
        T::pem_slice_iter(text.trim_start_matches('\u{feff}').as_bytes()).collect();
    items
        .ok()
        .filter(|it| !it.is_empty())
        .ok_or_else(|| invalid(file, &format!("no {what} in PEM format")))
}

fn invalid(file: &Path, why: &dyn std::fmt::Display) -> Failure {
    Failure::unusable(format!("TLS file {}: {why}", file.display()))
}
