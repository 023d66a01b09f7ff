//! Sends a create to the [spares](orchestrator_node::spares) of the node that the sandbox should run on.

use blixard_api::egress::Egress;
use blixard_api::model::Name;
use blixard_api::requests::Options;
use hyper::Method;
use orchestrator_node::spares::Source;
use orchestrator_state::{Sandbox, TEMPLATE_SNAPSHOT, Vm, scheduler};
use serde::{Deserialize, Serialize};

use super::sandbox_id;
use crate::{Caller, Node, Result};

#[derive(Serialize, Deserialize)]
pub struct Claim {
    source: Source,
    sandbox: Box<Sandbox>,
    egress: Box<Egress>,
}

impl Node {
    /// Returns the key of the new sandbox, or `None` if it has to be forked. If a claim with an unknown outcome did succeed, its
    /// sandbox expires.
    pub(super) async fn claim_spare(
        &self,
        caller: &Caller,
        template: &Vm,
        sandbox: &Sandbox,
        egress: &Egress,
    ) -> Option<Name> {
        let fork = template
            .definition()
            .fork(
                &self.key_in(caller, &sandbox_id(None)),
                Some(TEMPLATE_SNAPSHOT),
            )
            .ok()?;
        let mut vm = Box::new(Vm::new(fork.spec, 0));
        vm.guest.settings = *fork.settings;
        let node = self
            .cluster
            .known()
            .look(|state| scheduler::choose(state, &vm).filter(|_| state.schema >= 12))?;
        let claim = Claim {
            source: Source {
                template: template.spec.name.clone(),
                namespace: caller.home(),
            },
            sandbox: Box::new(sandbox.clone()),
            egress: Box::new(egress.clone()),
        };
        let claimed: Result<_> = async {
            let Some(other) = self.forward_to(Some(node), &Options::default())? else {
                return self.claim_local_spare(claim).await;
            };
            let key = other.send(Method::POST, "/cluster/spare", &claim).await?;
            self.read(|_| key).await
        }
        .await;
        claimed.inspect_err(|error| tracing::info!(%error, "cannot claim a spare sandbox; forking its template")).ok()?
    }

    pub async fn claim_local_spare(
        &self,
        Claim {
            source,
            sandbox,
            egress,
        }: Claim,
    ) -> Result<Option<Name>> {
        Ok(self
            .spares
            .claim(&self.cluster, &source, sandbox, Some(egress))
            .await?)
    }
}
