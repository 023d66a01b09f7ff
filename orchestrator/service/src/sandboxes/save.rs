//! Turns the result of a build's steps into a template, and perhaps an image.

use std::time::Duration;

use blixard_api::image::SNAPSHOT;
use blixard_api::requests::{Options, TakeSnapshot};
use blixard_api::sandbox::Step;
use blixard_api::storage::Backing;
use blixard_guest::calls::Call;
use blixard_guest::protocol::Process;
use hyper::StatusCode;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::build::{BUILD_S_MAX, Build, Builder, START, cache_for, log_until_exit, role};
use super::recipe::{CONFIG, Config, INTERPRETER, script};
use crate::{ApiError, Caller, Result};
use orchestrator_node::storage::Storage as _;
use orchestrator_node::storage::versions::{Delta, NewVersion};
use orchestrator_state::{
    ForkedVolume, OperationKind, SandboxChange, State, TEMPLATE_SNAPSHOT, Template, Vm, Wanted,
};

/// The snapshot of the disk after the last step.
const BUILT: &str = "built";
const READY_WAIT_MAX: Duration = Duration::from_secs(600);
const HEALTHCHECK_WAIT_MAX: Duration = Duration::from_secs(60);
const READY_INTERVAL: Duration = Duration::from_millis(500);

/// The disk of the template's previous version, as `EXPORT@SNAPSHOT`. Without steps, a build shares all its data with its base.
pub(super) fn previous(
    state: &State,
    caller: &Caller,
    build: &Build,
    template: &Template,
) -> Option<String> {
    let writes = |step: &Step| matches!(step, Step::Run { .. } | Step::Copy { .. });
    let home = (!build.is_shared).then(|| caller.home());
    let versions = state.templates(home.as_ref(), Some(&template.name));
    let (vm, _) = versions
        .filter(|(_, it)| !it.has_failed)
        .max_by_key(|(_, it)| (!it.tags.is_disjoint(&template.tags), it.created_ms))?;
    // An older node refuses to start a VM whose disk is not a fork of its source.
    (state.schema >= 13 && build.recipe.steps.iter().any(writes))
        .then(|| state.source_export(&format!("{}@{TEMPLATE_SNAPSHOT}", vm.spec.disks[0].name)))
}

impl Builder<'_> {
    /// Stops this VM, and saves a second one with the same files as the template.
    pub(super) async fn hand_over(
        &self,
        config: &Config,
        previous: Option<String>,
        template: &Template,
        started_ms: u64,
    ) -> Result<()> {
        self.snapshot(BUILT).await?;
        let is_last_stage = self.node.read(|state| state.schema >= 13).await?;
        self.seal(Template {
            is_last_stage,
            ..cache_for(template)
        })
        .await?;
        let (source, next) = (
            Box::new(self.node.find_vm(&self.vm).await?),
            self.successor(),
        );
        let saved = async {
            Box::pin(next.boot_copy(&source, previous)).await?;
            Box::pin(next.save(config, template)).await
        };
        if let Err(error) = saved.await {
            next.keep_as_cache(template).await.ok();
            return Err(error);
        }
        self.delete_replaced_caches(template, started_ms).await;
        self.keep_as_cache(template).await
    }

    /// Boots with the files of the source's last step, on a fork of the previous version if they have enough in common.
    async fn boot_copy(&self, source: &Vm, previous: Option<String>) -> Result<()> {
        let mut definition = Box::new(
            source
                .definition()
                .fork(&self.vm, Some(BUILT))
                .map_err(ApiError::invalid)?,
        );
        let disks = &self.node.disks;
        let built = format!("{}@{BUILT}", source.spec.disks[0].name);
        let built =
            NewVersion::Snapshot(self.node.read(|state| state.source_export(&built)).await?);
        let mut delta = None;
        if let Some(previous) = previous {
            (self.log)("comparing with the previous version");
            delta = Delta::between(disks, previous, built).await;
        }
        (self.log)("booting the template");
        if let Some(delta) = delta {
            let disk = &mut definition.spec.disks[0];
            let (fork, mut recorder) = (
                delta.fork(&disk.name),
                self.node.operations.recorder(&self.node.cluster),
            );
            disk.size_gb = disk.size_gb.max(fork.size_gb);
            let created = async {
                let volumes = vec![ForkedVolume::new(&fork, Backing::default())];
                recorder
                    .begin(OperationKind::Fork {
                        name: self.vm.clone(),
                        volumes,
                    })
                    .await?;
                if !Box::pin(delta.write(disks, &fork.name, recorder.id()))
                    .await
                    .map_err(ApiError::internal)?
                {
                    return Ok(false);
                }
                disks
                    .release(&fork.name)
                    .await
                    .map_err(ApiError::internal)?;
                let create = SandboxChange::Create {
                    vm: definition.clone(),
                    memory: None,
                    role: role()?,
                };
                recorder.finish(None, vec![create.into()]).await?;
                Ok(true)
            };
            let outcome: Result<bool> = Box::pin(created).await;
            match outcome {
                Ok(true) => return Ok(()),
                outcome => {
                    recorder.undo().await;
                    outcome?;
                }
            }
        }
        self.boot_fork(definition, source, BUILT).await
    }

    /// Deletes the caches of earlier builds that have no step of this one that its own cache lacks.
    async fn delete_replaced_caches(&self, template: &Template, started_ms: u64) {
        let home = (!template.is_shared).then(|| self.caller.home());
        let replaced = self.node.cluster.known().look(|state| {
            let caches = state.templates(home.as_ref(), Some(&template.name));
            let caches = caches.filter(|(_, it)| {
                let is_useful = |key| it.steps.contains(key) && !self.saved.contains(key);
                // The build of a newer cache may still be reading it.
                it.is_last_stage && it.created_ms < started_ms && !self.keys.iter().any(is_useful)
            });
            Vec::from_iter(caches.map(|(vm, _)| vm.spec.name.clone()))
        });
        for vm in replaced
            .into_iter()
            .filter(|it| self.has_new_steps() && *it != self.vm)
        {
            // It expires anyway.
            self.node.purge_vm(vm, &Options::default()).await.ok();
        }
    }

    /// Starts the template's command, and saves the VM as a template and perhaps as an image.
    pub(super) async fn save(&self, config: &Config, template: &Template) -> Result<()> {
        let recipe = &self.build.recipe;
        for (path, text) in INTERPRETER {
            self.write(path, text.as_bytes()).await?;
        }
        if recipe.image.is_some() {
            self.write(CONFIG, config.for_image().to_string().as_bytes())
                .await?;
            self.snapshot(SNAPSHOT).await?;
        }
        self.write(CONFIG, json!(config).to_string().as_bytes())
            .await?;
        let command = config.process.command.clone();
        if recipe.image.is_none() || recipe.ready.is_some() {
            self.start(command, recipe.ready.as_deref(), READY_WAIT_MAX)
                .await?;
        } else if let Err(error) = self
            .start(command, recipe.healthcheck.as_deref(), HEALTHCHECK_WAIT_MAX)
            .await
        {
            // The application may get its settings only when a VM runs the image.
            let why = error.message.replace('\n', ": ");
            (self.log)(&format!(
                "warning: sandboxes may start without the application, because {why}"
            ));
        }
        self.rehearse().await?;
        (self.log)("saving the template");
        self.checkpoint().await?;
        if let Some(name) = &recipe.image {
            Box::pin(
                self.node
                    .store_as_image(self.caller, &self.vm, name, &config.volumes),
            )
            .await?;
        }
        self.seal(template.clone()).await
    }

    /// Returns once the ready command succeeds. The template's command may exit before that, but must not fail.
    async fn start(
        &self,
        command: Vec<String>,
        ready: Option<&str>,
        wait_max: Duration,
    ) -> Result<()> {
        let mut job = None;
        if !command.is_empty() {
            (self.log)("running the start command");
            job = Some(
                self.node
                    .follow_job(&self.vm, &START, as_user(command))
                    .await?,
            );
        }
        let run =
            futures_util::future::OptionFuture::from(job.map(|it| log_until_exit(it, self.log)));
        let check = async {
            while let Some(ready) = ready {
                let shell = "exec \"$(command -v bash || command -v sh)\" -lc \"$0\"";
                match self
                    .node
                    .run_in(&self.vm, as_user(["sh", "-c", shell, ready]), self.log)
                    .await
                {
                    Err(error) if error.status == StatusCode::UNPROCESSABLE_ENTITY => {
                        sleep(READY_INTERVAL).await;
                    }
                    outcome => return outcome,
                }
            }
            Ok(())
        };
        tokio::select! {
            Some(Err(error)) = run => Err(ApiError::invalid(format!("the start command failed: {error}"))),
            ready = timeout(wait_max, check) => ready.map_err(|_late| ApiError::invalid(format!("the ready command did not succeed within {} s", wait_max.as_secs())))?,
        }
    }

    /// Resumes the VM as a sandbox would, so that its pager records the working set that the checkpoint then stores.
    async fn rehearse(&self) -> Result<()> {
        self.warm_up().await?;
        self.node
            .pause_sandbox(
                &Box::new(self.node.find_vm(&self.vm).await?),
                Wanted::Suspended,
            )
            .await?;
        self.node
            .resume_sandbox(
                &Box::new(self.node.find_vm(&self.vm).await?),
                BUILD_S_MAX,
                true,
            )
            .await?;
        // An older agent does not know the call.
        let rename = Call::SetIdentity {
            hostname: self.vm.local().to_owned(),
            interface: None,
        };
        self.call(rename).await?.finish().await.ok();
        // It has booted if its memory could not be loaded.
        self.start(
            Vec::new(),
            self.build.recipe.ready.as_deref(),
            READY_WAIT_MAX,
        )
        .await?;
        self.warm_up().await
    }

    /// Every sandbox then has these programs in its page cache, and a history of its usage.
    async fn warm_up(&self) -> Result<()> {
        self.node
            .run_in(
                &self.vm,
                as_user(["/bin/bash", "-lc", "python3 -c ''"]),
                &|_| (),
            )
            .await
            .ok();
        self.node
            .call_guest(&self.vm, &Call::Usage, Process::default())
            .await?
            .finish()
            .await
    }

    async fn checkpoint(&self) -> Result<()> {
        self.exec(script("sync", [])).await?;
        let request = TakeSnapshot {
            name: TEMPLATE_SNAPSHOT.to_owned(),
        };
        self.node
            .checkpoint_vm(self.caller, &self.vm, request, &Options::default())
            .await
            .map(drop)
    }
}

fn as_user(command: impl IntoIterator<Item = impl Into<String>>) -> Process {
    Process {
        command: command.into_iter().map(Into::into).collect(),
        directory: Some(String::new()),
        ..Process::default()
    }
}
