//! Inline segments and `store` durability (rules 51 and 52): a root can always be read in full, and a flush that waited for
//! it survives the loss of its node.
//!
//! Each process has its own epoch and may stall forever at any step. A write is one bit, a segment is named by the set of
//! its writes, and a set of segments has one bit for each name. Only the owner sweeps here; `space` covers zombies.

use stateright::{Model, Property};

use crate::check;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Mistake {
    /// A root drops a body before its object exists.
    DropsBeforeSpill,
    /// The sweep deletes the object of a segment that is still inline.
    SweepsSpilled,
    /// A snapshot names an inline segment.
    SnapshotsInline,
    /// A fork names its parent's inline segment, without a copy of the body.
    ForksWithoutBody,
    /// A flush is acknowledged before its root is written.
    AcknowledgesEarly,
}

#[derive(Debug, Clone)]
pub struct Scene {
    pub name: &'static str,
    pub writes: u8,
    pub finds: &'static [Mistake],
    pub mistake: Option<Mistake>,
}

pub fn scenes() -> Vec<Scene> {
    vec![Scene {
        name: "inline",
        writes: 3,
        finds: &[
            Mistake::DropsBeforeSpill,
            Mistake::SweepsSpilled,
            Mistake::SnapshotsInline,
            Mistake::ForksWithoutBody,
            Mistake::AcknowledgesEarly,
        ],
        mistake: None,
    }]
}

check::scene!("inline");

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    Take,
    Write,
    /// Writes a root whose inline segment also has the new writes.
    Merge,
    /// Uploads the inline segment that the process knows. A zombie can do this too.
    Spill,
    /// Writes a root that refers to the object instead of carrying the body.
    DropBody,
    Snapshot,
    Fork,
    Sweep,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Content {
    /// The set of segments that must exist as objects.
    stored: u8,
    /// The inline segment, or 0.
    inline: u8,
}

impl Content {
    /// The same writes, with the inline segment as an object.
    fn without_body(self) -> Self {
        Self {
            stored: self.stored | set_of(self.inline),
            inline: 0,
        }
    }

    fn writes(self) -> u8 {
        (1..8)
            .filter(|it| self.stored & set_of(*it) != 0)
            .fold(self.inline, |all, it| all | it)
    }
}

fn set_of(segment: u8) -> u8 {
    (1 << segment) & !1
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Process {
    /// The root that it last read or wrote.
    known: Option<Content>,
    unpublished: u8,
    has_spilled: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    epoch: usize,
    root: Content,
    snapshot: Option<Content>,
    fork: Option<Content>,
    objects: u8,
    /// Process `n` takes epoch `n + 1`.
    processes: [Process; 3],
    written: u8,
    acknowledged: u8,
}

impl State {
    fn needed(&self) -> u8 {
        self.snapshot
            .iter()
            .chain(&self.fork)
            .fold(self.root.stored, |all, it| all | it.stored)
    }
}

impl Model for Scene {
    type State = State;
    type Action = (usize, Step);

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Self::Action>) {
        use Step::{DropBody, Fork, Merge, Snapshot, Spill, Sweep, Take, Write};
        for (epoch, process) in (1..).zip(&state.processes) {
            match process.known {
                None => actions.push((epoch, Take)),
                Some(_) => actions.extend(
                    [Write, Merge, Spill, DropBody, Snapshot, Fork, Sweep].map(|it| (epoch, it)),
                ),
            }
        }
    }

    fn next_state(&self, state: &State, (epoch, step): Self::Action) -> Option<State> {
        let (needed, mut state, has) = (state.needed(), state.clone(), |mistake| {
            self.mistake == Some(mistake)
        });
        let (it, is_owner) = (&mut state.processes[epoch - 1], state.epoch == epoch);
        let root = state.root;
        match step {
            Step::Take if state.epoch + 1 == epoch => (state.epoch, it.known) = (epoch, Some(root)),
            Step::Write if state.written < self.writes => {
                it.unpublished |= 1 << state.written;
                state.written += 1;
                if has(Mistake::AcknowledgesEarly) {
                    state.acknowledged |= it.unpublished;
                }
            }
            Step::Merge if is_owner && it.unpublished != 0 => {
                state.root.inline |= it.unpublished;
                state.acknowledged |= it.unpublished;
                *it = Process {
                    known: Some(state.root),
                    ..Process::default()
                };
            }
            Step::Spill => {
                state.objects |= set_of(it.known?.inline);
                it.has_spilled = true;
            }
            Step::DropBody if is_owner && (it.has_spilled || has(Mistake::DropsBeforeSpill)) => {
                state.root = root.without_body();
                (it.known, it.has_spilled) = (Some(state.root), false);
            }
            Step::Snapshot
                if is_owner
                    && state.snapshot.is_none()
                    && (root.inline == 0 || has(Mistake::SnapshotsInline)) =>
            {
                state.snapshot = Some(root.without_body());
            }
            Step::Fork if state.fork.is_none() => {
                state.fork = Some(if has(Mistake::ForksWithoutBody) {
                    root.without_body()
                } else {
                    root
                });
            }
            Step::Sweep if is_owner && has(Mistake::SweepsSpilled) => state.objects &= needed,
            Step::Sweep if is_owner => state.objects &= needed | set_of(root.inline),
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                "every segment without a body has an object",
                |_, state: &State| state.needed() & !state.objects == 0,
            ),
            Property::always(
                "an acknowledged flush is in the root",
                |_, state: &State| state.acknowledged & !state.root.writes() == 0,
            ),
            Property::sometimes(
                "a zombie uploads a segment that was replaced",
                |_, state: &State| {
                    state.epoch > 1 && state.objects & !state.root.without_body().stored != 0
                },
            ),
        ]
    }
}
