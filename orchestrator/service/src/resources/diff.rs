//! Compares a declaration with the cluster. Pure.

use std::collections::BTreeSet;

use blixard_api::apply::Action;
use serde_json::{Value, json};

use super::Rules;
use super::names::Localizer;
use orchestrator_state::State;

/// These fields are long or may hold secrets, so a change does not show their values.
const HIDDEN: [&str; 5] = ["env", "ssh_keys", "tls", "user_data", "value"];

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

/// The fields that differ, as `cpus: 1 -> 2`.
fn differences(old: &Value, new: &Value) -> Vec<String> {
    let fields = [old, new]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(|it| it.keys());
    let changed = BTreeSet::from_iter(fields)
        .into_iter()
        .filter(|it| old[it] != new[it]);
    let lines = changed.flat_map(|field| match field.as_str() {
        "template" => differences(&old[field], &new[field]),
        hidden if HIDDEN.contains(&hidden) => vec![format!("{field}: changed")],
        _ => vec![format!("{field}: {} -> {}", old[field], new[field])],
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_names_its_field_and_hides_secrets() {
        let old = json!({"cpus": 1, "same": 1, "template": {"env": {"KEY": "old"}}});
        let new = json!({"cpus": 2, "same": 1, "idle": 5, "template": {"env": {"KEY": "new"}}});
        assert_eq!(
            differences(&old, &new),
            ["cpus: 1 -> 2", "idle: null -> 5", "env: changed"]
        );
    }
}
