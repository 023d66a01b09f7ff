//! Names and finds templates, and builds the built-in ones at their first use.

use std::collections::BTreeMap;

use blixard_api::client::{Address, Client};
use blixard_api::model::Name;
use blixard_api::sandbox::{IMAGE, Recipe, Step};

use super::Build;
use super::recipe::{INTERPRETER, wait_for_port};
use crate::{ApiError, Caller, Node, Result};
use orchestrator_state::{State, Vm};

pub const DEFAULT_TAG: &str = "default";
pub const INTERPRETER_PORT: u16 = 49_999;
/// The defaults of the `e2b` and `e2b-code-interpreter` packages.
pub const BUILT_IN: [&str; 2] = ["base", "code-interpreter-v1"];

impl Node {
    /// The namespace's own template hides a built-in one. The caller must not cancel this.
    pub async fn find_template(&self, caller: &Caller, reference: &str) -> Result<Box<Vm>> {
        let (name, tag) = split(caller, reference)?;
        let tag = tag.as_deref().unwrap_or(DEFAULT_TAG);
        let find = || {
            self.cluster.known().look(|state| {
                [Some(&caller.home()), None]
                    .into_iter()
                    .find_map(|it| find(state, it, &name, tag))
            })
        };
        if find().is_none() && BUILT_IN.contains(&name.as_str()) {
            let _lock = self
                .name_locks
                .acquire(
                    &IMAGE
                        .parse::<Name>()
                        .map_err(ApiError::internal)?
                        .numbered(0),
                )
                .await;
            if find().is_none() && tag == DEFAULT_TAG {
                self.build_built_in(&name).await?;
            }
        }
        find().ok_or_else(|| {
            ApiError::not_found(format!(
                "template `{reference}` was not found in namespace `{}`; build it first",
                caller.home()
            ))
        })
    }

    /// The variables that point the SDKs at this node. Builds the default template, which takes longer than they wait.
    pub async fn sandbox_environment(
        &self,
        caller: &Caller,
    ) -> Result<BTreeMap<&'static str, String>> {
        let config = self.config.api.sandboxes.as_ref().ok_or_else(|| {
            ApiError::conflict("this node serves no sandboxes; add `api.sandboxes.listen = \"127.0.0.1:3000\"` to its configuration, and restart it")
        })?;
        self.find_template(caller, BUILT_IN[0]).await?;
        let scheme = if config.key_file.is_some() {
            "https"
        } else {
            "http"
        };
        let own = [config.listen.ip(), self.ports_on]
            .into_iter()
            .find(|it| !it.is_unspecified());
        let url = match &config.domain {
            Some(_) if config.key_file.is_some() => {
                return Ok([("E2B_DOMAIN", config.domain())].into());
            }
            Some(domain) => format!("{scheme}://api.{domain}"),
            None => format!(
                "{scheme}://{}",
                std::net::SocketAddr::new(
                    own.unwrap_or([127, 0, 0, 1].into()),
                    config.listen.port()
                )
            ),
        };
        Ok([("E2B_API_URL", url.clone()), ("E2B_SANDBOX_URL", url)].into())
    }

    /// Returns the cluster's image for the `FROM` of a build, and imports it if it is missing.
    pub async fn import_base_image(
        &self,
        caller: &Caller,
        from: String,
        refresh: bool,
    ) -> Result<String> {
        let namespace = if from == IMAGE {
            Caller::local().home()
        } else {
            caller.home()
        };
        let client = Client {
            address: Address::Unix(self.config.data_dir.join(blixard_api::paths::SOCKET)),
            token: Some(format!("{}{namespace}", blixard_api::access::OPERATOR_OF)),
        };
        let import = move || async move {
            blixard_manifest::image::build::import_base(&client, &from, refresh).await
        };
        orchestrator_runtime::tasks::on_thread("import", import)
            .await
            .map_err(ApiError::internal)?
            .map_err(ApiError::invalid)
    }

    async fn build_built_in(&self, name: &str) -> Result<()> {
        let (caller, mut recipe) = (Caller::local(), Recipe::default());
        (recipe.name, recipe.steps) = (name.to_owned(), vec![Step::User("user".to_owned())]);
        recipe.from = self
            .import_base_image(&caller, IMAGE.to_owned(), false)
            .await?;
        if name != BUILT_IN[0] {
            recipe.steps.push(Step::Cmd(vec![
                "python3".to_owned(),
                INTERPRETER.to_owned(),
            ]));
            recipe.ready = Some(wait_for_port(INTERPRETER_PORT));
        }
        let build = Build {
            id: new_id(),
            recipe,
            archives: BTreeMap::new(),
            parent: None,
            is_shared: true,
        };
        self.build_template(&caller, &build, &|line| {
            tracing::info!(template = name, "{line}");
        })
        .await
    }
}

/// A build's ID also serves as a tag.
pub fn find(state: &State, namespace: Option<&Name>, name: &str, tag: &str) -> Option<Box<Vm>> {
    let mut builds = state
        .templates(namespace, Some(name))
        .filter(|it| !it.1.has_failed);
    builds
        .find(|it| it.1.tags.contains(tag) || build_id(&it.0.spec.name) == tag)
        .map(|it| Box::new(it.0.clone()))
}

/// Parses `[NAMESPACE/]NAME[:TAG]`.
pub fn split(caller: &Caller, reference: &str) -> Result<(String, Option<String>)> {
    let local = reference
        .strip_prefix(&format!("{}/", caller.home()))
        .unwrap_or(reference);
    match local.split_once(':') {
        Some((name, tag)) => Ok((word(name)?, Some(word(tag)?))),
        None => Ok((word(local)?, None)),
    }
}

/// Checks a name or tag.
pub fn word(text: &str) -> Result<String> {
    let is_valid = text.len() <= 128
        && text.starts_with(char::is_alphanumeric)
        && text
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || "._-".contains(it));
    is_valid.then(|| text.to_ascii_lowercase()).ok_or_else(|| {
        ApiError::invalid(format!(
            "invalid template name or tag `{text}`: use up to 128 letters, digits, `.`, `_` and `-`"
        ))
    })
}

/// The name of a template's VM: `t-` and its build ID, which has the form of a UUID.
pub fn new_id() -> Name {
    let hex = format!(
        "{:032x}",
        u128::from_le_bytes(orchestrator_node::guest::random())
    );
    [
        "t",
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..],
    ]
    .join("-")
    .parse()
    .expect("a valid name")
}

pub fn build_id(vm: &Name) -> &str {
    vm.local().trim_start_matches("t-")
}
