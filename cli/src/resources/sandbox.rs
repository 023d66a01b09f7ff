//! `blixard sandbox`. Sandboxes and templates are VMs, so `blixard vm` lists and deletes them.

use std::collections::BTreeMap;

use blixard_api::sandbox::PrepareTemplate;
use blixard_manifest::ManifestError;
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
        /// A built-in template to prepare: base, code-interpreter-v1, minimal or minimal-interpreter. Repeatable
        #[arg(long, value_name = "NAME", default_value = "base")]
        template: Vec<String>,
        /// Build them again, with the latest packages and registry image. Existing sandboxes stay as they are. Needs the admin role
        #[arg(long)]
        rebuild: bool,
    },
}

impl Command {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let Self::Env {
            expires,
            no_token,
            template,
            rebuild,
        } = self;
        for name in template {
            prepare(context, name, rebuild).await?;
        }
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

async fn prepare(context: &Context, name: String, rebuild: bool) -> Ended {
    output::notice(&format!(
        "Preparing the template `{name}`. The first time, this takes a few minutes."
    ));
    let mut request = PrepareTemplate::default();
    (request.name, request.rebuild) = (name, rebuild);
    match Box::pin(blixard_manifest::image::build::prepare_template(
        context, &request,
    ))
    .await
    {
        Ok(prepared) => prepared
            .warning
            .iter()
            .for_each(|it| output::notice(&format!("Warning: {it}."))),
        // An older node builds its templates at their first use.
        Err(ManifestError::Api(error)) if error.is_absent() && !rebuild => {}
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
