//! Puts a VM's disks into one GlideFS group, so that a failover finds them all at one instant (rule 48).

use blixard_api::model::Generation;

use crate::cluster::raft::Cluster;
use crate::state::Vm;
use crate::storage::{DiskError, Storage};

/// A change closes the disks, and another node's late request can then undo it.
const ATTEMPTS_MAX: u32 = 4;

/// Takes open disks, and returns once they are open as a group.
pub(super) async fn ensure(
    cluster: &Cluster,
    disks: &impl Storage,
    vm: &Vm,
    generation: Generation,
) -> Result<(), DiskError> {
    let members = cluster.known().look(|state| state.grouped_disks(vm));
    let Some(first) = members.first() else {
        return Ok(());
    };
    for _ in 0..ATTEMPTS_MAX {
        match disks.group(&members).await? {
            Some(true) => {
                for disk in &members {
                    disks.open(disk, generation).await?;
                }
            }
            None if members.len() > 1 => {
                warn(cluster, vm, "this node's GlideFS is too old; upgrade it").await;
                return Ok(());
            }
            Some(false) | None => return Ok(()),
        }
    }
    Err(DiskError {
        disk: first.clone(),
        why: "its group keeps changing".to_owned(),
        is_final: false,
    })
}

/// Like [`ensure`], for a VM that has an instance. One that booted under an older version can have disks that cannot be
/// grouped while they are in use.
pub(super) async fn ensure_live(
    cluster: &Cluster,
    disks: &impl Storage,
    vm: &Vm,
    generation: Generation,
) -> Result<(), DiskError> {
    match Box::pin(ensure(cluster, disks, vm, generation)).await {
        Err(error) if error.is_final => {
            warn(cluster, vm, &error.to_string()).await;
            Ok(())
        }
        outcome => outcome,
    }
}

async fn warn(cluster: &Cluster, vm: &Vm, why: &str) {
    cluster.warn(&vm.spec.name, format!("until its next start, a failover can leave its disks from different instants: {why}")).await;
}
