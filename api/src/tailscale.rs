//! Finds the cluster's nodes on a tailnet, through the LocalAPI of `tailscaled`.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpSocket;
use tokio::time::timeout;

use crate::resources::Invitation;

/// Nodes hand out invitations on this TCP port. Both ends use a port below 1024, which shows that root opened it.
pub const INVITATION_PORT: u16 = 743;
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(5);
const STATUS_BYTES_MAX: usize = 64 << 20;
const INVITATION_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TailscaleConfig {
    /// The ACL tag of the cluster's nodes, such as `tag:blixard`. Root on any device with this tag may join.
    pub tag: String,
    #[serde(default = "default_socket")]
    pub socket: PathBuf,
}

fn default_socket() -> PathBuf {
    "/var/run/tailscale/tailscaled.sock".into()
}

/// This node's tailnet address, and those of the online devices that have the tag.
#[derive(Debug, PartialEq, Eq)]
pub struct Tailnet {
    pub own: IpAddr,
    pub peers: Vec<IpAddr>,
}

/// The fields of Tailscale's `ipnstate.Status` that matter here. Go writes an empty list or map as `null`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Status {
    backend_state: String,
    #[serde(rename = "Self")]
    own: Option<Device>,
    peer: Option<BTreeMap<String, Device>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Device {
    #[serde(rename = "TailscaleIPs")]
    addresses: Option<Vec<IpAddr>>,
    tags: Option<Vec<String>>,
    online: bool,
}

impl TailscaleConfig {
    pub async fn tailnet(&self) -> Result<Tailnet, String> {
        let status = timeout(RESPONSE_WAIT_MAX, self.status())
            .await
            .unwrap_or_else(|late| Err(late.into()));
        let status = status.map_err(|error| {
            format!(
                "cannot query tailscaled at {}: {error}; start it, or set `tailscale.socket`",
                self.socket.display()
            )
        })?;
        if status.backend_state != "Running" {
            return Err(format!(
                "Tailscale is in state {}; run `tailscale up`",
                status.backend_state
            ));
        }
        let tag = format!("tag:{}", self.tag.trim_start_matches("tag:"));
        // IPv4 addresses sort first, so `min` prefers them.
        let address = |it: Device| {
            it.addresses
                .filter(|_| it.tags.is_some_and(|tags| tags.contains(&tag)))?
                .into_iter()
                .min()
        };
        let own = status.own.and_then(address).ok_or_else(|| {
            format!("this device lacks {tag}; run `tailscale up --advertise-tags={tag}`")
        })?;
        let online = status
            .peer
            .unwrap_or_default()
            .into_values()
            .filter(|it| it.online);
        Ok(Tailnet {
            own,
            peers: online.filter_map(address).collect(),
        })
    }

    async fn status(&self) -> Result<Status, Box<dyn std::error::Error + Send + Sync>> {
        let stream = TokioIo::new(crate::paths::connect(&self.socket).await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        tokio::spawn(connection);
        // tailscaled refuses any other host name.
        let request =
            hyper::Request::get("/localapi/v0/status").header("host", "local-tailscaled.sock");
        let response = sender
            .send_request(request.body(Empty::<Bytes>::new())?)
            .await?;
        if !response.status().is_success() {
            return Err(response.status().to_string().into());
        }
        let body = Limited::new(response.into_body(), STATUS_BYTES_MAX)
            .collect()
            .await?;
        Ok(serde_json::from_slice(&body.to_bytes())?)
    }

    /// Requests an invitation from each tagged device until one responds.
    pub async fn find_invitation(&self) -> Result<Invitation, String> {
        let Tailnet { own, peers } = self.tailnet().await?;
        let mut cause = "no other device with the tag is online".to_owned();
        for peer in peers {
            match timeout(RESPONSE_WAIT_MAX, request_invitation(own, peer))
                .await
                .unwrap_or_else(|late| Err(late.into()))
            {
                Ok(invitation) => return Ok(invitation),
                Err(error) => cause = format!("{peer}: {error}"),
            }
        }
        Err(format!(
            "found no cluster on the tailnet ({cause}); run `blixard cluster init` on the first node, and allow TCP port {INVITATION_PORT} in the ACL"
        ))
    }
}

async fn request_invitation(own: IpAddr, peer: IpAddr) -> io::Result<Invitation> {
    let socket = if own.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    if !(INVITATION_PORT + 1..1024).any(|port| socket.bind(SocketAddr::new(own, port)).is_ok()) {
        return Err(io::Error::other(format!(
            "binding a port below 1024 on {own} needs root"
        )));
    }
    let (stream, mut json) = (
        socket
            .connect(SocketAddr::new(peer, INVITATION_PORT))
            .await?,
        Vec::new(),
    );
    if stream
        .take(INVITATION_BYTES_MAX)
        .read_to_end(&mut json)
        .await?
        == 0
    {
        return Err(io::Error::other("it refused; see its log"));
    }
    Ok(serde_json::from_slice(&json)?)
}
