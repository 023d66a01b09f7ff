//! Builds an uploaded recipe stage by stage. A copy from an earlier stage becomes a copy from an archive that the stage has packed.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::image::Part;
use blixard_api::model::Name;
use blixard_api::requests::Options;
use blixard_api::sandbox::{Recipe, Step};
use orchestrator_node::storage::images::Upload;
use tokio::sync::watch;

use super::Build;
use super::build::{Packed, STEPS_MAX};
use super::recipe::SAME_OWNER;
use crate::{ApiError, Caller, Node, Result};

const STAGES_MAX: usize = 16;

impl Node {
    /// Builds a recipe whose archives follow in `body`, and returns the template's VM.
    pub async fn build_upload(
        &self,
        caller: &Caller,
        mut recipe: Recipe,
        body: &mut (impl tokio::io::AsyncRead + Unpin),
        progress: watch::Sender<String>,
    ) -> Result<Name> {
        let stages = std::mem::take(&mut recipe.stages);
        let all_steps = Vec::from_iter(
            stages
                .iter()
                .map(|it| it.steps.clone())
                .chain([recipe.steps.clone()]),
        );
        if stages.len() > STAGES_MAX || all_steps.iter().any(|it| it.len() > STEPS_MAX) {
            return Err(ApiError::invalid(
                "a build has at most 16 earlier stages, and at most 100 steps in each; join some commands with &&",
            ));
        }
        let (mut archives, mut digests) = (BTreeMap::new(), BTreeMap::new());
        for step in all_steps.iter().flatten() {
            if let Step::Copy { digest, .. } = step {
                let upload = Upload::receive(body, Part::Disk, &self.images_dir).await;
                archives.insert(digest.clone(), upload.map_err(ApiError::invalid)?.file);
            }
        }
        let mut built = Vec::new();
        for (index, stage) in stages.into_iter().enumerate() {
            let (mut earlier, exports) = (recipe.clone(), exports_of(index, &all_steps));
            (earlier.from, earlier.steps) = (stage.from, resolve(stage.steps, &digests)?);
            reuse_fresh_steps(&mut earlier, &built);
            built.push(earlier.clone());
            let build = Build {
                archives: archives.clone(),
                exports: Some(exports.clone()),
                ..Build::new(earlier)
            };
            let packed = self
                .build_while_watched(caller, &build, &progress, &format!("stage {}: ", index + 1))
                .await?;
            for (source, (digest, file)) in exports.into_iter().zip(packed) {
                digests.insert((index, source), digest.clone());
                archives.insert(digest, file);
            }
        }
        recipe.steps = resolve(recipe.steps, &digests)?;
        reuse_fresh_steps(&mut recipe, &built);
        let build = Build {
            archives,
            ..Build::new(recipe)
        };
        self.build_while_watched(caller, &build, &progress, "")
            .await
            .map(|_| build.id.clone())
    }

    async fn build_while_watched(
        &self,
        caller: &Caller,
        build: &Build,
        progress: &watch::Sender<String>,
        prefix: &str,
    ) -> Result<Vec<Packed>> {
        let log = |line: &str| append_line(progress, &format!("{prefix}{line}"));
        let cancel = async {
            progress.closed().await;
            // The build then fails at its next call.
            for id in [&build.id, &build.cache_id] {
                self.purge_vm(self.key_in(caller, id), &Options::default())
                    .await
                    .ok();
            }
            std::future::pending().await
        };
        if progress.is_closed() {
            return Err(ApiError::conflict("the client has cancelled the build"));
        }
        tokio::select! {
            built = Box::pin(self.run_build(caller, build, &log)) => built,
            never = Box::pin(cancel) => never,
        }
    }
}

/// The reader sees only the latest value, so that has the earlier lines too.
fn append_line(progress: &watch::Sender<String>, line: &str) {
    const LOG_BYTES_MAX: usize = 1 << 20;
    progress.send_modify(|log| {
        if log.len() > LOG_BYTES_MAX {
            log.clear();
        }
        log.extend([line, "\n"]);
    });
}

/// Without the cache too, the steps that stages have in common run only once.
fn reuse_fresh_steps(recipe: &mut Recipe, built: &[Recipe]) {
    let related = built.iter().filter(|it| it.from == recipe.from);
    let shared = related
        .map(|it| {
            it.steps
                .iter()
                .zip(&recipe.steps)
                .take_while(|(a, b)| a == b)
                .count()
        })
        .max();
    recipe.uncached_from = recipe.uncached_from.map(|it| it.max(shared.unwrap_or(0)));
}

/// The paths that any stage copies from this one.
fn exports_of(index: usize, stages: &[Vec<Step>]) -> Vec<String> {
    let sources = stages.iter().flatten().filter_map(|step| match step {
        Step::CopyFrom { stage, source, .. } if *stage == index => Some(relative(source)),
        _ => None,
    });
    BTreeSet::from_iter(sources).into_iter().collect()
}

/// `digests` has the archive of each path of the stages so far.
fn resolve(steps: Vec<Step>, digests: &BTreeMap<(usize, String), String>) -> Result<Vec<Step>> {
    let resolve = |step| match step {
        Step::CopyFrom {
            stage,
            source,
            target,
            owner,
            mode,
        } => {
            let source = relative(&source);
            let digest = digests.get(&(stage, source.clone())).cloned();
            let digest = digest
                .ok_or_else(|| ApiError::invalid("a step can copy only from an earlier stage"))?;
            Ok(Step::Copy {
                digest,
                source,
                target,
                owner: owner.unwrap_or_else(|| SAME_OWNER.to_owned()),
                mode,
            })
        }
        other => Ok(other),
    };
    steps.into_iter().map(resolve).collect()
}

/// The path from the stage's root, which is `.` itself.
fn relative(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/').filter(|it| !["", "."].contains(it)) {
        match part {
            ".." => drop(parts.pop()),
            name => parts.push(name),
        }
    }
    Some(parts.join("/"))
        .filter(|it| !it.is_empty())
        .unwrap_or_else(|| ".".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_names_the_archive_of_its_own_stage_and_path() {
        let copy = |stage, source: &str| Step::CopyFrom {
            stage,
            source: source.to_owned(),
            target: "/".to_owned(),
            owner: None,
            mode: String::new(),
        };
        let steps = vec![copy(0, "/a/./b/"), copy(1, "/"), copy(0, "../x/../a/b")];
        assert_eq!(
            [0, 1].map(|it| exports_of(it, std::slice::from_ref(&steps))),
            [["a/b"], ["."]]
        );
        let digests = [((0, "a/b".to_owned()), "first".to_owned())].into();
        let resolved = serde_json::json!(resolve(steps[..1].to_vec(), &digests).unwrap());
        assert_eq!(
            (
                &resolved[0]["copy"]["digest"],
                &resolved[0]["copy"]["owner"]
            ),
            (&"first".into(), &"-".into())
        );
        resolve(steps, &digests).unwrap_err();
    }
}
