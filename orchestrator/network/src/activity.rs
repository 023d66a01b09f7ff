//! Renders the nftables rules that tell which VMs with an idle timeout are in use. Pure.
//!
//! A VM is in use just after a packet from its network, and while a request is open: the last data on one of its inbound
//! TCP connections came from the client. The sets that record this outlast a change of the rules.

use blixard_api::model::NodeId;

use super::plan::Plan;

/// A client that expects no response keeps the VM awake for this long.
const REQUEST_OPEN_MAX: &str = "1h";
/// Linux takes the ports of outgoing connections from here up.
const EPHEMERAL_PORTS_FROM: u16 = 32_768;

pub(super) fn table(node: NodeId) -> String {
    format!("blixard-{node}-activity")
}

pub(super) fn render(node: NodeId, plan: &Plan) -> String {
    let table = format!("bridge {}", table(node));
    let mut to_guests = String::new();
    for bridge in &plan.bridges {
        to_guests += &format!(
            "ip daddr @watched ip daddr {0} ip saddr {0} ip saddr != {1} goto received\n",
            bridge.subnet, bridge.gateway
        );
    }
    if to_guests.is_empty() || !plan.taps.iter().any(|it| it.has_idle_timeout) {
        return format!("add table {table}\ndelete table {table}\n");
    }
    let (request, response) = (
        "ip daddr . tcp dport . ip saddr . tcp sport",
        "ip saddr . tcp sport . ip daddr . tcp dport",
    );
    // `servers` lacks the ports of connections from before a resume, so a low port also counts as one.
    format!(
        "add table {table}
        flush table {table}
        add set {table} watched {{ type ipv4_addr; }}
        flush set {table} watched
        table {table} {{
            set active {{ type ipv4_addr; flags dynamic, timeout; timeout 3s; size 65536; }}
            set servers {{ type ipv4_addr . inet_service; flags dynamic, timeout; timeout 7d; size 65536; }}
            set requests {{ type ipv4_addr . inet_service . ipv4_addr . inet_service; flags dynamic, timeout; timeout {REQUEST_OPEN_MAX}; size 65536; }}
            chain sent {{
                tcp flags & (syn | ack) == syn | ack update @servers {{ ip saddr . tcp sport }}
                tcp flags & (psh | fin | rst) != 0 delete @requests {{ {response} }}
            }}
            chain received {{
                update @active {{ ip daddr }}
                tcp flags & rst == rst delete @requests {{ {request} }}
                tcp flags & psh == psh ip daddr . tcp dport @servers update @requests {{ {request} }}
                tcp flags & psh == psh tcp dport < {EPHEMERAL_PORTS_FROM} tcp sport >= {EPHEMERAL_PORTS_FROM} update @requests {{ {request} }}
            }}
            chain prerouting {{
                type filter hook prerouting priority filter + 1
                ip saddr @watched goto sent
            }}
            chain postrouting {{
                type filter hook postrouting priority filter + 1
                {to_guests}
            }}
        }}\n"
    )
}
