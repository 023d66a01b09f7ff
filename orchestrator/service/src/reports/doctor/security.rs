//! Finds credentials that are stale or about to expire, missing confinement, and what tenants share.

use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use blixard_api::model::Generation;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{Kind, State};
use orchestrator_vmm::qemu::{has_firewall, jail};
use orchestrator_vmm::sandbox;

use super::Report;
use crate::Node;
use crate::controllers::certificates::{Certificate, Verdict, now_s};

const STORE_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(1);
const TOKEN_WARNING_MS: u64 = 7 * 86_400_000;
/// Where skopeo looks for logins, by the variable that each path starts from.
const LOGIN_FILES: [(&str, &str); 6] = [
    ("REGISTRY_AUTH_FILE", ""),
    ("XDG_RUNTIME_DIR", "containers/auth.json"),
    ("XDG_CONFIG_HOME", "containers/auth.json"),
    ("DOCKER_CONFIG", "config.json"),
    ("HOME", ".config/containers/auth.json"),
    ("HOME", ".docker/config.json"),
];

impl Node {
    pub(super) async fn check_security(&self, report: &mut Report) {
        let stale = orchestrator_node::storage::with_stale_credentials(&self.disks)
            .await
            .filter(|_| self.config.glidefs.api.is_none());
        let stale = stale.map(|pid| format!("GlideFS still has the access key of an earlier environment; before you revoke that key, run `kill {pid}` on the node, and blixardd restarts GlideFS with the new one"));
        report.list("store credentials", self.store_failure().await.or(stale));
        report.list(
            "credentials",
            self.certificate_problems()
                .into_iter()
                .chain(orchestrator_node::credentials::stale())
                .chain(self.cluster.known().look(retired_nix_keys)),
        );
        report.list("confinement", self.missing_confinement().await);
        let holes = self.cluster.known().look(|state| {
            [
                self.shared_lambda_key(state),
                self.shared_logins(state),
                self.exposed_addresses(state),
            ]
        });
        report.list("tenants", holes.into_iter().flatten());
    }

    async fn store_failure(&self) -> Option<String> {
        let glidefs = &self.config.glidefs;
        glidefs.store.as_ref().filter(|_| glidefs.api.is_none())?;
        let why = orchestrator_node::storage::store_failure(
            &glidefs.program,
            &self.config.data_dir,
            STORE_WAIT_MAX,
        )
        .await?;
        Some(format!(
            "the node's access key and password file do not open the store: {why}"
        ))
    }

    fn certificate_problems(&self) -> Vec<String> {
        let api = &self.config.api;
        let sandboxes = api
            .sandboxes
            .iter()
            .filter_map(|it| it.certificate_file.as_ref().zip(it.key_file.as_ref()));
        let files = api
            .certificate_file
            .iter()
            .zip(&api.key_file)
            .chain(sandboxes);
        let problem = |(file, key): (&PathBuf, &PathBuf)| {
            let read = |path| std::fs::read_to_string(path).unwrap_or_default();
            if let Err(why) = crate::resources::ingress::certified_key(&blixard_api::network::Tls {
                certificate: read(file),
                key: read(key),
            }) {
                return Some(format!(
                    "a restart would fail on {} and {}: {why}",
                    file.display(),
                    key.display()
                ));
            }
            let why = match std::fs::read(file)
                .ok()
                .and_then(|it| Certificate::parse(&it))
            {
                None => "has no certificate".to_owned(),
                Some(it) if it.verdict(None, now_s()) > Verdict::Expiring => return None,
                Some(it) => format!(
                    "is valid only until {}",
                    jiff::Timestamp::from_second(it.not_after).ok()?
                ),
            };
            Some(format!(
                "{} {why}; replace it, which needs no restart",
                file.display()
            ))
        };
        files.filter_map(problem).collect()
    }

    async fn missing_confinement(&self) -> Vec<&'static str> {
        let has_users = sandbox::user(Generation(0)).is_some();
        let is_private = self
            .config
            .data_dir
            .metadata()
            .is_ok_and(|it| it.mode().trailing_zeros() >= 6);
        let all = [
            (
                has_users,
                "hypervisors run as the daemon's user and see its files, so an escaped guest controls the cluster; run blixardd as root",
            ),
            (
                !has_users || jail::is_available(),
                "QEMU sees the host's files, because blixardd cannot create a mount namespace; give it CAP_SYS_ADMIN",
            ),
            (
                has_firewall().await,
                "guests reach the node's loopback services, and every local user reaches the guests' forwarded ports; run blixardd as root with nftables",
            ),
            (
                sandbox::has_cgroups(),
                "VMs have no CPU, memory or thread limits; make /sys/fs/cgroup writable for blixardd",
            ),
            (
                orchestrator_node::storage::has_landlock(),
                "the programs that parse uploads can read the node's files; enable Landlock in the kernel",
            ),
            (
                is_private,
                "other users can enter the data directory; run `chmod 700` on it",
            ),
        ];
        all.into_iter()
            .filter(|(is_present, _)| !is_present)
            .map(|(_, advice)| advice)
            .collect()
    }

    fn shared_lambda_key(&self, state: &State) -> Option<String> {
        let config = &self.config.functions;
        let has_teams = || {
            state.functions.all.keys().any(|it| {
                state.home(Kind::Function, it) != blixard_api::access::default_namespace()
            })
        };
        (config.lambda_listen.is_some() && config.lambda_namespace.is_none() && has_teams()).then(|| {
            "unsigned clients of `functions.lambda_listen` can invoke the functions of every namespace; set `functions.lambda_namespace`".to_owned()
        })
    }

    fn shared_logins(&self, state: &State) -> Option<String> {
        let has_teams = state
            .tenancy
            .tokens
            .values()
            .any(|it| it.namespace.is_some())
            || state
                .automation
                .git
                .values()
                .any(|it| it.source.namespace.is_some());
        let named = LOGIN_FILES.into_iter().filter_map(|(variable, path)| {
            Some(
                Path::new(&std::env::var_os(variable)?)
                    .join(path)
                    .components()
                    .collect(),
            )
        });
        let default = PathBuf::from(format!(
            "/run/containers/{}/auth.json",
            rustix::process::geteuid().as_raw()
        ));
        let file = named
            .chain([default])
            .find(|it| has_teams && !self.host.registry.anonymous_for_teams && it.is_file())?;
        Some(format!(
            "teams can pull images with the logins in {}; set `registry.anonymous_for_teams = true`",
            file.display()
        ))
    }

    fn exposed_addresses(&self, state: &State) -> Option<String> {
        if state.networks.is_empty() || state.nodes.len() < 2 {
            return None;
        }
        let advertised = self
            .address
            .as_deref()
            .and_then(|it| it.parse::<std::net::SocketAddr>().ok())
            .or(self.config.listen)
            .map(|it| it.ip());
        let is_closed = |address: &Ipv4Addr| {
            advertised == Some((*address).into())
                || self
                    .config
                    .network
                    .deny
                    .iter()
                    .any(|it| it.contains(address))
        };
        let open = orchestrator_network::host::other_addresses()
            .into_iter()
            .filter(|it| !is_closed(it));
        let open = Vec::from_iter(open.map(|it| format!("\"{it}/32\""))).join(", ");
        (!open.is_empty()).then(|| format!("guests on other nodes can reach this node's further addresses; add {open} to `network.deny` on every node"))
    }
}

fn retired_nix_keys(state: &State) -> Option<String> {
    let signer = &state.nodes.get(&state.nix_signer()?)?.name;
    Some(format!(
        "Nix signing keys from before the last rotation are trusted until node `{signer}` has signed all runners again; if this stays, see its log"
    ))
}

pub(super) fn check_tokens(state: &State, report: &mut Report) {
    let soon = now_ms()..now_ms() + TOKEN_WARNING_MS;
    let expiring = state
        .tenancy
        .tokens
        .values()
        .filter(|it| it.expires_ms.is_some_and(|it| soon.contains(&it)));
    report.list(
        "tokens",
        expiring.map(|it| {
            format!(
                "token `{}` expires within a week; create its successor",
                it.name
            )
        }),
    );
}
