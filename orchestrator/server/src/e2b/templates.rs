//! Builds, tags and deletes templates. A build's uploads and log stay on the node that got its first request.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{delete, get, post};
use axum::{Extension, Json, Router};
use blixard_api::access::{AccessRole, default_namespace};
use blixard_api::function::SecretValue;
use blixard_api::model::Name;
use blixard_api::sandbox::{Recipe, Step};
use futures_util::TryStreamExt as _;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{Options, Result, text, time, unsupported};
use orchestrator_service::sandboxes::templates;
use orchestrator_service::sandboxes::templates::{DEFAULT_TAG, build_id, split, word};
use orchestrator_service::sandboxes::{Build, name_and_tags, wait_for_port};
use orchestrator_service::{ApiError, Caller, Node};
use orchestrator_state::{ArchiveChange, SandboxChange};

const SHARED_IMAGES: &str = "the image would be imported into the namespace `default`, whose images every namespace can use";
const E2B_BASE_IMAGE: &str = "e2bdev/base";
/// Per namespace and node. The oldest one that is not running then makes room.
const BUILDS_MAX: usize = 16;
const UPLOADS_MAX: usize = 100;
/// Of all builds of a namespace on this node.
const UPLOAD_BYTES_MAX: u64 = 8 << 30;
const LOG_LINES_MAX: usize = 20_000;
/// Longer than any build.
const KEEP: Duration = Duration::from_secs(4 * 3600);

/// Oldest first.
pub(super) type Builds = watch::Sender<Vec<Record>>;

pub(super) struct Record {
    id: Name,
    namespace: Name,
    recipe: Recipe,
    /// By the secret in its URL: the digest, and the file once it is complete.
    uploads: BTreeMap<Name, (String, Option<Arc<File>>)>,
    uploaded_bytes: u64,
    log: Vec<(u64, String)>,
    status: Status,
}

#[derive(PartialEq)]
enum Status {
    Waiting,
    Building,
    Ready,
    Failed(String),
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "camelCase")]
struct Announcement {
    #[serde(alias = "alias")]
    name: String,
    tags: Vec<String>,
    cpu_count: Option<u32>,
    #[serde(rename = "memoryMB")]
    memory_mb: Option<u64>,
    min_free_disk_mb: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "camelCase")]
struct Definition {
    from_image: String,
    from_image_registry: Option<Registry>,
    from_template: Option<String>,
    force: bool,
    steps: Vec<Instruction>,
    start_cmd: Option<String>,
    ready_cmd: Option<String>,
}

#[derive(Deserialize)]
#[serde(
    tag = "type",
    rename_all = "lowercase",
    rename_all_fields = "camelCase"
)]
enum Registry {
    #[serde(rename = "registry")]
    Basic {
        username: String,
        password: String,
    },
    Gcp {
        service_account_json: String,
    },
    Aws {},
}

/// Its other fields concern only the SDK's upload.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Instruction {
    r#type: String,
    #[serde(default)]
    args: Vec<String>,
    files_hash: Option<String>,
    force: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Tags {
    #[serde(alias = "target")]
    name: String,
    tags: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "camelCase")]
struct Cursor {
    logs_offset: usize,
    limit: Option<usize>,
}

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route("/v3/templates", post(announce))
        .route("/templates/{name}/files/{digest}", get(upload_url))
        .route("/v2/templates/{name}/builds/{build}", post(start))
        .route("/templates/{name}/builds/{build}/status", get(status))
        .route("/templates/tags", post(tag).delete(untag))
        .route("/templates/{name}", delete(remove))
}

async fn announce(
    Extension(builds): Extension<Builds>,
    caller: Extension<Caller>,
    Options(it): Options<Announcement>,
) -> Result<(StatusCode, Json<Value>)> {
    let (mut recipe, id, namespace) = (Recipe::default(), templates::new_id(), caller.home());
    (recipe.name, recipe.tags, recipe.cpus, recipe.memory_mb) =
        (it.name, it.tags, it.cpu_count, it.memory_mb);
    recipe.free_gb = it.min_free_disk_mb.map(|it| it.div_ceil(1024));
    let (name, tags) = name_and_tags(&caller, &recipe)?;
    let reply = json!({"templateID": name, "buildID": build_id(&id), "public": false, "names": [name], "aliases": [name], "tags": tags});
    (recipe.name, recipe.tags) = (name, tags.into_iter().collect());
    change(&builds, |all| {
        if all.iter().filter(|it| it.namespace == namespace).count() >= BUILDS_MAX {
            all.remove(
                all.iter()
                    .position(|it| it.namespace == namespace && it.status != Status::Building)?,
            );
        }
        all.push(Record {
            id: id.clone(),
            namespace,
            recipe,
            uploads: BTreeMap::new(),
            uploaded_bytes: 0,
            log: Vec::new(),
            status: Status::Waiting,
        });
        Some(())
    })
    .ok_or_else(|| {
        ApiError::new(
            StatusCode::TOO_MANY_REQUESTS,
            "16 builds are running; wait for one to finish",
        )
    })?;
    tokio::spawn(async move {
        tokio::time::sleep(KEEP).await;
        builds.send_modify(|all| all.retain(|it| it.id != id));
    });
    Ok((StatusCode::ACCEPTED, Json(reply)))
}

/// The request names no build, so the upload serves every waiting build of the template.
async fn upload_url(
    builds: Extension<Builds>,
    caller: Extension<Caller>,
    Path((name, digest)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<(StatusCode, Json<Value>)> {
    caller.require_role(AccessRole::Operator)?;
    word(&digest)?;
    let secret = templates::new_id();
    change(&builds, |all| {
        let waiting = all.iter_mut().filter(|it| {
            it.namespace == caller.home()
                && it.recipe.name == name
                && it.status == Status::Waiting
                && it.uploads.len() < UPLOADS_MAX
        });
        waiting
            .map(|it| drop(it.uploads.insert(secret.clone(), (digest.clone(), None))))
            .reduce(|(), ()| ())
    })
    .ok_or_else(unknown_build)?;
    let [scheme, host] =
        ["x-forwarded-proto", "x-forwarded-host"].map(|it| text(&headers, it).unwrap_or_default());
    Ok((
        StatusCode::CREATED,
        Json(json!({"present": false, "url": format!("{scheme}://{host}/uploads/{secret}")})),
    ))
}

/// The SDKs send no API key with it.
pub(super) async fn upload(
    node: State<Node>,
    builds: Extension<Builds>,
    Path(secret): Path<Name>,
    body: Body,
) -> Result<()> {
    let charge = |bytes: usize| {
        let total = change(&builds, |all| {
            let record = all
                .iter_mut()
                .rfind(|it| it.uploads.contains_key(&secret))?;
            record.uploaded_bytes += bytes as u64;
            let namespace = record.namespace.clone();
            Some(
                all.iter()
                    .filter(|it| it.namespace == namespace)
                    .map(|it| it.uploaded_bytes)
                    .sum::<u64>(),
            )
        });
        (total.ok_or_else(unknown_build)? <= UPLOAD_BYTES_MAX)
            .then_some(())
            .ok_or_else(|| {
                ApiError::new(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    "the files of a namespace's unfinished builds exceed 8 GiB",
                )
            })
    };
    charge(0)?;
    let (file, mut chunks) = (
        Arc::new(tempfile::tempfile_in(&node.images_dir).map_err(ApiError::internal)?),
        body.into_data_stream(),
    );
    while let Some(chunk) = chunks.try_next().await.map_err(ApiError::invalid)? {
        charge(chunk.len()).inspect_err(|_| {
            builds.send_modify(|all| all.retain(|it| !it.uploads.contains_key(&secret)));
        })?;
        let mut file = Arc::clone(&file);
        tokio::task::spawn_blocking(move || file.write_all(&chunk))
            .await
            .map_err(ApiError::internal)?
            .map_err(ApiError::internal)?;
    }
    builds.send_modify(|all| {
        all.iter_mut()
            .filter_map(|it| it.uploads.get_mut(&secret))
            .for_each(|it| it.1 = Some(Arc::clone(&file)));
    });
    Ok(())
}

async fn start(
    node: State<Node>,
    builds: Extension<Builds>,
    caller: Extension<Caller>,
    Path((_, id)): Path<(String, String)>,
    Options(definition): Options<Definition>,
) -> Result<StatusCode> {
    let login = definition
        .from_image_registry
        .as_ref()
        .map(Registry::login)
        .transpose()?;
    let is_shared = login.is_some() && caller.home() == default_namespace();
    if is_shared
        && node.cluster.known().look(|state| {
            state
                .tenancy
                .namespaces
                .keys()
                .any(|it| *it != default_namespace())
        })
    {
        return Err(ApiError::invalid(format!(
            "{SHARED_IMAGES}; build from a private image in another namespace"
        )));
    }
    let mut build = with_record(&builds, &caller, &id, |record| {
        if record.status != Status::Waiting {
            return Err(ApiError::conflict("the build has already started"));
        }
        let recipe = definition.complete(record.recipe.clone())?;
        let archives = std::mem::take(&mut record.uploads)
            .into_values()
            .filter_map(|it| Some((it.0, it.1?)))
            .collect();
        record.status = Status::Building;
        let mut build = Build::new(recipe);
        (build.id, build.archives) = (record.id.clone(), archives);
        Ok(build)
    })??;
    tokio::spawn(Box::pin(async move {
        let log = |line: &str| drop(with_record(&builds, &caller, &id, |it| it.add_line(line)));
        let run = async {
            log("preparing the base");
            if is_shared {
                log(&format!(
                    "WARNING: {SHARED_IMAGES}, also namespaces that are created later"
                ));
            }
            definition
                .find_base(&node, &caller, &mut build, login, &log)
                .await?;
            node.build_template(&caller, &build, &log).await
        };
        let status = run
            .await
            .map_or_else(|it| Status::Failed(it.message), |()| Status::Ready);
        with_record(&builds, &caller, &id, |it| {
            (it.status, it.uploaded_bytes) = (status, 0);
        })
    }));
    Ok(StatusCode::ACCEPTED)
}

async fn status(
    builds: Extension<Builds>,
    caller: Extension<Caller>,
    Path((name, id)): Path<(String, String)>,
    cursor: Query<Cursor>,
) -> Result<Json<Value>> {
    with_record(&builds, &caller, &id, |record| {
        let lines = record
            .log
            .iter()
            .skip(cursor.logs_offset)
            .take(cursor.limit.unwrap_or(100));
        let entries = Value::from_iter(
            lines
                .clone()
                .map(|it| json!({"timestamp": time(it.0), "level": "info", "message": it.1})),
        );
        let mut json = json!({"templateID": name, "buildID": id, "logs": Vec::from_iter(lines.map(|it| &it.1)), "logEntries": entries});
        json["status"] = Value::from(match &record.status {
            Status::Waiting => "waiting",
            Status::Building => "building",
            Status::Ready => "ready",
            Status::Failed(why) => {
                json["reason"] = json!({"message": why});
                "error"
            }
        });
        Json(json)
    })
}

async fn tag(
    node: State<Node>,
    caller: Extension<Caller>,
    Options(it): Options<Tags>,
) -> Result<(StatusCode, Json<Value>)> {
    let ((name, tag), add) = (split(&caller, &it.name)?, it.words()?);
    let vm = node.cluster.known().look(|state| {
        templates::find(
            state,
            Some(&caller.home()),
            &name,
            tag.as_deref().unwrap_or(DEFAULT_TAG),
        )
    });
    let vm = vm.ok_or_else(|| missing(&it.name))?.spec.name;
    let reply = json!({"tags": add, "buildID": build_id(&vm)});
    node.commit(SandboxChange::Tag {
        vm,
        add,
        remove: [].into(),
    })
    .await
    .map(|()| (StatusCode::CREATED, Json(reply)))
}

async fn untag(
    node: State<Node>,
    caller: Extension<Caller>,
    Options(it): Options<Tags>,
) -> Result<StatusCode> {
    for (vm, _) in own_builds(&node, &caller, &it.name)? {
        node.commit(SandboxChange::Tag {
            vm,
            add: [].into(),
            remove: it.words()?,
        })
        .await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// With a tag, this keeps the builds that have other tags.
async fn remove(
    node: State<Node>,
    caller: Extension<Caller>,
    reference: Path<String>,
) -> Result<StatusCode> {
    let tag = split(&caller, &reference)?.1;
    for (vm, tags) in own_builds(&node, &caller, &reference)? {
        match tag.clone().filter(|_| tags > 1) {
            Some(tag) => {
                node.commit(SandboxChange::Tag {
                    vm,
                    add: [].into(),
                    remove: [tag].into(),
                })
                .await?;
            }
            None => node.commit(ArchiveChange::PurgeVm(vm)).await?,
        }
    }
    Ok(StatusCode::NO_CONTENT)
}

/// The VMs of a template, each with its number of tags.
fn own_builds(node: &Node, caller: &Caller, reference: &str) -> Result<Vec<(Name, usize)>> {
    let ((name, tag), home) = (split(caller, reference)?, caller.home());
    let all = node.cluster.known().look(|state| {
        let builds = state
            .templates(Some(&home), Some(&name))
            .filter(|it| tag.iter().all(|tag| it.1.tags.contains(tag)));
        Vec::from_iter(builds.map(|it| (it.0.spec.name.clone(), it.1.tags.len())))
    });
    Some(all)
        .filter(|it| !it.is_empty())
        .ok_or_else(|| missing(reference))
}

impl Definition {
    /// Sets the build's parent template, or imports its image.
    async fn find_base(
        &self,
        node: &Node,
        caller: &Caller,
        build: &mut Build,
        login: Option<SecretValue>,
        log: &impl Fn(&str),
    ) -> Result<()> {
        if let Some(name) = &self.from_template {
            build.parent = Some(node.find_template(caller, name).await?);
            return Ok(());
        }
        match node
            .import_base_image(caller, self.from_image.clone(), self.force, login)
            .await
        {
            Ok(image) => build.recipe.from = image,
            // The SDKs name this image unless the user names another, also on a cluster without internet access.
            Err(error) if self.from_image.trim_end_matches(":latest") == E2B_BASE_IMAGE => {
                let parent = build
                    .parent
                    .insert(node.find_template(caller, templates::DEFAULT).await?);
                let name = parent.template().map_or(templates::DEFAULT, |it| &it.name);
                log(&format!(
                    "WARNING: building on the template `{name}` instead of {E2B_BASE_IMAGE}, whose tools differ, because that image could not be pulled: {error}"
                ));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Unlike a Dockerfile, a template runs as `user`, and does not start its image's command.
    fn complete(&self, mut recipe: Recipe) -> Result<Recipe> {
        recipe.steps.extend(
            self.from_template
                .is_none()
                .then(|| Step::User("user".to_owned())),
        );
        let forced = self
            .steps
            .iter()
            .position(|it| self.force || it.force == Some(true));
        recipe.uncached_from = forced.map(|it| it + recipe.steps.len());
        for instruction in &self.steps {
            recipe.steps.push(instruction.step()?);
        }
        if self.from_template.is_none() || self.start_cmd.is_some() {
            recipe.steps.push(Step::Entrypoint(
                self.start_cmd.as_deref().map(bash).unwrap_or_default(),
            ));
        }
        // The SDKs' own check for a port needs `ss`, which most images lack.
        let port = |it: &str| {
            it.strip_prefix("[ -n \"$(ss -Htuln sport = :")?
                .strip_suffix(")\" ]")?
                .parse()
                .ok()
        };
        recipe.ready = self
            .ready_cmd
            .clone()
            .map(|it| port(&it).map_or(it, wait_for_port));
        Ok(recipe)
    }
}

impl Registry {
    /// `USER:PASSWORD`
    fn login(&self) -> Result<SecretValue> {
        match self {
            Self::Basic { username, password } => Ok(SecretValue(format!("{username}:{password}"))),
            Self::Gcp {
                service_account_json,
            } => Ok(SecretValue(format!("_json_key:{service_account_json}"))),
            Self::Aws {} => Err(unsupported(
                "AWS keys for a registry; pass the username `AWS` to `from_image`, with the output of `aws ecr get-login-password` as the password",
            )),
        }
    }
}

impl Instruction {
    fn step(&self) -> Result<Step> {
        let [first, second, owner, mode] =
            [0, 1, 2, 3].map(|it| self.args.get(it).cloned().unwrap_or_default());
        Ok(match self.r#type.as_str() {
            "RUN" => Step::Run {
                command: bash(&first),
                user: Some(second).filter(|it| !it.is_empty()),
            },
            "COPY" => Step::Copy {
                digest: self.files_hash.clone().unwrap_or_default(),
                source: first,
                target: second,
                owner,
                mode,
            },
            "ENV" => Step::Env(
                self.args
                    .as_chunks()
                    .0
                    .iter()
                    .map(|[key, value]| (key.clone(), value.clone()))
                    .collect(),
            ),
            "WORKDIR" => Step::Workdir(first),
            "USER" => Step::User(first),
            other => return Err(unsupported(format_args!("the step {other}"))),
        })
    }
}

impl Tags {
    fn words(&self) -> Result<std::collections::BTreeSet<String>> {
        self.tags.iter().map(|it| word(it)).collect()
    }
}

impl Record {
    fn add_line(&mut self, line: &str) {
        if self.log.len() <= LOG_LINES_MAX {
            let line = if self.log.len() == LOG_LINES_MAX {
                "the log is full; the build continues"
            } else {
                line
            };
            self.log
                .push((orchestrator_runtime::clock::now_ms(), line.to_owned()));
        }
    }
}

fn with_record<T>(
    builds: &Builds,
    caller: &Caller,
    id: &str,
    work: impl FnOnce(&mut Record) -> T,
) -> Result<T> {
    change(builds, |all| {
        all.iter_mut()
            .find(|it| build_id(&it.id) == id && it.namespace == caller.home())
            .map(work)
    })
    .ok_or_else(unknown_build)
}

fn change<T>(builds: &Builds, work: impl FnOnce(&mut Vec<Record>) -> Option<T>) -> Option<T> {
    let mut outcome = None;
    builds.send_modify(|all| outcome = work(all));
    outcome
}

fn bash(command: &str) -> Vec<String> {
    ["/bin/bash", "-l", "-c", command].map(str::to_owned).into()
}

fn missing(reference: &str) -> ApiError {
    ApiError::not_found(format!("the namespace has no template `{reference}`"))
}

fn unknown_build() -> ApiError {
    ApiError::not_found(
        "this node does not know the build; start it again, and send all of its requests to one node",
    )
}
