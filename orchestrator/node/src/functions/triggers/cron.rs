//! Cron triggers. The leader records each tick in the cluster state, which accepts it once, and then claims it.
//!
//! A node that stops being the leader still delivers its ticks. Only if it restarts or is lost does the next leader
//! deliver them again, with the same event ID.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::function::CronTrigger;
use blixard_api::model::{Name, NodeId};
use jiff::Timestamp;
use tokio::time::sleep;

use crate::functions::{Event, Functions};
use orchestrator_cluster::raft::AskError;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_runtime::tasks;
use orchestrator_runtime::tasks::Task;
use orchestrator_state::{Change, FunctionChange, State, Tick};

const INTERVAL: Duration = Duration::from_millis(500);
/// After an outage, older ticks are skipped.
const LATE_MS_MAX: u64 = 3_600_000;
/// Undelivered ticks per function. Later ones wait.
const PENDING_MAX: usize = 16;

/// Never returns. `now_ms` is the wall clock.
pub async fn run(functions: &Arc<Functions>, now_ms: impl Fn() -> u64) {
    let (cluster, mut deliveries) = (&functions.cluster, BTreeMap::new());
    let mut trigger = Trigger::new(cluster, "schedules", INTERVAL);
    loop {
        let changes = match cluster.is_leader() {
            true => cluster
                .known()
                .look(|state| due(state, cluster.me, now_ms())),
            false => Vec::new(),
        };
        let outcomes =
            futures_util::future::join_all(changes.into_iter().map(|it| cluster.commit(None, it)))
                .await;
        let claimed = cluster.known().look(|state| {
            let ticks = state
                .functions
                .all
                .iter()
                .flat_map(|(name, it)| it.ticks.iter().map(move |tick| (name, tick)));
            ticks
                .filter(|it| it.1.node == Some(cluster.me))
                .map(|(name, tick)| (name.clone(), tick.clone()))
                .collect()
        });
        tasks::reconcile(&mut deliveries, claimed, |(name, tick)| {
            Task::spawn(deliver(Arc::clone(functions), name.clone(), tick.clone()))
        })
        .await;
        if !outcomes.iter().any(Result::is_ok) {
            trigger.idle_if(cluster.known().look(|it| it.functions.all.is_empty()));
            trigger.next().await;
        }
    }
}

fn due(state: &State, node: NodeId, now_ms: u64) -> Vec<FunctionChange> {
    let mut changes = Vec::new();
    for (name, function) in &state.functions.all {
        let unclaimed = function.ticks.iter().filter(|it| it.node.is_none());
        changes.extend(unclaimed.map(|it| FunctionChange::ClaimTick {
            name: name.clone(),
            id: it.id,
            node,
        }));
        for (trigger, last_ms) in function
            .schedules
            .iter()
            .filter(|_| function.ticks.len() < PENDING_MAX)
        {
            let next = next_ms(trigger, now_ms.saturating_sub(LATE_MS_MAX).max(*last_ms))
                .ok()
                .filter(|it| *it <= now_ms);
            changes.extend(next.map(|at_ms| FunctionChange::Tick {
                name: name.clone(),
                trigger: trigger.clone(),
                at_ms,
            }));
        }
    }
    changes
}

/// Never returns, because a finished task would be started again while the replica still has the tick.
async fn deliver(functions: Arc<Functions>, name: Name, tick: Tick) {
    let (id, time) = (
        format!("cron-{}", tick.id),
        timestamp(tick.at_ms).to_string(),
    );
    let payload =
        serde_json::json!({"type": "cron", "id": id, "time": time, "schedule": tick.schedule});
    if let Err(why) = functions
        .deliver(&Event {
            id,
            function: name.clone().into(),
            payload: payload.to_string().into(),
            origin: crate::functions::Origin::Other,
        })
        .await
    {
        functions
            .cluster
            .warn(&name, format!("gave up on the cron event of {time}: {why}"))
            .await;
    }
    let finish = Change::Function(FunctionChange::FinishTick { name, id: tick.id });
    while let Err(AskError::Unavailable(_)) = functions.cluster.commit(None, finish.clone()).await {
        sleep(INTERVAL).await;
    }
    std::future::pending::<()>().await;
}

/// The trigger's first time after `after_ms`.
pub fn next_ms(trigger: &CronTrigger, after_ms: u64) -> Result<u64, String> {
    let (schedule, zone) = (
        &trigger.schedule,
        trigger.time_zone.as_deref().unwrap_or("UTC"),
    );
    let after = timestamp(after_ms).in_tz(zone).map_err(|_unknown| {
        format!("unknown time zone `{zone}`; use a name such as Europe/Berlin")
    })?;
    let next = schedule
        .parse::<croner::Cron>()
        .and_then(|it| it.find_next_occurrence(&after, false));
    let next = next.map_err(|error| {
        format!("cannot use the schedule `{schedule}` ({error}); write it as `*/5 * * * *`")
    })?;
    Ok(next.timestamp().as_millisecond().unsigned_abs())
}

fn timestamp(ms: u64) -> Timestamp {
    Timestamp::from_second((ms / 1000).cast_signed()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daily_time_fires_once_on_both_days_when_the_clocks_change() {
        let trigger = CronTrigger {
            schedule: "30 2 * * *".to_owned(),
            time_zone: Some("Europe/Berlin".to_owned()),
        };
        let after = |time: &str| {
            timestamp(
                next_ms(
                    &trigger,
                    time.parse::<Timestamp>()
                        .unwrap()
                        .as_millisecond()
                        .unsigned_abs(),
                )
                .unwrap(),
            )
            .to_string()
        };
        assert_eq!(after("2026-03-28T01:30:00Z"), "2026-03-29T01:00:00Z");
        assert_eq!(after("2026-03-29T01:00:00Z"), "2026-03-30T00:30:00Z");
        assert_eq!(after("2026-10-24T00:30:00Z"), "2026-10-25T00:30:00Z");
        // Also from within the repeated hour.
        for time in ["2026-10-25T00:30:00Z", "2026-10-25T01:10:00Z"] {
            assert_eq!(after(time), "2026-10-26T01:30:00Z");
        }
    }
}
