//! Creates, lists and deletes services and ingress routes.

use blixard_api::model::Name;
use blixard_api::network::{IngressSpec, ServiceSpec, ServiceStatus, Tls};
use blixard_api::requests::Options;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::{ApiError, IfExists, Node, Result};
use crate::cluster::identity::provider;
use crate::hypervisor::Hypervisor;
use crate::state::{Command, Done, Kind, RouteChange, Vm};

const SELECTOR_LABELS_MAX: usize = 16;
const PEM_BYTES_MAX: usize = 64 << 10;

impl<H: Hypervisor, S> Node<H, S> {
    pub(crate) async fn list_services(&self) -> Result<Vec<ServiceStatus>> {
        self.read(|state| {
            let status = |spec: &ServiceSpec| {
                let names = |keep: fn(&Vm) -> bool| {
                    state
                        .members(spec)
                        .filter(|it| keep(it))
                        .map(|it| it.spec.name.clone())
                        .collect()
                };
                ServiceStatus {
                    spec: spec.clone(),
                    vms: names(|_| true),
                    ready: names(Vm::is_ready),
                }
            };
            state.services.values().map(status).collect()
        })
        .await
    }

    pub(crate) async fn put_service(
        &self,
        spec: ServiceSpec,
        if_exists: IfExists,
        options: &Options,
    ) -> Result<Done> {
        self.admit(options, |state| {
            if_exists.check(
                state.services.contains_key(&spec.name),
                Kind::Service,
                &spec.name,
            )
        })
        .await?;
        self.propose(self.service_command(spec).await?, options)
            .await
    }

    pub(super) async fn service_command(&self, spec: ServiceSpec) -> Result<Command> {
        if !(1..=SELECTOR_LABELS_MAX).contains(&spec.selector.len()) {
            return Err(ApiError::invalid("`selector` must have 1 to 16 labels"));
        }
        self.check_ports_free(
            spec.listen.into_iter().collect(),
            &format!("service `{}`", spec.name),
        )
        .await?;
        Ok(Command::Route(RouteChange::PutService(spec)))
    }

    pub(crate) async fn delete_service(&self, name: Name, options: &Options) -> Result<Done> {
        self.propose(Command::Route(RouteChange::DeleteService(name)), options)
            .await
    }

    pub(crate) async fn list_ingresses(&self) -> Result<Vec<IngressSpec>> {
        let mut ingresses: Vec<IngressSpec> = self
            .read(|state| state.ingresses.values().cloned().collect())
            .await?;
        ingresses
            .iter_mut()
            .filter_map(|it| it.tls.as_mut())
            .for_each(|it| it.key.clear());
        Ok(ingresses)
    }

    pub(crate) async fn put_ingress(
        &self,
        spec: IngressSpec,
        if_exists: IfExists,
        options: &Options,
    ) -> Result<Done> {
        self.admit(options, |state| {
            if_exists.check(
                state.ingresses.contains_key(&spec.name),
                Kind::Ingress,
                &spec.name,
            )
        })
        .await?;
        self.propose(self.ingress_command(spec).await?, options)
            .await
    }

    pub(super) async fn ingress_command(&self, mut spec: IngressSpec) -> Result<Command> {
        spec.normalize();
        spec.check().map_err(ApiError::invalid)?;
        spec.tls
            .as_ref()
            .map(certified_key)
            .transpose()
            .map_err(ApiError::invalid)?;
        self.check_ports_free(vec![spec.port()], &format!("ingress `{}`", spec.name))
            .await?;
        if let Some(tls) = &mut spec.tls {
            tls.key = self.cluster.seal(&tls.key).await?;
        }
        Ok(Command::Route(RouteChange::PutIngress(spec)))
    }

    pub(crate) async fn delete_ingress(&self, name: Name, options: &Options) -> Result<Done> {
        self.propose(Command::Route(RouteChange::DeleteIngress(name)), options)
            .await
    }
}

pub(crate) fn certified_key(tls: &Tls) -> Result<CertifiedKey, String> {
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
