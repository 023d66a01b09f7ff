//! Lists where the time of recent starts went.

use blixard_api::operations::StartTrace;
use orchestrator_runtime::start_trace::{self, PHASES};

use crate::Node;

impl Node {
    /// Those of all nodes that respond, the newest first.
    pub async fn start_traces(&self) -> Vec<StartTrace> {
        let mut all = self
            .ask_peers::<Vec<StartTrace>>("/cluster/starts", &serde_json::Value::Null)
            .await
            .concat();
        all.extend(self.local_start_traces());
        all.sort_by_key(|it| std::cmp::Reverse(it.ended_ms));
        all
    }

    pub fn local_start_traces(&self) -> Vec<StartTrace> {
        let present = |finished: start_trace::Finished| {
            let mut it = StartTrace::default();
            (it.name, it.node, it.kind) = (
                finished.name,
                self.cluster.node_name().to_string(),
                finished.kind.to_owned(),
            );
            let times = finished
                .phases
                .map(|time| (time.as_secs_f64() * 1e4).round() / 10.0);
            (it.ended_ms, it.phases_ms) = (
                finished.ended_ms,
                PHASES.map(str::to_owned).into_iter().zip(times).collect(),
            );
            it
        };
        start_trace::recent().into_iter().map(present).collect()
    }
}
