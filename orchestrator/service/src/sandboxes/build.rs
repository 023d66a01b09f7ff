//! Builds a template in a sandbox of its own, whose expiry cleans up if this node fails.
//!
//! That sandbox becomes the template, unless its memory has build arguments or secrets, or the template has a previous version to
//! share data with. Then it only caches the steps, and a second sandbox boots from a copy of its files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use blixard_api::definition::VmDefinition;
use blixard_api::egress::Egress;
use blixard_api::guest::printable;
use blixard_api::image::{ImageRef, Part};
use blixard_api::model::Name;
use blixard_api::requests::{Options, TakeSnapshot};
use blixard_api::sandbox::{Recipe, Step};
use blixard_guest::calls::Call;
use blixard_guest::protocol::{DATA_BYTES_MAX, Process};
use hyper::StatusCode;
use serde_json::json;

use super::recipe::{self, ARCHIVE, CONFIG, Config, script};
use super::{Offshoot, save, templates};
use crate::{ApiError, Caller, GuestCall, JobOutput, Node, Output, Result, random_token};
use orchestrator_node::storage::images::write_sparse;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{
    Kind, Phase, Role, Sandbox, SandboxChange, State, TEMPLATE_SNAPSHOT, Template, Vm,
};

/// A volume has at most 128 snapshots.
pub(super) const STEPS_MAX: usize = 100;
const TAGS_MAX: usize = 64;
pub(super) const BUILD_S_MAX: u32 = 3 * 3600;
const FREE_GB: u32 = 8;
const EXPORT_BYTES_MAX: u64 = 8 << 30;
const CONFIG_BYTES_MAX: usize = 1 << 20;
/// The end of a failed command's output is in its error.
const TAIL_BYTES_MAX: usize = 1024;
pub(super) const START: Call = Call::Start {
    tag: None,
    has_stdin: false,
    terminal: None,
};

pub(super) type Log<'a> = &'a (dyn Fn(&str) + Sync);

pub struct Build {
    pub id: Name,
    /// The VM that runs the steps, if the template gets another.
    pub(super) cache_id: Name,
    pub recipe: Recipe,
    /// By digest.
    pub archives: BTreeMap<String, Arc<File>>,
    /// A template to start from, instead of the recipe's image.
    pub parent: Option<Box<Vm>>,
    pub is_shared: bool,
    /// Set for an earlier stage: the paths that later ones copy from it. It leaves only cached steps.
    pub(super) exports: Option<Vec<String>>,
}

/// An archive with the digest of its content.
pub(super) type Packed = (String, Arc<File>);

impl Build {
    pub fn new(recipe: Recipe) -> Self {
        Self {
            id: templates::new_id(),
            cache_id: templates::new_id(),
            recipe,
            archives: BTreeMap::new(),
            parent: None,
            is_shared: false,
            exports: None,
        }
    }
}

pub(super) struct Builder<'a> {
    pub(super) node: &'a Node,
    pub(super) caller: &'a Caller,
    pub(super) build: &'a Build,
    pub(super) log: Log<'a>,
    pub(super) vm: Name,
    /// The cache key of each step.
    pub(super) keys: Vec<String>,
    /// How many steps the disk had when the VM booted.
    cached: usize,
    /// The steps that have a snapshot.
    pub(super) saved: BTreeSet<String>,
}

impl Node {
    pub async fn build_template(&self, caller: &Caller, build: &Build, log: Log<'_>) -> Result<()> {
        self.run_build(caller, build, log).await.map(drop)
    }

    /// Returns an archive for each of the build's exports.
    pub(super) async fn run_build(
        &self,
        caller: &Caller,
        build: &Build,
        log: Log<'_>,
    ) -> Result<Vec<Packed>> {
        let (name, tags) = name_and_tags(caller, &build.recipe)?;
        let template = Template {
            name,
            tags,
            is_shared: build.is_shared,
            ..Template::default()
        };
        let previous = self
            .read(|state| save::previous(state, caller, build, &template))
            .await?;
        let is_last = build.exports.is_none();
        let has_second_vm = is_last && (previous.is_some() || has_private_inputs(&build.recipe));
        let mut builder = Builder {
            node: self,
            caller,
            build,
            log,
            vm: self.key_in(
                caller,
                if has_second_vm {
                    &build.cache_id
                } else {
                    &build.id
                },
            ),
            keys: Vec::new(),
            cached: 0,
            saved: BTreeSet::new(),
        };
        let started_ms = now_ms();
        Box::pin(builder.boot()).await?;
        let mut result = Box::pin(builder.run()).await;
        if let (Ok((config, _)), true) = (&result, is_last) {
            let finished = if has_second_vm {
                Box::pin(builder.hand_over(config, previous, &template, started_ms)).await
            } else {
                Box::pin(builder.save(config, &template)).await
            };
            match finished {
                Ok(()) => return Ok(Vec::new()),
                Err(error) => result = Err(error),
            }
        }
        let kept = Box::pin(builder.keep_as_cache(&template)).await;
        let (_, packed) = result?;
        kept.map(|()| packed)
    }

    /// Fails unless the command succeeds.
    pub(super) async fn run_in(&self, vm: &Name, process: Process, log: Log<'_>) -> Result<()> {
        log_until_exit(self.follow_job(vm, &START, process).await?, log).await
    }
}

impl Builder<'_> {
    /// Deletes the VM if it has no new step.
    pub(super) async fn keep_as_cache(&self, template: &Template) -> Result<()> {
        let role = |state: &State| state.vms.get(&self.vm)?.template().map(|it| it.has_failed);
        match self.node.read(role).await? {
            // Only the wait for it to stop has failed, and it already has the tags.
            Some(false) => {}
            _ if !self.has_new_steps() => drop(
                self.node
                    .purge_vm(self.vm.clone(), &Options::default())
                    .await,
            ),
            Some(true) => {}
            None => self.seal(cache_for(template)).await?,
        }
        Ok(())
    }

    pub(super) fn has_new_steps(&self) -> bool {
        self.saved.len() > usize::from(self.cached > 0)
    }

    /// Turns the VM into a template, and waits until it has stopped.
    pub(super) async fn seal(&self, mut template: Template) -> Result<()> {
        template.steps.clone_from(&self.saved);
        let (vm, template) = (self.vm.clone(), Box::new(template));
        self.node
            .commit(SandboxChange::Seal { vm, template })
            .await?;
        self.node
            .wait_for_vm(&self.vm, |it| it.phase == Phase::Asleep)
            .await
    }

    /// The builder of the template's own VM, which does not exist yet.
    pub(super) fn successor(&self) -> Self {
        Self {
            vm: self.node.key_in(self.caller, &self.build.id),
            keys: Vec::new(),
            cached: 0,
            saved: BTreeSet::new(),
            ..*self
        }
    }

    /// Creates the VM from the last cached step.
    async fn boot(&mut self) -> Result<()> {
        let Build { recipe, parent, .. } = self.build;
        let (definition, base) = self.node.read(|state| self.base(state)).await??;
        let keys = recipe::cache_keys(&base, &recipe.steps);
        let (home, usable) = (
            self.caller.home(),
            recipe.uncached_from.unwrap_or(usize::MAX).min(keys.len()),
        );
        let hit = self.node.cluster.known().look(|state| {
            let hits = state
                .templates((!self.build.is_shared).then_some(&home), None)
                .filter_map(|(vm, it)| {
                    Some((
                        keys[..usable]
                            .iter()
                            .rposition(|key| it.steps.contains(key))?,
                        it.created_ms,
                        vm,
                    ))
                });
            hits.max_by_key(|it| (it.0, it.1))
                .map(|(at, _, vm)| (Box::new(vm.clone()), keys[at].as_str(), at + 1))
        });
        (self.log)("booting");
        let mut cached = 0;
        if let Some((source, snapshot, steps)) = hit {
            match self.boot_fork(definition.clone(), &source, snapshot).await {
                Ok(()) => cached = steps,
                // Another build has replaced that cache meanwhile.
                Err(_)
                    if self
                        .node
                        .read(|state| {
                            state
                                .vms
                                .get(&source.spec.name)
                                .and_then(Vm::template)
                                .is_none()
                        })
                        .await? => {}
                Err(error) => return Err(error),
            }
        }
        (self.keys, self.cached) = (keys, cached);
        match parent {
            _ if cached > 0 => Ok(()),
            Some(parent) => self.boot_fork(definition, parent, TEMPLATE_SNAPSHOT).await,
            None => {
                let create = SandboxChange::Create {
                    vm: definition,
                    memory: None,
                    role: role()?,
                };
                self.node.commit(create).await.map(drop)
            }
        }
    }

    pub(super) async fn boot_fork(
        &self,
        mut definition: Box<VmDefinition>,
        source: &Vm,
        snapshot: &str,
    ) -> Result<()> {
        let mut offshoot = Offshoot::new(source, snapshot, &self.vm, role()?)?;
        let (ours, theirs) = (&mut definition.spec.disks[0], &offshoot.vm.spec.disks[0]);
        (ours.from, ours.size_gb) = (theirs.from.clone(), ours.size_gb.max(theirs.size_gb));
        (offshoot.vm, offshoot.boots) = (definition, true);
        self.node.fork_into(offshoot, &Options::default()).await
    }

    /// The VM as it starts without a cache, and the ID of its image or parent.
    fn base(&self, state: &State) -> Result<(Box<VmDefinition>, String)> {
        let Build { recipe, parent, .. } = self.build;
        let (image, id, size_gb) = match parent {
            Some(parent) => (
                None,
                parent.spec.name.to_string(),
                parent.spec.disks[0].size_gb + f64::from(recipe.free_gb.unwrap_or(0)),
            ),
            None => {
                let mut wanted: ImageRef = recipe.from.parse().map_err(ApiError::invalid)?;
                wanted.name = self.caller.locate(state, Kind::Image, &wanted.name)?;
                let image = state.find_image(&wanted)?;
                if !image
                    .command_line
                    .starts_with(blixard_api::image::COMMAND_LINE)
                {
                    return Err(ApiError::invalid(format!(
                        "a build needs a built-in or OCI image, imported by this version; `{image}` is not one"
                    )));
                }
                let used_gb = image
                    .parts
                    .get(&Part::Disk)
                    .map_or(0, |it| it.size_bytes.div_ceil(1 << 30));
                (
                    Some(image.to_string()),
                    image.id.to_string(),
                    used_gb as f64 + f64::from(recipe.free_gb.unwrap_or(FREE_GB)),
                )
            }
        };
        let mut egress = Egress::default();
        egress.allow.clone_from(&recipe.allow);
        let vm = json!({
            "name": self.vm,
            "image": image,
            "cpus": recipe.cpus.unwrap_or(1),
            "memory_mb": recipe.memory_mb.unwrap_or(512),
            "command_line": "console=ttyS0 blixard_sandbox=1",
            "disks": [{"name": self.vm, "size_gb": size_gb}],
            "egress": self.node.isolated(egress)?,
        });
        Ok((serde_json::from_value(vm).map_err(ApiError::invalid)?, id))
    }

    /// The disk keeps the base's configuration until the end, so cached steps apply to it again.
    async fn run(&mut self) -> Result<(Config, Vec<Packed>)> {
        let (keys, cached) = (self.keys.clone(), self.cached);
        let (mut config, recipe) = (self.read_config().await?, &self.build.recipe);
        self.exec(script("prepare", [])).await?;
        for (at, step) in recipe.steps.iter().enumerate() {
            let title = format!("[{}/{}] {}", at + 1, keys.len(), recipe::describe(step));
            (self.log)(&if at < cached {
                format!("CACHED {title}")
            } else {
                title.clone()
            });
            let failed = |why: &dyn std::fmt::Display| {
                ApiError::invalid(format!("step {title} failed: {why}"))
            };
            let process = config.apply(step).map_err(|it| failed(&it))?;
            let mut mounts = Vec::new();
            if matches!(step, Step::Run { .. }) {
                mounts = std::mem::take(&mut config.mounts);
            }
            if let Some(process) = process.filter(|_| at >= cached) {
                if let Step::Copy { digest, .. } = step {
                    self.send_archive(digest).await.map_err(|it| failed(&it))?;
                }
                Box::pin(self.exec_with(process, &mounts))
                    .await
                    .map_err(|it| failed(&it))?;
            }
            if at + 1 >= cached && matches!(step, Step::Run { .. } | Step::Copy { .. }) {
                self.snapshot(&keys[at]).await?;
                self.saved.insert(keys[at].clone());
            }
        }
        let mut packed = Vec::new();
        for source in self.build.exports.iter().flatten() {
            let files = self
                .build
                .archives
                .values()
                .chain(packed.iter().map(|it: &Packed| &it.1));
            let room = EXPORT_BYTES_MAX
                .saturating_sub(files.flat_map(|it| it.metadata()).map(|it| it.len()).sum());
            packed.push(self.pack(source, room).await.map_err(|why| {
                ApiError::invalid(format!("cannot copy {source} from an earlier stage: {why}"))
            })?);
        }
        if self.build.exports.is_none() {
            self.exec(script("finish", [])).await?;
        }
        Ok((config, packed))
    }

    /// Downloads a path of this stage to a temporary file.
    async fn pack(&self, source: &str, bytes_max: u64) -> Result<Packed> {
        self.exec(script("pack", [ARCHIVE, source])).await?;
        let file =
            Arc::new(tempfile::tempfile_in(&self.node.images_dir).map_err(ApiError::internal)?);
        let (mut call, mut hasher) = (
            self.call(Call::Read(ARCHIVE.to_owned())).await?,
            Box::new(blake3::Hasher::new()),
        );
        while let Some(data) = call.data().await? {
            if hasher.count() > bytes_max {
                return Err(ApiError::invalid(
                    "the files that the build copies exceed 8 GiB",
                ));
            }
            write_sparse(&file, &data, hasher.count()).map_err(ApiError::internal)?;
            hasher.update(&data);
        }
        file.set_len(hasher.count()).map_err(ApiError::internal)?;
        self.exec(script("rm", [ARCHIVE])).await?;
        Ok((hasher.finalize().to_string(), file))
    }

    pub(super) async fn snapshot(&self, name: &str) -> Result<()> {
        self.node
            .snapshot_vm(
                self.caller,
                &self.vm,
                TakeSnapshot {
                    name: name.to_owned(),
                },
                &Options::default(),
            )
            .await
            .map(drop)
    }

    pub(super) async fn exec(&self, process: Process) -> Result<()> {
        self.node.run_in(&self.vm, process, self.log).await
    }

    async fn read_config(&self) -> Result<Config> {
        let (mut call, mut json) = (self.call(Call::Read(CONFIG.to_owned())).await?, Vec::new());
        loop {
            match call.data().await {
                Ok(Some(data)) if json.len() < CONFIG_BYTES_MAX => json.extend(data),
                Ok(_) => {
                    return serde_json::from_slice(&json).map_err(|_invalid| {
                        ApiError::invalid(format!("the image's {CONFIG} is damaged"))
                    });
                }
                Err(error) if error.status == StatusCode::NOT_FOUND => return Ok(Config::default()),
                Err(error) => return Err(error),
            }
        }
    }

    async fn send_archive(&self, digest: &str) -> Result<()> {
        let file = self
            .build
            .archives
            .get(digest)
            .ok_or_else(|| ApiError::invalid("its files were not uploaded to this node"))?;
        let (mut call, mut buffer, mut offset) =
            (self.create(ARCHIVE).await?, vec![0; DATA_BYTES_MAX], 0);
        while let len @ 1.. = file
            .read_at(&mut buffer, offset)
            .map_err(ApiError::internal)?
        {
            call.send(&buffer[..len]).await?;
            offset += len as u64;
        }
        call.finish().await
    }

    pub(super) async fn write(&self, path: &str, content: &[u8]) -> Result<()> {
        let mut call = self.create(path).await?;
        for chunk in content.chunks(DATA_BYTES_MAX) {
            call.send(chunk).await?;
        }
        call.finish().await
    }

    async fn create(&self, path: &str) -> Result<GuestCall> {
        self.call(Call::Write {
            path: path.to_owned(),
            attributes: BTreeMap::new(),
        })
        .await
    }

    pub(super) async fn call(&self, call: Call) -> Result<GuestCall> {
        self.node
            .call_guest(
                &self.vm,
                &call,
                Process {
                    user: Some("0".to_owned()),
                    ..Process::default()
                },
            )
            .await
    }
}

/// Also checks the recipe's limits.
pub fn name_and_tags(caller: &Caller, recipe: &Recipe) -> Result<(String, BTreeSet<String>)> {
    let (name, tag) = templates::split(caller, &recipe.name)?;
    let mut tags = recipe
        .tags
        .iter()
        .chain(&tag)
        .map(|it| templates::word(it))
        .collect::<Result<BTreeSet<_>>>()?;
    if recipe.steps.len() > STEPS_MAX || tags.len() > TAGS_MAX {
        return Err(ApiError::invalid(
            "a build has at most 100 steps and 64 tags; join some commands with &&",
        ));
    } else if tags.is_empty() {
        tags.insert(templates::DEFAULT_TAG.to_owned());
    }
    Ok((name, tags))
}

/// Whether the steps leave something in memory that sandboxes must not get.
fn has_private_inputs(recipe: &Recipe) -> bool {
    let has_arguments = |step: &Step| matches!(step, Step::Arg(pairs) if !pairs.is_empty());
    !recipe.secrets.is_empty() || recipe.steps.iter().any(has_arguments)
}

pub(super) fn cache_for(template: &Template) -> Template {
    Template {
        tags: BTreeSet::new(),
        has_failed: true,
        ..template.clone()
    }
}

pub(super) fn role() -> Result<Role> {
    Ok(Role::Sandbox(Box::new(Sandbox {
        timeout_s: BUILD_S_MAX,
        secret: random_token()?,
        is_private: true,
        ..Sandbox::default()
    })))
}

pub(super) async fn log_until_exit(mut job: Box<JobOutput>, log: Log<'_>) -> Result<()> {
    let lines = |data: &[u8]| {
        Vec::from_iter(
            String::from_utf8_lossy(data)
                .lines()
                .map(printable)
                .filter(|it| !it.is_empty()),
        )
    };
    let mut tail = Vec::new();
    loop {
        match job.next().await? {
            Output::Stdout(data) | Output::Stderr(data) => {
                lines(&data).iter().for_each(|it| log(it));
                tail.extend(data);
                tail.drain(..tail.len().saturating_sub(TAIL_BYTES_MAX));
            }
            Output::Exit(0) => return Ok(()),
            Output::Exit(code) => {
                return Err(ApiError::new(
                    StatusCode::UNPROCESSABLE_ENTITY,
                    format!("exit status {code}\n{}", lines(&tail).join("\n")).trim_end(),
                ));
            }
        }
    }
}
