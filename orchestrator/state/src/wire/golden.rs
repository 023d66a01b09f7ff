//! A Raft log of each schema, and the state that it produced when that schema was released. Never edit either: a log
//! must keep its meaning. A new schema adds `golden/N.jsonl` and `golden/N.json`.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::*;

macro_rules! logs {
    ($($schema:literal)*) => {
        [$((
            include_str!(concat!("golden/", $schema, ".jsonl")),
            include_str!(concat!("golden/", $schema, ".json")),
        )),*]
    };
}

/// The log and the resulting state, from schema 1 on.
pub(crate) const LOGS: [(&str, &str); SCHEMA as usize] = logs!(1 2 3 4 5 6 7 8 9 10 11 12 13);

/// Earlier logs include commands that were refused.
const FIRST_WITHOUT_REFUSALS: u32 = 7;

fn requests(log: &str) -> impl Iterator<Item = Entry> {
    log.lines()
        .map(|line| serde_json::from_str(line).expect(line))
}

#[test]
fn every_log_produces_its_recorded_state() {
    for (schema, (log, recorded)) in (1..).zip(LOGS) {
        let mut state = State::default();
        for request in requests(log) {
            let outcome = state.apply_entry(&request);
            assert!(
                outcome.is_ok() || schema < FIRST_WITHOUT_REFUSALS,
                "{request:?}: {outcome:?}"
            );
            let snapshot = serde_json::to_vec(&state).unwrap();
            assert_eq!(
                serde_json::from_slice::<State>(&snapshot).unwrap(),
                state,
                "after {request:?}"
            );
        }
        let produced = serde_json::to_string_pretty(&state).unwrap();
        assert_eq!(produced, recorded.trim_end(), "schema {schema}");
    }
}

#[test]
fn each_command_needs_at_most_the_schema_of_its_log() {
    for (schema, (log, _)) in (1..).zip(LOGS) {
        for Entry { command, .. } in requests(log) {
            assert!(command.schema() <= schema, "{command:?}");
        }
    }
}

/// The JSON names of an enum's variants, from serde's error for an unknown one.
fn variants<T: DeserializeOwned + std::fmt::Debug>() -> Vec<String> {
    let error = serde_json::from_value::<T>(json!("?"))
        .unwrap_err()
        .to_string();
    let names: Vec<_> = error
        .split('`')
        .skip(3)
        .step_by(2)
        .map(str::to_owned)
        .collect();
    assert!(names.len() > 1, "{error}");
    names
}

/// The name and content of a serialized variant.
fn variant(value: &Value) -> Option<(&str, &Value)> {
    match value {
        Value::String(name) => Some((name, &Value::Null)),
        other => other
            .as_object()?
            .iter()
            .next()
            .map(|(name, content)| (name.as_str(), content)),
    }
}

#[test]
fn every_command_occurs_in_a_log() {
    let mut logged = BTreeSet::new();
    for request in LOGS.iter().flat_map(|(log, _)| requests(log)) {
        let command = json!(request.command);
        let (name, content) = variant(&command).unwrap();
        logged.insert(format!(".{name}"));
        logged.extend(variant(content).map(|(change, _)| format!("{name}.{change}")));
    }
    let enums = [
        ("", variants::<Change>()),
        ("", variants::<NodeChange>()),
        ("", variants::<VmChange>()),
        ("operation", variants::<OperationChange>()),
        ("archive", variants::<ArchiveChange>()),
        ("failover", variants::<FailoverChange>()),
        ("checkpoint", variants::<CheckpointChange>()),
        ("live", variants::<LiveChange>()),
        ("sandbox", variants::<SandboxChange>()),
        ("snapshot", variants::<SnapshotChange>()),
        ("owner", variants::<OwnerChange>()),
        ("usage", variants::<UsageChange>()),
        ("health", variants::<HealthChange>()),
        ("ceph", variants::<CephChange>()),
        ("deployment", variants::<DeploymentChange>()),
        ("function", variants::<FunctionChange>()),
        ("grant", variants::<GrantChange>()),
        ("image", variants::<ImageChange>()),
        ("keys", variants::<KeyChange>()),
        ("network", variants::<NetworkChange>()),
        ("operations", variants::<AutomationChange>()),
        ("certificate", variants::<CertificateChange>()),
        ("route", variants::<RouteChange>()),
        ("tenancy", variants::<TenancyChange>()),
        ("volume", variants::<VolumeChange>()),
    ];
    let missing: Vec<_> = enums
        .iter()
        .flat_map(|(command, names)| names.iter().map(move |name| format!("{command}.{name}")))
        .filter(|name| !logged.contains(name))
        .collect();
    assert!(missing.is_empty(), "no golden log has {missing:?}");
}

#[test]
fn a_released_command_is_stored_like_the_change_that_it_stands_for() {
    for Entry { command, .. } in LOGS.iter().flat_map(|(log, _)| requests(log)) {
        let released = serde_json::from_value::<Command>(json!(command)).ok();
        assert_eq!(released, command.clone().into_command());
        assert!(
            released.is_none_or(|it| json!(it) == json!(command) && Change::from(it) == command)
        );
    }
}
