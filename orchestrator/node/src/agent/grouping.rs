//! Puts a VM's disks into one GlideFS group, so that a failover finds them all at one instant (rule 48).

use blixard_api::model::{Generation, Name};

use super::StepError;
use crate::storage::{DiskError, Storage, back_off};
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::{Grouping, LiveChange, Vm};

const ATTEMPTS_MAX: u64 = 4;

/// What happens if GlideFS refuses the group, because the disks have too many snapshots or are in use on different shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IfRefused {
    Fail,
    /// The VM runs with a warning.
    RunApart,
}

/// Takes open disks, and returns once they are open and share no group with any other volume.
pub(super) async fn ensure(
    cluster: &Cluster,
    disks: &impl Storage,
    vm: &Vm,
    generation: Generation,
    if_refused: IfRefused,
) -> Result<(), StepError> {
    let members = cluster.known().look(|state| state.grouped_disks(vm));
    if members.is_empty() {
        return Ok(());
    }
    let grouping = match form(disks, &members, generation).await {
        Ok(grouping) => grouping,
        Err(error) if error.is_final && if_refused == IfRefused::RunApart => {
            for disk in members.chunks(1) {
                form(disks, disk, generation).await?;
            }
            // No other VM competes for the disks now, so a second refusal is about the group itself.
            let grouping = match form(disks, &members, generation).await {
                Err(error) if error.is_final => Grouping::Apart(error.to_string()),
                formed => formed?,
            };
            for disk in &members {
                disks.open(disk, generation).await?;
            }
            grouping
        }
        Err(error) => return Err(error.into()),
    };
    if members.len() > 1 && vm.guest.grouping.as_ref() != Some(&grouping) {
        cluster
            .submit(
                None,
                LiveChange::Grouping {
                    vm: vm.spec.name.clone(),
                    generation,
                    grouping,
                },
            )
            .await?;
    }
    Ok(())
}

pub(super) async fn form(
    disks: &impl Storage,
    members: &[Name],
    generation: Generation,
) -> Result<Grouping, DiskError> {
    for attempt in 0..=ATTEMPTS_MAX {
        let changed = async {
            // A change closes the disks, and another node's late request can then undo it.
            for disk in members.iter().filter(|_| attempt > 0) {
                disks.open(disk, generation).await?;
            }
            disks.group(members).await
        };
        match changed.await {
            Ok(Some(true)) => {}
            Ok(Some(false)) => return Ok(Grouping::Together),
            Ok(None) => {
                return Ok(Grouping::Apart(
                    "this node's GlideFS is too old; upgrade it".to_owned(),
                ));
            }
            Err(error) if error.is_final && attempt + 1 < ATTEMPTS_MAX => {
                back_off(generation, attempt).await;
            }
            Err(error) => return Err(error),
        }
    }
    Err(DiskError {
        disk: members[0].clone(),
        why: "its group keeps changing".to_owned(),
        is_final: false,
    })
}
