//! HTTP routes to services and functions.

use blixard_api::apply::Declaration;
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::network::{IngressSpec, Tls};
use blixard_api::requests::Options;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use serde_json::Value;

use super::{Deletion, Diff, Host, Link, Localizer, Rules, Visit, confine_port};
use crate::{ApiError, Node, Result};
use orchestrator_cluster::identity::provider;
use orchestrator_state::{Change, Done, Kind, RouteChange, State};

const PEM_BYTES_MAX: usize = 64 << 10;

impl Rules for kinds::Ingress {
    const SAMPLE: [&str; 2] = [
        r#"{"service": "target", "host": "NS.test", "listen": 18080}"#,
        r#"{"path": "/a"}"#,
    ];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(state.ingresses.get(key).map(without_key))
    }

    fn localize(status: &mut Self::Status, names: &Localizer<'_>) {
        names.spec::<Self>(status);
    }

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        let mut spec = without_key(state.ingresses.get(key)?);
        spec.tls.take_if(|_| spec.acme);
        Some(spec)
    }

    fn references(spec: &mut Self::Spec, visit: Visit<'_>) {
        spec.service
            .iter_mut()
            .for_each(|it| visit(Link::Uses, Kind::Service, it));
        spec.function
            .iter_mut()
            .for_each(|it| visit(Link::Uses, Kind::Function, &mut it.name));
    }

    fn complete(_: &State, spec: &mut Self::Spec, _: Option<&Value>) {
        spec.normalize();
    }

    fn validate(state: &State, spec: &Self::Spec) -> Result<()> {
        spec.check().map_err(ApiError::invalid)?;
        spec.tls
            .iter()
            .filter(|_| stored_key(state, spec).is_none())
            .try_for_each(|it| certified_key(it).map(drop))
            .map_err(ApiError::invalid)
    }

    /// All teams share the ports 80 and 443. A route for every host, or with the other protocol, would lock them out.
    fn confine(state: &State, spec: &Self::Spec) -> Result<()> {
        let claim = |it: &IngressSpec| (it.port(), it.host.is_some(), it.has_tls());
        match (spec.port().get(), &spec.host, spec.has_tls()) {
            _ if state.ingresses.get(&spec.name).map(claim) == Some(claim(spec)) => Ok(()),
            (80, Some(_), false) | (443, Some(_), true) => Ok(()),
            (80 | 443, ..) => Err(ApiError::forbidden(
                "all teams share port 80 for HTTP and 443 for TLS, so a route there needs that protocol and a host; name a host, or choose another port",
            )),
            _ => confine_port(spec.port()),
        }
    }

    /// A new key comes with a new certificate.
    fn diff(state: &State, spec: &Self::Spec, _: &Declaration, _: &[Declaration]) -> Diff {
        Diff::of::<Self>(state, &without_key(spec))
    }

    fn displaced(state: &State, spec: &Self::Spec) -> Option<(Name, Change)> {
        let route = (spec.port(), &spec.host, spec.prefix());
        let old = state
            .ingresses
            .values()
            .find(|it| (it.port(), &it.host, it.prefix()) == route)?;
        Some((
            old.name.clone(),
            Change::Route(RouteChange::DeleteIngress(old.name.clone())),
        ))
    }

    async fn prepare(node: &Node, spec: &mut Self::Spec, _: &mut Host) -> Result<()> {
        node.check_ports_free(vec![spec.port()], &format!("ingress `{}`", spec.name))
            .await?;
        if spec.acme && node.host.acme.is_none() {
            return Err(ApiError::conflict(
                "`acme` needs a certificate authority; set `directory` in the [acme] table of each node's configuration",
            ));
        }
        let stored = node.cluster.known().look(|state| stored_key(state, spec));
        if let Some(tls) = &mut spec.tls {
            tls.key = match stored {
                Some(sealed) => sealed,
                None => node.cluster.seal(&tls.key).await?,
            };
        }
        Ok(())
    }

    fn changes(_: &State, spec: Self::Spec, _: &Host) -> Result<Vec<Change>> {
        Ok(vec![Change::Route(RouteChange::PutIngress(spec))])
    }

    async fn delete(node: &Node, key: Name, _: Deletion, options: &Options) -> Result<Done> {
        node.propose(RouteChange::DeleteIngress(key), options).await
    }
}

/// A route that is sent back as it was read has its certificate and no key. It keeps its sealed key.
fn stored_key(state: &State, spec: &IngressSpec) -> Option<String> {
    let (old, new) = (
        state.ingresses.get(&spec.name)?.tls.as_ref()?,
        spec.tls.as_ref()?,
    );
    (new.key.is_empty() && new.certificate == old.certificate).then(|| old.key.clone())
}

fn without_key(spec: &IngressSpec) -> IngressSpec {
    let mut spec = spec.clone();
    spec.tls.iter_mut().for_each(|it| it.key.clear());
    spec
}

pub fn certified_key(tls: &Tls) -> Result<CertifiedKey, String> {
    if tls.certificate.len() + tls.key.len() > PEM_BYTES_MAX {
        return Err("the certificate and key must total at most 64 KiB".to_owned());
    }
    let chain: Option<Vec<_>> = CertificateDer::pem_slice_iter(tls.certificate.as_bytes())
        .map(Result::ok)
        .collect();
    let chain = chain
        .filter(|it| !it.is_empty())
        .ok_or("the certificate must be in PEM, with a BEGIN CERTIFICATE line")?;
    let key = PrivateKeyDer::from_pem_slice(tls.key.as_bytes())
        .map_err(|_may_quote_the_key| "the key must be an unencrypted private key in PEM")?;
    CertifiedKey::from_der(chain, key, &provider()).map_err(|error| {
        format!(
            "cannot use the key with this certificate ({error}); check that they belong together"
        )
    })
}
