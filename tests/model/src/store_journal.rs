//! The journal in an object store (rule 52): a fenced writer never acknowledges a flush that the next owner lacks.
//!
//! The store can only create, read and delete. Each process has its own epoch, and its session has that number. It may stall forever
//! at any step, and so may its requests. A write is one bit, and each batch has one write.

use stateright::{Model, Property};

use crate::check;

/// Numbers of batches, including room for a fence after the last.
const SLOTS: usize = 4;
const IN_FLIGHT_MAX: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Mistake {
    /// A takeover stops at the first missing batch, and creates nothing in its place.
    ReadsUnfenced,
    /// The cleanup of an ended session also deletes its fence.
    CollectsFence,
    /// A flush is acknowledged while an earlier batch is still in flight.
    AcknowledgesOutOfOrder,
    /// A batch is deleted before a root covers it.
    DeletesEarly,
    /// The cleanup also deletes the sessions of later epochs.
    CollectsLaterEpochs,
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
        name: "store-journal",
        writes: 3,
        finds: &[
            Mistake::ReadsUnfenced,
            Mistake::CollectsFence,
            Mistake::AcknowledgesOutOfOrder,
            Mistake::DeletesEarly,
            Mistake::CollectsLaterEpochs,
        ],
        mistake: None,
    }]
}

check::scene!("store_journal");

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Step {
    #[default]
    Take,
    /// Reads the batch of this number in the inherited session, or creates a fence there.
    Seal(usize),
    NameSession,
    Write,
    /// The request for this batch takes effect. A repeated request may do so again, after the batch was deleted.
    Create(usize),
    /// The writer learns that the batch exists, and acknowledges what it can.
    Confirm(usize),
    Publish,
    Delete(usize),
    /// Deletes the objects of this other session.
    Collect(usize),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Object {
    #[default]
    Missing,
    Batch(u8),
    Fence,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Root {
    epoch: usize,
    writes: u8,
    /// The session, and its first batch that the root does not cover.
    session: Option<(usize, usize)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Process {
    /// `Write` while it serves.
    next: Step,
    root: Root,
    writes: u8,
    /// The write of each batch that it has sent.
    sent: [u8; SLOTS],
    is_created: [bool; SLOTS],
    /// All batches below this number are confirmed.
    confirmed: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    root: Root,
    /// By session and number.
    objects: [[Object; SLOTS]; 3],
    /// Process `n` takes epoch `n + 1`.
    processes: [Process; 3],
    written: u8,
    acknowledged: u8,
}

impl State {
    /// What a takeover would find now.
    fn recoverable(&self) -> u8 {
        let journal = self.root.session.iter();
        let objects = journal.flat_map(|(session, first)| &self.objects[session - 1][*first..]);
        let writes = objects.map_while(|object| match object {
            Object::Batch(write) => Some(write),
            Object::Missing | Object::Fence => None,
        });
        writes.fold(self.root.writes, |all, write| all | write)
    }
}

impl Scene {
    fn has(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    fn serve(&self, state: &mut State, epoch: usize, step: Step) -> Option<()> {
        let (it, objects) = (
            &mut state.processes[epoch - 1],
            &mut state.objects[epoch - 1],
        );
        let first = it.root.session.map_or(0, |(_, first)| first);
        match step {
            Step::Write if state.written < self.writes => {
                let number = it.sent.iter().position(|write| *write == 0)?;
                it.sent[number] =
                    (number < it.confirmed + IN_FLIGHT_MAX).then_some(1 << state.written)?;
                it.writes |= it.sent[number];
                state.written += 1;
            }
            Step::Create(number) if it.sent[number] != 0 && objects[number] == Object::Missing => {
                (objects[number], it.is_created[number]) = (Object::Batch(it.sent[number]), true);
            }
            Step::Confirm(number)
                if it.is_created[number]
                    && (number == it.confirmed || self.has(Mistake::AcknowledgesOutOfOrder)) =>
            {
                it.confirmed = it.confirmed.max(number + 1);
                state.acknowledged |= it.sent[number];
            }
            Step::Delete(number)
                if number < first || self.has(Mistake::DeletesEarly) && number < it.confirmed =>
            {
                objects[number] = Object::Missing;
            }
            Step::Collect(session)
                if session < epoch || self.has(Mistake::CollectsLaterEpochs) && session > epoch =>
            {
                for object in &mut state.objects[session - 1] {
                    if *object != Object::Fence || self.has(Mistake::CollectsFence) {
                        *object = Object::Missing;
                    }
                }
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for Scene {
    type State = State;
    type Action = (usize, Step);

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Self::Action>) {
        for (epoch, process) in (1..).zip(&state.processes) {
            actions.push((epoch, process.next));
            if process.next == Step::Write {
                let of_batches = (0..SLOTS)
                    .flat_map(|it| [Step::Create(it), Step::Confirm(it), Step::Delete(it)]);
                let steps = of_batches
                    .chain((1..=3).map(Step::Collect))
                    .chain([Step::Publish]);
                actions.extend(steps.map(|step| (epoch, step)));
            }
        }
    }

    fn next_state(&self, state: &State, (epoch, step): Self::Action) -> Option<State> {
        let mut state = state.clone();
        let it = &mut state.processes[epoch - 1];
        match step {
            Step::Take if state.root.epoch + 1 == epoch => {
                state.root.epoch = epoch;
                (it.root, it.writes) = (state.root, state.root.writes);
                it.next = it
                    .root
                    .session
                    .map_or(Step::NameSession, |(_, first)| Step::Seal(first));
            }
            Step::Seal(number) => {
                let object = &mut state.objects[it.root.session?.0 - 1][number];
                it.next = Step::NameSession;
                match *object {
                    Object::Batch(write) => {
                        (it.writes, it.next) = (it.writes | write, Step::Seal(number + 1));
                    }
                    Object::Missing if self.has(Mistake::ReadsUnfenced) => {}
                    Object::Missing | Object::Fence => *object = Object::Fence,
                }
            }
            Step::NameSession | Step::Publish if state.root.epoch == epoch => {
                state.root = Root {
                    epoch,
                    writes: it.writes,
                    session: Some((epoch, it.confirmed)),
                };
                (it.root, it.next) = (state.root, Step::Write);
                state.acknowledged |= it.writes;
            }
            _ => self.serve(&mut state, epoch, step)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                "an acknowledged flush is in the root or in the session that it names",
                |_, state: &State| state.acknowledged & !state.recoverable() == 0,
            ),
            Property::sometimes(
                "a takeover recovers an unpublished write",
                |_, state: &State| {
                    let has_replayed =
                        |it: &Process| it.next == Step::NameSession && it.writes != it.root.writes;
                    state.processes.iter().any(has_replayed)
                },
            ),
        ]
    }
}
