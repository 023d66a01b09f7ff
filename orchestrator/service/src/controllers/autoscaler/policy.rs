//! Decides how many replicas a deployment needs. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use blixard_api::deployment::DeploymentSpec;

/// A replica that uses less of one CPU is idle. An idle guest uses up to 0.04 under emulation.
const IDLE_CPUS_MAX: f64 = 0.08;

#[derive(Debug, Default)]
pub(super) struct Load {
    pub(super) requests: u32,
    /// The CPUs that each measured replica uses.
    pub(super) cpus: Vec<f64>,
}

/// The recent needs that no later one has reached, oldest first. So the first is the highest.
#[derive(Debug, Default)]
pub(super) struct History {
    needs: VecDeque<(Duration, u32)>,
    last_result: Option<u32>,
}

impl History {
    /// Scales up at once, and down to the highest need of the last `scale_down_after_s`.
    pub(super) fn decide(
        &mut self,
        spec: &DeploymentSpec,
        current: u32,
        load: Load,
        is_complete: bool,
        now: Duration,
    ) -> u32 {
        let Some(rules) = spec.autoscale() else {
            return current;
        };
        let by_requests = rules
            .requests
            .map_or(load.requests.min(1), |it| load.requests.div_ceil(it.get()));
        let busy: f64 = load.cpus.iter().filter(|it| **it > IDLE_CPUS_MAX).sum();
        let by_cpu = rules.cpu_percent.map_or(0, |percent| {
            let capacity = f64::from(spec.template.spec.cpus * percent.get()) / 100.0;
            (0..rules.max)
                .find(|it| f64::from(*it) * capacity >= busy)
                .unwrap_or(rules.max)
        });
        // A count that someone else has set, or that this steward has not watched, holds for a whole window.
        let is_unknown = !is_complete || self.last_result != Some(current);
        let need = by_requests
            .max(by_cpu)
            .max(if is_unknown { current } else { 0 });
        let window = Duration::from_secs(rules.scale_down_after_s.into());
        self.needs.retain(|it| it.1 > need && now < it.0 + window);
        self.needs.push_back((now, need));
        *self
            .last_result
            .insert(self.needs[0].1.clamp(rules.min, rules.max))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// One sample of requests and CPUs every 10 s, with a window of 25 s.
    fn replicas(rules: &serde_json::Value, samples: &[(u32, f64, bool)]) -> Vec<u32> {
        let spec = json!({"name": "web", "autoscale": rules, "template": {"image": "os", "cpus": 2, "health": {"port": 80}}});
        let (spec, mut history, mut current) =
            (serde_json::from_value(spec).unwrap(), History::default(), 1);
        let step = |(&(requests, cpus, is_complete), index): (_, u64)| {
            current = history.decide(
                &spec,
                current,
                Load {
                    requests,
                    cpus: vec![cpus],
                },
                is_complete,
                Duration::from_secs(10 * index),
            );
            current
        };
        samples.iter().zip(0..).map(step).collect()
    }

    #[test]
    fn it_scales_up_at_once_and_down_after_the_window() {
        let rules = json!({"min": 0, "max": 4, "requests": 10, "scale_down_after_s": 25});
        let samples = [0, 11, 900, 15, 0, 0, 0, 0].map(|it| (it, 0.0, true));
        assert_eq!(replicas(&rules, &samples), [1, 2, 4, 4, 4, 2, 0, 0]);
    }

    #[test]
    fn a_silent_node_prevents_a_scale_down() {
        let rules = json!({"min": 0, "max": 4, "requests": 10, "scale_down_after_s": 25});
        assert_eq!(replicas(&rules, &[(0, 0.0, false); 5]), [1; 5]);
    }

    #[test]
    fn cpu_counts_against_the_vcpus_and_an_idle_guest_counts_as_none() {
        let rules = json!({"min": 0, "max": 9, "cpu_percent": 50, "scale_down_after_s": 0});
        assert_eq!(
            replicas(&rules, &[(0, 2.5, true), (1, 0.03, true), (0, 0.03, true)]),
            [3, 1, 0]
        );
    }
}
