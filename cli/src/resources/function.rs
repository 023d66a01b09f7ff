//! `blixard fn`: deploy, invoke, inspect and delete functions.

mod deploy;
mod invoke;
mod logs;
mod options;

use blixard_api::function::{FunctionDetails, FunctionStatus, Weights};
use blixard_api::lambda::function_name;
use blixard_api::model::Name;
use blixard_api::resources::Done;
use clap::Subcommand;
use hyper::Method;
use serde_json::json;

use crate::kind::FUNCTION;
use crate::output::{self, Table};
use crate::{Context, Ended, Failure, events};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Build a new version and send traffic to it; options that are left out keep their values, except --layer
    #[command(
        after_help = "Example:\n  blixard fn deploy resize ./src --runtime python --handler app.handler --http resize.example.com"
    )]
    Deploy(Box<deploy::Deploy>),
    /// Invoke a function and print its response; exits with 1 if the function fails
    #[command(after_help = "Example:\n  blixard fn invoke hello --data '{\"type\":\"test\"}'")]
    Invoke(Box<invoke::Invoke>),
    /// Change a function's scaling, placement or triggers, without a new version
    #[command(
        visible_alias = "scale",
        after_help = "Example:\n  blixard fn update hello --min-instances 1"
    )]
    Update {
        #[arg(value_parser = function_name)]
        name: Name,
        #[command(flatten)]
        options: Box<options::Policy>,
    },
    /// List functions with their instances, starts, errors and latency
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard fn list")]
    List,
    /// Show a function's settings, versions, aliases and events
    #[command(
        visible_alias = "describe",
        after_help = "Example:\n  blixard fn show hello"
    )]
    Show {
        #[arg(value_parser = function_name)]
        name: Name,
    },
    /// Print recent invocations with their output
    #[command(alias = "log", after_help = "Example:\n  blixard fn logs hello -f")]
    Logs {
        #[arg(value_parser = function_name)]
        name: Name,
        /// Keep printing new invocations, and the output of those that run
        #[arg(short, long)]
        follow: bool,
    },
    /// Point an alias at versions; triggers use the alias `live`
    #[command(after_help = "Example:\n  blixard fn alias hello live 3=90 4=10")]
    Alias {
        #[arg(value_parser = function_name)]
        name: Name,
        alias: Name,
        #[arg(value_name = "VERSION[=PERCENT]", required_unless_present = "delete", value_delimiter = ',', value_parser = weight)]
        weights: Vec<(u32, u32)>,
        /// Delete the alias
        #[arg(long, conflicts_with = "weights")]
        delete: bool,
    },
    /// Send all traffic back to the previous version
    #[command(after_help = "Example:\n  blixard fn rollback hello")]
    Rollback {
        #[arg(value_parser = function_name)]
        name: Name,
    },
    /// Delete a function with its versions and ingress routes
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard fn delete hello"
    )]
    Delete {
        #[arg(value_parser = function_name)]
        name: Name,
    },
}

impl Command {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let (method, path, body, name) = match self {
            Self::Deploy(arguments) => return Box::pin(arguments.run(context)).await,
            Self::Invoke(arguments) => return Box::pin(arguments.run(context)).await,
            Self::List => return FUNCTION.list(context).await,
            Self::Show { name } => return show(context, &name).await,
            Self::Logs { name, follow } => return logs::print(context, &name, follow).await,
            Self::Delete { name } => return FUNCTION.delete(context, &name).await,
            Self::Update { name, options } => return update(context, &name, &options).await,
            Self::Alias {
                name,
                alias,
                weights,
                ..
            } => (
                Method::PUT,
                format!("/{name}/aliases/{alias}"),
                json!(Weights::from_iter(weights)),
                name,
            ),
            Self::Rollback { name } => (Method::POST, format!("/{name}/rollback"), json!({}), name),
        };
        context
            .change::<Done>(method, &format!("{}{path}", FUNCTION.path()), body)
            .await?;
        report(context, &name, "updated").await
    }
}

pub(crate) async fn get(
    context: &Context,
    name: &Name,
) -> Result<FunctionStatus, blixard_api::client::ClientError> {
    context
        .ask(Method::GET, &format!("{}/{name}", FUNCTION.path()), None)
        .await
}

async fn report(context: &Context, name: &Name, outcome: &str) -> Ended {
    match get(context, name).await? {
        function if context.json => output::json(&function),
        function => output::line(&format!("{name}: {outcome} ({})", aliases(&function))),
    }
    Ok(())
}

pub(crate) fn table(all: &[FunctionStatus]) -> Table {
    let mut table = Table::new(&[
        "FUNCTION",
        "VERSIONS",
        "RUNNING",
        "PAUSED",
        "COLD",
        "RESUMED",
        "WARM",
        "ERRORS",
        "THROTTLED",
        "P50 MS",
        "P99 MS",
    ]);
    for function in all {
        let it = &function.usage;
        let counts = [
            it.running,
            it.paused,
            it.cold,
            it.resumed,
            it.warm,
            it.errors,
            it.throttled,
        ]
        .map(|it| it.to_string());
        let latencies =
            [it.p50_ms, it.p99_ms].map(|it| it.map_or("-".to_owned(), |ms| format!("{ms:.1}")));
        table.row(
            [function.name.to_string(), aliases(function)]
                .into_iter()
                .chain(counts)
                .chain(latencies),
        );
    }
    table
}

async fn update(context: &Context, name: &Name, options: &options::Policy) -> Ended {
    let context = &FUNCTION.locate_for_change(context, name).await?;
    let attempt = async |context: &Context, _| {
        let mut spec = get(context, name).await?.spec;
        let before = json!(spec);
        options.clone().apply(&mut spec)?;
        context
            .change::<Done>(Method::PUT, &FUNCTION.path(), json!(spec))
            .await?;
        FUNCTION.print_changes(name, &before, &json!(spec));
        Ok(())
    };
    context.read_modify_write(attempt).await?;
    report(context, name, "updated").await
}

async fn show(context: &Context, name: &Name) -> Ended {
    let function = get(context, name).await?;
    if context.json {
        output::json(&function);
        return Ok(());
    }
    output::line(
        &toml::to_string_pretty(&function.spec)
            .map_err(|error| Failure::refused(format!("{error}; use --json")))?,
    );
    let mut table = Table::new(&["VERSION", "CREATED", "MEMORY MB", "PLATFORM"]);
    for it in &function.versions {
        table.row([
            it.number.to_string(),
            output::time(it.created_ms),
            it.memory_mb.to_string(),
            it.platform.clone(),
        ]);
    }
    table.print();
    let details = details(context, name).await;
    for (number, snapshot) in details.snapshots {
        output::line(&format!("Version {number}: {snapshot}"));
    }
    details
        .url
        .iter()
        .for_each(|it| output::line(&format!("\nURL: {it}")));
    output::line(&format!("\nAliases: {}\n", aliases(&function)));
    events::list(context, Some(name)).await
}

/// Empty from a node of an earlier release.
async fn details(context: &Context, name: &Name) -> FunctionDetails {
    let path = format!("{}/{name}/details", FUNCTION.path());
    context
        .ask(Method::GET, &path, None)
        .await
        .unwrap_or_default()
}

/// Such as `live: 3=90% 4=10%, beta: 4`.
fn aliases(function: &FunctionStatus) -> String {
    let share = |(version, percent): (&u32, &u32)| {
        if *percent == 100 {
            format!(" {version}")
        } else {
            format!(" {version}={percent}%")
        }
    };
    function
        .aliases
        .iter()
        .map(|(alias, weights)| {
            format!("{alias}:{}", weights.iter().map(share).collect::<String>())
        })
        .collect::<Vec<_>>()
        .join(", ")
}

fn weight(text: &str) -> Result<(u32, u32), &'static str> {
    let (version, percent) = text
        .trim_end_matches('%')
        .split_once('=')
        .unwrap_or((text, "100"));
    version
        .parse()
        .ok()
        .zip(percent.parse().ok())
        .ok_or("write it as 3 or 3=90")
}
