//! Waits until a VM reaches the requested state, showing progress meanwhile.

use std::io::IsTerminal as _;
use std::time::Duration;

use blixard_api::definition::Health;
use blixard_api::failover::VmStatus;
use blixard_api::model::Name;
use blixard_api::resources::VmDocument;
use blixard_api::resources::{Phase, Wanted};
use clap::Args;
use indicatif::ProgressBar;

use crate::vm::{look_as, phase};
use crate::{Context, Ended, Failure, LOOK_EVERY, input, output};

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Wait {
    /// Return without waiting; `blixard describe` shows the progress
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Stop waiting after this long (90, 90s, 10m); the operation continues
    #[arg(id = crate::deadline::TIMEOUT, long = "timeout", value_name = "DURATION", default_value_t = 120, value_parser = input::seconds)]
    pub(crate) timeout: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    State(Wanted),
    /// Running, with a generation above this one.
    Migrated(Option<u64>),
    Restarted(Option<u64>),
}

impl Goal {
    fn verb(self) -> &'static str {
        match self {
            Self::State(Wanted::Running) => "start",
            Self::State(Wanted::Stopped) => "stop",
            Self::State(Wanted::Asleep) => "sleep",
            Self::State(Wanted::Suspended) => "suspend",
            Self::State(Wanted::Deleted) => "be deleted",
            Self::Migrated(_) => "migrate",
            Self::Restarted(_) => "restart",
        }
    }

    /// Whether the VM has reached the goal. Fails with the cause if waiting longer is pointless.
    fn is_reached(self, vm: &VmDocument) -> Result<bool, String> {
        let why = || {
            vm.why
                .clone()
                .unwrap_or_else(|| format!("it is {}", phase(vm.phase)))
        };
        match (self, vm.phase) {
            (Self::State(Wanted::Running) | Self::Restarted(_), Phase::Running)
                if vm.health == Some(Health::Starting) =>
            {
                Ok(false)
            }
            (Self::State(Wanted::Running), Phase::Running)
            | (Self::State(Wanted::Stopped), Phase::Stopped | Phase::Asleep)
            | (Self::State(Wanted::Asleep), Phase::Asleep)
            | (Self::State(Wanted::Suspended), Phase::Suspended) => Ok(true),
            (Self::Migrated(before) | Self::Restarted(before), Phase::Running)
                if vm.generation > before =>
            {
                Ok(true)
            }
            (Self::Migrated(before), _) if vm.moving_to.is_none() && vm.generation <= before => {
                Err(why())
            }
            (Self::State(Wanted::Suspended), Phase::Asleep) => {
                Err("it died before its memory was saved, and is now asleep".to_owned())
            }
            (Self::State(wanted), _) if vm.wanted != wanted => Err(format!(
                "its guest, a connection or another request interrupted that; {}",
                why()
            )),
            (Self::Restarted(_), Phase::Stopped | Phase::Asleep | Phase::Suspended) => Err(why()),
            (
                Self::State(Wanted::Running | Wanted::Suspended)
                | Self::Migrated(_)
                | Self::Restarted(_),
                Phase::Failed,
            ) => Err(why()),
            _ => Ok(false),
        }
    }
}

/// Waits for the goal, unless `--no-wait` was given, and prints the result.
pub(crate) async fn report(context: &Context, name: &Name, goal: Goal, wait: Wait) -> Ended {
    if wait.no_wait {
        return Ok(());
    }
    let vm = until(context, name, goal, wait).await?;
    if let Goal::Migrated(_) = goal
        && let Ok(status) = look_as::<VmStatus>(context, name, None).await
        && status.rebooted_by_migration
    {
        let text = format!(
            "{name}: rebooted, because the migration failed after the handover; see `blixard events --of {name}`"
        );
        return context.print(&status, &text);
    }
    match vm {
        vm if context.json => output::json(&vm),
        Some(vm) => {
            let on = vm
                .node
                .map_or_else(String::new, |node| format!(" on {node}"));
            output::line(&format!("{name}: {}{on}", phase(vm.phase)));
        }
        None => output::line(&format!("{name}: deleted")),
    }
    Ok(())
}

/// Returns `None` once a deleted VM is gone.
pub(crate) async fn until(
    context: &Context,
    name: &Name,
    goal: Goal,
    wait: Wait,
) -> Result<Option<VmDocument>, Failure> {
    let mut progress = Progress::new();
    let waited = tokio::time::timeout(
        Duration::from_secs(wait.timeout),
        poll(context, name, goal, &mut progress),
    )
    .await;
    waited.unwrap_or_else(|_late| {
        Err(Failure::refused(format!(
            "timed out after {} s waiting for VM `{name}` to {} ({}). The cluster keeps trying: see `blixard describe {name}`",
            wait.timeout, goal.verb(), progress.status
        )))
    })
}

async fn poll(
    context: &Context,
    name: &Name,
    goal: Goal,
    progress: &mut Progress,
) -> Result<Option<VmDocument>, Failure> {
    let mut after = None;
    loop {
        let (warmed_bytes, vm) = match look_as::<VmStatus>(context, name, after).await {
            Ok(status) => (status.warmed_bytes, status.vm),
            Err(error) if error.is_absent() && goal == Goal::State(Wanted::Deleted) => {
                return Ok(None);
            }
            // An election does not interrupt the operation.
            Err(error) if error.is_unclear() => {
                progress.show(name, error.to_string());
                tokio::time::sleep(LOOK_EVERY).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let failed = |why| {
            Failure::refused(format!(
                "VM `{name}` failed to {}: {why}\nSee `blixard describe {name}`.",
                goal.verb()
            ))
        };
        if goal.is_reached(&vm).map_err(failed)? {
            return Ok(Some(vm));
        }
        let is_migrating = vm.moving_to.is_some();
        let target = vm
            .moving_to
            .map_or_else(String::new, |to| format!(", migrating to {to}"));
        let why = vm.why.map_or_else(String::new, |why| format!(": {why}"));
        let phase = match (goal, vm.phase) {
            (Goal::Migrated(_), Phase::Starting) => "switching nodes",
            (_, Phase::Running) if vm.health == Some(Health::Starting) => {
                "waiting for its health check to pass"
            }
            (_, other) => phase(other),
        };
        match vm.migrated_bytes.filter(|it| *it > 0) {
            Some(bytes) => progress.update(
                name,
                format!(
                    "{phase}{target}, {} of memory sent",
                    indicatif::HumanBytes(bytes)
                ),
            ),
            None => match warmed_bytes {
                Some(bytes) => progress.update(
                    name,
                    format!(
                        "{phase}{target}, {} of disk data cached there",
                        indicatif::HumanBytes(bytes)
                    ),
                ),
                None => progress.show(name, format!("{phase}{target}{why}")),
            },
        }
        // The progress of a migration is not in the cluster's state, so a long poll would miss it.
        after = (!is_migrating).then_some(vm.changed);
        if is_migrating {
            tokio::time::sleep(LOOK_EVERY / 3).await;
        }
    }
}

pub(crate) enum Step {
    Done,
    /// With the status to show.
    Waiting(String),
}

/// Calls `check` until it is done, and returns its last value.
pub(crate) async fn repeat<T>(
    name: &Name,
    timeout_s: u64,
    check: impl AsyncFn() -> Result<(Step, T), Failure>,
) -> Result<T, Failure> {
    let (mut progress, started) = (Progress::new(), tokio::time::Instant::now());
    loop {
        match check().await? {
            (Step::Done, value) => return Ok(value),
            (Step::Waiting(status), _) if started.elapsed().as_secs() >= timeout_s => {
                return Err(Failure::refused(format!(
                    "timed out after {timeout_s} s waiting for `{name}` ({status}). The cluster keeps trying; use --timeout to wait longer"
                )));
            }
            (Step::Waiting(status), _) => progress.show(name, status),
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// A spinner on a terminal, and otherwise one line for each change.
pub(crate) struct Progress {
    spinner: Option<ProgressBar>,
    status: String,
    printed_at: tokio::time::Instant,
}

impl Progress {
    pub(crate) fn new() -> Self {
        let spinner = std::io::stderr()
            .is_terminal()
            .then(ProgressBar::new_spinner);
        spinner
            .iter()
            .for_each(|it| it.enable_steady_tick(Duration::from_millis(100)));
        Self {
            spinner,
            status: "no status yet".to_owned(),
            printed_at: tokio::time::Instant::now(),
        }
    }

    /// For a status that changes all the time. Without a terminal, it prints one line every two seconds.
    pub(crate) fn update(&mut self, name: &Name, status: String) {
        if self.spinner.is_some() || self.printed_at.elapsed() >= Duration::from_secs(2) {
            self.printed_at = tokio::time::Instant::now();
            self.show(name, status);
        }
    }

    pub(crate) fn show(&mut self, name: &Name, status: String) {
        match &self.spinner {
            _ if status == self.status => {}
            Some(spinner) => spinner.set_message(format!("{name}: {status}")),
            None => output::notice(&format!("{name}: {status}")),
        }
        self.status = status;
    }
}

impl blixard_manifest::Progress for Progress {
    fn show(&mut self, name: &Name, status: String) {
        self.show(name, status);
    }

    fn update(&mut self, name: &Name, status: String) {
        self.update(name, status);
    }

    fn warn(&mut self, name: &Name, text: String) {
        let print = || output::notice(&format!("Warning for {name}: {text}."));
        match &self.spinner {
            Some(spinner) => spinner.suspend(print),
            None => print(),
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.spinner.iter().for_each(ProgressBar::finish_and_clear);
    }
}

/// Shows the elapsed time while a long request runs.
pub(crate) fn with_progress<T>(
    what: &str,
    work: impl Future<Output = T>,
) -> impl Future<Output = T> {
    let (mut work, started) = (Box::pin(work), tokio::time::Instant::now());
    async move {
        loop {
            match tokio::time::timeout(Duration::from_secs(5), &mut work).await {
                Ok(outcome) => return outcome,
                Err(_) => output::notice(&format!("{what} ({} s)", started.elapsed().as_secs())),
            }
        }
    }
}
