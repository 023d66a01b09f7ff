//! Chooses the next reconciliation step for one VM on this node. Pure.

use std::time::Duration;

use blixard_api::model::Generation;

use orchestrator_state::{Found, Phase, Wanted};
use orchestrator_vmm::Status;

/// Timeout for a migrated VM's remaining memory. Little is left to transfer after the handover.
pub const ARRIVE_WAIT_MAX: Duration = Duration::from_secs(15);
/// A node without quorum contact for this long pauses its VMs, because they may soon be started elsewhere.
pub const LEASE: Duration = Duration::from_secs(4);
/// Delay before a failed step is retried.
pub const TRY_AGAIN: Duration = Duration::from_secs(5);
/// Interval between power button presses.
const PRESS_AGAIN: Duration = Duration::from_secs(5);
/// A power-off within this time of a button press is attributed to that press. Some guests write for minutes first.
const HEARD_MAX: Duration = Duration::from_secs(600);

/// The desired and observed state of one VM on this node.
#[derive(Clone, Copy, Debug)]
pub struct Here {
    pub wanted: Wanted,
    /// The last reported phase.
    pub phase: Phase,
    pub generation: Generation,
    pub actual: Option<(Generation, Status)>,
    pub moving: Option<Leg>,
    /// The VM's memory is saved in the store.
    pub is_kept: bool,
    /// Grace period for the guest's shutdown before the VM is killed. Zero kills it at once.
    pub stop_wait: Duration,
    /// Time since the first power button press of the current shutdown.
    pub stopping_for: Option<Duration>,
    /// Time since the last press, even if the stop has been cancelled.
    pub pressed_for: Option<Duration>,
    /// How long a VM that this node owns has been unresponsive or waiting for its migrated memory.
    pub unheard_for: Option<Duration>,
    /// Time since the last step failed.
    pub failed_for: Option<Duration>,
    /// Time since this node was last part of a quorum.
    pub cut_off_for: Duration,
}

/// This node's role in a live migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leg {
    /// The source. It sends the VM once the target is ready.
    Away { is_ready: bool },
    /// The target.
    Here { is_ready: bool },
}

/// An action on a VM. A step includes reporting its own result to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Opens the disks and starts the VM.
    Start,
    PowerDown,
    /// Presses the power button again, without a report.
    PressAgain,
    Resume,
    /// Prepares for an incoming migration.
    Receive,
    /// Reports that the migration target is ready.
    TellReady,
    /// Migrates the VM to the target.
    Send,
    /// Kills the instance, or cleans up after one that exited.
    End,
    /// Records that the guest powered itself off.
    TakeAsOff,
    /// Publishes the VM's writes, so that it can start on another node.
    Settle,
    /// Pauses the VM, and saves its memory and disks to the store.
    Suspend,
    /// Releases the VM's disks.
    Release,
    /// Deletes the VM's disks.
    Delete,
    Tell(Found),
}

/// The next step, or `None` if the VM is in its desired state or the agent must wait.
pub fn next(here: &Here) -> Option<Step> {
    if here.cut_off_for >= LEASE {
        // The local state may be stale, so start nothing. The guard pauses running VMs (`guard.rs`).
        return None;
    }
    if here.failed_for.is_some_and(|it| it < TRY_AGAIN) {
        return None;
    }
    if let Some(Leg::Here { is_ready }) = here.moving {
        return match here.actual {
            None => Some(Step::Receive),
            // Left over from an earlier placement on this node.
            Some((of, _)) if of != here.generation => Some(Step::End),
            // The daemon may have exited between creating the instance and reporting it.
            Some(_) => (!is_ready).then_some(Step::TellReady),
        };
    }
    match here.actual {
        // An instance of an older generation has already lost its disks.
        Some((generation, _)) if generation < here.generation => Some(Step::End),
        // If it ran again, its writes would make the disks inconsistent with the saved memory.
        Some(_) if here.is_kept => Some(Step::End),
        Some((_, status)) => next_of_one_that_is(here, status),
        None => match here.wanted {
            Wanted::Running if here.phase == Phase::Running => Some(Step::Tell(Found::Died)),
            Wanted::Running => Some(Step::Start),
            Wanted::Stopped => Some(Step::Settle),
            // A VM that died before it could be suspended has no memory to save.
            Wanted::Asleep | Wanted::Suspended => Some(Step::Release),
            Wanted::Deleted => Some(Step::Delete),
        },
    }
}

fn next_of_one_that_is(here: &Here, status: Status) -> Option<Step> {
    match (here.wanted, status) {
        (_, Status::Broken) => Some(Step::End),
        // The power-off follows a stop request that has since been cancelled, so the VM must restart.
        (Wanted::Running, Status::Off) if here.pressed_for.is_some_and(|it| it < HEARD_MAX) => {
            Some(Step::End)
        }
        (Wanted::Running, Status::Off) => Some(Step::TakeAsOff),
        (Wanted::Running, Status::Runs) if here.moving == Some(Leg::Away { is_ready: true }) => {
            Some(Step::Send)
        }
        // Let the shutdown finish and then restart the VM, unless the guest ignores the button.
        (Wanted::Running, Status::Runs) if is_shutting_down(here) => None,
        // The daemon may have exited before it reported the start, or a stop was cancelled.
        (Wanted::Running, Status::Runs) => {
            (here.phase != Phase::Running).then_some(Step::Tell(Found::Running))
        }
        // Paused during a partition, or by a disk error that may have cleared.
        (Wanted::Running | Wanted::Suspended, Status::Paused) => Some(Step::Resume),
        (Wanted::Suspended, Status::Runs) => Some(Step::Suspend),
        // A deleted VM needs no clean shutdown.
        (_, Status::Off) | (Wanted::Deleted, _) => Some(Step::End),
        // Memory is still arriving. If the stream breaks, QEMU exits and the VM boots. The timeout covers a QEMU that
        // replaced one that died during the migration, and so will never get a stream.
        (Wanted::Running | Wanted::Suspended, Status::Incoming) => {
            let waited = here.unheard_for.unwrap_or_default();
            (waited >= ARRIVE_WAIT_MAX).then_some(Step::End)
        }
        // On a loaded host, the hypervisor may only be slow.
        (Wanted::Running | Wanted::Suspended, Status::Silent) => None,
        _ if here.stop_wait.is_zero() => Some(Step::End),
        // The VM may soon be able to shut down cleanly.
        (_, Status::Incoming | Status::Silent) => {
            let wait_max = ARRIVE_WAIT_MAX.max(here.stop_wait);
            let waited = here.unheard_for.unwrap_or_default();
            (waited >= wait_max).then_some(Step::End)
        }
        // A paused guest cannot react to the power button.
        (_, Status::Paused) if here.stopping_for.is_none() => Some(Step::Resume),
        (_, Status::Runs | Status::Paused) => match here.stopping_for {
            None => Some(Step::PowerDown),
            Some(waited) if waited >= here.stop_wait => Some(Step::End),
            // A booting guest misses presses until its power button handler runs.
            Some(_) => {
                let is_due = here.pressed_for.is_some_and(|it| it >= PRESS_AGAIN);
                is_due.then_some(Step::PressAgain)
            }
        },
    }
}

fn is_shutting_down(here: &Here) -> bool {
    here.stopping_for.is_some_and(|it| it < here.stop_wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: Generation = Generation(2);
    const HERE: Here = Here {
        wanted: Wanted::Running,
        phase: Phase::Starting,
        generation: NEW,
        actual: None,
        moving: None,
        is_kept: false,
        stop_wait: Duration::from_secs(30),
        stopping_for: None,
        pressed_for: None,
        unheard_for: None,
        failed_for: None,
        cut_off_for: Duration::ZERO,
    };

    fn runs(generation: Generation) -> Option<(Generation, Status)> {
        Some((generation, Status::Runs))
    }

    #[test]
    fn a_machine_is_started_found_again_and_left_alone() {
        assert_eq!(next(&HERE), Some(Step::Start));
        let started = Here {
            actual: runs(NEW),
            ..HERE
        };
        // The daemon was killed before it reported the start.
        assert_eq!(next(&started), Some(Step::Tell(Found::Running)));
        let told = Here {
            phase: Phase::Running,
            ..started
        };
        assert_eq!(next(&told), None);
        // The VM was killed externally. The agent reports that, and then restarts it.
        let died = Here {
            actual: None,
            ..told
        };
        assert_eq!(next(&died), Some(Step::Tell(Found::Died)));
    }

    #[test]
    fn one_of_an_older_placement_ends_first() {
        let old = Here {
            actual: runs(Generation(1)),
            ..HERE
        };
        assert_eq!(next(&old), Some(Step::End));
    }

    #[test]
    fn a_guest_has_time_to_stop_and_then_has_not() {
        let asked = Here {
            wanted: Wanted::Asleep,
            phase: Phase::Running,
            actual: runs(NEW),
            ..HERE
        };
        assert_eq!(next(&asked), Some(Step::PowerDown));
        let waited = |seconds| Here {
            stopping_for: Some(Duration::from_secs(seconds)),
            ..asked
        };
        assert_eq!(next(&waited(29)), None);
        let pressed = |seconds| Here {
            pressed_for: Some(Duration::from_secs(seconds)),
            ..waited(12)
        };
        assert_eq!(next(&pressed(4)), None);
        assert_eq!(
            next(&pressed(5)),
            Some(Step::PressAgain),
            "it boots, perhaps"
        );
        assert_eq!(next(&waited(30)), Some(Step::End));
        let at_once = Here {
            stop_wait: Duration::ZERO,
            ..asked
        };
        assert_eq!(next(&at_once), Some(Step::End));
        let off = Here {
            actual: Some((NEW, Status::Off)),
            ..waited(1)
        };
        assert_eq!(next(&off), Some(Step::End));
        let held = Here {
            actual: Some((NEW, Status::Paused)),
            ..asked
        };
        assert_eq!(next(&held), Some(Step::Resume));
        // The disks are released last, when nothing can write to them.
        let ended = Here {
            actual: None,
            ..asked
        };
        assert_eq!(next(&ended), Some(Step::Release));
        // A VM that has just migrated here, or is busy, still gets its grace period.
        for status in [Status::Incoming, Status::Silent] {
            let unheard = |seconds| Here {
                actual: Some((NEW, status)),
                unheard_for: Some(Duration::from_secs(seconds)),
                ..asked
            };
            assert_eq!(next(&unheard(1)), None);
            assert_eq!(next(&unheard(30)), Some(Step::End));
            let at_once = Here {
                stop_wait: Duration::ZERO,
                ..unheard(1)
            };
            assert_eq!(next(&at_once), Some(Step::End));
        }
    }

    #[test]
    fn one_that_is_wanted_again_while_it_shuts_down_is_started_and_one_that_shuts_down_by_itself_is_not()
     {
        let off = Here {
            phase: Phase::Running,
            actual: Some((NEW, Status::Off)),
            ..HERE
        };
        assert_eq!(next(&off), Some(Step::TakeAsOff));
        let waited = |seconds| Here {
            stopping_for: Some(Duration::from_secs(seconds)),
            pressed_for: Some(Duration::from_secs(seconds)),
            ..off
        };
        assert_eq!(next(&waited(2)), Some(Step::End));
        // The shutdown was slow, and the VM was reported as running in the meantime.
        let slow = Here {
            stopping_for: None,
            ..waited(40)
        };
        assert_eq!(next(&slow), Some(Step::End));
        let still = Here {
            phase: Phase::Stopping,
            actual: runs(NEW),
            ..waited(2)
        };
        assert_eq!(next(&still), None);
        // The guest ignored that press, so this power-off is its own.
        assert_eq!(next(&waited(3600)), Some(Step::TakeAsOff));
    }

    #[test]
    fn one_that_is_held_in_the_middle_of_being_suspended_goes_on_and_is_suspended_again() {
        let asked = |status| Here {
            wanted: Wanted::Suspended,
            phase: Phase::Running,
            actual: Some((NEW, status)),
            ..HERE
        };
        assert_eq!(next(&asked(Status::Paused)), Some(Step::Resume));
        assert_eq!(next(&asked(Status::Runs)), Some(Step::Suspend));
        let kept = Here {
            is_kept: true,
            ..asked(Status::Paused)
        };
        assert_eq!(next(&kept), Some(Step::End));
        let died = Here {
            actual: None,
            ..asked(Status::Off)
        };
        assert_eq!(next(&died), Some(Step::Release));
    }

    #[test]
    fn a_machine_moves_once_it_is_waited_for() {
        let away = |is_ready| Here {
            phase: Phase::Running,
            actual: runs(NEW),
            moving: Some(Leg::Away { is_ready }),
            ..HERE
        };
        assert_eq!(next(&away(false)), None);
        assert_eq!(next(&away(true)), Some(Step::Send));
        let comes = Here {
            moving: Some(Leg::Here { is_ready: false }),
            ..HERE
        };
        assert_eq!(next(&comes), Some(Step::Receive));
        let old = Here {
            actual: Some((Generation(1), Status::Paused)),
            ..comes
        };
        assert_eq!(next(&old), Some(Step::End));
        let waits = Here {
            actual: Some((NEW, Status::Incoming)),
            ..comes
        };
        assert_eq!(next(&waits), Some(Step::TellReady));
        let told = Here {
            moving: Some(Leg::Here { is_ready: true }),
            ..waits
        };
        assert_eq!(next(&told), None);
        // After the handover, either the memory arrives, or QEMU exits and the VM boots.
        let ours = Here {
            moving: None,
            ..waits
        };
        assert_eq!(next(&ours), None);
        let nobody_comes = Here {
            unheard_for: Some(ARRIVE_WAIT_MAX),
            ..ours
        };
        assert_eq!(next(&nobody_comes), Some(Step::End));
        let broken = Here {
            actual: None,
            ..ours
        };
        assert_eq!(next(&broken), Some(Step::Start));
    }

    #[test]
    fn a_node_that_is_cut_off_holds_its_machines_and_lets_them_go_on() {
        let running = Here {
            phase: Phase::Running,
            actual: runs(NEW),
            ..HERE
        };
        let cut_off = |seconds| Here {
            cut_off_for: Duration::from_secs(seconds),
            ..running
        };
        assert_eq!(next(&cut_off(4)), None);
        let held = Here {
            actual: Some((NEW, Status::Paused)),
            ..cut_off(5)
        };
        assert_eq!(next(&held), None);
        let back = Here {
            cut_off_for: Duration::ZERO,
            ..held
        };
        assert_eq!(next(&back), Some(Step::Resume));
        // In the meantime, the VM was placed elsewhere and then here again.
        let old = Here {
            generation: Generation(3),
            ..back
        };
        assert_eq!(next(&old), Some(Step::End));
        // The VM must not start, because another node may own it by now.
        let none = Here {
            actual: None,
            ..cut_off(5)
        };
        assert_eq!(next(&none), None);
    }

    #[test]
    fn what_failed_is_tried_again_and_not_at_once() {
        let failed = |seconds| Here {
            phase: Phase::Failed,
            failed_for: Some(Duration::from_secs(seconds)),
            ..HERE
        };
        assert_eq!(next(&failed(1)), None);
        assert_eq!(next(&failed(5)), Some(Step::Start));
    }
}
