//! Renders a node's nftables rules for named networks. The text contains only numbers and generated names. Pure.
//!
//! The rules depend on the networks. A VM only adds elements to sets, so its start costs the same however many others run.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;

use blixard_api::model::NodeId;

use super::plan::{Bridge, Plan, group, mac_text};
use orchestrator_vmm::qemu::{GROUP, USERS};
use orchestrator_vmm::sandbox::{OVERLAY_MARK, RESOLVER_MARK};

/// Cloud metadata services: Alibaba's, Azure's platform address, and the link-local range that the others use.
const METADATA: &str = "100.100.100.200, 168.63.129.16, 169.254.0.0/16";

/// Keeps the host from routing between its other interfaces. The bridges of Docker and libvirt keep working.
const NO_TRANSIT: &str = "chain transit {
    type filter hook forward priority filter
    meta iifkind \"bridge\" accept
    ct state established,related accept
    ct status dnat accept
    drop
}";
/// Outbound connections per VM, so that one guest cannot fill the node's connection tracking table.
const CONNECTIONS_MAX: u32 = 16_384;
/// Port 80 of a gateway leads here, because the ingress may have port 80 of every address.
pub(super) const FUNCTION_PORT: u16 = 780;

pub(super) struct Ruleset<'a> {
    pub(super) me: NodeId,
    pub(super) plan: &'a Plan,
    /// In the order of the plan's bridges.
    pub(super) bridge_macs: Vec<String>,
    pub(super) nodes: BTreeSet<IpAddr>,
    pub(super) vxlan_port: u16,
    pub(super) deny: &'a [ipnet::Ipv4Net],
    pub(super) owns_forwarding: bool,
}

/// An element of a set or map.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Element {
    /// With its family and table.
    set: String,
    key: String,
    value: Option<String>,
}

/// What the sets must hold for the plan's tap devices.
pub(super) fn elements_of(me: NodeId, plan: &Plan) -> BTreeSet<Element> {
    let (table, mut all) = (table(me), BTreeSet::new());
    let mut add =
        |set: String, key: String, value: Option<String>| all.insert(Element { set, key, value });
    for tap in &plan.taps {
        let Some(bridge) = plan.bridges.iter().find(|it| it.network == tap.network) else {
            continue;
        };
        let (name, address) = (format!("\"{}\"", tap.name()), tap.address);
        add(
            format!("bridge {table} macs"),
            format!("{name} . {}", mac_text(address)),
            None,
        );
        add(
            format!("bridge {table} addresses"),
            format!("{name} . {address}"),
            None,
        );
        add(
            format!("bridge {table} taps"),
            name,
            Some(format!("goto from-{}", bridge.name())),
        );
        if tap.holds_connections {
            add(format!("bridge {table} held"), address.to_string(), None);
        }
        if tap.has_idle_timeout {
            add(
                format!("bridge {} watched", super::activity::table(me)),
                address.to_string(),
                None,
            );
        }
        for (index, node) in tap.earlier_nodes.iter().enumerate() {
            add(
                format!("ip {table} earlier{index}"),
                address.to_string(),
                Some(node.to_string()),
            );
        }
    }
    all
}

/// The commands that turn one content of the sets into another.
pub(super) fn update(old: &BTreeSet<Element>, new: &BTreeSet<Element>) -> String {
    let deleted = old
        .difference(new)
        .map(|it| format!("delete element {} {{ {} }}\n", it.set, it.key));
    let added = new
        .difference(old)
        .map(|Element { set, key, value }| match value {
            Some(value) => format!("add element {set} {{ {key} : {value} }}\n"),
            None => format!("add element {set} {{ {key} }}\n"),
        });
    deleted.chain(added).collect()
}

pub(super) fn table(node: NodeId) -> String {
    format!("blixard-{node}")
}

impl Ruleset<'_> {
    /// One transaction that replaces the node's tables. It leaves the sets of [`elements_of`] empty.
    pub(super) fn render(&self) -> String {
        let table = table(self.me);
        let mut text = format!(
            "add table inet {table}\ndelete table inet {table}\nadd table ip {table}\ndelete table ip {table}\nadd table bridge {table}\ndelete table bridge {table}\n"
        );
        text += &super::activity::render(self.me, self.plan);
        if self.owns_forwarding {
            text += &format!("table ip {table} {{\n{NO_TRANSIT}\n}}\n");
        }
        if !self.plan.bridges.is_empty() {
            text += &format!(
                "table bridge {table} {{\n{}\n}}\ntable inet {table} {{\n{}\n}}\n",
                self.switching(),
                self.routing()
            );
            text += &format!("table ip {table} {{\n{}\n}}\n", self.translation());
        }
        text
    }

    /// Filters frames. A tap device that is not in the plan belongs to a stale instance, and can send nothing.
    fn switching(&self) -> String {
        let (mut chains, mut held) = (String::new(), String::new());
        for (bridge, mac) in self.plan.bridges.iter().zip(&self.bridge_macs) {
            chains += &from_guest(bridge, mac);
            // The client sends its SYN again. The health check comes from the gateway, and port 22 stays open for a user.
            held += &format!(
                "ip daddr @held ip daddr {} ip saddr != {} tcp dport != 22 tcp flags & (syn | ack) == syn drop\n",
                bridge.subnet, bridge.gateway
            );
        }
        let group = group(self.me);
        format!(
            "set macs {{ type ifname . ether_addr; }}
            set addresses {{ type ifname . ipv4_addr; }}
            set held {{ type ipv4_addr; }}
            map taps {{ type ifname : verdict; }}
            {chains}
            chain prerouting {{
                type filter hook prerouting priority filter
                iifname vmap @taps
                iifname \"bxt*\" iifgroup {group} drop
            }}
            chain forward {{
                type filter hook forward priority filter
                iifname \"bxt*\" udp dport {{ 67, 68 }} drop
            }}
            chain postrouting {{
                type filter hook postrouting priority filter
                oifname \"bxv*\" udp dport 68 drop
                {held}
            }}"
        )
    }

    /// Filters packets to, from and through the node. The output chain is for guests with user-mode networking.
    fn routing(&self) -> String {
        let (bridges, port) = (&self.plan.bridges, self.vxlan_port);
        let chains: String = bridges.iter().map(|it| self.network(it)).collect();
        let names = list(bridges.iter().map(|it| format!("\"{}\"", it.name())));
        let jumps = |chain| {
            list(
                bridges
                    .iter()
                    .map(|it| format!("\"{0}\" : goto {chain}-{0}", it.name())),
            )
        };
        let (input, forward) = (jumps("input"), jumps("forward"));
        let nodes4 = elements(self.nodes.iter().filter(|it| it.is_ipv4()));
        let nodes6 = elements(self.nodes.iter().filter(|it| it.is_ipv6()));
        let vxlan = format!(
            "udp dport {port} @th,96,24 {{ {} }}",
            list(bridges.iter().map(|it| it.vni))
        );
        let hypervisors = format!("meta skuid {GROUP}-{}", GROUP + USERS);
        let subnets = list(bridges.iter().map(|it| it.subnet));
        format!(
            "set nodes4 {{ type ipv4_addr; {nodes4} }}
            set nodes6 {{ type ipv6_addr; {nodes6} }}
            map members {{ type uid : verdict; }}
            chain deny {{
                meta l4proto tcp ct state new reject with tcp reset
                ct state new reject
                drop
            }}
            {chains}
            chain prerouting {{
                type filter hook prerouting priority raw
                iifname \"bxm*\" drop
            }}
            chain input {{
                type filter hook input priority filter
                iifname vmap {{ {input} }}
                ip saddr != @nodes4 {vxlan} drop
                ip6 saddr != @nodes6 {vxlan} drop
            }}
            chain forward {{
                type filter hook forward priority filter
                iifname vmap {{ {forward} }}
                oifname {{ {names} }} ct state != {{ established, related }} drop
            }}
            chain output {{
                type filter hook output priority filter
                meta mark {OVERLAY_MARK} udp dport {port} accept
                {hypervisors} udp dport {port} drop
                meta mark {RESOLVER_MARK} accept
                meta skuid vmap @members
                {hypervisors} oifname {{ {names} }} goto deny
                {hypervisors} ip daddr {{ {subnets} }} goto deny
            }}
            "
        )
    }

    /// Outbound NAT. A TCP packet without a NAT entry may belong to a connection from before a migration. It goes to the
    /// VM's earlier nodes, and the one that has the entry translates it.
    fn translation(&self) -> String {
        let names = list(
            self.plan
                .bridges
                .iter()
                .map(|it| format!("\"{}\"", it.name())),
        );
        let depth = 0..self
            .plan
            .taps
            .iter()
            .map(|it| it.earlier_nodes.len())
            .max()
            .unwrap_or(0);
        let maps: String = depth
            .clone()
            .map(|it| format!("map earlier{it} {{ type ipv4_addr : ipv4_addr; }}\n"))
            .collect();
        let migrated: String = depth
            .map(|it| format!("dup to ip saddr map @earlier{it}\n"))
            .collect();
        let gateways = self
            .plan
            .bridges
            .iter()
            .filter(|it| it.has_functions)
            .map(|it| it.gateway);
        let to_functions: String = gateways
            .map(|it| format!("ip daddr {it} tcp dport 80 dnat to {it}:{FUNCTION_PORT}\n"))
            .collect();
        format!(
            "chain prerouting {{
                type nat hook prerouting priority dstnat
                {to_functions}
            }}
            chain output {{
                type nat hook output priority -100
                {to_functions}
            }}
            {maps}
            set connections {{ type ipv4_addr; flags dynamic; size 65536; }}
            chain outbound {{
                ct status snat accept
                ct state new add @connections {{ ip saddr ct count over {CONNECTIONS_MAX} }} drop
                meta l4proto != tcp ct state new accept
                tcp flags & (syn | ack) == syn ct state new accept
                {migrated}
                drop
            }}
            chain forward {{
                type filter hook forward priority filter + 1
                iifname {{ {names} }} oifname != \"bxn*\" goto outbound
            }}
            chain postrouting {{
                type nat hook postrouting priority srcnat
                iifname {{ {names} }} oifname != \"bxn*\" masquerade
            }}"
        )
    }

    fn network(&self, bridge: &Bridge) -> String {
        let (name, subnet, port) = (bridge.name(), bridge.subnet, self.vxlan_port);
        let denied: String = self
            .deny
            .iter()
            .map(|it| format!("ip daddr {} goto deny\n", it.trunc()))
            .collect();
        let internal = if bridge.internal { "goto deny" } else { "" };
        let (gateway, ttl) = (bridge.gateway, super::members::TTL);

        format!(
            "chain input-{name} {{
                ct state established,related accept
                udp dport 67 accept
                ip daddr {subnet} meta l4proto {{ tcp, udp }} th dport 53 accept
                ip daddr {gateway} tcp dport {FUNCTION_PORT} accept
                ip daddr {subnet} icmp type echo-request accept
                goto deny
            }}
            chain forward-{name} {{
                oifname \"{name}\" accept
                {internal}
                {denied}
                oifname \"bxn*\" goto deny
                oifname \"tailscale*\" goto deny
                ip daddr {{ {METADATA} }} goto deny
                ip daddr @nodes4 goto deny
                ct status dnat goto deny
                udp dport {port} goto deny
            }}
            chain instance-{name} {{
                oifname \"{name}\" ip ttl set {ttl} meta mark set {OVERLAY_MARK} accept
                ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport {{ 53, {FUNCTION_PORT} }} accept
                oifname \"lo\" goto deny
                meta nfproto ipv6 goto deny
                goto forward-{name}
            }}\n"
        )
    }
}

/// Drops spoofed frames. Frames for the gateway go to this node, although a migrated guest still sends them to the MAC
/// address of its previous one. Ethernet type 0x8035 is how QEMU announces a guest's new location.
fn from_guest(bridge: &Bridge, bridge_mac: &str) -> String {
    let name = bridge.name();
    let Bridge {
        subnet, gateway, ..
    } = bridge;
    let to_gateway = format!("meta pkttype set host ether daddr set {bridge_mac} accept");
    format!(
        "chain from-{name} {{
            iifname . ether saddr != @macs drop
            ether type != {{ ip, arp, 0x8035 }} drop
            ip saddr 0.0.0.0 udp dport 67 accept
            iifname . ip saddr != @addresses drop
            ip daddr {gateway} {to_gateway}
            ip daddr != {subnet} meta pkttype other {to_gateway}
            iifname . arp saddr ether != @macs drop
            arp saddr ip != 0.0.0.0 iifname . arp saddr ip != @addresses drop
            arp daddr ip {gateway} {to_gateway}
        }}\n"
    )
}

pub(super) fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    items
        .into_iter()
        .map(|it| it.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

/// nftables has no syntax for an empty list.
fn elements(items: impl IntoIterator<Item = impl Display>) -> String {
    match list(items) {
        none if none.is_empty() => none,
        items => format!("elements = {{ {items} }};"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Tap;
    use blixard_api::model::Generation;

    fn plan(vms: std::ops::Range<u32>) -> Plan {
        let network: blixard_api::model::Name = "net".parse().unwrap();
        let mut plan = Plan::new(&orchestrator_state::State::default(), NodeId(1), 0);
        plan.bridges.push(Bridge {
            network: network.clone(),
            vni: 7,
            subnet: "10.0.0.0/16".parse().unwrap(),
            mtu: 1450,
            internal: false,
            has_functions: false,
            gateway: [10, 0, 0, 1].into(),
            address: [10, 0, 0, 2].into(),
            index: 0,
        });
        plan.taps.extend(vms.map(|it| Tap {
            generation: Generation(it.into()),
            network: network.clone(),
            address: (0x0a00_0100 + it).into(),
            bandwidth_mbit: None,
            queues: 1,
            has_idle_timeout: true,
            holds_connections: true,
            earlier_nodes: vec![[10, 0, 0, 3].into()],
        }));
        plan
    }

    #[test]
    fn a_start_or_a_stop_changes_only_the_elements_of_its_vm() {
        let me = NodeId(1);
        let rules = |plan| {
            Ruleset {
                me,
                plan,
                bridge_macs: vec![String::new()],
                nodes: [].into(),
                vxlan_port: 4789,
                deny: &[],
                owns_forwarding: false,
            }
            .render()
        };
        let (few, before, after) = (plan(0..1), plan(0..500), plan(1..501));
        assert_eq!(rules(&few), rules(&after));
        let commands = update(&elements_of(me, &before), &elements_of(me, &after));
        let count = |verb| commands.lines().filter(|it| it.starts_with(verb)).count();
        assert_eq!((count("delete"), count("add")), (6, 6), "{commands}");
    }
}
