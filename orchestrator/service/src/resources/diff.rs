//! Compares a declaration with the cluster. Pure.

use blixard_api::apply::{Action, differences};
use serde_json::json;

use super::Rules;
use super::names::Localizer;
use orchestrator_state::State;

#[derive(Debug, Default, PartialEq)]
pub struct Diff {
    pub action: Action,
    pub changes: Vec<String>,
}

impl Diff {
    pub(super) fn of<K: Rules>(state: &State, spec: &K::Spec) -> Self {
        let mut spec = spec.clone();
        let key = K::name(&mut spec).clone();
        let Some(mut current) = K::current(state, &key) else {
            return Self::default().with(Action::Create, "new");
        };
        let names = Localizer {
            namespace: key.qualifier().or(state.scope_of(K::KIND, &key)),
            reader: None,
        };
        names.spec::<K>(&mut current);
        names.spec::<K>(&mut spec);
        let changes = differences(&json!(current), &json!(spec));
        Self {
            action: if changes.is_empty() {
                Action::None
            } else {
                Action::Update
            },
            changes,
        }
    }

    /// Puts a change that no field shows before the others.
    pub(super) fn with(mut self, action: Action, change: &str) -> Self {
        self.changes.insert(0, change.to_owned());
        Self { action, ..self }
    }
}
