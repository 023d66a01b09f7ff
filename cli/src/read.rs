//! Reads the cluster's state. Without a quorum it falls back to the node's last known state, and marks that as stale.

use std::collections::BTreeSet;

use blixard_api::model::NodeId;
use blixard_api::resources::LastKnown;
use hyper::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{Context, Ended, Failure, LOOK_EVERY, output};

#[derive(Debug, PartialEq)]
pub(crate) struct Reading<T> {
    pub(crate) value: T,
    /// Set if the value is stale: the warning for the user.
    warning: Option<String>,
    pub(crate) unreachable: BTreeSet<NodeId>,
}

impl<T> From<T> for Reading<T> {
    fn from(value: T) -> Self {
        Self {
            value,
            warning: None,
            unreachable: BTreeSet::new(),
        }
    }
}

/// Gets `path`. `pick` finds the same value in the last known state.
pub(crate) async fn get<T: DeserializeOwned>(
    context: &Context,
    path: &str,
    pick: impl Fn(LastKnown) -> Option<T>,
) -> Result<Reading<T>, Failure> {
    let error = match context.node.ask::<T>(Method::GET, path, None).await {
        Ok(value) => return Ok(Reading::<T>::from(value)),
        Err(error) if error.is_unclear() => error,
        Err(error) => return Err(error.into()),
    };
    let Ok(known) = context
        .node
        .ask::<LastKnown>(Method::GET, "/v1/last-known", None)
        .await
    else {
        return Err(error.into());
    };
    let (warning, unreachable) = (
        Some(warning(&known)),
        known.unreachable.keys().copied().collect(),
    );
    Ok(Reading {
        value: pick(known).ok_or(error)?,
        warning,
        unreachable,
    })
}

fn warning(known: &LastKnown) -> String {
    let describe =
        |(id, address): (&NodeId, &String)| match known.nodes.iter().find(|it| it.id == *id) {
            Some(node) => format!("{} ({address})", node.name),
            None => format!("{id} ({address})"),
        };
    let mut missing: Vec<String> = known.unreachable.iter().map(describe).collect();
    missing.sort();
    let advice = match missing.is_empty() {
        true => {
            "All nodes are reachable, so an election is probably under way; try again".to_owned()
        }
        false => format!(
            "Unreachable nodes: {}. Start them or restore the network",
            missing.join(", ")
        ),
    };
    format!("STALE: the cluster has no quorum, so this is the node's last known state. {advice}.")
}

impl<T: Serialize> Reading<T> {
    /// Prints the value as JSON. If it is stale, each object gets `"stale": true`.
    pub(crate) fn print_json(&self) {
        if self.warning.is_none() {
            return output::json(&self.value);
        }
        let mut value = json!(self.value);
        match &mut value {
            Value::Array(items) => items.iter_mut().for_each(|it| it["stale"] = json!(true)),
            object => object["stale"] = json!(true),
        }
        output::json(&value);
    }

    pub(crate) fn map<U>(&self, convert: impl FnOnce(&T) -> U) -> Reading<U> {
        Reading {
            value: convert(&self.value),
            warning: self.warning.clone(),
            unreachable: self.unreachable.clone(),
        }
    }

    /// A stale read exits with 1, so that scripts do not take it for a healthy cluster.
    pub(crate) fn finish(self) -> Ended {
        self.warning
            .map_or(Ok(()), |warning| Err(Failure::refused(warning)))
    }
}

/// Prints a reading. With `watch` it prints again after every change, until the output is closed.
pub(crate) async fn show<T: Serialize + PartialEq>(
    watch: bool,
    read: impl AsyncFn() -> Result<Reading<T>, Failure>,
    mut print: impl FnMut(&Reading<T>),
) -> Ended {
    let mut shown = None;
    loop {
        let reading = read().await?;
        if shown.as_ref() != Some(&reading) {
            print(&reading);
            reading
                .warning
                .iter()
                .filter(|_| watch)
                .for_each(|it| output::notice(it));
        }
        if !watch || !output::has_reader() {
            return reading.finish();
        }
        shown = Some(reading);
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
