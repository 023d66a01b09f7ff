//! The record of a backup run (protocol rule 43). Pure.
//!
//! ```text
//! Begin ─► a backup of each VM and volume ─► the copy ─► Finish
//! ```
//!
//! A policy has one record at most. A steward that finds one continues that run, and only one `Finish` counts.

use blixard_api::model::Name;
use blixard_api::operations::BackupRun;
use serde::{Deserialize, Serialize};

use super::Archive;
use crate::{Kind, Refused, ResourceError, State};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunChange {
    /// `after` is the result of the previous run, which the proposer saw when it found this one due.
    Begin {
        policy: Name,
        snapshot: String,
        after: Option<BackupRun>,
    },
    /// `is_counted`: the run counts toward the retention of deleted data.
    Finish {
        policy: Name,
        id: u64,
        result: BackupRun,
        is_counted: bool,
        is_copied: bool,
        left_out: Vec<String>,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecordedRun {
    /// The revision that began it. Its backups have higher IDs.
    pub id: u64,
    pub snapshot: String,
    pub started_ms: u64,
    /// The last request for a run before it started.
    pub handled: u64,
}

/// A policy's last run whose copy was complete.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Copied {
    pub(super) snapshot: String,
    pub at_ms: u64,
    /// A later copy has failed.
    pub(super) is_behind: bool,
}

impl Archive {
    pub(super) fn end_run(&mut self, policy: &Name, is_counted: bool, left_out: &[String]) {
        for held in self.held.values_mut().filter(|_| is_counted) {
            let runs = held.runs.entry(policy.clone()).or_default();
            *runs = runs.saturating_add(1);
        }
        match left_out {
            [] => self.left_out.remove(policy),
            _ => self.left_out.insert(policy.clone(), left_out.to_vec()),
        };
    }
}

impl State {
    pub(super) fn change_run(&mut self, change: &RunChange, at_ms: u64) -> Result<(), Refused> {
        match change {
            RunChange::Begin {
                policy,
                snapshot,
                after,
            } => {
                let status = self.automation.backups.get(policy);
                let status =
                    status.ok_or_else(|| ResourceError::NotFound(Kind::Backup, policy.clone()))?;
                if status.last != *after || self.archive.runs.contains_key(policy) {
                    return Err(ResourceError::Outdated.into());
                }
                let run = RecordedRun {
                    id: self.revision,
                    snapshot: snapshot.clone(),
                    started_ms: at_ms,
                    handled: status.requested,
                };
                self.archive.runs.insert(policy.clone(), run);
            }
            RunChange::Finish {
                policy,
                id,
                result,
                is_counted,
                is_copied,
                left_out,
            } => {
                let run = self.archive.runs.get(policy).filter(|it| it.id == *id);
                let snapshot = run.ok_or(ResourceError::Outdated)?.snapshot.clone();
                self.archive.runs.remove(policy);
                if *is_copied {
                    self.archive.copied.insert(
                        policy.clone(),
                        Copied {
                            snapshot,
                            at_ms,
                            is_behind: false,
                        },
                    );
                } else if let Some(copied) = self.archive.copied.get_mut(policy) {
                    copied.is_behind = true;
                }
                self.archive.end_run(policy, *is_counted, left_out);
                self.record_backup_run(policy.clone(), result.clone(), at_ms)?;
            }
        }
        Ok(())
    }

    /// The number of disks in the backup that the run with this snapshot has listed of a VM, if it has.
    pub fn backed_up_disks(&self, vm: &Name, policy: &Name, snapshot: &str) -> Option<usize> {
        let run = self
            .archive
            .runs
            .get(policy)
            .filter(|it| it.snapshot == snapshot);
        let renamed = run
            .into_iter()
            .flat_map(|it| self.archive.backups_since(policy, it.id));
        let mut backups = self.archive.backups_named(snapshot).chain(renamed);
        let saved = backups.find(|it| it.name == *vm && it.vm.is_some())?;
        Some(
            saved
                .disks
                .iter()
                .filter(|it| *it.name != vm.of_memory())
                .count(),
        )
    }
}
