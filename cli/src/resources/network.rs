//! `blixard network`, `blixard service` and `blixard ingress`.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use blixard_api::model::Name;
use blixard_api::network::Tls;
use clap::Subcommand;
use serde_json::json;

use crate::kind::{INGRESS, NETWORK, SERVICE};
use crate::{Context, Ended, input};

#[derive(Debug, Subcommand)]
pub(crate) enum NetworkCommand {
    /// Create a network; the nodes must run as root
    #[command(after_help = "Example:\n  blixard network create app --subnet 10.20.0.0/24")]
    Create {
        name: Name,
        /// A private IPv4 range [default: a free /20 in 10.208.0.0/12]
        #[arg(long, value_name = "CIDR")]
        subnet: Option<ipnet::Ipv4Net>,
        /// The guests' MTU [default: that of the nodes, minus the VXLAN header]
        #[arg(long, value_name = "BYTES")]
        mtu: Option<u16>,
        /// Block connections from guests to anything outside the network
        #[arg(long)]
        internal: bool,
    },
    /// List networks
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard network list")]
    List,
    /// Delete a network that has no VMs
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard network delete app"
    )]
    Delete { name: Name },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ServiceCommand {
    /// Create a service; in its VMs' network, NAME resolves to one ready VM and all.NAME to all of them
    #[command(after_help = "Example:\n  blixard service create web --selector app=web --port 80")]
    Create {
        name: Name,
        /// Select the VMs that have this label. Repeatable
        #[arg(short = 'l', long, required = true, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = input::label)]
        selector: Vec<(String, String)>,
        /// The TCP port in the guests
        #[arg(short, long)]
        port: NonZeroU16,
        /// Also forward this TCP port of every node to the service
        #[arg(long, value_name = "PORT")]
        listen: Option<NonZeroU16>,
    },
    /// List services and how many of their VMs are ready
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard service list")]
    List,
    /// Delete a service; its VMs keep running
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard service delete web"
    )]
    Delete { name: Name },
}

#[derive(Debug, Subcommand)]
pub(crate) enum IngressCommand {
    /// Route HTTP requests that arrive at any node to a service
    #[command(
        after_help = "Example:\n  blixard ingress create api --host example.com --path /api --service web"
    )]
    Create {
        name: Name,
        /// The service that gets the requests
        #[arg(long, required_unless_present_any = ["function", "redirect_https"])]
        service: Option<Name>,
        /// The function that gets them instead
        #[arg(long, conflicts_with = "service", value_name = "NAME[:ALIAS]")]
        function: Option<blixard_api::function::FunctionRef>,
        /// A host name, or *.DOMAIN [default: any]
        #[arg(long)]
        host: Option<String>,
        /// A path prefix [default: any]
        #[arg(long)]
        path: Option<String>,
        /// The port on every node [default: 80, or 443 with TLS]
        #[arg(long, value_name = "PORT")]
        listen: Option<NonZeroU16>,
        /// Serve HTTPS with this PEM certificate chain
        #[arg(long, value_name = "FILE", requires = "tls_key", value_parser = input::text_file)]
        tls_cert: Option<String>,
        /// The certificate's private key
        #[arg(long, value_name = "FILE", requires = "tls_cert", value_parser = input::text_file)]
        tls_key: Option<String>,
        /// Serve HTTPS with a certificate that the cluster obtains and renews
        #[arg(long, requires = "host", conflicts_with = "tls_cert")]
        acme: bool,
        /// Redirect the requests to HTTPS, on this port as clients see it
        #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true, default_missing_value = "443", conflicts_with_all = ["service", "function", "acme", "tls_cert"])]
        redirect_https: Option<NonZeroU16>,
    },
    /// List ingress routes
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard ingress list")]
    List,
    /// Delete an ingress route
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard ingress delete api"
    )]
    Delete { name: Name },
}

impl NetworkCommand {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        match self {
            Self::Create {
                name,
                subnet,
                mtu,
                internal,
            } => {
                NETWORK
                    .create(
                        context,
                        &name,
                        json!({"name": name, "subnet": subnet, "mtu": mtu, "internal": internal}),
                    )
                    .await
            }
            Self::List => NETWORK.list(context).await,
            Self::Delete { name } => NETWORK.delete(context, &name).await,
        }
    }
}

impl ServiceCommand {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        match self {
            Self::Create {
                name,
                selector,
                port,
                listen,
            } => {
                let selector = BTreeMap::from_iter(selector);
                let spec =
                    json!({"name": name, "selector": selector, "port": port, "listen": listen});
                SERVICE.create(context, &name, spec).await
            }
            Self::List => SERVICE.list(context).await,
            Self::Delete { name } => SERVICE.delete(context, &name).await,
        }
    }
}

impl IngressCommand {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        match self {
            Self::Create {
                name,
                service,
                function,
                host,
                path,
                listen,
                tls_cert,
                tls_key,
                acme,
                redirect_https,
            } => {
                let tls = tls_cert
                    .zip(tls_key)
                    .map(|(certificate, key)| Tls { certificate, key });
                let mut spec = json!({"name": name, "service": service, "function": function, "host": host, "path": path, "listen": listen, "tls": tls});
                // A node of an earlier release refuses these fields.
                if acme || redirect_https.is_some() {
                    (spec["acme"], spec["redirect_https"]) = (json!(acme), json!(redirect_https));
                }
                INGRESS.create(context, &name, spec).await
            }
            Self::List => INGRESS.list(context).await,
            Self::Delete { name } => INGRESS.delete(context, &name).await,
        }
    }
}
