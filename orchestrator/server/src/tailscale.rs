//! Hands invitations to tailnet devices that have the cluster's tag.
//!
//! Tailscale encrypts the connection and authenticates the device by its address. A source port below 1024 shows that the
//! request comes from root, and not from a guest or another user of that device.

use std::net::SocketAddr;
use std::time::Duration;

use blixard_api::tailscale::{INVITATION_PORT, TailscaleConfig};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use orchestrator_service::Node;

const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(10);
/// Limits the requests to ten a second.
const REQUEST_INTERVAL_MIN: Duration = Duration::from_millis(100);
const INVITATION_MINUTES: u64 = 5;

/// Returns at once without Tailscale.
pub async fn serve(node: &Node, config: Option<&TailscaleConfig>) {
    while let Some(config) = config
        && let Err(why) = listen(node, config).await
    {
        tracing::warn!("new nodes cannot find this one through Tailscale: {why}");
        sleep(RETRY_INTERVAL).await;
    }
}

async fn listen(node: &Node, config: &TailscaleConfig) -> Result<(), String> {
    let failed = |error| format!("port {INVITATION_PORT}: {error}");
    let listener = TcpListener::bind((config.tailnet().await?.own, INVITATION_PORT))
        .await
        .map_err(failed)?;
    loop {
        let (stream, from) = listener.accept().await.map_err(failed)?;
        if let Ok(Err(why)) = timeout(
            REQUEST_WAIT_MAX,
            Box::pin(invite(node, config, stream, from)),
        )
        .await
        {
            tracing::warn!(%from, "refused to invite a device: {why}");
        }
        sleep(REQUEST_INTERVAL_MIN).await;
    }
}

async fn invite(
    node: &Node,
    config: &TailscaleConfig,
    mut stream: TcpStream,
    from: SocketAddr,
) -> Result<(), String> {
    if from.port() >= 1024 || !config.tailnet().await?.peers.contains(&from.ip()) {
        return Err(format!(
            "the request must come from root on a device with {}",
            config.tag
        ));
    }
    let invitation = node
        .invite(INVITATION_MINUTES)
        .await
        .map_err(|error| error.message)?;
    stream
        .write_all(serde_json::json!(invitation).to_string().as_bytes())
        .await
        .map_err(|error| error.to_string())
}
