//! Chooses a route's certificate by the server name that the client sends.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::sync::Arc;

use blixard_api::model::Name;
use blixard_api::network::Tls;
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use orchestrator_cluster::identity::provider;
use orchestrator_cluster::raft::Cluster;
use orchestrator_service::certified_key;

#[derive(Debug)]
struct Certificates {
    cluster: Cluster,
    port: NonZeroU16,
    /// By ingress. Parsing an RSA key costs more than a handshake.
    parsed: watch::Sender<BTreeMap<Name, (Tls, Arc<CertifiedKey>)>>,
}

pub(super) fn acceptor(cluster: Cluster, port: NonZeroU16) -> TlsAcceptor {
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions");
    let mut config = builder
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Certificates {
            cluster,
            port,
            parsed: watch::Sender::default(),
        }));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    Arc::new(config).into()
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.cluster.known().look(|state| {
            let routes = state.ingresses.values().filter(|it| it.port() == self.port);
            let route =
                routes.max_by_key(|it| it.host_rank(hello.server_name().unwrap_or_default()))?;
            let tls = route.tls.as_ref()?;
            if let Some((_, key)) = self
                .parsed
                .borrow()
                .get(&route.name)
                .filter(|(source, _)| source == tls)
            {
                return Some(Arc::clone(key));
            }
            let plain = Tls {
                key: self.cluster.keyring.borrow().open(&tls.key)?,
                ..tls.clone()
            };
            let key = Arc::new(certified_key(&plain).ok()?);
            self.parsed.send_modify(|parsed| {
                parsed.retain(|name, _| state.ingresses.contains_key(name));
                parsed.insert(route.name.clone(), (tls.clone(), Arc::clone(&key)));
            });
            Some(key)
        })
    }
}
