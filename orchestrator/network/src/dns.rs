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

use super::egress::{self, Profile};
use super::host;
use super::plan::Bridge;
use orchestrator_cluster::raft::Cluster;
use orchestrator_runtime::tasks::Task;
use orchestrator_state::{Endpoints, Kind, State};

const PORT: u16 = 53;
const TTL_S: u32 = 1;
/// A guest that has moved must resolve an allowed name again, because that opens its addresses on the new node.
const ALLOWED_TTL_S_MAX: u32 = 5;
/// Forwarded queries, and separately TCP connections per network. Further ones are dropped, and the guest retries.
const PENDING_MAX: usize = 256;
const UPSTREAM_WAIT_MAX: Duration = Duration::from_secs(2);
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(15);
const DATAGRAM_BYTES_MAX: usize = 4096;

struct Server {
    cluster: Cluster,
    bridge: Option<Bridge>,
    /// That of all its clients. Otherwise a client's address tells its VM.
    profile: Option<Profile>,
    upstreams: Option<Vec<IpAddr>>,
    pending: Arc<Semaphore>,
}

/// Where a resolver listens on the loopback address.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub(super) udp: u16,
    pub(super) tcp: u16,
}

pub(super) async fn serve(
    cluster: &Cluster,
    bridge: &Bridge,
    config: &NetworkConfig,
) -> io::Result<()> {
    let server = &Server::new(cluster, Some(bridge.clone()), None, config);
    let on = |address: Ipv4Addr| async move {
        let bind = |kind| host::bind(&bridge.name(), kind, (address, PORT).into());
        let listener = bind(Type::STREAM)?;
        listener.listen(128)?;
        let (socket, listener) = (
            Arc::new(UdpSocket::from_std(bind(Type::DGRAM)?.into())?),
            TcpListener::from_std(listener.into())?,
        );
        tokio::try_join!(server.udp(socket), server.tcp(&listener))
    };
    tokio::try_join!(on(bridge.gateway), on(bridge.address)).map(drop)
}

/// Starts the resolver of the guests that have an egress policy and user-mode networking.
pub(super) async fn start_for(
    cluster: &Cluster,
    profile: &Profile,
    config: &NetworkConfig,
) -> io::Result<(Ports, Task)> {
    let (server, any) = (
        Server::new(
            cluster,
            profile.bridge.clone(),
            Some(profile.clone()),
            config,
        ),
        (Ipv4Addr::LOCALHOST, 0),
    );
    let (socket, listener) = (
        Arc::new(UdpSocket::bind(any).await?),
        TcpListener::bind(any).await?,
    );
    let ports = Ports {
        udp: socket.local_addr()?.port(),
        tcp: listener.local_addr()?.port(),
    };
    let serve = async move {
        while tokio::try_join!(server.udp(Arc::clone(&socket)), server.tcp(&listener)).is_err() {
            tokio::time::sleep(UPSTREAM_WAIT_MAX).await;
        }
    };
    Ok((ports, Task::spawn(serve)))
}

impl Server {
    fn new(
        cluster: &Cluster,
        bridge: Option<Bridge>,
        profile: Option<Profile>,
        config: &NetworkConfig,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster: cluster.clone(),
            bridge,
            profile,
            upstreams: config.dns_servers.clone(),
            pending: Arc::new(Semaphore::new(PENDING_MAX)),
        })
    }

    async fn udp(self: &Arc<Self>, socket: Arc<UdpSocket>) -> io::Result<()> {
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
                        .send_to(
                            &server.resolve(&query, client.ip(), Type::DGRAM).await,
                            client,
                        )
                        .await
                });
            }
        }
    }

    async fn tcp(self: &Arc<Self>, listener: &TcpListener) -> io::Result<()> {
        let connections = Arc::new(Semaphore::new(PENDING_MAX));

        loop {
            let (mut stream, client) = listener.accept().await?;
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
                        None => server.resolve(&query, client.ip(), Type::STREAM).await,
                    };
                    write_framed(&mut stream, &response).await?;
                }
                io::Result::Ok(())
            }));
        }
    }

    /// Returns `None` if the query has to be forwarded.
    fn answer(&self, query: &Message) -> Option<Message> {
        let (question, bridge) = (query.queries.first()?, self.bridge.as_ref()?);
        let mut random = [0; 2];
        aws_lc_rs::rand::fill(&mut random).ok();
        let lookup = self.cluster.known().look(|state| {
            lookup(
                state,
                bridge,
                question.name(),
                u16::from_le_bytes(random).into(),
            )
        });
        let (code, records) = match lookup {
            Lookup::Found(records) => (ResponseCode::NoError, records),
            Lookup::External if !bridge.internal => return None,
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

    /// Forwards a query if the client's egress policy permits its name.
    async fn resolve(&self, query: &Message, client: IpAddr, transport: Type) -> Vec<u8> {
        let Some(Profile {
            namespace, policy, ..
        }) = self.profile.clone().or_else(|| self.profile_of(client))
        else {
            return self.forward(query, transport).await;
        };
        let name = query.queries[0].name().to_lowercase().to_ascii();
        let name = name.trim_end_matches('.');
        if !policy.may_resolve(name) {
            return encode(&response(query, ResponseCode::NXDomain), u16::MAX);
        }
        let bytes = self.forward(query, transport).await;
        let (Some(domain), Ok(mut found)) = (
            policy.allow.iter().find(|it| it.matches(name)),
            Message::from_vec(&bytes),
        ) else {
            return bytes;
        };
        let mut addresses = std::collections::BTreeSet::new();
        for record in &mut found.answers {
            record.ttl = record.ttl.min(ALLOWED_TTL_S_MAX);
            if let RData::A(A(address)) = record.data {
                addresses.insert(address);
            }
        }
        if !addresses.is_empty()
            && let Err(error) = egress::open(self.cluster.me, &namespace, domain, addresses).await
        {
            tracing::debug!(%error, %domain, "cannot open the addresses of an allowed domain");
            found = response(query, ResponseCode::ServFail);
        }
        encode(
            &found,
            if transport == Type::DGRAM {
                query.max_payload()
            } else {
                u16::MAX
            },
        )
    }

    /// The VM may be on another node.
    fn profile_of(&self, client: IpAddr) -> Option<Profile> {
        let IpAddr::V4(address) = client else {
            return None;
        };
        self.cluster.known().look(|state| {
            let key = state
                .networks
                .get(&self.bridge.as_ref()?.network)?
                .vms
                .get(&address)?;
            Some(Profile {
                policy: *state.vms.get(key)?.guest.settings.egress.clone()?,
                namespace: state.home(Kind::Vm, key),
                bridge: None,
            })
        })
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
        // Resolvers try a name with a dot before the search domain, and `all.app` may exist in the public DNS.
        None if text
            .strip_prefix("all.")
            .and_then(|it| addresses(state, &bridge.network, &it.parse().ok()?))
            .is_some() =>
        {
            text
        }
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
    let is_member =
        |vm: &&orchestrator_state::Vm| vm.guest.settings.network.as_ref() == Some(network);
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
