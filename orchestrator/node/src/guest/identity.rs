//! Gives a VM that was forked with memory its own host name, MAC address and IP address.

use std::time::Duration;

use blixard_api::model::{Generation, Name};
use blixard_guest::calls::{Call, EXIT_UNKNOWN, Interface};
use blixard_guest::protocol::Request;
use futures_util::future::maybe_done;
use tokio::time::{sleep, timeout};

use super::Link;
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::{GuestReport, State, VmChange};

const AGENT_WAIT_MAX: Duration = Duration::from_secs(30);
const SCRIPT_WAIT_MAX: Duration = Duration::from_secs(120);
const ATTEMPTS_MAX: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// For an agent that is older than [`Call::SetIdentity`], as in a template that an earlier release built.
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
    let pending = || cluster.known().look(|state| interface(state, name));
    let Some(interface) = pending() else {
        return next.await;
    };
    let mut script = Box::pin(maybe_done(run(link, name.local(), interface)));
    if timeout(AGENT_WAIT_MAX, link.connected()).await.is_ok() {
        timeout(SCRIPT_WAIT_MAX, &mut script).await.ok();
    }
    if script.as_mut().output_mut() != Some(&mut true) {
        cluster.warn(name, "the fork still has the host name and address of its source; changing them needs the guest agent, or a reboot".to_owned()).await;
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

/// Setting the identity is idempotent, so it is repeated if its session fails.
async fn run(link: &Link, hostname: &str, interface: Option<Interface>) -> bool {
    let attempt = async || match link
        .call(&Call::SetIdentity {
            hostname: hostname.to_owned(),
            interface,
        })
        .await?
        .0
    {
        EXIT_UNKNOWN => {
            link.open_probe(script(hostname, interface))
                .await?
                .exit_code()
                .await
        }
        code => Ok(code),
    };
    for _ in 0..ATTEMPTS_MAX {
        link.connected().await;
        if let Ok(code) = attempt().await {
            return code == 0;
        }
        sleep(RETRY_INTERVAL).await;
    }
    false
}

fn script(hostname: &str, interface: Option<Interface>) -> Request {
    let mut command = ["sh", "-ec", SCRIPT, "sh", hostname]
        .map(str::to_owned)
        .to_vec();
    if let Some(it) = interface {
        let address = format!("{}/{}", it.address, it.netmask.to_bits().count_ones());
        command.extend([
            orchestrator_network::mac_text(it.address),
            address,
            it.gateway.to_string(),
        ]);
    }
    super::as_root(command)
}

/// `None` once the identity is set. The inner value is `None` for a VM without a named network.
#[expect(
    clippy::option_option,
    reason = "the outer one ends the caller's retries"
)]
fn interface(state: &State, name: &Name) -> Option<Option<Interface>> {
    let guest = &state
        .vms
        .get(name)
        .filter(|it| it.guest.needs_identity)?
        .guest;
    let network = guest
        .settings
        .network
        .as_ref()
        .and_then(|it| state.networks.get(it));
    Some(network.zip(guest.address).map(|(network, address)| {
        Interface::new(
            orchestrator_network::mac(address),
            address,
            network.subnet.netmask(),
            network.gateway(),
        )
    }))
}
