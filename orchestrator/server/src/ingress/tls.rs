//! Chooses a route's certificate by the server name that the client sends.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::sync::Arc;

use blixard_api::model::Name;
use blixard_api::network::{IngressSpec, Tls};
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use orchestrator_cluster::identity::provider;
use orchestrator_cluster::raft::Cluster;
use orchestrator_service::certified_key;
use orchestrator_service::controllers::certificates::{Certificate, Verdict, now_s};
use orchestrator_state::State;

use super::acme;

/// A certificate that cannot be parsed can still be served.
type Parsed = (Arc<CertifiedKey>, Option<Arc<Certificate>>);

#[derive(Debug)]
struct Certificates {
    cluster: Cluster,
    port: NonZeroU16,
    /// By ingress. Parsing an RSA key costs more than a handshake.
    parsed: watch::Sender<BTreeMap<Name, (Tls, Parsed)>>,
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
    config.alpn_protocols = vec![
        b"h2".to_vec(),
        b"http/1.1".to_vec(),
        b"http/1.0".to_vec(),
        acme::ALPN.to_vec(),
    ];
    Arc::new(config).into()
}

impl ResolvesServerCert for Certificates {
    /// Only the routes for the host compete, so no other tenant can supply its certificate. A valid certificate wins,
    /// then the closer route, then the later expiry. A host without a route gets any, and then a 404.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().unwrap_or_default();
        self.cluster.known().look(|state| {
            let routes = || state.ingresses.values().filter(|it| it.port() == self.port);
            let mut own = routes()
                .filter_map(|it| Some((it.host_rank(host)?, it)))
                .peekable();
            if hello
                .alpn()
                .is_some_and(|mut it| it.all(|it| it == acme::ALPN))
            {
                let authorization =
                    own.find_map(|it| state.certificate_order(it.1)?.authorization.as_ref())?;
                return acme::challenge_certificate(host, authorization);
            }
            if own.peek().is_none() {
                return Some(routes().rev().find_map(|it| self.parse(state, it))?.0);
            }
            let ranked = own.filter_map(|(rank, route)| {
                let (key, certificate) = self.parse(state, route)?;
                let verdict = certificate.as_ref().map_or(Verdict::Missing, |it| {
                    it.verdict(hello.server_name(), now_s())
                });
                Some((
                    (
                        verdict.min(Verdict::Expiring),
                        rank,
                        certificate.map(|it| it.not_after),
                    ),
                    key,
                ))
            });
            Some(ranked.max_by_key(|it| it.0)?.1)
        })
    }
}

impl Certificates {
    fn parse(&self, state: &State, route: &IngressSpec) -> Option<Parsed> {
        let tls = route.tls.as_ref()?;
        if let Some((_, parsed)) = self
            .parsed
            .borrow()
            .get(&route.name)
            .filter(|it| it.0 == *tls)
        {
            return Some(parsed.clone());
        }
        let plain = Tls {
            key: self.cluster.keyring.borrow().open(&tls.key)?,
            ..tls.clone()
        };
        let parsed = (
            Arc::new(certified_key(&plain).ok()?),
            Certificate::of(route).map(Arc::new),
        );
        self.parsed.send_modify(|all| {
            all.retain(|name, _| state.ingresses.contains_key(name));
            all.insert(route.name.clone(), (tls.clone(), parsed.clone()));
        });
        Some(parsed)
    }
}
