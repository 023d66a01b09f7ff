//! The runtime's command, with the environment that AWS documents for Lambda. Pure.

use blixard_api::function::Runtime;
use blixard_api::lambda::{self, NODEJS};
use blixard_guest::protocol::Process;

use super::Recipe;

/// Default search paths. OCI images and Nix functions keep their own.
const PATHS: [(&str, &str); 3] = [
    (
        "PATH",
        "/var/lang/bin:/usr/local/bin:/usr/bin/:/bin:/opt/bin",
    ),
    (
        "LD_LIBRARY_PATH",
        "/var/lang/lib:/lib64:/usr/lib64:/var/runtime:/var/runtime/lib:/var/task:/var/task/lib:/opt/lib",
    ),
    ("TZ", ":UTC"),
];
const NODE_PATH: &str = "/opt/nodejs/node_modules:/var/runtime/node_modules:/var/runtime:/var/task";

/// A runtime that `will_be_cloned` runs its snapshot hooks.
pub(super) fn process(recipe: &Recipe, will_be_cloned: bool) -> Process {
    let (spec, version) = (&recipe.spec, &recipe.version);
    let runtime = spec.runtime_name.as_deref();
    let program = match spec.runtime {
        Some(Runtime::Nix | Runtime::Image) | None => None,
        _ if spec.has_own_bootstrap() => Some("/var/task/bootstrap"),
        _ => Some("/var/runtime/bootstrap"),
    };
    let standard = [
        ("_HANDLER", spec.handler.as_deref().unwrap_or_default()),
        ("AWS_LAMBDA_FUNCTION_NAME", spec.display_name()),
        ("AWS_LAMBDA_FUNCTION_VERSION", &version.number.to_string()),
        (
            "AWS_LAMBDA_FUNCTION_MEMORY_SIZE",
            &spec.memory_mb.to_string(),
        ),
        (
            "AWS_LAMBDA_INITIALIZATION_TYPE",
            if will_be_cloned {
                "snap-start"
            } else {
                "on-demand"
            },
        ),
        ("AWS_LAMBDA_LOG_GROUP_NAME", spec.name.local()),
        ("AWS_LAMBDA_LOG_STREAM_NAME", version.id.as_str()),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AWS_REGION", "us-east-1"),
        (
            "AWS_DEFAULT_REGION",
            spec.env
                .get("AWS_REGION")
                .map_or("us-east-1", String::as_str),
        ),
        ("LAMBDA_RUNTIME_DIR", "/var/runtime"),
        ("LAMBDA_TASK_ROOT", "/var/task"),
        ("LANG", "C.UTF-8"),
    ];
    // The `bootstrap` of AWS's images sets the module path, and runs the wrapper.
    let is_ours = program == Some("/var/runtime/bootstrap")
        && runtime.is_none_or(|it| lambda::base_image(it).is_none());
    let execution = format!("AWS_Lambda_{}", runtime.unwrap_or("python"));
    let optional = PATHS
        .into_iter()
        .filter(|_| program.is_some())
        .chain(
            (program == Some("/var/runtime/bootstrap"))
                .then_some(("AWS_EXECUTION_ENV", &*execution)),
        )
        .chain((runtime == Some(NODEJS)).then_some(("NODE_PATH", NODE_PATH)))
        .chain((is_ours && runtime.is_none()).then_some(("PYTHONPATH", "/var/runtime")));
    let wrapper = spec.env.get("AWS_LAMBDA_EXEC_WRAPPER").filter(|_| is_ours);
    Process {
        command: wrapper
            .cloned()
            .into_iter()
            .chain(program.map(str::to_owned))
            .collect(),
        env: standard
            .into_iter()
            .chain(optional)
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .chain(spec.env.clone())
            .chain(recipe.secrets.clone())
            .collect(),
        directory: program.map(|_| "/var/task".to_owned()),
        user: None,
    }
}
