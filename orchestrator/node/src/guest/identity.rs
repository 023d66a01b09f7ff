//! Gives a VM that was forked with memory its own host name, MAC address and IP address.

use std::time::Duration;

use blixard_api::model::{Generation, Name};
use blixard_guest::protocol::{Process, Request};
use futures_util::future::maybe_done;
use tokio::time::{sleep, timeout};

use super::Link;
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::{GuestReport, State, VmChange};

const AGENT_WAIT_MAX: Duration = Duration::from_secs(30);
const SCRIPT_WAIT_MAX: Duration = Duration::from_secs(120);
const ATTEMPTS_MAX: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const SCRIPT: &str = r#"read -r old </proc/sys/kernel/hostname
echo "$1" >/proc/sys/kernel/hostname
address=${3:-10.0.2.15}
# The marked line is from the init script of `base`.
sed -i -E "s/^[0-9.]+( $old # blixard)$/${address%/*}\1/; s/([[:space:]])$old([[:space:]]|$)/\1$1\2/g" /etc/hosts || :
[ ! -w /etc/hostname ] || echo "$1" >/etc/hostname || :
[ $# -gt 1 ] || exit 0
for path in /sys/bus/virtio/drivers/virtio_net/*/net/*; do device=${path##*/}; done
ip link set "$device" address "$2"
ip -4 address flush dev "$device"
ip address add "$3" dev "$device"
ip route replace default via "$4""#;

/// Sets the guest's network identity, and runs `next`. Until it is set, the firewall drops the guest's packets as spoofed.
pub(super) async fn set(
    cluster: &Cluster,
    link: &Link,
    name: &Name,
    generation: Generation,
    next: impl Future<Output = ()>,
) {
    let pending = || cluster.known().look(|state| command(state, name));
    let Some(command) = pending() else {
        return next.await;
    };
    let mut script = Box::pin(maybe_done(run(link, command)));
    if timeout(AGENT_WAIT_MAX, link.connected()).await.is_ok() {
        timeout(SCRIPT_WAIT_MAX, &mut script).await.ok();
    }
    if script.as_mut().output_mut() != Some(&mut true) {
        cluster.warn(name, "the fork still has the host name and address of its source; changing them needs a reboot, or the guest agent, `sh` and `ip`".to_owned()).await;
    }
    let report = VmChange::Guest {
        vm: name.clone(),
        generation,
        report: GuestReport::IdentitySet,
    };
    while pending().is_some() && cluster.commit(None, report.clone()).await.is_err() {
        sleep(RETRY_INTERVAL).await;
    }
    // A slow guest may respond yet.
    tokio::join!(script, next);
}

/// The script is idempotent, so it is repeated if its session fails.
async fn run(link: &Link, command: Vec<String>) -> bool {
    let process = Process {
        command,
        directory: Some("/".to_owned()),
        user: Some("0".to_owned()),
        ..Process::default()
    };
    for _ in 0..ATTEMPTS_MAX {
        link.connected().await;
        if let Ok(mut session) = link
            .open_probe(Request::Exec {
                process: process.clone(),
                terminal: None,
            })
            .await
            && let Ok(code) = session.exit_code().await
        {
            return code == 0;
        }
        sleep(RETRY_INTERVAL).await;
    }
    false
}

fn command(state: &State, name: &Name) -> Option<Vec<String>> {
    let guest = &state
        .vms
        .get(name)
        .filter(|it| it.guest.needs_identity)?
        .guest;
    let mut command = ["sh", "-ec", SCRIPT, "sh", name.local()]
        .map(str::to_owned)
        .to_vec();
    if let Some((network, address)) = guest
        .settings
        .network
        .as_ref()
        .and_then(|it| state.networks.get(it))
        .zip(guest.address)
    {
        command.extend([
            orchestrator_network::mac_text(address),
            format!("{address}/{}", network.subnet.prefix_len()),
            network.gateway().to_string(),
        ]);
    }
    Some(command)
}
