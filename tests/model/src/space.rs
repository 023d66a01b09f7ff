//! Models segment lifetime (rules 12-14 and 20-22): fork, snapshot, restore, collect, sweep and delete. Owners crash,
//! restart and are fenced unknowingly, and their requests may be delayed.

mod collector;
mod forker;
mod owner;
mod plan;
mod process;
mod scenes;
pub mod state;
mod steps;
mod sweeper;

use stateright::{Model, Property};

pub use collector::CollectorStep;
pub use forker::ForkStep;
pub use owner::OwnerStep;
pub use process::Pending;
pub use scenes::scenes;
pub use state::{Set, Source, State};
pub use steps::Step;
pub use sweeper::SweeperStep;

use crate::check;
use state::{Child, Life, Root};

/// Optional behaviours of a scene. A writing owner is always present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Actor {
    /// Another node forces a takeover, which makes the first a zombie.
    Takeover,
    /// A crashed node resumes from its log (rule 14).
    Resume,
    Collector,
    Sweeper,
    Snapshots,
    Restore,
    Delete,
    /// Rewrites mostly dead segments, so the same cut references new ones.
    Repack,
    /// Replaces segments of snapshots. The collector then keeps for a snapshot only what it refers to.
    RepackSnapshots,
    /// A forking process may crash, and cleanup may run even while it is alive.
    DyingForkers,
    Flatten,
    DeleteForks,
}

/// A deliberate protocol bug that the checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Mistake {
    /// Rule 20: a fork reads the parent's root before writing its pin.
    PinAfterRoot,
    /// Rule 20: the collector lists pins before it publishes the root that drops the segments to delete.
    ListBeforePublish,
    /// Rule 20: the collector ignores a pin whose child has no root yet.
    AbsentChildFrees,
    /// The collector ignores a pin whose child turns out to be deleted or flattened, instead of listing pins again.
    GoneChildFrees,
    /// The collector uses the current snapshots, instead of those of the root from before it listed pins.
    SnapshotsTooLate,
    /// Rule 20: a fork of a fork pins only its parent, and not the original volume.
    PinOnlyChild,
    /// Rule 20: a fork of a fork does not read the fork's root again after it pinned.
    TrustsFirstLook,
    /// A fork removes its pin before it is flattened.
    UnpinBeforeFlat,
    /// Cleanup of a crashed fork removes the pin, but writes no tombstone to block a delayed create.
    UnpinUnburned,
    /// Cleanup of a crashed fork writes a tombstone, but deletes it immediately.
    PurgeAtOnce,
    /// Rule 21: every unreferenced segment is swept, regardless of its epoch. A minimum age would be no safer.
    SweepByAge,
    /// Rule 21: the sweep checks for uploads in flight after reading the root, instead of before.
    InFlightTooLate,
    /// Rule 14: a restarted node sweeps the current epoch before a publish has proved its ownership.
    SweepUnproved,
    /// A takeover does not raise the epoch, so every node with that epoch acts as the owner.
    EpochReuse,
    /// Rule 22: a snapshot is stored in a separate object instead of in the root.
    SnapshotApart,
    /// A restore leaves the restored segments on the garbage list.
    RestoreKeepsGarbage,
    /// Rule 22: the span of a snapshot's new segment begins at the current cut, instead of the snapshot's.
    CopyBornLate,
}

/// A configuration that is small enough to explore exhaustively.
#[derive(Clone, Debug)]
pub struct Scene {
    pub name: &'static str,
    pub actors: &'static [Actor],
    pub nodes: usize,
    /// The possible sources of each fork.
    pub forks: &'static [&'static [Source]],
    /// Bounds on created segments, cuts, epochs and crashes.
    pub segments: usize,
    pub cuts: u8,
    pub epochs: u8,
    pub crashes: u8,
    /// The mistakes that this scene must detect.
    pub finds: &'static [Mistake],
    pub mistake: Option<Mistake>,
}

impl Scene {
    fn has(&self, actor: Actor) -> bool {
        self.actors.contains(&actor)
    }
}

check::scene!("space");

impl Model for Scene {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::first()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.may(state, steps);
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        self.does(state, step)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always("what a root or a snapshot names is there", |_, state| {
                named_is_there(state)
            }),
            Property::always("what a fork names is there", |_, state: &State| {
                state.children.iter().all(|child| match child {
                    Child::Live { from, is_flat } => {
                        *is_flat || from.live.is_within(state.segments)
                    }
                    Child::Absent | Child::Tombstone => true,
                })
            }),
        ];
        if self.has(Actor::Collector) {
            properties.push(Property::sometimes(
                "space comes back",
                |_, state: &State| state.root.garbage.is_empty() && gone(state) > 0,
            ));
        }
        if self.has(Actor::Sweeper) {
            properties.push(Property::sometimes(
                "an orphan is swept",
                |_, state: &State| gone(state) > 0 && state.root.epoch > 1,
            ));
        }
        if !self.forks.is_empty() {
            properties.push(Property::sometimes(
                "a fork holds what its parent dropped",
                |_, state: &State| {
                    let dropped = |child: &Child| match child {
                        Child::Live { from, .. } => !from
                            .live
                            .is_within(state.root.now.live.with(state.root.in_snapshots())),
                        Child::Absent | Child::Tombstone => false,
                    };
                    state.children.iter().any(dropped)
                },
            ));
        }
        properties
    }
}

fn named_is_there(state: &State) -> bool {
    let Root { now, life, .. } = state.root;
    let apart = state.apart.map_or(Set::default(), |it| it.live);
    let named = now.live.with(state.root.in_snapshots()).with(apart);
    life == Life::Deleted || named.is_within(state.segments)
}

/// The number of deleted segments.
fn gone(state: &State) -> usize {
    let on_their_way = |it: &usize| state.late.contains(&state::Late::Upload(*it));
    let made = (0..state.made).filter(|it| !on_their_way(it));
    made.filter(|it| !state.segments.has(*it)).count()
}
