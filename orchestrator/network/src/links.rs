//! Creates, repairs and deletes this node's links. Every step is safe to repeat after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::model::{Generation, Name, NodeId};
use tokio::time::Instant;

use super::firewall::{self, Ruleset};
use super::host::{self, Link, run};
use super::members::Members;
use super::plan::{Bridge, Plan, Tap, group, mac_text};
use orchestrator_vmm::Interface;

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Reading all links and rules costs more the more VMs there are, so a burst of starts does not repeat it for each.
const CHECK_AGE_MAX: Duration = Duration::from_secs(4);
/// Each takes the kernel tens of milliseconds, for which starts have to wait. The rest follow in the next passes.
const DELETIONS_MAX: usize = 64;
/// The kernel's limit for one bridge.
const BRIDGE_PORTS_MAX: usize = 1023;

/// The outcome for each planned bridge and tap device.
#[derive(Debug, Default)]
pub(super) struct Status {
    pub(super) bridges: BTreeMap<Name, Result<Bridge, String>>,
    pub(super) taps: BTreeMap<Generation, Result<Interface, String>>,
}

impl Status {
    fn is_ok(&self) -> bool {
        self.taps.values().all(Result::is_ok) && self.bridges.values().all(Result::is_ok)
    }
}

#[derive(Debug, Default)]
pub(super) struct Links {
    me: NodeId,
    config: blixard_api::config::NetworkConfig,
    /// A node keeps its last known address while its name does not resolve.
    nodes: BTreeMap<NodeId, IpAddr>,
    existing: BTreeMap<String, Link>,
    /// The VXLAN IDs of the networks that this process has configured for the current `nodes`.
    configured: BTreeSet<u32>,
    /// What nftables holds.
    rules: String,
    elements: BTreeSet<firewall::Element>,
    /// When the kernel's links and rules were last read. `None` after a failure.
    checked_at: Option<Instant>,
    members: Arc<Members>,
    /// The node has no networks, and nothing is left to delete.
    is_clean: bool,
}

impl Links {
    pub(super) fn new(
        me: NodeId,
        config: blixard_api::config::NetworkConfig,
        members: Arc<Members>,
    ) -> Self {
        Self {
            me,
            config,
            members,
            ..Self::default()
        }
    }

    /// Installs the firewall rules first, so that no link ever carries unfiltered traffic.
    ///
    /// Fails only if a command times out. That shows a busy host and says nothing about a link, so the caller tries again.
    pub(super) async fn apply(
        &mut self,
        plan: &Plan,
        members: BTreeMap<NodeId, String>,
    ) -> io::Result<Status> {
        let applied = self.ensure_all(plan, members).await;
        if !applied.as_ref().is_ok_and(Status::is_ok) {
            self.checked_at = None;
        }
        applied
    }

    async fn ensure_all(
        &mut self,
        plan: &Plan,
        members: BTreeMap<NodeId, String>,
    ) -> io::Result<Status> {
        let mut status = Status::default();
        let is_empty = plan.bridges.is_empty() && plan.taps.is_empty();
        if self.is_clean && is_empty {
            return Ok(status);
        }
        self.resolve(members).await;
        let prepared = host::unless_timed_out(self.prepare(plan).await)?;
        self.is_clean = is_empty && !self.existing.values().any(|it| self.is_ours(it));
        for bridge in &plan.bridges {
            let outcome = match prepared.clone() {
                Ok(()) => host::unless_timed_out(self.ensure_bridge(bridge).await)?,
                Err(why) => Err(why),
            };
            status.bridges.insert(bridge.network.clone(), outcome);
        }
        for tap in &plan.taps {
            let outcome = match status.bridges.get(&tap.network) {
                Some(Ok(bridge)) => host::unless_timed_out(self.ensure_tap(tap, bridge).await)?,
                Some(Err(why)) => Err(why.clone()),
                None => Err("the subnet has no free address for this node".to_owned()),
            };
            status.taps.insert(tap.generation, outcome);
        }
        Ok(status)
    }

    async fn resolve(&mut self, members: BTreeMap<NodeId, String>) {
        let found =
            futures_util::future::join_all(members.values().map(|it| host::resolve(it))).await;
        let nodes = members
            .keys()
            .zip(found)
            .filter_map(|(id, found)| Some((*id, found.or(self.nodes.get(id).copied())?)))
            .collect();
        if self.nodes != nodes {
            self.nodes = nodes;
            self.configured.clear();
        }
    }

    async fn prepare(&mut self, plan: &Plan) -> io::Result<()> {
        host::check_privileges().map_err(io::Error::other)?;
        let is_check_due = self
            .checked_at
            .is_none_or(|it| it.elapsed() > CHECK_AGE_MAX);
        if is_check_due || !self.unplanned(plan).is_empty() {
            self.existing = host::links().await?;
            self.delete_unplanned(plan).await;
        }
        let mac = |bridge: &Bridge| {
            self.existing
                .get(&bridge.name())
                .map_or_else(|| mac_text(bridge.address), |it| it.address.clone())
        };
        let rules = Ruleset {
            me: self.me,
            plan,
            bridge_macs: plan.bridges.iter().map(mac).collect(),
            nodes: self.nodes.values().copied().collect(),
            vxlan_port: self.config.vxlan_port.get(),
            deny: &self.config.deny,
            owns_forwarding: self.owns_forwarding(plan)?,
        }
        .render();
        let elements = firewall::elements_of(self.me, plan);
        let update = firewall::update(&self.elements, &elements);
        let is_installed = rules == self.rules
            && (!is_check_due || self.has_rules().await)
            && (update.is_empty() || run("nft -f -", &update).await.is_ok());
        if !is_installed {
            self.rules.clear();
            let all = rules.clone() + &firewall::update(&BTreeSet::new(), &elements);
            self.members
                .install(&firewall::table(self.me), &all, plan)
                .await?;
        }
        (self.rules, self.elements) = (rules, elements);
        if is_check_due {
            self.checked_at = Some(Instant::now());
        }
        if !is_installed && !plan.bridges.is_empty() {
            host::raise_neighbour_limit();
        }
        if plan.bridges.iter().any(|it| !it.internal) && std::fs::read(FORWARDING)? != b"1\n" {
            std::fs::write(FORWARDING, "1")?;
        }
        Ok(())
    }

    async fn has_rules(&self) -> bool {
        for family in ["bridge", "inet", "ip"] {
            let listed = run(
                &format!(
                    "nft list chain {family} {} forward",
                    firewall::table(self.me)
                ),
                "",
            )
            .await;
            if !String::from_utf8_lossy(&listed.unwrap_or_default()).contains("iifname") {
                return false;
            }
        }
        true
    }

    /// Whether IP forwarding is on only because of Blixard. Like the setting, the marker lasts until a reboot.
    fn owns_forwarding(&self, plan: &Plan) -> io::Result<bool> {
        let marker = format!("/run/{}.forwarding", firewall::table(self.me));
        if plan.bridges.iter().any(|it| !it.internal) && std::fs::read(FORWARDING)? != b"1\n" {
            std::fs::write(&marker, "")?;
        }
        std::fs::exists(marker)
    }

    /// The names of this node's links that the plan does not have.
    fn unplanned(&self, plan: &Plan) -> Vec<String> {
        let bridges = plan
            .bridges
            .iter()
            .flat_map(|it| [it.name(), it.vxlan(), it.monitor()]);
        let planned: BTreeSet<String> = bridges
            .chain(plan.taps.iter().flat_map(|it| [it.name(), it.shaper()]))
            .collect();
        let unplanned = self
            .existing
            .values()
            .filter(|it| self.is_ours(it) && !planned.contains(&it.ifname));
        unplanned.map(|it| it.ifname.clone()).collect()
    }

    /// Keeps a tap device that a hypervisor has open: its VM may get its placement back. The firewall isolates it.
    async fn delete_unplanned(&mut self, plan: &Plan) {
        let mut unplanned = self.unplanned(plan);
        unplanned.retain(|name| {
            let owner = name.replace("bxs", "bxt");
            !(owner.starts_with("bxt")
                && self
                    .existing
                    .get(&owner)
                    .is_some_and(|it| it.flags.contains("LOWER_UP")))
        });
        unplanned.truncate(DELETIONS_MAX);
        if unplanned.is_empty() {
            return;
        }
        let commands: String = unplanned
            .iter()
            .map(|it| format!("link delete {it}\n"))
            .collect();
        if let Err(error) = run("ip -force -batch -", &commands).await {
            tracing::debug!(%error, "cannot delete an unused link");
        }
        self.existing.retain(|name, _| !unplanned.contains(name));
    }

    async fn ensure_bridge(&mut self, bridge: &Bridge) -> io::Result<Bridge> {
        let peers: BTreeSet<IpAddr> = self
            .nodes
            .values()
            .copied()
            .filter(|it| !host::is_local(*it))
            .collect();
        let name = bridge.name();
        let is_intact = self.is_up(&name, "")
            && self.is_up(&bridge.monitor_peer(), &name)
            && (peers.is_empty() || self.is_up(&bridge.vxlan(), &name));
        if !is_intact || !self.configured.contains(&bridge.vni) {
            self.configured.remove(&bridge.vni);
            self.configure_bridge(bridge).await?;
            self.configure_vxlan(bridge, &peers).await?;
            self.existing = host::links().await?;
            self.configured.insert(bridge.vni);
        }
        Ok(Bridge {
            index: self.existing.get(&name).map_or(0, |it| it.ifindex),
            ..bridge.clone()
        })
    }

    async fn configure_bridge(&self, bridge: &Bridge) -> io::Result<()> {
        let Bridge {
            subnet,
            mtu,
            gateway,
            address,
            ..
        } = bridge;
        let (name, monitor, peer) = (bridge.name(), bridge.monitor(), bridge.monitor_peer());
        let is_conflict = |(route, device): &(ipnet::Ipv4Net, String)| {
            *device != name && (route.contains(subnet) || subnet.contains(route))
        };
        if !self.existing.contains_key(&name)
            && let Some((route, device)) = host::routes().await?.into_iter().find(is_conflict)
        {
            return Err(io::Error::other(format!(
                "its subnet overlaps this host's route {route} on {device}; use another subnet"
            )));
        }
        self.create(
            &name,
            &format!(
                "address {} type bridge mcast_snooping 0",
                mac_text(*address)
            ),
        )
        .await?;
        self.create(&monitor, &format!("type veth peer name {peer}"))
            .await?;
        disable_ipv6(&peer);
        let prefix = subnet.prefix_len();
        let commands = format!(
            "link set {monitor} mtu {mtu} arp off up
            link set {peer} mtu {mtu} master {name} up
            address replace {address}/{prefix} dev {name}
            address replace {gateway}/32 dev {name}
            link set {name} mtu {mtu} up\n"
        );
        run("ip -batch -", &commands).await?;

        Ok(())
    }

    async fn configure_vxlan(
        &mut self,
        bridge: &Bridge,
        peers: &BTreeSet<IpAddr>,
    ) -> io::Result<()> {
        let name = bridge.vxlan();
        // Peers accept VXLAN only from the advertised address. Behind NAT, that is not an address of this host.
        let local = self
            .nodes
            .get(&self.me)
            .filter(|it| host::is_local(**it))
            .map_or_else(String::new, |it| format!(" local {it}"));
        let options = format!(
            "type vxlan id {} dstport {}{local}",
            bridge.vni, self.config.vxlan_port
        );
        if self
            .existing
            .get(&name)
            .is_some_and(|it| it.ifalias != options || peers.is_empty())
        {
            run(&format!("ip link delete {name}"), "").await?;
            self.existing.remove(&name);
        }
        if peers.is_empty() {
            return Ok(());
        }
        self.create(&name, &options).await?;
        run(
            "ip -batch -",
            &format!(
                "link set {name} alias \"{options}\" mtu {} master {} up\n",
                bridge.mtu,
                bridge.name()
            ),
        )
        .await?;
        let change = |peer| {
            format!(
                "fdb {} 00:00:00:00:00:00 dev {name} dst {peer}\n",
                if peers.contains(&peer) {
                    "append"
                } else {
                    "delete"
                }
            )
        };
        let changes: String = (&host::flood_list(&name).await? ^ peers)
            .into_iter()
            .map(change)
            .collect();
        run("bridge -batch -", &changes).await.map(drop)
    }

    /// Brings the tap device up last, which marks it as complete.
    async fn ensure_tap(&mut self, tap: &Tap, bridge: &Bridge) -> io::Result<Interface> {
        let (name, master, mtu, group) = (tap.name(), bridge.name(), bridge.mtu, group(self.me));
        if !self.is_up(&name, &master) {
            if self
                .existing
                .values()
                .filter(|it| it.master == master)
                .count()
                >= BRIDGE_PORTS_MAX
            {
                return Err(io::Error::other(format!(
                    "its bridge has {BRIDGE_PORTS_MAX} ports, which is the kernel's limit; add a node, or use another network"
                )));
            }
            if !self.existing.contains_key(&name) {
                host::check_tun()?;
                // Any user could attach to a tap device without an owner.
                let user = orchestrator_vmm::sandbox::user(tap.generation).unwrap_or(0);
                let queues = if tap.queues > 1 { " multi_queue" } else { "" };
                run("ip -batch -", &format!("tuntap add {name} mode tap user {user}{queues}\nlink set {name} group {group}\n")).await?;
            }
            disable_ipv6(&name);
            self.limit_bandwidth(tap).await?;
            run(
                &format!("ip link set {name} group {group} mtu {mtu} master {master} up"),
                "",
            )
            .await?;
            let link = Link {
                ifname: name.clone(),
                group: group.to_string(),
                master,
                flags: ["UP".to_owned()].into(),
                ..Link::default()
            };
            self.existing.insert(name.clone(), link);
        }
        Ok(Interface {
            tap: name,
            mac: mac_text(tap.address),
            mtu,
        })
    }

    /// The kernel queues only outgoing packets, so those from the guest take a detour through an IFB device.
    async fn limit_bandwidth(&self, tap: &Tap) -> io::Result<()> {
        let Some(mbit) = tap.bandwidth_mbit else {
            return Ok(());
        };
        let (name, shaper) = (tap.name(), tap.shaper());
        self.create(&shaper, "up type ifb").await?;
        // 10 ms of traffic, and at least one packet with segmentation offload.
        let burst = (u64::from(mbit.get()) * 1250).clamp(72 << 10, 64 << 20);
        let commands = format!(
            "qdisc replace dev {name} root tbf rate {mbit}mbit burst {burst} latency 50ms
            qdisc replace dev {shaper} root tbf rate {mbit}mbit burst {burst} latency 50ms
            qdisc replace dev {name} ingress
            filter add dev {name} ingress u32 match u32 0 0 action mirred egress redirect dev {shaper}\n"
        );
        run("tc -batch -", &commands).await.map(drop)
    }

    async fn create(&self, name: &str, options: &str) -> io::Result<()> {
        // Another node on this host may have just created it.
        if !self.existing.contains_key(name)
            && let Err(error) = run(
                &format!("ip link add {name} group {} {options}", group(self.me)),
                "",
            )
            .await
            && !host::links().await?.contains_key(name)
        {
            return Err(error);
        }
        disable_ipv6(name);
        Ok(())
    }

    fn is_ours(&self, link: &Link) -> bool {
        link.ifname.starts_with("bx") && link.group == group(self.me).to_string()
    }

    fn is_up(&self, name: &str, master: &str) -> bool {
        self.existing
            .get(name)
            .is_some_and(|it| it.flags.contains("UP") && it.master == master)
    }
}

/// Only avoids noise, since the firewall drops IPv6. The file is missing on a kernel without IPv6.
fn disable_ipv6(link: &str) {
    std::fs::write(format!("/proc/sys/net/ipv6/conf/{link}/disable_ipv6"), "1").ok();
}
