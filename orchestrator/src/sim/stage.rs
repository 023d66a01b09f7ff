//! The simulated environment: VMs that write continuously, and single-writer volumes that follow
//! the rules of GlideFS's API.
//!
//! Each VM writes an increasing counter and keeps it in memory. One comparison then shows whether the VM reads what it
//! wrote, or whether a memory snapshot matches its disk.

mod hypervisor;
mod memory;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use blixard_api::model::{Generation, Name, NodeId};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::time::Instant;

use super::Chance;
use super::absence::Absences;
use super::linear::History;
use orchestrator_node::agent::guard::{Instance, Ownership};
use orchestrator_vmm::{HypervisorError, Status};
use storage::Volume;

/// A node that has been reachable again for this long must not be considered lost.
const SILENCE: Duration = Duration::from_secs(15);
const SHUTDOWN_MS_MAX: u64 = 3000;
/// Now and then a store or a disk takes longer than a whole failover, so an old decision takes effect late.
const SLOW_ONE_IN: u64 = 12;
const SLOW_MS_MAX: u64 = 18_000;

/// Injected bugs that the simulation must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Planted {
    Nothing,
    /// Partitioned nodes keep running their VMs (protocol rule 33).
    NoGuard,
    /// Any node can take a volume, even with a stale generation (protocol rule 19).
    NoFence,
    /// Reads return the node's local state, however stale.
    OldAnswers,
    /// Nodes acknowledge log entries without flushing them, and lose them in a power failure.
    NoFlush,
    /// Some guards' clocks run at a third of the speed, far beyond the drift that a failover allows for (protocol rule 33).
    SlowClock,
    /// The store confirms a generation that has been fenced (protocol rule 33).
    StaleRoot,
    /// There is no guard, and Ceph ignores its blocklist.
    NoBlocklist,
    /// The cluster waits for no node after a cold start (protocol rule 42).
    NoColdStartWait,
    /// A `lossless` VM fails over like any other (protocol rule 42).
    IgnoredPolicy,
    /// A driver reports a mapped image as plain memory (protocol rule 34).
    ForgottenMapping,
    /// A VM's disks are published apart (protocol rule 48).
    NoGroups,
}

/// A handle to the simulated environment. Clones share its state.
#[derive(Clone, Debug)]
pub(super) struct Stage(Arc<Mutex<Things>>);

#[derive(Debug)]
struct Things {
    planted: Planted,
    volumes: BTreeMap<Name, Volume>,
    machines: BTreeMap<(Name, NodeId), Machine>,
    absences: Absences,
    /// The disks of the VMs whose policy allows no loss.
    lossless: BTreeSet<Name>,
    without_power: BTreeSet<NodeId>,
    /// Nodes whose hypervisor cannot load memory.
    broken: Vec<NodeId>,
    /// When each node was last unreachable.
    silent: BTreeMap<NodeId, Instant>,
    /// Nodes that cannot reach the store.
    without_store: Vec<NodeId>,
    /// The duration of each operation, if a script has fixed it.
    latency_ms: Option<u64>,
    chance: Chance,
    /// VMs that their guests powered off, and that no request has started since.
    off: BTreeMap<Name, NodeId>,
    clients: History,
    wrong: Vec<String>,
    trace: Vec<String>,
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct Machine {
    /// Unique among all instances of the run.
    number: usize,
    generation: Generation,
    status: Status,
    /// The counter value that it last wrote, or read at boot.
    wrote: u64,
    disk: Name,
    /// It writes each value to these disks too.
    mirrors: Vec<Name>,
    /// How many disks are plugged in.
    disks: usize,
    off_at: Option<Instant>,
    /// It was paused during an incoming migration, so, like QEMU, it does not resume automatically.
    is_held: bool,
    is_paused_by_guard: bool,
    /// It runs under a supervisor, and the guard stops it with a signal.
    is_runner: bool,
    is_blocklisted: bool,
    /// The snapshot that backs its RAM, and what the guest had written last when that was saved.
    mapped: Option<String>,
    resumed_at: u64,
    /// The outgoing migration stream.
    line: Option<Line>,
}

struct Line(Box<dyn AsyncWrite + Unpin + Send>);

impl std::fmt::Debug for Line {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Line")
    }
}

impl Things {
    fn note(&mut self, text: String) {
        self.trace.push(text);
    }

    fn blame(&mut self, text: String) {
        self.note(format!("WRONG: {text}"));
        self.wrong.push(text);
    }

    /// Resumes a VM with the counter `wrote` in memory, and checks it against the disk.
    fn go_on(&mut self, name: &Name, node: NodeId, wrote: u64) {
        let Some(machine) = self.machines.get_mut(&(name.clone(), node)) else {
            return;
        };
        machine.status = match machine.is_held {
            true => Status::Paused,
            false => Status::Runs,
        };
        (machine.wrote, machine.resumed_at) = (wrote, wrote);
        let disk = machine.disk.clone();
        let volume = self.volumes.get(&disk).cloned().unwrap_or_default();
        if (volume.owner == Some(node) || volume.is_rbd) && volume.newest != wrote {
            let found = volume.newest;
            self.blame(format!(
                "{name} remembers {wrote}, and its disk holds {found}"
            ));
        }
    }

    /// Makes each running VM write once.
    fn tick(&mut self) {
        self.check_mapped_memory();
        let now = Instant::now();
        let mut running: BTreeMap<Name, Vec<NodeId>> = BTreeMap::new();
        let mut stale = Vec::new();
        for ((name, node), machine) in &mut self.machines {
            if machine.status != Status::Runs {
                continue;
            }
            running.entry(name.clone()).or_default().push(*node);
            let volume = self.volumes.get_mut(&machine.disk);
            let reaches_ceph = !machine.is_blocklisted && !self.without_store.contains(node);
            if let Some(volume) =
                volume.filter(|it| it.owner == Some(*node) || it.is_rbd && reaches_ceph)
            {
                if volume.is_rbd {
                    stale.extend(
                        (machine.wrote != volume.newest)
                            .then(|| format!("{name} on {node} overwrites its successor")),
                    );
                    volume.published = machine.wrote + 1;
                }
                machine.wrote += 1;
                volume.newest = machine.wrote;
                for (_, mirror) in self
                    .volumes
                    .iter_mut()
                    .filter(|it| machine.mirrors.contains(it.0) && it.1.owner == Some(*node))
                {
                    mirror.newest = machine.wrote;
                }
            }
            if machine.off_at.is_some_and(|at| at <= now) {
                machine.status = Status::Off;
            }
        }
        stale.into_iter().for_each(|it| self.blame(it));
        for (name, nodes) in running {
            if nodes.len() > 1 {
                self.blame(format!("{name} runs on {nodes:?}"));
            }
        }
    }
}

impl Stage {
    pub(super) fn new(planted: Planted, chance: Chance) -> Self {
        Self(Arc::new(Mutex::new(Things {
            planted,
            volumes: BTreeMap::new(),
            machines: BTreeMap::new(),
            absences: Absences::default(),
            lossless: BTreeSet::new(),
            without_power: BTreeSet::new(),
            broken: Vec::new(),
            silent: BTreeMap::new(),
            without_store: Vec::new(),
            latency_ms: None,
            chance,
            off: BTreeMap::new(),
            clients: History::default(),
            wrong: Vec::new(),
            trace: Vec::new(),
        })))
    }

    pub(super) fn note(&self, text: String) {
        self.lock().note(text);
    }

    pub(super) fn tick(&self) {
        self.lock().tick();
    }

    /// Modifies a detached disk from outside the cluster.
    pub(super) fn meddle(&self, disk: &Name) {
        let mut things = self.lock();
        let resting = things.volumes.get_mut(disk);
        if let Some(volume) = resting.filter(|it| it.owner.is_none() && !it.is_rbd) {
            volume.newest += 1000;
            volume.published = volume.newest;
            things.note(format!("somebody writes to {disk}"));
        }
    }

    /// Makes a guest power itself off.
    pub(super) fn power_off(&self, name: &Name) {
        let mut things = self.lock();
        let mut machines = things.machines.iter_mut();
        // After a button press, this would be indistinguishable from the requested shutdown.
        let running = machines.find(|((it, _), machine)| {
            it == name && machine.status == Status::Runs && machine.off_at.is_none()
        });
        let Some(((_, node), machine)) = running else {
            return;
        };
        let node = *node;
        machine.status = Status::Off;
        things.off.insert(name.clone(), node);
        things.note(format!("{name} powers itself off on {node}"));
    }

    /// Records a request that allows a powered-off VM to run again.
    pub(super) fn wanted(&self, name: &Name) {
        self.lock().off.remove(name);
    }

    /// Kills a VM's instances on all nodes.
    pub(super) fn crash(&self, name: &Name) {
        let mut things = self.lock();
        things.off.remove(name);
        things.machines.retain(|(it, _), _| it != name);
        things.note(format!("{name} dies"));
    }

    /// Publishes the writes of the volumes' owners to the store.
    pub(super) fn publish(&self) {
        let things = &mut *self.lock();
        let is_able =
            |node| !things.without_store.contains(&node) && !things.without_power.contains(&node);
        for volume in things
            .volumes
            .values_mut()
            .filter(|it| it.owner.is_some_and(is_able))
        {
            volume.published = volume.newest;
        }
    }

    pub(super) fn absences(&self, change: impl FnOnce(&mut Absences)) {
        change(&mut self.lock().absences);
    }

    pub(super) fn forbid_loss(&self, disk: &Name) {
        self.lock().lossless.insert(disk.clone());
    }

    pub(super) fn add_rbd(&self, disk: &Name) {
        self.lock().volumes.entry(disk.clone()).or_default().is_rbd = true;
    }

    /// A disk whose old owner has power, but has not saved the writes that a failover left there.
    pub(super) fn unsaved(&self) -> Option<Name> {
        let things = self.lock();
        let is_unsaved = |it: &Volume| {
            it.stranded
                .keys()
                .any(|it| !things.without_power.contains(it))
        };
        things
            .volumes
            .iter()
            .find(|it| is_unsaved(it.1))
            .map(|it| it.0.clone())
    }

    pub(super) fn power_on(&self, node: NodeId) {
        self.lock().without_power.remove(&node);
    }

    pub(super) fn break_hypervisors(&self, nodes: &[NodeId]) {
        self.lock().broken = nodes.to_vec();
    }

    pub(super) fn set_status(&self, name: &Name, status: Status) {
        self.lock()
            .machines
            .iter_mut()
            .filter(|it| it.0.0 == *name)
            .for_each(|it| it.1.status = status);
    }

    pub(super) fn cut_store(&self, nodes: &[NodeId]) {
        self.lock().without_store = nodes.to_vec();
    }

    /// Records that the node is unreachable now.
    pub(super) fn silence(&self, node: NodeId) {
        self.lock().silent.insert(node, Instant::now());
    }

    /// Records that the cluster has declared the node lost, and will evict its VMs.
    pub(super) fn is_lost(&self, node: NodeId) {
        let mut things = self.lock();
        let silent = things.silent.get(&node);
        if silent.is_none_or(|at| at.elapsed() > SILENCE) {
            things.blame(format!("{node} is lost, and all hear it"));
        }
        // The cluster cannot learn from a lost node which guests powered off.
        things.off.retain(|_, on| *on != node);
    }

    /// Cuts the node's power.
    pub(super) fn lose(&self, node: NodeId) {
        let mut things = self.lock();
        things.without_power.insert(node);
        things.machines.retain(|(_, on), _| *on != node);
        things.off.retain(|_, on| *on != node);
    }

    /// Makes an instance exit, unless another one has replaced it.
    pub(super) fn vanish(&self, (name, node): (&Name, NodeId), number: Option<usize>) {
        if self.number(name, node) == number {
            self.lock().machines.remove(&(name.clone(), node));
        }
    }

    /// The nodes on which a VM is running.
    pub(super) fn runs(&self, name: &Name) -> Vec<NodeId> {
        let things = self.lock();
        let runs = things
            .machines
            .iter()
            .filter(|(_, it)| it.status == Status::Runs && !it.is_blocklisted);
        let runs = runs.filter(|((it, _), _)| it == name);
        runs.map(|((_, node), _)| *node).collect()
    }

    pub(super) fn plugged_disks(&self, name: &Name) -> Option<usize> {
        self.lock()
            .machines
            .iter()
            .find(|it| it.0.0 == *name)
            .map(|it| it.1.disks)
    }

    pub(super) fn is_there(&self, name: &Name) -> bool {
        let things = self.lock();
        things.machines.keys().any(|(it, _)| it == name)
    }

    /// Gives access to the history of API client operations.
    pub(super) fn clients<T>(&self, change: impl FnOnce(&mut History) -> T) -> T {
        change(&mut self.lock().clients)
    }

    /// The invariant violations and the full trace.
    pub(super) fn told(&self) -> (Vec<String>, Vec<String>) {
        let mut things = self.lock();
        if things.clients.answers() == 0 {
            things.blame("nobody had an answer of the API".to_owned());
        }
        if let Some(text) = things.clients.contradiction() {
            things.blame(text);
        }
        (things.wrong.clone(), things.trace.clone())
    }

    /// Identifies the current instance, so that a migration stream cannot reach its replacement.
    pub(super) fn number(&self, name: &Name, node: NodeId) -> Option<usize> {
        let things = self.lock();
        let machine = things.machines.get(&(name.clone(), node));
        machine.map(|it| it.number)
    }

    /// Receives a migrated VM's memory, which must match what the VM last wrote.
    pub(super) async fn arrive(
        &self,
        (name, node): (&Name, NodeId),
        mut memory: impl AsyncRead + Unpin,
    ) -> Result<(), HypervisorError> {
        let number = self.number(name, node);
        let mut text = String::new();
        let read = memory.read_to_string(&mut text).await;
        let wrote = read
            .ok()
            .and_then(|_| text.trim_end_matches('\0').parse().ok());
        let broken = || HypervisorError("its memory did not arrive".to_owned());
        let wrote = wrote.ok_or_else(broken)?;
        if number.is_none() || self.number(name, node) != number {
            return Err(HypervisorError("it has ended".to_owned()));
        }
        self.lock().go_on(name, node, wrote);
        Ok(())
    }

    pub(super) fn set_latency(&self, ms: Option<u64>) {
        self.lock().latency_ms = ms;
    }

    async fn take_time(&self) {
        let ms = {
            let chance = &mut self.lock().chance;
            match chance.below(SLOW_ONE_IN) {
                0 => chance.below(SLOW_MS_MAX),
                _ => chance.below(30),
            }
        };
        let ms = self.lock().latency_ms.unwrap_or(ms);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    fn lock(&self) -> MutexGuard<'_, Things> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One node's view of the simulated environment.
#[derive(Clone, Debug)]
pub(super) struct Here {
    pub(super) stage: Stage,
    pub(super) node: NodeId,
}
