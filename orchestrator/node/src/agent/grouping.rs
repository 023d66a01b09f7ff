//! Puts a VM's disks into one GlideFS group, so that a failover finds them all at one instant (rule 48).

use blixard_api::model::{Generation, Name};
use futures_util::future::{join, join_all};

use super::StepError;
use super::suspend::Cuts;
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

/// Opens all disks of a VM at once. The first of its group takes the whole group, so the other members wait for it, and
/// `open` gets its name for them.
pub(super) async fn open_all<'a, F: Future<Output = Result<Option<u64>, StepError>>>(
    cluster: &Cluster,
    vm: &'a Vm,
    open: impl Fn(&'a Name, Option<&'a Name>) -> F,
) -> Result<Cuts, StepError> {
    let grouped = cluster.known().look(|state| state.grouped_disks(vm));
    let (members, others): (Vec<&Name>, Vec<&Name>) = vm
        .spec
        .disks
        .iter()
        .map(|it| &it.name)
        .partition(|it| grouped.contains(it));
    let start = |disks: &[&'a Name], first| {
        join_all(Vec::from_iter(disks.iter().map(|it| open(it, first))))
    };
    let group = async {
        let (first, rest) = members.split_at(members.len().min(1));
        let mut cuts = start(first, None).await;
        if let [Ok(_)] = cuts[..] {
            cuts.extend(start(rest, Some(first[0])).await);
        }
        cuts
    };
    let (group, rest) = join(group, start(&others, None)).await;
    let cuts = members.iter().zip(group).chain(others.iter().zip(rest));
    cuts.map(|(disk, cut)| Ok((Name::clone(disk), cut?)))
        .collect()
}

/// Opens one disk for [`open_all`].
pub(super) async fn open(
    disks: &impl Storage,
    disk: &Name,
    first: Option<&Name>,
    generation: Generation,
) -> Result<Option<u64>, DiskError> {
    match first {
        Some(first) => disks.open_after(first, disk, generation).await,
        None => disks.open(disk, generation).await,
    }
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
