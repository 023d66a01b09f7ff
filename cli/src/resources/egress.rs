//! The egress options of VMs and functions, and `blixard vm egress`.

use blixard_api::egress::{Destination, Egress};
use blixard_api::model::Name;
use blixard_api::resources::Done;
use clap::Args;
use hyper::Method;
use serde_json::json;

use super::vm;
use crate::output::Table;
use crate::{Context, Ended};

#[derive(Clone, Debug, Args)]
pub(crate) struct Rules {
    /// Block connections to an IPv4 address or range, a domain such as *.example.com, `private` or `all`. Repeatable
    #[arg(long, value_name = "DESTINATION", value_delimiter = ',')]
    deny: Vec<Destination>,
    /// An exception to --deny. Repeatable
    #[arg(
        long,
        value_name = "DESTINATION",
        value_delimiter = ',',
        requires = "deny"
    )]
    allow: Vec<Destination>,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  blixard vm egress web --deny all --allow pypi.org")]
pub(crate) struct Change {
    name: Name,
    #[command(flatten)]
    rules: Rules,
    /// Remove the policy
    #[arg(long, conflicts_with = "deny")]
    clear: bool,
}

impl Rules {
    pub(crate) fn policy(&self) -> Option<Box<Egress>> {
        let mut policy = Box::<Egress>::default();
        (policy.allow, policy.deny) = (self.allow.clone(), self.deny.clone());
        (!self.deny.is_empty()).then_some(policy)
    }
}

impl Change {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let (context, path) = (
            &vm::locate(context, &self.name).await?,
            format!("/v1/vms/{}", self.name),
        );
        let update = async |context: &Context, _| {
            let mut definition = vm::look(context, &self.name).await?.definition();
            let before = json!(definition);
            definition.settings.egress = self.rules.policy();
            context
                .ask::<Done>(
                    Method::PUT,
                    &format!("{path}?replace_settings=true"),
                    Some(&json!(definition)),
                )
                .await?;
            crate::kind::VM.print_changes(&self.name, &before, &json!(definition));
            Ok(())
        };
        if self.clear || self.rules.policy().is_some() {
            context.read_modify_write(update).await?;
        }
        let policy: Egress = context
            .ask(Method::GET, &format!("{path}/egress"), None)
            .await?;
        let mut table = Table::new(&["ACTION", "DESTINATION"]);
        for (action, destinations) in [("allow", &policy.allow), ("deny", &policy.deny)] {
            destinations
                .iter()
                .for_each(|it| table.row([action.to_owned(), it.to_string()]));
        }
        context.print_table(&policy, &table)
    }
}
