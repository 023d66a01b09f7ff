//! Forks the disks of another cluster for a restore drill.

use blixard_api::model::{DiskSpec, Name};
use blixard_api::storage::Class;
use futures_util::{StreamExt as _, stream};

use crate::{Node, Result, random_token};
use orchestrator_node::storage::GlideFs;
use orchestrator_state::State;

const FORKS_MAX: usize = 8;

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
        let forks = sources.into_iter().map(|(source, disk)| {
            let (glidefs, token, backing): (GlideFs, _, _) =
                ((*self.disks).clone(), token.clone(), state.backing(&disk));
            let fork = DiskSpec {
                name: state.export(&disk),
                size_gb: 0.0,
                from: Some(source.to_string()),
                limits: None,
            };
            async move {
                let why = match backing.class {
                    Class::Replicated if backing.needs_ceph() && !has_ceph => {
                        "the Ceph keys are not in the store".to_owned()
                    }
                    class if !class.is_glidefs() => format!("it has the class {class}"),
                    _ => glidefs.fork(&fork, &token).await.err()?.to_string(),
                };
                Some((disk, why))
            }
        });
        let failed: Vec<_> = stream::iter(Vec::from_iter(forks))
            .buffered(FORKS_MAX)
            .collect()
            .await;
        for (disk, why) in failed.into_iter().flatten() {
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
