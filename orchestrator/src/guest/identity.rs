//! Gives a VM that was forked with memory its own host name, MAC address and IP address.

use std::time::Duration;

use blixard_api::model::{Generation, Name};
use blixard_guest::protocol::{Process, Request};

use super::Link;
use crate::cluster::raft::Cluster;
use crate::state::{Command, GuestReport, State};

const SCRIPT_WAIT_MAX: Duration = Duration::from_secs(30);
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

/// Sets the guest's network identity. Until that succeeds, the firewall drops its packets as spoofed.
pub(super) async fn set(cluster: &Cluster, link: &Link, name: &Name, generation: Generation) {
    while let Some(command) = cluster.known().look(|state| command(state, name)) {
        let process = Process {
            command,
            directory: Some("/".to_owned()),
            user: Some("0".to_owned()),
            ..Process::default()
        };
        let run = async {
            link.connected().await;
            link.open_probe(Request::Exec {
                process,
                terminal: None,
            })
            .await?
            .exit_code()
            .await
        };
        if !matches!(tokio::time::timeout(SCRIPT_WAIT_MAX, run).await, Ok(Ok(0))) {
            cluster.warn(name, "the fork keeps the host name and address of its source until it reboots; changing them needs the guest agent, `sh` and `ip`".to_owned()).await;
        }
        match cluster
            .ask(
                None,
                Command::Guest {
                    vm: name.clone(),
                    generation,
                    report: GuestReport::IdentitySet,
                },
            )
            .await
        {
            Ok(_) => return,
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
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
            crate::network::mac_text(address),
            format!("{address}/{}", network.subnet.prefix_len()),
            network.gateway().to_string(),
        ]);
    }
    Some(command)
}
