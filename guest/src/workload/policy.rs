//! Decides whether and when a workload restarts. Pure.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A workload that has run this long is not in a crash loop, and its next restart comes without backoff.
pub(super) const STABLE_AFTER: Duration = Duration::from_secs(10);
const DELAY_S_MAX: u64 = 30;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Restart {
    Always,
    #[default]
    OnFailure,
    Never,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Status {
    state: State,
    restarts: u32,
    exit_code: Option<u8>,
    /// Exits since the workload was last stable.
    #[serde(skip)]
    recent_exits: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    #[default]
    Running,
    Restarting,
    CrashLoop,
    Finished,
}

impl Status {
    /// Returns the delay before the restart, if there is one.
    pub(super) fn record_exit(&mut self, code: u8, policy: Restart) -> Option<Duration> {
        let delay = Duration::from_secs(2_u64.saturating_pow(self.recent_exits).min(DELAY_S_MAX));
        self.state = match policy {
            Restart::Never => State::Finished,
            Restart::OnFailure if code == 0 => State::Finished,
            _ if self.recent_exits == 0 => State::Restarting,
            _ => State::CrashLoop,
        };
        (self.exit_code, self.recent_exits) = (Some(code), self.recent_exits.saturating_add(1));
        (self.state != State::Finished).then_some(delay)
    }

    pub(super) fn record_restart(&mut self) {
        self.restarts = self.restarts.saturating_add(1);
        if self.state == State::Restarting {
            self.state = State::Running;
        }
    }

    pub(super) fn record_stable(&mut self) {
        (self.state, self.recent_exits) = (State::Running, 0);
    }

    pub(super) fn is_crash_looping(&self) -> bool {
        self.state == State::CrashLoop
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_loop_backs_off_and_ends_only_after_a_stable_run() {
        let mut status = Status::default();
        let mut crash = || {
            let delay = status.record_exit(7, Restart::OnFailure).unwrap();
            status.record_restart();
            (delay.as_secs(), status.is_crash_looping())
        };
        let seen = [(); 7].map(|()| crash());
        assert_eq!(seen.map(|it| it.0), [1, 2, 4, 8, 16, 30, 30]);
        assert_eq!(
            seen.map(|it| it.1),
            [false, true, true, true, true, true, true]
        );
        status.record_stable();
        assert_eq!(
            serde_json::json!(status),
            serde_json::json!({"state": "running", "restarts": 7, "exit_code": 7})
        );
        assert_eq!(
            status.record_exit(7, Restart::OnFailure),
            Some(Duration::from_secs(1))
        );
    }

    #[test]
    fn the_policy_decides_which_exits_finish_the_workload() {
        let restarts =
            |policy| [0, 1].map(|code| Status::default().record_exit(code, policy).is_some());
        assert_eq!(
            [Restart::Always, Restart::OnFailure, Restart::Never].map(restarts),
            [[true, true], [false, true], [false, false]]
        );
    }
}
