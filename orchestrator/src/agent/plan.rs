//! The next step of one machine on the node that it is placed on. Pure.

use std::time::Duration;

use blixard_api::model::Generation;

use crate::hypervisor::Status;
use crate::state::{Found, Phase, Wanted};

/// What is left of a machine's memory when it is handed over is little.
pub const ARRIVE_WAIT_MAX: Duration = Duration::from_secs(15);
/// A node that the cluster has not led for so long holds its machines: from a little later on they may be started elsewhere.
pub const LEASE: Duration = Duration::from_secs(4);
/// Between two attempts at something that failed.
pub const TRY_AGAIN: Duration = Duration::from_secs(5);
/// Between two times that a power button is pressed.
const PRESS_AGAIN: Duration = Duration::from_secs(5);
/// A guest that ends so long after its power button was pressed ends by that: some write for minutes before. After that it did not hear it.
const HEARD_MAX: Duration = Duration::from_secs(600);

/// What is known.
#[derive(Clone, Copy, Debug)]
pub struct Here {
    pub wanted: Wanted,
    /// As it was told last.
    pub phase: Phase,
    pub generation: Generation,
    pub actual: Option<(Generation, Status)>,
    pub moving: Option<Leg>,
    /// What it has in memory is in the store.
    pub is_kept: bool,
    /// So long its guest has to shut down before its power is cut. Zero: it is not even asked.
    pub stop_wait: Duration,
    /// Since its power button was pressed.
    pub stopping_for: Option<Duration>,
    /// The same, also where it was wanted again since.
    pub pressed_for: Option<Duration>,
    /// Since it is ours, and waits for its memory or does not answer.
    pub unheard_for: Option<Duration>,
    /// Since the last step failed.
    pub failed_for: Option<Duration>,
    /// Since this node was part of a majority.
    pub cut_off_for: Duration,
}

/// This node's part in a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leg {
    /// It goes away from here, once it is waited for.
    Away { is_ready: bool },
    /// It comes here.
    Here { is_ready: bool },
}

/// What to do. A report belongs to what it reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Opens its disks, and starts it.
    Start,
    PowerDown,
    /// The same again, without a word.
    PressAgain,
    Resume,
    /// Waits for it to come from another node.
    Receive,
    /// Says that it is waited for.
    TellReady,
    /// Sends it to the node that waits for it.
    Send,
    /// Cuts its power, or clears away what is left of it.
    End,
    /// Its guest has ended it.
    TakeAsOff,
    /// Brings what it wrote into the store: it may be started elsewhere.
    Settle,
    /// Holds it, and brings its memory and its disks into the store.
    Suspend,
    /// Lets its disks go.
    Release,
    /// Deletes its disks.
    Delete,
    Tell(Found),
}

/// None: all is as it should be, or has to be waited for.
pub fn next(here: &Here) -> Option<Step> {
    if here.cut_off_for >= LEASE {
        // What is known here may be out of date: nothing begins, and what runs is held (`guard.rs`).
        return None;
    }
    if here.failed_for.is_some_and(|it| it < TRY_AGAIN) {
        return None;
    }
    if let Some(Leg::Here { is_ready }) = here.moving {
        return match here.actual {
            None => Some(Step::Receive),
            // Left over from a time when it was here.
            Some((of, _)) if of != here.generation => Some(Step::End),
            // By a process that ended before it could say so.
            Some(_) => (!is_ready).then_some(Step::TellReady),
        };
    }
    match here.actual {
        // It has lost its disks already.
        Some((generation, _)) if generation < here.generation => Some(Step::End),
        // It would write, and its memory would be of another time.
        Some(_) if here.is_kept => Some(Step::End),
        Some((_, status)) => next_of_one_that_is(here, status),
        None => match here.wanted {
            Wanted::Running if here.phase == Phase::Running => Some(Step::Tell(Found::Died)),
            Wanted::Running => Some(Step::Start),
            Wanted::Stopped => Some(Step::Settle),
            // One that was to be suspended and died before that has no memory any more.
            Wanted::Asleep | Wanted::Suspended => Some(Step::Release),
            Wanted::Deleted => Some(Step::Delete),
        },
    }
}

fn next_of_one_that_is(here: &Here, status: Status) -> Option<Step> {
    match (here.wanted, status) {
        (_, Status::Broken) => Some(Step::End),
        // By the button that was pressed before somebody wanted it again.
        (Wanted::Running, Status::Off) if here.pressed_for.is_some_and(|it| it < HEARD_MAX) => {
            Some(Step::End)
        }
        (Wanted::Running, Status::Off) => Some(Step::TakeAsOff),
        (Wanted::Running, Status::Runs) if here.moving == Some(Leg::Away { is_ready: true }) => {
            Some(Step::Send)
        }
        // It shuts down, and is started again behind that; unless it did not hear the button.
        (Wanted::Running, Status::Runs) if is_shutting_down(here) => None,
        // Started by a process that ended before it could say so; or to be stopped, and then not.
        (Wanted::Running, Status::Runs) => {
            (here.phase != Phase::Running).then_some(Step::Tell(Found::Running))
        }
        // Held while the node was cut off, or by an error of a disk that may be over.
        (Wanted::Running | Wanted::Suspended, Status::Paused) => Some(Step::Resume),
        (Wanted::Suspended, Status::Runs) => Some(Step::Suspend),
        // What it would still write is not wanted either.
        (_, Status::Off) | (Wanted::Deleted, _) => Some(Step::End),
        // Its memory is on its way; if it breaks off, QEMU ends by itself, and it boots. But this may be another QEMU than the one that
        // it was sent to, because that one ended in the middle: then nobody comes.
        (Wanted::Running, Status::Incoming) => {
            let waited = here.unheard_for.unwrap_or_default();
            (waited >= ARRIVE_WAIT_MAX).then_some(Step::End)
        }
        // On a busy machine it may only be slow.
        (Wanted::Running, Status::Silent) => None,
        _ if here.stop_wait.is_zero() => Some(Step::End),
        // In a moment it can be asked to shut down.
        (_, Status::Incoming | Status::Silent) => {
            let wait_max = ARRIVE_WAIT_MAX.max(here.stop_wait);
            let waited = here.unheard_for.unwrap_or_default();
            (waited >= wait_max).then_some(Step::End)
        }
        // A guest that is held hears no power button.
        (_, Status::Paused) if here.stopping_for.is_none() => Some(Step::Resume),
        (_, Status::Runs | Status::Paused) => match here.stopping_for {
            None => Some(Step::PowerDown),
            Some(waited) if waited >= here.stop_wait => Some(Step::End),
            // One that boots does not hear it before somebody in it listens.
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
        // By a process that was killed before it could tell.
        assert_eq!(next(&started), Some(Step::Tell(Found::Running)));
        let told = Here {
            phase: Phase::Running,
            ..started
        };
        assert_eq!(next(&told), None);
        // Killed by somebody: it is wanted, so that is told, and then it starts again.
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
        // Its disks last: nobody may write any more.
        let ended = Here {
            actual: None,
            ..asked
        };
        assert_eq!(next(&ended), Some(Step::Release));
        // One that has just come, or is busy, is no power cut worth.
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
        // It took its time, and was told to be running meanwhile.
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
        // It did not hear that button, and this is another one.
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
        // Handed over: it arrives, or its QEMU ends and it boots.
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
        // It was started elsewhere meanwhile, and again here.
        let old = Here {
            generation: Generation(3),
            ..back
        };
        assert_eq!(next(&old), Some(Step::End));
        // Nothing begins that may be somebody else's by now.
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
