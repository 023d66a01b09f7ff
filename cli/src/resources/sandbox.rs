//! `blixard sandbox`. Sandboxes and templates are VMs, so `blixard vm` lists and deletes them.

use std::collections::BTreeMap;

use clap::Subcommand;
use hyper::Method;
use serde_json::json;

use crate::context::{now_ms, random_hex};
use crate::kind::TOKEN;
use crate::{Context, Ended, input, output};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the environment variables for the E2B SDKs, with a new operator token as the API key
    #[command(after_help = "Example:\n  blixard sandbox env --namespace shop")]
    Env {
        /// How long the token is valid [default: until it is revoked]
        #[arg(long, value_name = "DURATION", value_parser = input::seconds)]
        expires: Option<u64>,
        /// Leave out E2B_API_KEY, to use an existing token. Only an admin can create one
        #[arg(long, conflicts_with = "expires")]
        no_token: bool,
    },
}

impl Command {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let Self::Env { expires, no_token } = self;
        output::notice("Preparing the default template. The first time, this boots a VM.");
        let mut variables: BTreeMap<String, String> = context
            .ask(Method::POST, "/v1/sandbox-environment", None)
            .await?;
        if !no_token {
            let token = json!({
                "name": format!("sandboxes-{}", &random_hex()[..8]),
                "role": "operator",
                "namespace": context.node.namespace.clone().unwrap_or_else(blixard_api::access::default_namespace),
                "expires_ms": expires.map(|it| now_ms().saturating_add(it.saturating_mul(1000))),
            });
            variables.insert(
                "E2B_API_KEY".to_owned(),
                context
                    .ask(Method::POST, &TOKEN.path(), Some(&token))
                    .await?,
            );
        }
        let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
        let known = variables.iter().filter(|it| {
            it.0.chars()
                .all(|it| it.is_ascii_alphanumeric() || it == '_')
        });
        context.print(
            &variables,
            &Vec::from_iter(known.map(|(name, value)| format!("export {name}={}", quoted(value))))
                .join("\n"),
        )
    }
}
