//! Forks the disks of another cluster for a restore drill.

use std::collections::BTreeMap;

use blixard_api::client::ClientError;
use blixard_api::model::{DiskSpec, Name};
use blixard_api::storage::Class;
use blixard_api::volume::ExportName;
use futures_util::{StreamExt as _, stream};
use glidefs_client::Group;
use glidefs_client::types::ForkGroupDocument;

use crate::{Node, Result, random_token};
use orchestrator_node::storage::GlideFs;
use orchestrator_state::State;

const FORKS_MAX: usize = 8;

/// The export of each fork, by that of its source.
type Forks = BTreeMap<Name, Name>;

impl Node {
    /// Turns the saved state into a drill's, and returns what that leaves out. `has_ceph`: its Ceph keys are available.
    pub(crate) async fn fork_for_drill(
        &self,
        state: &mut State,
        has_ceph: bool,
    ) -> Result<Vec<String>> {
        let sources = state
            .made_disks()
            .into_iter()
            .map(|it| (state.export(&it), it));
        let (sources, token): (Vec<(Name, Name)>, _) = (sources.collect(), random_token()?);
        let mut left_out =
            Vec::from_iter(state.ceph.buckets.keys().map(|it| format!("bucket {it}")));
        state.become_drill(
            u64::from_str_radix(&token[..12], 16).map_err(crate::ApiError::internal)?,
        );
        let (mut forks, mut disks, mut failed) = (Forks::new(), BTreeMap::new(), Vec::new());
        for (source, disk) in sources {
            let backing = state.backing(&disk);
            match backing.class {
                Class::Replicated if backing.needs_ceph() && !has_ceph => {
                    failed.push((disk, "the Ceph keys are not in the store".to_owned()));
                }
                class if !class.is_glidefs() => {
                    failed.push((disk, format!("it has the class {class}")));
                }
                _ => {
                    forks.insert(source.clone(), state.export(&disk));
                    disks.insert(source, disk);
                }
            }
        }
        let glidefs: GlideFs = (*self.disks).clone();
        for (source, why) in fork_all(&glidefs, &forks, &token).await {
            failed.extend(disks.remove(&source).map(|disk| (disk, why)));
        }
        for (disk, why) in failed {
            left_out.push(format!("volume {disk}: {why}"));
            left_out.extend(
                state
                    .leave_out(&disk)
                    .iter()
                    .map(|it| format!("VM {it}: it uses volume {disk}")),
            );
        }
        Ok(left_out)
    }
}

/// Forks each group at one instant, because a running VM may publish between the forks of two disks. Returns the sources
/// that failed, with the reasons.
async fn fork_all(glidefs: &GlideFs, forks: &Forks, token: &str) -> Vec<(Name, String)> {
    let lookups = Vec::from_iter(
        forks
            .keys()
            .map(|source| async move { (source, find_group(glidefs, source, forks).await) }),
    );
    let found: Vec<_> = stream::iter(lookups).buffered(FORKS_MAX).collect().await;
    let (mut sets, mut failed) = (BTreeMap::<_, Vec<Name>>::new(), Vec::new());
    for (source, group) in found {
        match group {
            Ok(Some(id)) => sets
                .entry((Some(id), None))
                .or_default()
                .push(source.clone()),
            Ok(None) => _ = sets.insert((None, Some(source)), vec![source.clone()]),
            Err(error) => failed.push((source.clone(), error.to_string())),
        }
    }
    let requests = Vec::from_iter(sets.into_iter().map(|((group, _), sources)| async move {
        let error = fork_set(glidefs, group, &sources, forks, token).await.err();
        Vec::from_iter(
            sources
                .into_iter()
                .filter_map(|it| Some((it, error.as_ref()?.to_string()))),
        )
    }));
    failed.extend(stream::iter(requests).buffered(FORKS_MAX).concat().await);
    failed
}

/// The ID of the source's group, if the drill needs all of its members.
async fn find_group(
    glidefs: &GlideFs,
    source: &Name,
    forks: &Forks,
) -> Result<Option<String>, ClientError> {
    let Some(group) = glidefs.status(source).await?.group else {
        return Ok(None);
    };
    let group = glidefs.call(Group::named(&group.id).get()).await?;
    let is_needed = |name: &str| {
        name.parse::<ExportName>()
            .is_ok_and(|it| forks.contains_key(&*it))
    };
    let is_whole = group.state == "formed" && group.members.iter().all(|it| is_needed(&it.name));
    Ok(is_whole.then_some(group.id))
}

/// `sources` are the members of the group, or one volume.
async fn fork_set(
    glidefs: &GlideFs,
    group: Option<String>,
    sources: &[Name],
    forks: &Forks,
    token: &str,
) -> Result<(), ClientError> {
    let Some(id) = group else {
        let fork = DiskSpec {
            name: forks[&sources[0]].clone(),
            size_gb: 0.0,
            from: Some(sources[0].to_string()),
            limits: None,
        };
        return glidefs.fork(&fork, token).await;
    };
    let wanted = ForkGroupDocument {
        name: format!("drill-{}-{id:.16}", &token[..12]),
        members: sources
            .iter()
            .map(|it| (it.to_string(), forks[it].to_string()))
            .collect(),
        snapshot: None,
        request_id: Some(format!("{token}-{id:.16}")),
    };
    glidefs
        .call(Group::named(&id).fork(&wanted))
        .await
        .map(drop)
}
