//! Renders egress policies as nftables rules. The text contains only numbers and hashes. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use blixard_api::egress::{Destination, Egress};
use blixard_api::model::{Name, NodeId};
use ipnet::Ipv4Net;

use crate::dns::Ports;
use crate::firewall::list;
use crate::plan::Bridge;
use orchestrator_vmm::sandbox::{OVERLAY_MARK, RESOLVER_MARK};

const PRIVATE: [&str; 7] = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "224.0.0.0/3",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    User(u32),
    Address(Ipv4Addr),
}

/// Guests with the same profile share a chain and a resolver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Profile {
    pub namespace: Name,
    pub policy: Egress,
    pub(crate) bridge: Option<Bridge>,
}

pub(super) struct Ruleset<'a> {
    pub(super) me: NodeId,
    /// Each with the ID of its profile.
    pub(super) subjects: BTreeMap<Subject, String>,
    pub(super) profiles: BTreeMap<String, (&'a Profile, Ports)>,
    pub(super) nodes: BTreeSet<IpAddr>,
    pub(super) deny: &'a [Ipv4Net],
}

impl Profile {
    pub(super) fn id(&self) -> String {
        hash(&format!("{self:?}"))
    }
}

impl Ruleset<'_> {
    /// Keeps the sets' elements, and deletes the `stale` objects.
    pub(super) fn transaction(&self, rendered: &str, stale: &BTreeSet<String>) -> String {
        let table = table(self.me);
        if rendered.is_empty() {
            return format!("add table {table}\ndelete table {table}\n");
        }
        let deletions: String = stale
            .iter()
            .map(|it| format!("delete {}\n", it.replace(' ', &format!(" {table} "))))
            .collect();
        format!(
            "add table {table}\nflush table {table}\ntable {table} {{\n{rendered}}}\n{deletions}"
        )
    }

    /// The content of the table. Its hooks come before the node's other rules, which an `accept` here does not skip.
    pub(super) fn render(&self) -> String {
        if self.subjects.is_empty() {
            return String::new();
        }
        let mut text =
            "chain deny {\nmeta l4proto tcp reject with tcp reset\nreject\n}\n".to_owned();
        for set in BTreeSet::from_iter(self.profiles.values().flat_map(|it| sets(it.0))) {
            text += &format!(
                "set {set} {{ type ipv4_addr; flags dynamic, timeout; timeout 1h; size 4096; }}\n"
            );
        }
        for (id, (profile, ports @ Ports { udp, tcp })) in &self.profiles {
            text += &format!("chain filter-{id} {{\n{}}}\n", self.filter(profile, *ports));
            text += &format!(
                "chain dns-{id} {{\nudp dport 53 redirect to :{udp}\ntcp dport 53 redirect to :{tcp}\n}}\n"
            );
        }
        let [mut users, mut resolving, mut addresses] = [const { Vec::new() }; 3];
        for (subject, id) in &self.subjects {
            match subject {
                Subject::Address(address) => {
                    addresses.push(format!("{address} : goto filter-{id}"));
                }
                Subject::User(user) => {
                    users.push(format!("{user} : goto filter-{id}"));
                    resolving.push(format!("{user} : goto dns-{id}"));
                }
            }
        }
        for (name, hook, key, jumps) in [
            (
                "output",
                "filter hook output priority -10",
                "meta skuid vmap",
                users,
            ),
            (
                "dns",
                "nat hook output priority -110",
                "meta skuid vmap",
                resolving,
            ),
            (
                "forward",
                "filter hook forward priority -10",
                "iifname \"bxn*\" ip saddr vmap",
                addresses,
            ),
        ] {
            text += &format!("chain {name} {{\ntype {hook}\n{}}}\n", rule(key, jumps, ""));
        }
        text
    }

    /// Checks every packet, so that a change also applies to open connections.
    fn filter(&self, profile: &Profile, Ports { udp, tcp }: Ports) -> String {
        let Egress { allow, deny, .. } = &profile.policy;
        let mut text = format!(
            "ct direction reply accept
            meta mark {OVERLAY_MARK} accept
            meta nfproto ipv6 goto deny
            ip daddr 127.0.0.1 meta l4proto . th dport {{ udp . {udp}, tcp . {tcp} }} meta mark set {RESOLVER_MARK} accept\n"
        );
        text += &to(profile.bridge.iter().map(|it| it.subnet), "accept");
        text += &to(self.deny.iter().copied(), "goto deny");
        if deny.contains(&Destination::Private) {
            let private = PRIVATE.map(|it| it.parse::<Ipv4Net>().expect("a range"));
            text += "fib daddr type local goto deny\n";
            text += &rule(
                "ip daddr",
                self.nodes.iter().filter(|it| it.is_ipv4()),
                "goto deny",
            );
            text += &to(
                ranges(allow).filter(|range| private.iter().any(|it| it.contains(range))),
                "accept",
            );
            text += &to(private, "goto deny");
        }
        text += &to(ranges(allow), "accept");
        for set in sets(profile) {
            text += &format!("ip daddr @{set} update @{set} {{ ip daddr }} accept\n");
        }
        text + &to(ranges(deny), "goto deny")
    }
}

pub(super) fn table(node: NodeId) -> String {
    format!("inet blixard-egress-{node}")
}

/// The set of the addresses that a domain has resolved to.
pub(super) fn set(namespace: &Name, domain: &Destination) -> String {
    format!("domain-{}", hash(&format!("{namespace} {domain}")))
}

/// The chains and sets in the text of a table, each as `KIND NAME`.
pub(super) fn objects(text: &str) -> BTreeSet<String> {
    let heads = text
        .lines()
        .filter_map(|it| Some(it.trim().split_once(" {")?.0));
    heads
        .filter(|it| it.starts_with("chain ") || it.starts_with("set "))
        .map(str::to_owned)
        .collect()
}

fn sets(profile: &Profile) -> impl Iterator<Item = String> {
    let domains = profile
        .policy
        .allow
        .iter()
        .filter(|it| matches!(it, Destination::Domain(_)));
    domains.map(|it| set(&profile.namespace, it))
}

fn ranges(destinations: &[Destination]) -> impl Iterator<Item = Ipv4Net> {
    destinations.iter().filter_map(|it| {
        if let Destination::Range(range) = it {
            Some(*range)
        } else {
            None
        }
    })
}

/// nftables refuses ranges that overlap.
fn to(ranges: impl IntoIterator<Item = Ipv4Net>, verdict: &str) -> String {
    let ranges = BTreeSet::from_iter(ranges.into_iter().map(|it| it.trunc()));
    rule(
        "ip daddr",
        ranges
            .iter()
            .filter(|range| !ranges.iter().any(|it| it != *range && it.contains(*range))),
        verdict,
    )
}

fn rule(
    key: &str,
    values: impl IntoIterator<Item = impl std::fmt::Display>,
    verdict: &str,
) -> String {
    match list(values) {
        none if none.is_empty() => none,
        values => format!("{key} {{ {values} }} {verdict}\n"),
    }
}

fn hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..32].to_owned()
}
