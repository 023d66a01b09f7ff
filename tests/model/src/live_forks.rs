//! A live fork (rule 22), from its acknowledgement to its root. Its server restarts, its name is used and purged by others,
//! the parent's collector cleans up, and every write to the store may arrive late.
//!
//! `space` shows that the collector keeps a cut that has a snapshot or a pin. This model shows that the fork's cut always has one.

use std::collections::BTreeSet;

use stateright::{Model, Property};

use crate::check;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Mistake {
    /// The collector aborts a fork without a root, although the parent has its snapshot.
    BurnsLiveFork,
    /// The collector deletes a pin that names an outdated tombstone, although the parent has the fork's snapshot.
    UnpinsLiveFork,
    /// The parent drops the snapshot before the log has recorded the fork's root.
    DropsSnapshotEarly,
    /// A fork is abandoned in the log without a tombstone in the store.
    AbandonsLocally,
}

#[derive(Debug, Clone)]
pub struct Scene {
    pub name: &'static str,
    /// Bounds the changes of the name's root by others.
    pub versions: u8,
    pub finds: &'static [Mistake],
    pub mistake: Option<Mistake>,
}

pub fn scenes() -> Vec<Scene> {
    vec![Scene {
        name: "live-forks",
        versions: 4,
        finds: &[
            Mistake::BurnsLiveFork,
            Mistake::UnpinsLiveFork,
            Mistake::DropsSnapshotEarly,
            Mistake::AbandonsLocally,
        ],
        mistake: None,
    }]
}

check::scene!("live-forks");

/// What the store has under the fork's name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Root {
    /// No root at version 0, and another volume's tombstone after that.
    #[default]
    Free,
    Other,
    Fork,
    /// A tombstone with the fork's ID.
    Aborted,
}

/// The fork's state in the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Log {
    /// The parent has not published the snapshot yet.
    #[default]
    Acknowledged,
    Pending,
    Published,
    Lost,
    Abandoned,
}

/// The progress of the fork's task, with the version of the name that it will replace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Task {
    #[default]
    Idle,
    Looked(u8),
    Pinned(u8),
}

/// A write to the store. All but the deletion are conditional.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Request {
    Pin(u8),
    Create(u8),
    Burn(u8),
    Unpin,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    TakeSnapshot,
    DropSnapshot,
    /// The fork's task takes its next step.
    Advance,
    Restart,
    Abandon,
    /// Another volume takes the name, or is purged.
    UseName,
    /// The collector reads the pin and the name's root.
    Inspect,
    /// The collector then reads the parent's root, and acts.
    Clean,
    Arrive(Request),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    root: Root,
    version: u8,
    has_snapshot: bool,
    /// The version of the name that the pin records.
    pin: Option<u8>,
    log: Log,
    task: Task,
    /// What the collector will send unless it finds the snapshot.
    cleanup: Option<Request>,
    sent: BTreeSet<Request>,
    was_name_used: bool,
}

impl State {
    fn replace(&mut self, root: Root) {
        (self.root, self.version) = (root, self.version + 1);
    }

    fn advance(&mut self) -> Option<()> {
        let is_pending = self.log == Log::Pending;
        match (self.task, self.root) {
            (Task::Idle, _) if !is_pending => return None,
            (Task::Idle, Root::Fork) => self.log = Log::Published,
            (Task::Idle, Root::Free)
                if self.has_snapshot && self.pin.is_none_or(|it| it == self.version) =>
            {
                self.task = Task::Looked(self.version);
                self.sent.insert(Request::Pin(self.version));
            }
            (Task::Idle, _) => self.log = Log::Lost,
            (Task::Looked(over), _) if self.pin? == over => self.task = Task::Pinned(over),
            (Task::Pinned(over), _) if self.has_snapshot => {
                self.sent.insert(Request::Create(over));
                self.task = Task::Idle;
            }
            (Task::Looked(_) | Task::Pinned(_), _) => self.task = Task::Idle,
        }
        Some(())
    }

    fn arrive(&mut self, request: Request) {
        self.sent.remove(&request);
        match request {
            Request::Pin(over) => self.pin = self.pin.or(Some(over)),
            Request::Create(over) if over == self.version => self.replace(Root::Fork),
            Request::Burn(over) if over == self.version => self.replace(Root::Aborted),
            Request::Create(_) | Request::Burn(_) => {}
            Request::Unpin => self.pin = None,
        }
    }
}

impl Model for Scene {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        use Step::{
            Abandon, Advance, Clean, DropSnapshot, Inspect, Restart, TakeSnapshot, UseName,
        };
        steps.extend([
            TakeSnapshot,
            DropSnapshot,
            Advance,
            Restart,
            Abandon,
            UseName,
            Inspect,
            Clean,
        ]);
        steps.extend(state.sent.iter().copied().map(Step::Arrive));
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let (mut next, has) = (state.clone(), |mistake| self.mistake == Some(mistake));
        let is_pending = matches!(state.log, Log::Acknowledged | Log::Pending);
        match step {
            Step::TakeSnapshot if state.log == Log::Acknowledged => {
                (next.has_snapshot, next.log) = (true, Log::Pending);
            }
            Step::DropSnapshot if !is_pending || has(Mistake::DropsSnapshotEarly) => {
                next.has_snapshot = false;
            }
            Step::Advance => next.advance()?,
            Step::Restart => next.task = Task::Idle,
            Step::Abandon if is_pending => {
                if state.root != Root::Other && !has(Mistake::AbandonsLocally) {
                    next.replace(Root::Aborted);
                }
                next.log = Log::Abandoned;
            }
            Step::UseName if state.version < self.versions && state.root != Root::Fork => {
                next.replace(if state.root == Root::Other {
                    Root::Free
                } else {
                    Root::Other
                });
                next.was_name_used = true;
            }
            Step::Inspect if state.root != Root::Fork => {
                let may_come = state.root == Root::Free && state.pin? == state.version;
                next.cleanup = state.pin.map(|it| {
                    if may_come {
                        Request::Burn(it)
                    } else {
                        Request::Unpin
                    }
                });
            }
            Step::Clean => {
                let request = next.cleanup.take()?;
                let is_blind = has(match request {
                    Request::Unpin => Mistake::UnpinsLiveFork,
                    _ => Mistake::BurnsLiveFork,
                });
                next.sent
                    .extend((is_blind || !state.has_snapshot).then_some(request));
            }
            Step::Arrive(request) => next.arrive(request),
            _ => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("a stored fork has its pin", |_, state: &State| {
                state.root != Root::Fork || state.pin.is_some()
            }),
            Property::always(
                "a fork is lost only if another volume took its name",
                |_, state: &State| state.log != Log::Lost || state.was_name_used,
            ),
            Property::always(
                "a lost or abandoned fork has no root",
                |_, state: &State| {
                    state.root != Root::Fork || matches!(state.log, Log::Pending | Log::Published)
                },
            ),
            Property::sometimes("a fork replaces a tombstone", |_, state: &State| {
                state.log == Log::Published && state.was_name_used
            }),
        ]
    }
}
