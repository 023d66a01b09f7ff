//! Networks, services and ingress routes. The replicated state stores them in this form. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::num::NonZeroU16;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::{Labels, Name};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NetworkSpec {
    pub name: Name,
    /// By default, a free /20 in 10.208.0.0/12.
    #[schema(value_type = Option<String>)]
    pub subnet: Option<Ipv4Net>,
    /// By default, the MTU between the nodes minus the VXLAN header.
    pub mtu: Option<u16>,
    /// Guests cannot connect to anything outside the network.
    #[serde(default)]
    pub internal: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkStatus {
    pub name: Name,
    #[schema(value_type = String)]
    pub subnet: Ipv4Net,
    #[schema(value_type = String)]
    pub gateway: Ipv4Addr,
    pub mtu: u16,
    pub internal: bool,
    #[schema(value_type = BTreeMap<Name, String>)]
    pub vms: BTreeMap<Name, Ipv4Addr>,
}

/// Balances connections over the healthy VMs that have all of the selector's labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceSpec {
    pub name: Name,
    #[serde(deserialize_with = "crate::model::labels")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub selector: Labels,
    /// The TCP port in the guests.
    #[schema(value_type = u16)]
    pub port: NonZeroU16,
    /// A port of every node that forwards to the service.
    #[schema(value_type = Option<u16>)]
    pub listen: Option<NonZeroU16>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ServiceStatus {
    #[serde(flatten)]
    pub spec: ServiceSpec,
    pub vms: Vec<Name>,
    /// The VMs that get traffic now.
    pub ready: Vec<Name>,
}

/// Routes HTTP requests that arrive at any node to a service or function.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IngressSpec {
    pub name: Name,
    /// `example.com`, or `*.example.com` for one more label. By default, any host.
    pub host: Option<String>,
    /// A prefix of whole path segments. By default, any path.
    pub path: Option<String>,
    /// Exactly one of `service`, `function` and `redirect_https` is set.
    pub service: Option<Name>,
    #[schema(value_type = Option<String>)]
    pub function: Option<crate::function::FunctionRef>,
    /// By default 80, or 443 with TLS.
    #[schema(value_type = Option<u16>)]
    pub listen: Option<NonZeroU16>,
    pub tls: Option<Tls>,
    /// The cluster obtains and renews the certificate of `host`. Responses then show it in `tls`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub acme: bool,
    /// Redirects each request to HTTPS on this port, as clients see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u16>)]
    pub redirect_https: Option<NonZeroU16>,
}

/// A certificate chain and its private key, in PEM. Responses leave the key empty.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Tls {
    pub certificate: String,
    pub key: String,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

impl IngressSpec {
    pub fn has_tls(&self) -> bool {
        self.tls.is_some() || self.acme
    }

    pub fn port(&self) -> NonZeroU16 {
        let standard = NonZeroU16::new(if self.has_tls() { 443 } else { 80 });
        self.listen.or(standard).expect("80 and 443 are not zero")
    }

    /// The path without trailing slashes.
    pub fn prefix(&self) -> &str {
        self.path
            .as_deref()
            .unwrap_or_default()
            .trim_end_matches('/')
    }

    /// How closely the route matches a host name. Higher is closer.
    pub fn host_rank(&self, host: &str) -> Option<u8> {
        let Some(pattern) = &self.host else {
            return Some(0);
        };
        let host = host.trim_end_matches('.');
        match pattern.strip_prefix("*.") {
            Some(domain) => host
                .split_once('.')?
                .1
                .eq_ignore_ascii_case(domain)
                .then_some(1),
            None => host.eq_ignore_ascii_case(pattern).then_some(2),
        }
    }

    /// How closely the route matches a request: first by host, then by the length of its path.
    pub fn rank(&self, host: &str, path: &str) -> Option<(u8, usize)> {
        let rest = path.strip_prefix(self.prefix())?;
        (rest.is_empty() || rest.starts_with('/'))
            .then_some((self.host_rank(host)?, self.prefix().len()))
    }

    /// Converts the route to the form that the cluster stores.
    pub fn normalize(&mut self) {
        self.listen = Some(self.port());
        self.host = self
            .host
            .as_ref()
            .map(|it| it.trim_end_matches('.').to_ascii_lowercase());
        // A response has the obtained certificate, and can be sent back as it is.
        self.tls.take_if(|it| self.acme && it.key.is_empty());
        if let Some(tls) = &mut self.tls {
            // One file often holds the key too, and responses include this field.
            let blocks = tls
                .certificate
                .split_inclusive("-----END CERTIFICATE-----")
                .filter(|it| it.ends_with("END CERTIFICATE-----"));
            tls.certificate = blocks
                .filter_map(|it| {
                    Some(format!(
                        "{}\n",
                        &it[it.rfind("-----BEGIN CERTIFICATE-----")?..]
                    ))
                })
                .collect();
        }
    }

    pub fn check(&self) -> Result<(), &'static str> {
        let targets = [
            self.service.is_some(),
            self.function.is_some(),
            self.redirect_https.is_some(),
        ];
        if targets.iter().filter(|it| **it).count() != 1 {
            return Err("set either `service` or `function`, or else `redirect_https`");
        }
        if self.redirect_https.is_some() && self.has_tls() {
            return Err(
                "`redirect_https` is for a route without TLS; add a second route for HTTPS",
            );
        }
        let is_domain = |it: &String| !it.starts_with('*') && it.parse::<Ipv4Addr>().is_err();
        if self.acme && (self.tls.is_some() || !self.host.as_ref().is_some_and(is_domain)) {
            return Err(
                "`acme` needs a `host` that is not a wildcard or an address, and no certificate of your own",
            );
        }
        let is_host = |host: &str| {
            host.len() <= 253
                && host
                    .strip_prefix("*.")
                    .unwrap_or(host)
                    .split('.')
                    .all(|it| it.parse::<Name>().is_ok())
        };
        if !self.host.as_deref().is_none_or(is_host) {
            return Err(
                "`host` must be a name such as example.com or *.example.com, without a scheme or port",
            );
        }
        if !self
            .path
            .as_deref()
            .is_none_or(|it| is_url_path(it) && !it.contains(['?', '#', '*']))
        {
            return Err(
                "`path` must be a URL path such as /api, which also matches everything below it",
            );
        }
        Ok(())
    }
}

pub(crate) fn is_url_path(text: &str) -> bool {
    text.len() <= 1024 && text.starts_with('/') && text.parse::<hyper::Uri>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_match_whole_labels_and_segments() {
        let route = |more: &str| {
            toml::from_str::<IngressSpec>(&format!("name='a'\nservice='a'\n{more}")).unwrap()
        };
        let api = route("host='*.example.com'\npath='/api/'");
        assert_eq!(api.rank("A.Example.com.", "/api"), Some((1, 4)));
        for (host, path) in [
            ("example.com", "/api"),
            ("a.b.example.com", "/api"),
            ("a.example.com", "/apis"),
        ] {
            assert_eq!(api.rank(host, path), None, "{host}{path}");
        }
        assert!(
            route("host='a.example.com'").rank("a.example.com", "/api")
                > api.rank("a.example.com", "/api")
        );
        for wrong in [
            "host='http://a'",
            "host='a:80'",
            "host=''",
            "path='api'",
            "path='/a/*'",
            "path='/a b'",
        ] {
            assert!(route(wrong).check().is_err(), "{wrong}");
        }
    }
}
