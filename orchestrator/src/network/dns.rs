//! Resolves the VMs, services and functions of one network, and forwards other queries to the node's resolvers.
//!
//! A service resolves to one healthy VM, at random. Guests then connect directly, so their connections survive the
//! migration of either end. A list of addresses would not balance, because glibc sorts it.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use blixard_api::config::NetworkConfig;
use blixard_api::model::Name;
use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, PTR};
use hickory_proto::rr::{RData, Record};
use socket2::Type;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::host;
use super::plan::Bridge;
use crate::cluster::raft::Cluster;
use crate::state::{Endpoints, Kind, State};

const PORT: u16 = 53;
const TTL_S: u32 = 1;
/// Forwarded queries, and separately TCP connections per network. Further ones are dropped, and the guest retries.
const PENDING_MAX: usize = 256;
const UPSTREAM_WAIT_MAX: Duration = Duration::from_secs(2);
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(15);
const DATAGRAM_BYTES_MAX: usize = 4096;

struct Server {
    cluster: Cluster,
    bridge: Bridge,
    upstreams: Option<Vec<IpAddr>>,
    pending: Arc<Semaphore>,
}

pub(super) async fn serve(
    cluster: &Cluster,
    bridge: &Bridge,
    config: &NetworkConfig,
) -> io::Result<()> {
    let server = Arc::new(Server {
        cluster: cluster.clone(),
        bridge: bridge.clone(),
        upstreams: config.dns_servers.clone(),
        pending: Arc::new(Semaphore::new(PENDING_MAX)),
    });
    tokio::try_join!(
        server.udp(bridge.gateway),
        server.udp(bridge.address),
        server.tcp(bridge.gateway),
        server.tcp(bridge.address)
    )
    .map(drop)
}

impl Server {
    async fn udp(self: &Arc<Self>, address: Ipv4Addr) -> io::Result<()> {
        let socket = Arc::new(UdpSocket::from_std(
            host::bind(&self.bridge.name(), Type::DGRAM, (address, PORT).into())?.into(),
        )?);
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let (len, client) = socket.recv_from(&mut buffer).await?;
            let Some(query) = parse(&buffer[..len]) else {
                continue;
            };
            if let Some(response) = self.answer(&query) {
                socket
                    .send_to(&encode(&response, query.max_payload()), client)
                    .await
                    .ok();
            } else if let Ok(permit) = Arc::clone(&self.pending).try_acquire_owned() {
                let (server, socket) = (Arc::clone(self), Arc::clone(&socket));
                tokio::spawn(async move {
                    let _permit = permit;
                    socket
                        .send_to(&server.forward(&query, Type::DGRAM).await, client)
                        .await
                });
            }
        }
    }

    async fn tcp(self: &Arc<Self>, address: Ipv4Addr) -> io::Result<()> {
        let socket = host::bind(&self.bridge.name(), Type::STREAM, (address, PORT).into())?;
        socket.listen(128)?;
        let connections = Arc::new(Semaphore::new(PENDING_MAX));
        let listener = TcpListener::from_std(socket.into())?;
        loop {
            let (mut stream, _) = listener.accept().await?;
            let (server, permit) = (
                Arc::clone(self),
                Arc::clone(&connections).try_acquire_owned(),
            );
            tokio::spawn(timeout(CONNECTION_AGE_MAX, async move {
                while permit.is_ok()
                    && let Some(query) = parse(&read_framed(&mut stream).await?)
                {
                    let response = match server.answer(&query) {
                        Some(response) => encode(&response, u16::MAX),
                        None => server.forward(&query, Type::STREAM).await,
                    };
                    write_framed(&mut stream, &response).await?;
                }
                io::Result::Ok(())
            }));
        }
    }

    /// Returns `None` if the query has to be forwarded.
    fn answer(&self, query: &Message) -> Option<Message> {
        let question = query.queries.first()?;
        let mut random = [0; 2];
        aws_lc_rs::rand::fill(&mut random).ok();
        let lookup = self.cluster.known().look(|state| {
            lookup(
                state,
                &self.bridge,
                question.name(),
                u16::from_le_bytes(random).into(),
            )
        });
        let (code, records) = match lookup {
            Lookup::Found(records) => (ResponseCode::NoError, records),
            Lookup::External if !self.bridge.internal => return None,
            Lookup::External | Lookup::Missing => (ResponseCode::NXDomain, Vec::new()),
        };
        let mut response = response(query, code);
        let matching = records
            .into_iter()
            .filter(|it| it.record_type() == question.query_type());
        response
            .add_answers(matching.map(|it| Record::from_rdata(question.name().clone(), TTL_S, it)));
        Some(response)
    }

    async fn forward(&self, query: &Message, transport: Type) -> Vec<u8> {
        let bytes = encode(query, u16::MAX);
        for upstream in self.upstreams.clone().unwrap_or_else(system_resolvers) {
            if let Ok(Ok(response)) =
                timeout(UPSTREAM_WAIT_MAX, exchange(upstream, &bytes, transport)).await
            {
                return response;
            }
        }
        encode(&response(query, ResponseCode::ServFail), u16::MAX)
    }
}

#[derive(Debug, PartialEq)]
enum Lookup {
    Found(Vec<RData>),
    Missing,
    External,
}

fn lookup(state: &State, bridge: &Bridge, name: &hickory_proto::rr::Name, choice: usize) -> Lookup {
    if let Ok(ipnet::IpNet::V4(reverse)) = name.parse_arpa_name()
        && bridge.subnet.contains(&reverse)
    {
        let vm = state
            .networks
            .get(&bridge.network)
            .and_then(|it| it.vms.get(&reverse.addr()));
        let target = vm.and_then(|vm| format!("{}.{}.", vm.local(), bridge.domain()).parse().ok());
        return target.map_or(Lookup::Missing, |it| {
            Lookup::Found(vec![RData::PTR(PTR(it))])
        });
    }
    let text = name.to_lowercase().to_ascii();
    let text = text.trim_end_matches('.');
    let host = match text.strip_suffix(&format!(".{}", bridge.domain())) {
        Some(host) => host,
        None if text == bridge.domain() => return Lookup::Found(Vec::new()),
        None if text.contains('.') => return Lookup::External,
        None => text,
    };
    let (host, wants_all) = host
        .strip_prefix("all.")
        .map_or((host, false), |it| (it, true));
    let function = |name| {
        state
            .function_on(&bridge.network, name)
            .map(|_| vec![bridge.gateway])
    };
    let name = host.parse::<Name>().ok();
    let Some(mut addresses) = name
        .as_ref()
        .and_then(|it| addresses(state, &bridge.network, it).or_else(|| function(it)))
    else {
        return Lookup::Missing;
    };
    if !wants_all && !addresses.is_empty() {
        addresses = vec![addresses[choice % addresses.len()]];
    }
    Lookup::Found(addresses.into_iter().map(|it| RData::A(A(it))).collect())
}

/// A service with members in this network hides a VM of the same name.
fn addresses(state: &State, network: &Name, name: &Name) -> Option<Vec<Ipv4Addr>> {
    let is_member = |vm: &&crate::state::Vm| vm.guest.settings.network.as_ref() == Some(network);
    let namespace = state.home(Kind::Network, network);
    let [service, vm] =
        [Kind::Service, Kind::Vm].map(|kind| state.key_for(Some(&namespace), kind, name, u64::MAX));
    let mut members = state
        .services
        .get(&service)
        .into_iter()
        .flat_map(|it| state.members(it))
        .filter(is_member)
        .peekable();
    let vms = match (members.peek().is_some(), Endpoints::of(members)) {
        (false, _) => vec![state.vms.get(&vm).filter(is_member)?],
        (true, Endpoints::Ready(vms)) => vms,
        (true, Endpoints::Starting(vm) | Endpoints::Asleep(vm)) => vec![vm],
        (true, Endpoints::None) => Vec::new(),
    };
    Some(vms.iter().filter_map(|it| it.guest.address).collect())
}

/// Accepts only standard queries. An update or a zone transfer must not reach a resolver that trusts the node.
fn parse(bytes: &[u8]) -> Option<Message> {
    let query = Message::from_vec(bytes).ok()?;
    let is_standard = query.metadata.message_type == MessageType::Query
        && query.metadata.op_code == OpCode::Query;
    (is_standard
        && matches!(&query.queries[..], [it] if !matches!(u16::from(it.query_type()), 251 | 252)))
    .then_some(query)
}

fn response(query: &Message, code: ResponseCode) -> Message {
    let mut response = Message::error_msg(query.metadata.id, OpCode::Query, code);
    response.metadata.recursion_desired = query.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.add_queries(query.queries.clone());
    response
}

fn encode(message: &Message, bytes_max: u16) -> Vec<u8> {
    let whole = message
        .to_vec()
        .ok()
        .filter(|it| it.len() <= bytes_max.into());
    whole
        .or_else(|| message.truncate().to_vec().ok())
        .unwrap_or_default()
}

fn system_resolvers() -> Vec<IpAddr> {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    text.lines()
        .filter_map(|it| {
            it.strip_prefix("nameserver")?
                .split_whitespace()
                .next()?
                .parse()
                .ok()
        })
        .collect()
}

async fn exchange(upstream: IpAddr, query: &[u8], transport: Type) -> io::Result<Vec<u8>> {
    if transport == Type::STREAM {
        let mut stream = TcpStream::connect((upstream, PORT)).await?;
        write_framed(&mut stream, query).await?;
        return read_framed(&mut stream).await;
    }
    let (socket, mut response) = (
        UdpSocket::bind(host::unspecified(upstream)).await?,
        Vec::with_capacity(DATAGRAM_BYTES_MAX),
    );
    socket.connect((upstream, PORT)).await?;
    socket.send(query).await?;
    socket.recv_buf(&mut response).await?;
    Ok(response)
}

async fn read_framed(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

async fn write_framed(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    let len = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&len.to_be_bytes(), bytes].concat())
        .await
}
