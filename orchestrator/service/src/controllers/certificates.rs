//! Judges the certificates of ingress routes.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::model::Name;
use blixard_api::network::IngressSpec;
use orchestrator_cluster::raft::Cluster;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::State;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::time::Instant;

/// A certificate is expiring within this time of its end, or within a quarter of its lifetime if that is shorter.
const EXPIRING_S: i64 = 14 * 86_400;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time alone can make a certificate bad.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The first certificate of a chain. The times are Unix seconds.
#[derive(Clone, Debug)]
pub struct Certificate {
    der: CertificateDer<'static>,
    names: Vec<String>,
    pub not_before: i64,
    pub not_after: i64,
}

/// Ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Missing,
    Mismatched,
    Expired,
    NotYetValid,
    Expiring,
    Valid,
}

pub fn now_s() -> i64 {
    (now_ms() / 1000).cast_signed()
}

impl Certificate {
    pub fn of(route: &IngressSpec) -> Option<Self> {
        Self::parse(route.tls.as_ref()?.certificate.as_bytes())
    }

    pub(crate) fn parse(pem: &[u8]) -> Option<Self> {
        let der = CertificateDer::from_pem_slice(pem).ok()?;
        let parsed = x509_parser::parse_x509_certificate(&der).ok()?.1;
        let names = parsed
            .subject_alternative_name()
            .ok()
            .flatten()
            .into_iter()
            .flat_map(|it| &it.value.general_names);
        let names = names.filter_map(|it| match it {
            x509_parser::extensions::GeneralName::DNSName(name) => {
                Some(name.replace(char::is_control, ""))
            }
            _ => None,
        });
        Some(Self {
            names: names.collect(),
            not_before: parsed.validity.not_before.timestamp(),
            not_after: parsed.validity.not_after.timestamp(),
            der: der.clone(),
        })
    }

    /// Without a host, only the dates count. A wildcard host needs the same wildcard.
    pub fn verdict(&self, host: Option<&str>, now_s: i64) -> Verdict {
        let covers = |host: &str| {
            let verify = || {
                let parsed = rustls::server::ParsedCertificate::try_from(&self.der).ok()?;
                rustls::client::verify_server_name(&parsed, &ServerName::try_from(host).ok()?).ok()
            };
            self.names.iter().any(|it| it.eq_ignore_ascii_case(host)) || verify().is_some()
        };
        if !host.is_none_or(covers) {
            Verdict::Mismatched
        } else if now_s > self.not_after {
            Verdict::Expired
        } else if now_s < self.not_before {
            Verdict::NotYetValid
        } else if self.not_after - now_s < EXPIRING_S.min((self.not_after - self.not_before) / 4) {
            Verdict::Expiring
        } else {
            Verdict::Valid
        }
    }
}

/// One route with TLS.
#[derive(Debug)]
pub(crate) struct Finding {
    pub(crate) route: Name,
    pub(crate) verdict: Verdict,
    pub(crate) not_after: Option<i64>,
    /// What is wrong, and what to do.
    pub(crate) problem: Option<String>,
}

/// Parses the certificates outside the state's lock.
pub(crate) fn findings(cluster: &Cluster) -> Vec<Finding> {
    let routes = cluster.known().look(tls_routes).into_iter();
    Vec::from_iter(routes.map(|(route, error)| find(&route, error, now_s())))
}

/// Adds an event whenever a route's certificate gets a new problem. Never returns.
pub async fn watch(cluster: Cluster) {
    let mut trigger = Trigger::new(&cluster, "certificates", CHECK_INTERVAL);
    let (mut reported, mut seen, mut seen_at) = (BTreeMap::new(), Vec::new(), Instant::now());
    loop {
        trigger.next().await;
        trigger.idle_if(true);
        let routes = cluster.known().look(tls_routes);
        if !cluster.is_steward() || routes == seen && seen_at.elapsed() < RECHECK_INTERVAL {
            continue;
        }
        (seen, seen_at) = (routes, Instant::now());
        let problems = findings(&cluster)
            .into_iter()
            .filter_map(|it| Some((it.route, it.problem?)));
        let problems = BTreeMap::from_iter(problems);
        for (route, problem) in &problems {
            if reported.get(route) != Some(problem) {
                cluster.warn(route, problem.clone()).await;
            }
        }
        reported = problems;
    }
}

/// Each with the error of its last ACME order.
fn tls_routes(state: &State) -> Vec<(IngressSpec, Option<String>)> {
    let routes = state.ingresses.values().filter(|it| it.has_tls());
    routes
        .map(|it| {
            (
                it.clone(),
                state.certificate_order(it).and_then(|it| it.error.clone()),
            )
        })
        .collect()
}

fn find(route: &IngressSpec, error: Option<String>, now_s: i64) -> Finding {
    let (certificate, host) = (Certificate::of(route), route.host.as_deref());
    let verdict = certificate
        .as_ref()
        .map_or(Verdict::Missing, |it| it.verdict(host, now_s));
    let date = |seconds| {
        jiff::Timestamp::from_second(seconds)
            .unwrap_or(jiff::Timestamp::MAX)
            .strftime("%F %R UTC")
    };
    let fault = match (&certificate, verdict) {
        // The first order is still running.
        (None, _) if route.acme && error.is_none() => None,
        (None, _) => Some("it has no readable certificate".to_owned()),
        (Some(it), Verdict::Mismatched) => Some(format!(
            "its certificate is not valid for {}, but for: {}",
            host.unwrap_or_default(),
            if it.names.is_empty() {
                "no host name".to_owned()
            } else {
                it.names[..it.names.len().min(5)].join(", ")
            }
        )),
        (Some(it), Verdict::Expired) => {
            Some(format!("its certificate expired on {}", date(it.not_after)))
        }
        (Some(it), Verdict::NotYetValid) => Some(format!(
            "its certificate is not valid before {}",
            date(it.not_before)
        )),
        (Some(it), Verdict::Expiring) => {
            Some(format!("its certificate expires on {}", date(it.not_after)))
        }
        _ => error
            .is_some()
            .then(|| "its certificate cannot be renewed".to_owned()),
    };
    let advice = match error {
        Some(error) => format!("the last ACME order failed, and is retried: {error}"),
        None if route.acme => "check that a node has [acme] in its configuration".to_owned(),
        None => "replace it with `blixard apply`, or use `acme`".to_owned(),
    };
    Finding {
        route: route.name.clone(),
        verdict,
        not_after: certificate.map(|it| it.not_after),
        problem: fault.map(|it| format!("{it}; {advice}")),
    }
}
