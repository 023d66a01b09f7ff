//! Sends `POST /v1/apply`, and repeats it while the cluster is unavailable.
//!
//! A node that stops or loses its leader during an apply still returns 200, with the error in a resource's outcome. A
//! [`Cluster`] that retries after a 503 does not see that.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::apply::{Action, Outcome};
use blixard_api::client::ClientError;
use blixard_api::error::ErrorCode;
use hyper::Method;
use serde_json::Value;
use tokio::time::Instant;

use crate::Cluster;

/// Long enough for an election.
const RETRY_TIME_MAX: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(crate) async fn send(
    cluster: &impl Cluster,
    request: &Value,
) -> Result<Vec<Outcome>, ClientError> {
    let (started, mut outcomes) = (Instant::now(), Vec::new());
    loop {
        let latest = cluster.call(Method::POST, "/v1/apply", Some(request));
        outcomes = merge(outcomes, Box::pin(latest).await?);
        let is_unknown = |it: &Outcome| it.code == Some(ErrorCode::Unavailable);
        if !outcomes.iter().any(is_unknown) || started.elapsed() >= RETRY_TIME_MAX {
            return Ok(outcomes);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// A response does not list what an earlier attempt has pruned, so this keeps those outcomes.
fn merge(mut earlier: Vec<Outcome>, latest: Vec<Outcome>) -> Vec<Outcome> {
    let listed = BTreeSet::from_iter(latest.iter().map(Outcome::reference));
    earlier.retain(|it| it.action == Action::Prune && !listed.contains(&it.reference()));
    for it in &mut earlier {
        (it.error, it.code, it.reason) = (None, None, None);
    }
    earlier.extend(latest);
    earlier
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use blixard_api::client::Stream;
    use serde::de::DeserializeOwned;
    use serde_json::json;

    use super::*;

    /// Gives its responses in order, and then repeats the last one.
    struct Scripted<'a> {
        responses: &'a [Vec<Outcome>],
        calls: Cell<usize>,
    }

    impl Cluster for Scripted<'_> {
        async fn call<T: DeserializeOwned>(
            &self,
            _: Method,
            _: &str,
            _: Option<&Value>,
        ) -> Result<T, ClientError> {
            let call = self.calls.replace(self.calls.get() + 1);
            let response = &self.responses[call.min(self.responses.len() - 1)];
            tokio::task::yield_now().await;
            Ok(serde_json::from_value(json!(response)).unwrap())
        }

        async fn stream(&self, _: &str) -> Result<Stream, ClientError> {
            std::future::pending().await
        }
    }

    async fn run(responses: &[Vec<Outcome>]) -> (Vec<Outcome>, usize) {
        let calls = Cell::new(0);
        let cluster = Scripted { responses, calls };
        let outcomes = send(&cluster, &Value::Null).await.unwrap();
        (outcomes, cluster.calls.get())
    }

    fn outcome(name: &str, action: Action, code: Option<ErrorCode>) -> Outcome {
        let mut it = Outcome::new("vm", name);
        (it.action, it.code) = (action, code);
        it.error = code.map(|_| "failed".to_owned());
        it
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_is_repeated_if_its_node_stops_and_not_if_it_is_refused() {
        let update = |code| vec![outcome("db", Action::Update, code)];
        let stopped = [update(Some(ErrorCode::Unavailable)), update(None)];
        assert_eq!(run(&stopped).await, (update(None), 2));
        let refused = [update(Some(ErrorCode::Conflict)), update(None)];
        assert_eq!(run(&refused).await, (refused[0].clone(), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_outage_is_reported() {
        let outage = [vec![outcome(
            "db",
            Action::Update,
            Some(ErrorCode::Unavailable),
        )]];
        let started = Instant::now();
        assert_eq!(run(&outage).await.0, outage[0]);
        assert!((RETRY_TIME_MAX..=RETRY_TIME_MAX + RETRY_PAUSE).contains(&started.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn every_pruned_resource_is_listed_once() {
        let prune = |name, code| outcome(name, Action::Prune, code);
        let unknown = Some(ErrorCode::Unavailable);
        let responses = [
            vec![prune("a", None), prune("b", unknown), prune("c", unknown)],
            vec![prune("c", None)],
        ];
        let pruned = ["a", "b", "c"].map(|name| prune(name, None));
        assert_eq!(run(&responses).await.0, pruned);
    }
}
