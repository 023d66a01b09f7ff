//! Wakes a sleeping VM when a packet is sent to it.
//!
//! A bridge floods frames for an absent MAC address to all ports, including the monitor port that this module reads.
//! It also answers ARP for absent VMs, so that the sender retransmits instead of reporting an unreachable host.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;

use blixard_api::model::{Name, NodeId};
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;

use super::plan::{Bridge, mac};
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::{State, VmChange, Wanted};

const ETH_P_ALL: u16 = 3;
/// The Ethernet type of ARP, and the fixed part of an ARP packet for IPv4 up to the last byte of its operation.
const ARP: [u8; 9] = [8, 6, 0, 1, 8, 0, 6, 4, 0];
const IPV4: [u8; 2] = [8, 0];
const TCP: u8 = 6;
const TCP_SYN: u8 = 2;

enum Action {
    /// Sends this frame, after filling in its source address.
    Reply(Vec<u8>),
    Wake(Name),
}

pub(super) async fn serve(cluster: &Cluster, bridge: &Bridge) -> io::Result<()> {
    let own = nix::ifaddrs::getifaddrs()?
        .filter(|it| it.interface_name == bridge.monitor())
        .find_map(|it| it.address?.as_link_addr().copied());
    let own = own.ok_or(io::ErrorKind::NotFound)?;
    let socket = Socket::new(
        Domain::PACKET,
        Type::RAW.nonblocking(),
        Some(i32::from(ETH_P_ALL.to_be()).into()),
    )?;
    nix::sys::socket::bind(socket.as_raw_fd(), &own)?;
    // Its `send` and `recv` work on any datagram socket.
    let (socket, mut frame) = (UdpSocket::from_std(socket.into())?, [0; 128]);
    loop {
        let len = socket.recv(&mut frame).await?;
        match cluster
            .known()
            .look(|state| decide(state, bridge, cluster.me, &frame[..len]))
        {
            Some(Action::Reply(mut reply)) => {
                // Not the VM's address, or the bridge would learn that the VM is on this port.
                reply[6..12].copy_from_slice(&own.addr().unwrap_or_default());
                socket.send(&reply).await.ok();
            }
            // After a failure, the sender's next packet tries again.
            Some(Action::Wake(vm)) => drop(cluster.commit(None, VmChange::Wake { vm }).await),
            None => {}
        }
    }
}

fn decide(state: &State, bridge: &Bridge, me: NodeId, frame: &[u8]) -> Option<Action> {
    let network = state.networks.get(&bridge.network)?;
    let address = |at: usize| Some(Ipv4Addr::from(*frame.get(at..)?.first_chunk::<4>()?));
    let vm = |address| state.vms.get(network.vms.get(&address)?);
    if frame.get(12..21)? == ARP && *frame.get(21)? == 1 {
        let (sender, target) = (address(28)?, address(38)?);
        let is_local = sender == bridge.address || vm(sender)?.is_on(me);
        let will_run = !matches!(vm(target)?.wanted, Wanted::Stopped | Wanted::Deleted);
        let reply = [
            &frame[6..12],
            &[0; 6],
            &ARP,
            &[2],
            &mac(target),
            &target.octets(),
            &frame[22..32],
        ];
        return (is_local && will_run && sender != target).then(|| Action::Reply(reply.concat()));
    }
    let (source, target) = (address(26)?, vm(address(30)?)?);
    let is_from_network =
        frame[12..14] == IPV4 && bridge.subnet.contains(&source) && source != bridge.gateway;
    let (opens, has_data) = intent(&frame[14..])?;
    // A node's proxy wakes a VM before it connects, so its SYN here is a late retransmission.
    let is_request =
        has_data || opens && (vm(source).is_some() || frame[22] == super::members::TTL);
    (is_from_network && is_request && target.wakes_on_traffic())
        .then(|| Action::Wake(target.spec.name.clone()))
}

/// Whether an IPv4 packet opens a connection, and whether it carries data. Keepalives and resets do neither.
fn intent(packet: &[u8]) -> Option<(bool, bool)> {
    if *packet.get(9)? != TCP {
        return Some((false, true));
    }
    let (header, total) = (
        usize::from(packet[0] & 15) * 4,
        usize::from(u16::from_be_bytes([packet[2], packet[3]])),
    );
    let [offset, flags] = *packet.get(header + 12..)?.first_chunk()?;
    Some((
        flags & TCP_SYN != 0,
        total > header + usize::from(offset >> 4) * 4,
    ))
}
