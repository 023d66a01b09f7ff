//! Builds function snapshots again when no node can restore them, as after a hypervisor upgrade.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::function::Version;
use blixard_api::model::Name;
use tokio::time::Instant;

use crate::{ApiError, Node, Result, random_token};
use orchestrator_cluster::trigger::Trigger;
use orchestrator_state::{Change, FunctionChange, Rebuilt};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before a rebuild, because a node that can restore the snapshot may still be starting.
const STRANDED_MIN: Duration = Duration::from_secs(10);
/// Further ones would push other events out. `fn show` has them all.
const WARNINGS_MAX: usize = 100;
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

impl Node {
    /// Never returns.
    pub async fn keep_rebuilding_functions(&self) {
        let mut due = BTreeMap::<Name, Instant>::new();
        let mut has_warned = false;
        let mut trigger = Trigger::slow(&self.cluster, "function rebuilds", POLL_INTERVAL);
        loop {
            trigger.next().await;
            if self.cluster.is_leader() && !std::mem::replace(&mut has_warned, true) {
                self.warn_of_unsafe_versions().await;
            }
            let stranded = self.cluster.known().look(|state| {
                let all = state.to_rebuild(self.cluster.me).into_iter();
                Vec::from_iter(
                    all.map(|(function, version)| (function.spec.name.clone(), version.clone())),
                )
            });
            trigger.idle_if(stranded.is_empty());
            let now = Instant::now();
            let keep = |it: &(Name, Version)| {
                (
                    it.1.id.clone(),
                    due.get(&it.1.id).copied().unwrap_or(now + STRANDED_MIN),
                )
            };
            due = stranded.iter().map(keep).collect();
            let Some((name, version)) = stranded.iter().find(|it| due[&it.1.id] <= now) else {
                continue;
            };
            if let Err(error) = self.rebuild(name, version).await {
                let what = format!(
                    "no node can restore function version {}, and its rebuild failed: {}",
                    version.number, error.message
                );
                self.cluster.warn(name, what).await;
            }
            due.insert(version.id.clone(), Instant::now() + RETRY_INTERVAL);
        }
    }

    async fn warn_of_unsafe_versions(&self) {
        let warnings = self.cluster.known().look(|state| {
            let live = state.functions.all.iter().filter_map(|(name, function)| {
                let version = function.main_version()?;
                let info =
                    Some(state.functions.snapshot(function, version)).filter(|it| it.is_unsafe)?;
                Some((
                    name.clone(),
                    format!("function version {}: {}", version.number, info.reason),
                ))
            });
            Vec::from_iter(live.take(WARNINGS_MAX))
        });
        for (name, text) in warnings {
            self.cluster.warn(&name, text).await;
        }
    }

    async fn rebuild(&self, name: &Name, old: &Version) -> Result<()> {
        let id: Name = random_token()?[..16].parse().map_err(ApiError::internal)?;
        let outcome = async {
            let begin = FunctionChange::Begin {
                name: name.clone(),
                id: id.clone(),
                node: self.cluster.me,
            };
            self.cluster
                .commit(Some(format!("{id}-begin")), Change::Function(begin))
                .await?;
            let recipe = self.read(|state| {
                let spec = state.function(name)?.spec_of(old.number);
                let spec = spec.ok_or_else(|| ApiError::conflict("the version was deleted"))?;
                self.recipe(
                    state,
                    Box::new(spec.clone()),
                    id.clone(),
                    old.digest.clone(),
                )
            });
            let mut recipe = recipe.await??;
            (recipe.version.number, recipe.source) = (old.number, Some(old.id.clone()));
            self.build(&recipe, |_| {}).await?;
            let rebuilt = Rebuilt {
                old: old.id.clone(),
                id: id.clone(),
                platform: recipe.version.platform,
            };
            Ok(self
                .cluster
                .submit(Some(format!("{id}-rebuilt")), rebuilt)
                .await
                .map(drop)?)
        }
        .await;
        if outcome.is_err() {
            let abort = Change::Function(FunctionChange::Abort { id: id.clone() });
            self.cluster
                .commit_eventually(format!("{id}-abort"), abort)
                .await
                .ok();
        }
        outcome
    }
}
