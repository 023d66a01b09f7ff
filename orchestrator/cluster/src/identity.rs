//! Node identity: a certificate from the cluster CA for a name derived from the node ID.
//!
//! Every node has the CA key, so any node can admit a new node and renew its own certificate well before expiry. A peer
//! without a certificate may only request one. Removed nodes are refused.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::model::NodeId;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use orchestrator_runtime::clock::now_ms;
use orchestrator_state::RotationPhase;

const FILE: &str = "identity.json";
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Certificate lifetime. A certificate is renewed after a third of it.
const VALID_MS: u64 = 90 * DAY_MS;
const FRESH_MS: u64 = 30 * DAY_MS;
/// Tolerated clock skew between nodes.
const SKEW_MS: u64 = DAY_MS;

/// The certificates and keys of a node and of the cluster CA, in PEM.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    pub cluster: String,
    cluster_key: String,
    certificate: String,
    key: String,
    #[serde(default)]
    issued_ms: u64,
    /// The last rotation step applied. Replaying the Raft log must not undo it.
    #[serde(default)]
    rotation: (u64, RotationPhase),
    /// Earlier CA certificates. They only identify the cluster of an old invitation.
    #[serde(default)]
    revoked: String,
}

/// A certificate authority, in PEM.
#[derive(Clone, Serialize, Deserialize)]
pub struct Authority {
    certificate: String,
    key: String,
}

impl Authority {
    pub(super) fn generate() -> Made<Self> {
        let key = KeyPair::generate().map_err(IdentityError::new)?;
        Ok(Self {
            certificate: of_the_cluster()
                .self_signed(&key)
                .map_err(IdentityError::new)?
                .pem(),
            key: key.serialize_pem(),
        })
    }
}

/// TLS configurations with the node's current certificate.
#[derive(Debug)]
pub struct TlsConfigs {
    /// For incoming connections.
    pub server: watch::Sender<Arc<ServerConfig>>,
    /// For outgoing connections.
    pub client: watch::Sender<Arc<ClientConfig>>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Identity(…)")
    }
}

#[derive(Debug, thiserror::Error)]
#[error("node identity: {0}")]
pub struct IdentityError(String);

impl IdentityError {
    fn new(error: impl std::fmt::Display) -> Self {
        Self(error.to_string())
    }
}

type Made<T> = Result<T, IdentityError>;

/// The node's TLS server name.
pub fn host(node: NodeId) -> String {
    format!("{node}.blixard")
}

/// The CA parameters. They are fixed so that all certificates have the same issuer.
fn of_the_cluster() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
        .distinguished_name
        .push(DnType::CommonName, "a Blixard cluster");
    params
}

impl Identity {
    /// Creates a cluster CA and the first node's identity.
    pub fn found(node: NodeId) -> Made<Self> {
        let authority = Authority::generate()?;
        let founder = Self {
            cluster: authority.certificate,
            cluster_key: authority.key,
            rotation: Default::default(),
            revoked: String::new(),
            certificate: String::new(),
            key: String::new(),
            issued_ms: 0,
        };
        founder.issue(node)
    }

    /// Issues an identity for a node of this cluster.
    pub fn issue(&self, node: NodeId) -> Made<Self> {
        let cluster_key = KeyPair::from_pem(&self.cluster_key).map_err(IdentityError::new)?;
        let issuer = Issuer::new(of_the_cluster(), cluster_key);
        let key = KeyPair::generate().map_err(IdentityError::new)?;
        let mut params = CertificateParams::new([host(node)]).map_err(IdentityError::new)?;
        let issued_ms = now_ms();
        let began = rcgen::date_time_ymd(1970, 1, 1);
        params.not_before = began + Duration::from_millis(issued_ms.saturating_sub(SKEW_MS));
        params.not_after = began + Duration::from_millis(issued_ms + VALID_MS);
        let certificate = params.signed_by(&key, &issuer);
        Ok(Self {
            cluster: self.cluster.clone(),
            cluster_key: self.cluster_key.clone(),
            rotation: self.rotation,
            revoked: self.revoked.clone(),
            certificate: certificate.map_err(IdentityError::new)?.pem(),
            key: key.serialize_pem(),
            issued_ms,
        })
    }

    /// Whether renewal is due. Includes a certificate issued while the clock was ahead, which peers see as not yet
    /// valid.
    fn is_old(&self) -> bool {
        let now = now_ms();
        now > self.issued_ms + FRESH_MS || now < self.issued_ms
    }

    /// Renews and saves the certificate if renewal is due.
    pub fn renewed(self, node: NodeId, folder: &Path) -> Made<Self> {
        if !self.is_old() {
            return Ok(self);
        }
        let renewed = self.issue(node)?;
        renewed.write(folder)?;
        Ok(renewed)
    }

    pub fn show(&self) -> Made<TlsConfigs> {
        Ok(TlsConfigs {
            server: watch::Sender::new(self.server()?),
            client: watch::Sender::new(self.client()?),
        })
    }

    pub(super) fn install(&self, configs: &TlsConfigs) -> Made<()> {
        configs.server.send_replace(self.server()?);
        configs.client.send_replace(self.client()?);
        Ok(())
    }

    /// The identity that must replace this one because of a rotation step or its age, if any.
    pub(super) fn successor(
        &self,
        node: NodeId,
        authority: Option<&Authority>,
        number: u64,
        phase: RotationPhase,
    ) -> Made<Option<Self>> {
        let rotation = (number, phase.min(RotationPhase::Revoke));
        let Some(authority) = authority.filter(|_| rotation > self.rotation) else {
            return self.is_old().then(|| self.issue(node)).transpose();
        };
        let mut next = Self {
            rotation,
            ..self.clone()
        };
        if !next.cluster.contains(&authority.certificate) {
            next.cluster += &authority.certificate;
        }
        if phase >= RotationPhase::Reissue {
            next.cluster_key.clone_from(&authority.key);
        }
        if phase >= RotationPhase::Revoke {
            next.revoked += &std::mem::replace(&mut next.cluster, authority.certificate.clone());
        }
        next.issue(node).map(Some)
    }

    /// Whether these CA certificates are, or were, this cluster's.
    pub fn belongs_to(&self, cluster: &str) -> bool {
        self.cluster.contains(cluster)
            || self.revoked.contains(cluster)
            || cluster.contains(&self.cluster)
    }

    /// Reads the identity saved in a directory, if any.
    pub fn read(folder: &Path) -> Made<Option<Self>> {
        match std::fs::read(folder.join(FILE)) {
            Ok(bytes) => Ok(Some(
                serde_json::from_slice(&bytes).map_err(IdentityError::new)?,
            )),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(IdentityError::new(error)),
        }
    }

    /// Saves the identity atomically, with mode 0600.
    pub fn write(&self, folder: &Path) -> Made<()> {
        let part = folder.join("identity.part");
        let written = || {
            let mut file = std::fs::File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&part)?;
            file.write_all(&serde_json::to_vec(self)?)?;
            file.sync_all()?;
            std::fs::rename(&part, folder.join(FILE))?;
            // Make the rename durable: the invitation is spent and admits no other node.
            std::fs::File::open(folder)?.sync_all()
        };
        written().map_err(IdentityError::new)
    }

    /// Accepts clients without a certificate too, so that they can request an identity.
    fn server(&self) -> Made<Arc<ServerConfig>> {
        let roots = Arc::new(roots(&self.cluster)?);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider());
        let verifier = verifier.allow_unauthenticated().build();
        let (chain, key) = self.own()?;
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(IdentityError::new)?
            .with_client_cert_verifier(verifier.map_err(IdentityError::new)?)
            .with_single_cert(chain, key);
        Ok(Arc::new(config.map_err(IdentityError::new)?))
    }

    fn client(&self) -> Made<Arc<ClientConfig>> {
        let (chain, key) = self.own()?;
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(IdentityError::new)?
            .with_root_certificates(roots(&self.cluster)?)
            .with_client_auth_cert(chain, key);
        Ok(Arc::new(config.map_err(IdentityError::new)?))
    }

    fn own(&self) -> Made<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
        let certificate = CertificateDer::from_pem_slice(self.certificate.as_bytes());
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes());
        Ok((
            vec![certificate.map_err(IdentityError::new)?],
            key.map_err(IdentityError::new)?,
        ))
    }
}

/// Whether the certificate was issued for `node`.
pub(crate) fn is_of(certificate: &CertificateDer<'_>, node: NodeId) -> bool {
    let parsed = ParsedCertificate::try_from(certificate);
    let name = ServerName::try_from(host(node));
    parsed.is_ok_and(|it| name.is_ok_and(|name| verify_server_name(&it, &name).is_ok()))
}

/// Client configuration for a joining node, which has only the CA certificate.
pub fn stranger(cluster: &str) -> Made<Arc<ClientConfig>> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(IdentityError::new)?
        .with_root_certificates(roots(cluster)?);
    Ok(Arc::new(config.with_no_client_auth()))
}

/// Selected explicitly: rustls has no default if another crate in the build enables a second provider.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn roots(cluster: &str) -> Made<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(cluster.as_bytes()) {
        roots
            .add(certificate.map_err(IdentityError::new)?)
            .map_err(IdentityError::new)?;
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_kept_and_issues_others() {
        let folder = tempfile::tempdir().expect("a folder");
        let none = Identity::read(folder.path()).expect("no file is no error");
        assert!(none.is_none());
        let first = Identity::found(NodeId(1)).expect("made");
        first.write(folder.path()).expect("written");
        let first = Identity::read(folder.path()).expect("read");
        let second = first.expect("there").issue(NodeId(2)).expect("issued");
        second.server().expect("usable");
        second.client().expect("usable");
        let third = second.issue(NodeId(3)).expect("anybody may");
        assert_eq!(third.cluster, second.cluster);
        assert!(!format!("{third:?}").contains("KEY"));
    }

    #[test]
    fn a_certificate_is_renewed_long_before_it_is_over_and_names_its_node() {
        let folder = tempfile::tempdir().expect("a folder");
        let (me, other) = (NodeId(1), NodeId(2));
        let fresh = Identity::found(me).expect("made");
        let same = fresh.clone().renewed(me, folder.path()).expect("fresh");
        assert_eq!(same.certificate, fresh.certificate);
        let renewed = |issued_ms| {
            let issued = Identity {
                issued_ms,
                ..fresh.clone()
            };
            issued.renewed(me, folder.path()).expect("renewed")
        };
        // Issued while the clock was ahead, so peers would reject it as not yet valid.
        let early = renewed(now_ms() + FRESH_MS);
        assert_ne!(early.certificate, fresh.certificate);
        let renewed = renewed(now_ms() - FRESH_MS - 1000);
        assert_ne!(renewed.certificate, fresh.certificate);
        let kept = Identity::read(folder.path()).expect("read").expect("there");
        assert_eq!(kept.certificate, renewed.certificate);
        let (chain, _) = kept.own().expect("whole");
        assert!(is_of(&chain[0], me) && !is_of(&chain[0], other));
    }
}
