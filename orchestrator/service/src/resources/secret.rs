//! Secrets. No response has their values.

use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::requests::Options;
use serde_json::json;

use super::{Deletion, Host, Localizer, Rules};
use crate::actions::functions::SECRET_BYTES_MAX;
use crate::{ApiError, Node, Result};
use orchestrator_state::{Change, Done, FunctionChange, Kind, State};

impl Rules for kinds::Secret {
    const SAMPLE: [&str; 2] = [r#"{"value": "a"}"#, r#"{"value": "b"}"#];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(
            state
                .contains(Kind::Secret, key)
                .then(|| key.clone().into()),
        )
    }

    fn localize(status: &mut Self::Status, names: &Localizer<'_>) {
        names.name(&mut status.name);
    }

    /// No valid secret has this value, so a dry run cannot be used to guess one.
    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        state.functions.secrets.get(key)?;
        serde_json::from_value(json!({"name": key, "value": "\0"})).ok()
    }

    fn validate(state: &State, spec: &Self::Spec) -> Result<()> {
        match spec.value.to_bytes() {
            Some(bytes) if bytes.len() > SECRET_BYTES_MAX => {
                Err(ApiError::invalid("a secret must be at most 64 KiB"))
            }
            Some(_) if spec.value.is_binary() && state.schema < 12 => {
                Err(orchestrator_cluster::raft::AskError::TooNew.into())
            }
            Some(_) => Ok(()),
            None => Err(ApiError::invalid(
                "a secret must be text without NUL; send binary data as \"\\u0000base64:\" and its Base64",
            )),
        }
    }

    async fn prepare(node: &Node, spec: &mut Self::Spec, _: &mut Host) -> Result<()> {
        spec.value.0 = node.cluster.seal(&spec.value.0).await?;
        Ok(())
    }

    fn changes(_: &State, spec: Self::Spec, _: &Host) -> Result<Vec<Change>> {
        Ok(vec![Change::Function(FunctionChange::Secret {
            name: spec.name,
            value: Some(spec.value),
        })])
    }

    async fn delete(node: &Node, key: Name, _: Deletion, options: &Options) -> Result<Done> {
        node.change_function(
            FunctionChange::Secret {
                name: key,
                value: None,
            },
            options,
        )
        .await
    }
}
