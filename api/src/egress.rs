//! Where a VM or function may connect to. Pure.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

const DESTINATIONS_MAX: usize = 128;

/// `allow` lists the exceptions to `deny`. Everything else is allowed, apart from IPv6.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Egress {
    #[schema(value_type = Vec<String>)]
    pub allow: Vec<Destination>,
    #[schema(value_type = Vec<String>)]
    pub deny: Vec<Destination>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub enum Destination {
    Range(Ipv4Net),
    /// `example.com`, or `*.example.com` for the names below it.
    Domain(String),
    /// The private ranges and the nodes. Only an allowed range inside a private one is an exception.
    Private,
}

impl Egress {
    /// Returns the cause and the next step if the policy would not do what it seems to.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.allow.len().max(self.deny.len()) > DESTINATIONS_MAX {
            Err("list at most 128 destinations each to allow and to deny")
        } else if self.deny.is_empty() {
            Err("it denies nothing; to reach only the allowed destinations, deny `all`")
        } else if self.allow.contains(&Destination::Private) {
            Err("`private` can only be denied; allow a range instead")
        } else {
            Ok(())
        }
    }

    pub fn denies_all(&self) -> bool {
        self.deny.contains(&Destination::ALL)
    }

    /// `name` is in lower case, without a final dot.
    pub fn may_resolve(&self, name: &str) -> bool {
        let has = |list: &[Destination]| {
            list.iter()
                .any(|it| *it == Destination::ALL || it.matches(name))
        };
        has(&self.allow) || !has(&self.deny)
    }
}

impl Destination {
    pub const ALL: Self = Self::Range(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0));

    pub fn matches(&self, name: &str) -> bool {
        // In DNS text, a backslash makes a dot a part of a label.
        matches!(self, Self::Domain(it) if it == name || it.strip_prefix('*').and_then(|it| name.strip_suffix(it)).is_some_and(|it| !it.ends_with('\\')))
    }
}

impl FromStr for Destination {
    type Err = String;

    fn from_str(written: &str) -> Result<Self, String> {
        let text = written.trim().trim_end_matches('.').to_ascii_lowercase();
        let is_label = |it: &str| {
            (1..=63).contains(&it.len())
                && it
                    .chars()
                    .all(|it| it.is_ascii_alphanumeric() || "-_".contains(it))
        };
        let is_domain = text.len() <= 253
            && text
                .strip_prefix("*.")
                .unwrap_or(&text)
                .split('.')
                .all(is_label)
            && text
                .rsplit_once('.')
                .is_some_and(|it| it.1.starts_with(char::is_alphabetic));
        match text
            .parse()
            .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
        {
            Ok(IpNet::V4(range)) => Ok(Self::Range(range.trunc())),
            Ok(IpNet::V6(_)) => Err(format!(
                "remove `{text}`: an egress policy always denies IPv6"
            )),
            Err(_) if text == "all" => Ok(Self::ALL),
            Err(_) if text == "private" => Ok(Self::Private),
            Err(_) if is_domain => Ok(Self::Domain(text)),
            Err(_) => Err(format!(
                "invalid destination `{written}`: write an IPv4 address or range, example.com, *.example.com, `private` or `all`, without a scheme or port"
            )),
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Range(range) => range.fmt(f),
            Self::Domain(name) => name.fmt(f),
            Self::Private => "private".fmt(f),
        }
    }
}

impl TryFrom<String> for Destination {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Destination> for String {
    fn from(destination: Destination) -> Self {
        destination.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowed_names_resolve_when_all_is_denied() {
        let policy: Egress =
            toml::from_str("allow = ['PyPI.org.', '*.example.com']\ndeny = ['all']").unwrap();
        for name in ["pypi.org", "a.example.com", "a.b.example.com"] {
            assert!(policy.may_resolve(name), "{name}");
        }
        for name in [
            "example.com",
            "badexample.com",
            "a\\.example.com",
            "a.pypi.org",
            "pypi.org.test",
        ] {
            assert!(!policy.may_resolve(name), "{name}");
        }
    }

    #[test]
    fn a_mistyped_address_is_not_a_domain() {
        for text in [
            "192.0.2.300",
            "192.0.2.0/33",
            "https://a.test",
            "a.test:443",
            "*",
            "a.*.test",
            "privat",
            "::/0",
            "",
        ] {
            assert!(text.parse::<Destination>().is_err(), "{text}");
        }
        assert_eq!(
            "192.0.2.7/24".parse::<Destination>().unwrap().to_string(),
            "192.0.2.0/24"
        );
    }
}
