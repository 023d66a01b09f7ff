//! Obtains and renews the certificates of `acme` routes (RFC 8555), with the TLS-ALPN-01 challenge (RFC 8737).
//!
//! The challenge is in the cluster state, so the authority may reach any node. It needs no port other than the route's.

use std::collections::BTreeMap;
use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::config::AcmeConfig;
use blixard_api::network::{IngressSpec, Tls};
use bytes::Bytes;
use futures_util::StreamExt as _;
use http_body_util::BodyExt as _;
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Identifier,
    NewAccount, NewOrder, OrderStatus, RetryPolicy,
};
use orchestrator_cluster::identity::provider;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_runtime::clock::now_ms;
use orchestrator_service::controllers::certificates::{Certificate, now_s};
use orchestrator_service::{Node, certified_key};
use orchestrator_state::{CertificateChange, State};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::CertifiedKey;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

pub(super) const ALPN: &[u8] = b"acme-tls/1";
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Shorter than the pause that the state machine enforces between two orders.
const ORDER_TIME_MAX: Duration = Duration::from_secs(90);
/// For the other nodes to apply the challenge.
const REPLICATION_DELAY: Duration = Duration::from_secs(1);
/// The steward goes first, because each node that orders needs an account of its own.
const DEPUTY_DELAY: Duration = Duration::from_secs(6);
const CONCURRENT_ORDERS_MAX: usize = 4;
const POLLING: RetryPolicy = RetryPolicy::new().timeout(Duration::from_secs(40));

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

struct Issuer<'a> {
    node: &'a Node,
    config: &'a AcmeConfig,
    /// Logins take turns, so that two orders do not each create an account.
    login: Semaphore,
}

/// Returns at once without `[acme]`.
pub async fn run(node: &Node) {
    let Some(config) = &node.host.acme else {
        return;
    };
    // By the chain in PEM, when to renew it.
    let mut renewals = BTreeMap::new();
    let mut trigger = Trigger::slow(&node.cluster, "ACME", CHECK_INTERVAL);
    loop {
        trigger.next().await;
        let issuer = Issuer {
            node,
            config,
            login: Semaphore::new(1),
        };
        let is_steward = node.cluster.is_steward();
        let due = node
            .cluster
            .known()
            .look(|state| issuer.due(state, is_steward, &mut renewals));
        if !is_steward && !due.is_empty() {
            sleep(DEPUTY_DELAY).await;
        }
        let issuer = &issuer;
        let orders = futures_util::stream::iter(due);
        orders
            .for_each_concurrent(CONCURRENT_ORDERS_MAX, |(id, host)| {
                Box::pin(issuer.renew(id, host))
            })
            .await;
    }
}

impl Issuer<'_> {
    /// The host of each certificate that needs an order, by its ID. A certificate is renewed after two thirds of its life.
    fn due(
        &self,
        state: &State,
        is_steward: bool,
        renewals: &mut BTreeMap<String, i64>,
    ) -> BTreeMap<String, String> {
        let mut known = std::mem::take(renewals);
        let mut is_due = |route: &IngressSpec| {
            let order = state.certificate_order(route);
            let needs_one = route.tls.as_ref().is_none_or(|tls| {
                let parse = || {
                    Certificate::of(route)
                        .map_or(0, |it| it.not_after - (it.not_after - it.not_before) / 3)
                };
                let (chain, at_s) = known
                    .remove_entry(&tls.certificate)
                    .unwrap_or_else(|| (tls.certificate.clone(), parse()));
                renewals.insert(chain, at_s);
                // Only the steward's directory counts, or two configurations would replace each other's certificates.
                now_s() >= at_s
                    || is_steward
                        && (order.is_some_and(|it| {
                            it.directory.as_ref() != Some(&self.config.directory)
                        }) || self.node.cluster.keyring.borrow().open(&tls.key).is_none())
            });
            needs_one && order.is_none_or(|it| it.allows_another(now_ms()))
        };
        let routes = state
            .ingresses
            .values()
            .filter(|it| it.acme && !state.automation.is_fenced && !state.is_drill());
        routes
            .filter(|it| is_due(it))
            .filter_map(|it| state.certificate_id(it).zip(it.host.clone()))
            .collect()
    }

    async fn renew(&self, id: String, host: String) {
        let submit = |change| self.node.cluster.submit(None, change);
        // Another node may have begun the order.
        let Ok(begun) = submit(CertificateChange::Order { id: id.clone() }).await else {
            return;
        };
        let order = begun.revision;
        let obtained = timeout(ORDER_TIME_MAX, Box::pin(self.obtain(&id, order, &host))).await;
        let change = match obtained.unwrap_or_else(|_late| Err("it took more than 90 s".into())) {
            Ok(tls) => CertificateChange::Issued {
                id,
                order,
                directory: self.config.directory.clone(),
                tls,
            },
            Err(error) => CertificateChange::Failed {
                id,
                order,
                why: describe(&*error),
            },
        };
        if let Err(error) = submit(change).await {
            tracing::warn!(host, %error, "cannot record the result of an ACME order; it will be repeated");
        }
    }

    async fn obtain(&self, id: &str, revision: u64, host: &str) -> Result<Tls> {
        // An authority reuses an account's validations, so teams that want the same host must not share one.
        let is_contested = self
            .node
            .read(|state| state.is_contested_certificate(id))
            .await
            .map_err(|error| error.message)?;
        let owner = id.split('/').next().filter(|_| is_contested);
        let account = Box::pin(self.log_in(owner.unwrap_or_default())).await?;
        let mut order = account
            .new_order(&NewOrder::new(&[Identifier::Dns(host.to_owned())]))
            .await?;
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status == AuthorizationStatus::Valid {
                continue;
            }
            let mut challenge = authorization
                .challenge(ChallengeType::TlsAlpn01)
                .ok_or("the authority does not offer the TLS-ALPN-01 challenge")?;
            let change = CertificateChange::Challenge {
                id: id.to_owned(),
                order: revision,
                authorization: challenge.key_authorization().as_str().to_owned(),
            };
            self.node.cluster.submit(None, change).await?;
            sleep(REPLICATION_DELAY).await;
            challenge.set_ready().await?;
        }
        let status = order.poll_ready(&POLLING).await;
        if !matches!(status, Ok(OrderStatus::Ready)) {
            let mut cause = status.err().map(|it| it.to_string());
            if let Some(Ok(mut authorization)) = order.authorizations().next().await {
                let challenges = &authorization.refresh().await?.challenges;
                cause = challenges
                    .iter()
                    .find_map(|it| it.error.as_ref()?.detail.clone())
                    .or(cause);
            }
            let cause = cause.unwrap_or_else(|| "the validation failed".to_owned());
            return Err(
                format!("{cause}; check that port 443 of {host} leads to this route").into(),
            );
        }
        let key = order.finalize().await?;
        let mut tls = Tls {
            certificate: order.poll_certificate(&POLLING).await?,
            key,
        };
        // Another team may want this host after the cluster has forgotten this order.
        if let Some(Ok(mut authorization)) = order.authorizations().next().await
            && let Err(error) = authorization.deactivate().await
        {
            tracing::warn!(host, %error, "cannot deactivate an ACME authorization");
        }
        certified_key(&tls)?;
        tls.key = self.node.cluster.seal(&tls.key).await?;
        Ok(tls)
    }

    /// Each node keeps an account for each directory. With an empty namespace, it is the one that all share.
    /// One that the authority no longer knows is created again.
    async fn log_in(&self, namespace: &str) -> Result<Account> {
        let _turn = self.login.acquire().await;
        let digest =
            blake3::hash(format!("{namespace} {}", self.config.directory).as_bytes()).to_hex();
        let path = self
            .node
            .config
            .data_dir
            .join(format!("acme-{}.json", &digest[..32]));
        let contact = Vec::from_iter(self.config.email.iter().map(|it| format!("mailto:{it}")));
        let contact = Vec::from_iter(contact.iter().map(String::as_str));
        if let Some(saved) = std::fs::read(&path)
            .ok()
            .and_then(|it| serde_json::from_slice(&it).ok())
        {
            let account = Account::builder_with_http(self.client()?)
                .from_credentials(saved)
                .await?;
            match account.update_contacts(&contact).await {
                Err(instant_acme::Error::Api(problem))
                    if matches!(problem.status, Some(400..=404)) => {}
                checked => return Ok(checked.map(|()| account)?),
            }
        }
        let new = NewAccount {
            contact: &contact,
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let (account, credentials) = Account::builder_with_http(self.client()?)
            .create(&new, self.config.directory.clone(), None)
            .await?;
        orchestrator_runtime::program::write_private(&path, &serde_json::to_string(&credentials)?)?;
        Ok(account)
    }

    fn client(&self) -> Result<Box<Client>> {
        let mut builder =
            reqwest::Client::builder().user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION")));
        if let Some(path) = &self.config.ca_file {
            let pem = std::fs::read(path).map_err(|error| format!("`acme.ca_file`: {error}"))?;
            builder = builder.tls_certs_merge(reqwest::Certificate::from_pem_bundle(&pem)?);
        }
        Ok(Box::new(Client(builder.build()?)))
    }
}

/// The HTTP client that the daemon already has.
struct Client(reqwest::Client);

impl instant_acme::HttpClient for Client {
    fn request(
        &self,
        request: hyper::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = std::result::Result<BytesResponse, instant_acme::Error>> + Send>>
    {
        let client = self.0.clone();
        let send = async move {
            let (head, body) = request.into_parts();
            let request = hyper::Request::from_parts(head, body.collect().await?.to_bytes());
            Result::Ok(hyper::Response::from(client.execute(request.try_into()?).await?).into())
        };
        Box::pin(async {
            send.await
                .map_err(|error| instant_acme::Error::Other(describe(&*error).into()))
        })
    }
}

/// With its causes.
fn describe(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |it| (*it).source());
    Vec::from_iter(causes.map(ToString::to_string)).join(": ")
}

/// The self-signed certificate that proves this key authorization.
pub(super) fn challenge_certificate(host: &str, authorization: &str) -> Option<Arc<CertifiedKey>> {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, authorization.as_bytes());
    let mut params = rcgen::CertificateParams::new([host.to_owned()]).ok()?;
    params.custom_extensions = vec![rcgen::CustomExtension::new_acme_identifier(digest.as_ref())];
    let key = rcgen::KeyPair::generate().ok()?;
    let certificate = params.self_signed(&key).ok()?;
    // `CertifiedKey::from_der` would refuse the critical extension.
    let signer = provider()
        .key_provider
        .load_private_key(PrivatePkcs8KeyDer::from(key.serialize_der()).into());
    Some(Arc::new(CertifiedKey::new(
        vec![certificate.der().clone()],
        signer.ok()?,
    )))
}
