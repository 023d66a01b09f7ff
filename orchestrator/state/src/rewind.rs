//! Undoes the effect of a clock that was ahead. Pure.
//!
//! Schedules and timeouts count from timestamps in the state. One in the future would stop them until that time came.

use super::State;

/// Smaller differences, as between two leaders' clocks, only delay things by that much.
const SKEW_MS_MAX: u64 = 30_000;

impl State {
    pub fn is_ahead_of(&self, now_ms: u64) -> bool {
        self.latest_ms > now_ms + SKEW_MS_MAX
    }

    pub(super) fn rewind(&mut self, now_ms: u64) {
        let lead_ms = std::mem::replace(&mut self.latest_ms, now_ms).saturating_sub(now_ms);
        // Which invitations got the wrong time is unknown, and one that expires early is easily replaced.
        for invitation in self.invitations.values_mut() {
            invitation.until_ms = invitation.until_ms.saturating_sub(lead_ms);
        }
        for (_, key) in self.index.expiries.clone() {
            self.reindexing(&key, |state| {
                state.vms.get_mut(&key).map(|it| it.rewind_expiry(now_ms))
            });
        }
        let backups = self.automation.backups.values_mut().flat_map(|it| {
            let started_ms = it.last.as_mut().map(|it| &mut it.started_ms);
            [
                Some(&mut it.created_ms),
                it.last_success_ms.as_mut(),
                started_ms,
            ]
        });
        let functions = self.functions.all.values_mut();
        let ticks = functions
            .flat_map(|it| &mut it.schedules)
            .map(|it| &mut it.1);
        let deployments = self.deployments.values_mut();
        let vms = self.vms.values_mut();
        let times = backups
            .chain(vms.flat_map(|it| [it.guest.retired_ms.as_mut(), it.lost_ms.as_mut()]))
            .flatten()
            .chain(ticks)
            .chain(deployments.flat_map(crate::resources::deployments::Deployment::times))
            .chain(self.tenancy.times())
            .chain(self.forgotten.times());
        for time in times {
            *time = now_ms.min(*time);
        }
    }
}
