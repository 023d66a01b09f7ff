//! Tells a guest the address that the cluster allocated for it. Leases never expire, so they outlast a daemon outage.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use dhcproto::v4::{DhcpOption, Message, MessageType, Opcode, OptionCode};
use dhcproto::{Decodable as _, Encodable as _};
use tokio::net::UdpSocket;

use super::host;
use super::plan::{Bridge, mac};
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::State;

/// Limits each network to 1,000 requests a second.
const REQUEST_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Some clients ignore a reply that is shorter than a BOOTP message.
const REPLY_BYTES_MIN: usize = 300;

pub(super) async fn serve(cluster: &Cluster, bridge: &Bridge) -> io::Result<()> {
    let socket = UdpSocket::from_std(
        host::bind(
            &bridge.name(),
            socket2::Type::DGRAM,
            (Ipv4Addr::UNSPECIFIED, 67).into(),
        )?
        .into(),
    )?;
    socket.set_broadcast(true)?;
    let mut buffer = vec![0; 1500];
    loop {
        let len = socket.recv(&mut buffer).await?;
        // The decoder has assertions that a malformed option can trip, so it only gets the options that matter.
        let request = essentials(&buffer[..len]).and_then(|it| Message::from_bytes(&it).ok());
        if let Some(mut reply) = request.and_then(|it| {
            cluster
                .known()
                .look(|state| reply(state, bridge, &it))?
                .to_vec()
                .ok()
        }) {
            reply.resize(reply.len().max(REPLY_BYTES_MIN), 0);
            socket.send_to(&reply, (Ipv4Addr::BROADCAST, 68)).await.ok();
        }
        tokio::time::sleep(REQUEST_INTERVAL_MIN).await;
    }
}

/// The fixed header, the message type (option 53) and the requested address (option 50).
fn essentials(packet: &[u8]) -> Option<Vec<u8>> {
    let (header, mut options) = packet.split_at_checked(240)?;
    let mut kept = header.to_vec();
    while let [code @ ..=254, len, ..] = *options {
        let option;
        (option, options) =
            options.split_at_checked(if code == 0 { 1 } else { 2 + usize::from(len) })?;
        if matches!((code, len), (53, 1) | (50, 4)) {
            kept.extend(option);
        }
    }
    kept.push(255);
    Some(kept)
}

fn reply(state: &State, bridge: &Bridge, request: &Message) -> Option<Message> {
    if request.opcode() != Opcode::BootRequest || request.hlen() != 6 {
        return None;
    }
    let address = Ipv4Addr::from(*request.chaddr().last_chunk::<4>()?);
    let network = state.networks.get(&bridge.network)?;
    let vm = state
        .vms
        .get(network.vms.get(&address)?)
        .filter(|_| request.chaddr() == mac(address))?;
    let requested = match request.opts().get(OptionCode::RequestedIpAddress) {
        Some(DhcpOption::RequestedIpAddress(it)) => *it,
        _ => request.ciaddr(),
    };
    let kind = match request.opts().msg_type()? {
        MessageType::Discover => MessageType::Offer,
        MessageType::Request if requested == address => MessageType::Ack,
        // A fork's disk still has the lease of its parent.
        MessageType::Request => MessageType::Nak,
        _ => return None,
    };
    let none = Ipv4Addr::UNSPECIFIED;
    let mut reply = Message::new_with_id(request.xid(), none, none, none, none, request.chaddr());
    reply
        .set_opcode(Opcode::BootReply)
        .set_flags(request.flags());
    let mut options = vec![
        DhcpOption::MessageType(kind),
        DhcpOption::ServerIdentifier(bridge.gateway),
    ];
    if kind != MessageType::Nak {
        reply.set_yiaddr(address);
        // Two nodes are fallbacks, for when the daemon of the VM's own node is down.
        let resolvers = [bridge.gateway]
            .into_iter()
            .chain(network.nodes.values().copied().take(2));
        options.extend([
            DhcpOption::AddressLeaseTime(u32::MAX),
            DhcpOption::SubnetMask(bridge.subnet.netmask()),
            DhcpOption::Router(vec![bridge.gateway]),
            DhcpOption::InterfaceMtu(bridge.mtu),
            DhcpOption::DomainNameServer(resolvers.collect()),
            DhcpOption::DomainName(bridge.domain()),
            DhcpOption::Hostname(
                vm.guest
                    .settings
                    .hostname
                    .as_ref()
                    .unwrap_or(&vm.spec.name)
                    .local()
                    .to_owned(),
            ),
        ]);
    }
    reply.set_opts(options.into_iter().collect());
    Some(reply)
}
