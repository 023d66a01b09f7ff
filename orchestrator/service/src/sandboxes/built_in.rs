//! Builds the templates that every namespace can use.
//!
//! The defaults are Debian, which needs a registry and a mirror. On a cluster that reaches neither, the templates of the small
//! image stand in for them. They keep their own names, so that the default can still be built later.

use blixard_api::model::Name;
use blixard_api::sandbox::{IMAGE, PrepareTemplate, PreparedTemplate, Recipe, Step};
use orchestrator_state::{SandboxChange, State, Vm};
use tokio::sync::watch;

use super::Build;
use super::build::Log;
use super::recipe::{INTERPRETER, install, wait_for_port};
use super::templates::{self, DEFAULT, DEFAULT_TAG, INTERPRETER_PORT};
use crate::{ApiError, Caller, Node, Result};

const BASE_IMAGE: &str = "docker.io/library/debian:trixie-slim";
/// A small template gets this tag when Debian could not be built.
const STAND_IN_TAG: &str = "stand-in";
/// Compilers, npm and pandas need more than the default.
const DEBIAN_MEMORY_MB: u64 = 1024;

#[derive(Clone, Copy)]
struct BuiltIn {
    name: &'static str,
    /// Set for a Debian template.
    stand_in: Option<&'static str>,
    has_interpreter: bool,
}

/// The first two are the defaults of the packages `e2b` and `e2b-code-interpreter`.
const BUILT_IN: [BuiltIn; 4] = [
    BuiltIn {
        name: DEFAULT,
        stand_in: Some("minimal"),
        has_interpreter: false,
    },
    BuiltIn {
        name: "code-interpreter-v1",
        stand_in: Some("minimal-interpreter"),
        has_interpreter: true,
    },
    BuiltIn {
        name: "minimal",
        stand_in: None,
        has_interpreter: false,
    },
    BuiltIn {
        name: "minimal-interpreter",
        stand_in: None,
        has_interpreter: true,
    },
];

impl Node {
    /// Builds a template that is missing, even if its stand-in exists.
    pub async fn prepare_template(
        &self,
        caller: &Caller,
        request: PrepareTemplate,
        progress: watch::Sender<String>,
    ) -> Result<PreparedTemplate> {
        self.sandbox_config()?;
        let (name, mut prepared) = (request.name.as_str(), PreparedTemplate::default());
        prepared.name = name.to_owned();
        if request.rebuild {
            caller.require_role(blixard_api::access::AccessRole::Admin)?;
        } else if self
            .read(|state| templates::find(state, Some(&caller.home()), name, DEFAULT_TAG).is_some())
            .await?
        {
            return Ok(prepared);
        }
        let log = |line: &str| drop(progress.send_replace(line.to_owned()));
        let (vm, warning) = Box::pin(self.ensure_built_in(name, request.rebuild, &log)).await?;
        let is_outdated = built_in(name)?.stand_in.is_some()
            && self
                .cluster
                .known()
                .look(|state| is_from_small_image(state, &vm));
        prepared.name = vm.template().map_or(prepared.name, |it| it.name.clone());
        prepared.warning = warning.or(is_outdated.then(|| {
            format!("template `{name}` is the small BusyBox one of an earlier release; to replace it with Debian, run `blixard sandbox env --template {name} --rebuild`")
        }));
        Ok(prepared)
    }

    /// For a create, which must not wait for another attempt that is likely to fail.
    pub(super) async fn built_in_or_stand_in(&self, name: &str) -> Result<Box<Vm>> {
        match built_in(name)?
            .stand_in
            .filter(|_| !self.has_own_sources())
            .and_then(|it| {
                self.cluster
                    .known()
                    .look(|state| templates::find(state, None, it, STAND_IN_TAG))
            }) {
            Some(stand_in) => Ok(stand_in),
            None => {
                let log = |line: &str| tracing::info!(template = name, "{line}");
                Ok(self.ensure_built_in(name, false, &log).await?.0)
            }
        }
    }

    /// With a stand-in, also returns why it is one.
    async fn ensure_built_in(
        &self,
        name: &str,
        rebuild: bool,
        log: Log<'_>,
    ) -> Result<(Box<Vm>, Option<String>)> {
        let wanted = built_in(name)?;
        // Two nodes may build it at once. The later one then takes the tag.
        let _lock = self
            .name_locks
            .acquire(
                &IMAGE
                    .parse::<Name>()
                    .map_err(ApiError::internal)?
                    .numbered(0),
            )
            .await;
        let built = self.build_unless_found(wanted, rebuild, log).await;
        let (Err(error), Some(stand_in)) = (
            &built,
            wanted
                .stand_in
                .filter(|_| !rebuild && !self.has_own_sources()),
        ) else {
            return built.map(|vm| (vm, None));
        };
        let vm = self
            .build_unless_found(built_in(stand_in)?, false, log)
            .await?;
        let add = [STAND_IN_TAG.to_owned()].into();
        self.commit(SandboxChange::Tag {
            vm: vm.spec.name.clone(),
            add,
            remove: [].into(),
        })
        .await?;
        let warning = format!(
            "sandboxes of template `{name}` get `{stand_in}` instead, which has BusyBox and Python but no apt, Node.js or compiler, because Debian could not be built: {}. To fix that, set `api.sandboxes.base_image` and `apt_mirror`, or give the nodes internet access. Then run `blixard sandbox env --template {name}`",
            error.message.trim_end_matches('.')
        );
        tracing::warn!("{warning}");
        self.cluster.warn(&vm.spec.name, warning.clone()).await;
        Ok((vm, Some(warning)))
    }

    async fn build_unless_found(
        &self,
        wanted: BuiltIn,
        rebuild: bool,
        log: Log<'_>,
    ) -> Result<Box<Vm>> {
        if let Some(found) = self.shared_template(wanted.name).filter(|_| !rebuild) {
            return Ok(found);
        }
        let (caller, config) = (Caller::local(), self.config.api.sandboxes.as_ref());
        let mirrors = Vec::from_iter(config.into_iter().flat_map(|it| it.mirrors()));
        let from = match wanted.stand_in {
            Some(_) => config
                .and_then(|it| it.base_image.as_deref())
                .unwrap_or(BASE_IMAGE),
            None => IMAGE,
        };
        log(&format!("importing {from}"));
        let mut recipe = wanted.recipe(&mirrors);
        recipe.from = self
            .import_base_image(&caller, from.to_owned(), rebuild, None)
            .await?;
        recipe.uncached_from = rebuild.then_some(0);
        let build = Build {
            is_shared: true,
            ..Build::new(recipe)
        };
        self.build_template(&caller, &build, log).await?;
        self.shared_template(wanted.name).ok_or_else(|| {
            ApiError::conflict(format!(
                "template `{}` was deleted meanwhile; try again",
                wanted.name
            ))
        })
    }

    pub(super) fn has_built_in_template(&self) -> bool {
        BUILT_IN
            .iter()
            .any(|it| self.shared_template(it.name).is_some())
    }

    fn shared_template(&self, name: &str) -> Option<Box<Vm>> {
        self.cluster
            .known()
            .look(|state| templates::find(state, None, name, DEFAULT_TAG))
    }

    /// An admin who has said where Debian comes from gets the error instead of a stand-in.
    fn has_own_sources(&self) -> bool {
        self.config
            .api
            .sandboxes
            .as_ref()
            .is_some_and(|it| it.base_image.is_some() || it.apt_mirror.is_some())
    }
}

impl BuiltIn {
    fn recipe(self, mirrors: &[(&str, &str)]) -> Recipe {
        let (mut recipe, is_debian) = (Recipe::default(), self.stand_in.is_some());
        self.name.clone_into(&mut recipe.name);
        recipe.memory_mb = is_debian.then_some(DEBIAN_MEMORY_MB);
        recipe
            .steps
            .extend(is_debian.then(|| install("tools", mirrors)));
        recipe
            .steps
            .extend([Step::User("user".to_owned()), Step::Entrypoint(Vec::new())]);
        if self.has_interpreter {
            recipe
                .steps
                .extend(is_debian.then(|| install("notebook", &[])));
            recipe.steps.push(Step::Cmd(vec![
                "python3".to_owned(),
                INTERPRETER[0].0.to_owned(),
            ]));
            recipe.ready = Some(wait_for_port(INTERPRETER_PORT));
        }
        recipe
    }
}

pub fn is_built_in(name: &str) -> bool {
    built_in(name).is_ok()
}

fn built_in(name: &str) -> Result<BuiltIn> {
    BUILT_IN
        .into_iter()
        .find(|it| it.name == name)
        .ok_or_else(|| {
            ApiError::not_found(format!(
                "`{name}` is not a built-in template; choose one of {}",
                BUILT_IN.map(|it| it.name).join(", ")
            ))
        })
}

fn is_from_small_image(state: &State, vm: &Vm) -> bool {
    vm.images
        .values()
        .any(|id| state.image(id).is_some_and(|it| it.name.local() == IMAGE))
}
