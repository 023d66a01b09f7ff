//! `blixard doctor --self-test`: runs the commands that a user would, on a throwaway VM and function.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use blixard_api::failover::NodeStatus;
use blixard_api::operations::StartTrace;
use hyper::Method;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use crate::output::{self, Table};
use crate::{Context, Ended, Failure};

/// A function that responds with its event.
const BOOTSTRAP: &str = r#"#!/bin/sh
api="http://$AWS_LAMBDA_RUNTIME_API/2018-06-01/runtime/invocation"
while curl -fsS -D /tmp/headers -o /tmp/event "$api/next"; do
    id=$(grep -i '^lambda-runtime-aws-request-id:' /tmp/headers | tr -d '\r ' | cut -d: -f2)
    curl -fsS --data-binary @/tmp/event "$api/$id/response"
done
"#;
/// In the guest's RAM, so only an instance that has kept its memory has it.
const MARKER: &str = "/dev/self-test";

/// In the order of a start.
const PHASES: [&str; 5] = ["raft", "store", "hypervisor", "paging", "guest"];

#[derive(Debug, Serialize)]
struct Outcome {
    step: &'static str,
    /// `ok`, `failed` or `skipped`.
    result: &'static str,
    elapsed_ms: u128,
    note: String,
    /// For a step that starts a guest: the time until its agent responded, by cause.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    phases_ms: BTreeMap<String, f64>,
}

struct SelfTest<'a> {
    context: &'a Context,
    program: PathBuf,
    outcomes: Vec<Outcome>,
}

pub(super) async fn run(context: &Context) -> Ended {
    let failed =
        |error: std::io::Error| Failure::refused(format!("cannot prepare the self-test: {error}"));
    let nodes: Vec<NodeStatus> = context.ask(Method::GET, "/v1/nodes", None).await?;
    let ready = nodes
        .iter()
        .filter(|it| !it.is_lost && !it.is_draining && it.taints.is_empty());
    let directory = tempfile::Builder::new()
        .prefix("self-test-")
        .tempdir()
        .map_err(failed)?;
    let bootstrap = directory.path().join("bootstrap");
    std::fs::write(&bootstrap, BOOTSTRAP)
        .and_then(|()| std::fs::set_permissions(&bootstrap, std::fs::Permissions::from_mode(0o755)))
        .map_err(failed)?;
    // Ctrl-C then ends only the current step, and the cleanup still runs.
    let _interrupts = signal(SignalKind::interrupt()).map_err(failed)?;
    let name = directory
        .path()
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    let mut test = SelfTest {
        context,
        program: std::env::current_exe().map_err(failed)?,
        outcomes: Vec::new(),
    };
    test.try_vm(&name, ready.count() > 1);
    let (source, event) = (bootstrap.to_string_lossy(), format!("\"{name}\""));
    let invoke = ["fn", "invoke", &name, "--data", &event];
    test.step(
        "deploy a function",
        &["fn", "deploy", &name, &source, "--memory", "192"],
        "",
    );
    test.step("invoke it", &invoke, &name);
    test.step("invoke it again", &invoke, &name);
    test.clean_up(&name);
    // An older node, and a token of one namespace, get no traces.
    let traces: Result<Vec<StartTrace>, _> = context
        .ask(Method::GET, &format!("/v1/starts?search={name}"), None)
        .await;
    test.add_phases(&traces.unwrap_or_default());
    test.report()
}

impl SelfTest<'_> {
    fn try_vm(&mut self, name: &str, can_migrate: bool) {
        let read = ["vm", "exec", name, "--", "cat", MARKER];
        self.step(
            "boot a VM",
            &["vm", "create", name, "--image", "base", "--memory", "128"],
            "",
        );
        self.step(
            "exec",
            &[
                "vm",
                "exec",
                name,
                "--",
                "sh",
                "-c",
                &format!("echo {name} >{MARKER}; sync"),
            ],
            "",
        );
        self.step("suspend", &["vm", "suspend", name], "");
        let fork = &fork_of(name);
        self.step(
            "fork with memory",
            &["vm", "fork", name, fork, "--with-memory"],
            "",
        );
        self.step(
            "check the fork",
            &["vm", "exec", fork, "--", "cat", MARKER],
            name,
        );
        self.step("resume", &["vm", "start", name], "");
        self.step("check its memory", &read, name);
        if can_migrate {
            self.step("migrate", &["vm", "migrate", name], "");
            self.step("check its memory again", &read, name);
        } else {
            self.record("migrate", "skipped", 0, "it needs a second node".to_owned());
        }
    }

    /// The output must include `expected`. After a failure, the later steps are skipped.
    fn step(&mut self, step: &'static str, arguments: &[&str], expected: &str) {
        if self.has_failed() {
            return self.record(step, "skipped", 0, String::new());
        }
        output::notice(&format!("self-test: {step}"));
        let started = Instant::now();
        let (result, note) = match self.blixard(arguments) {
            Ok(output) if output.contains(expected) => ("ok", String::new()),
            Ok(output) => (
                "failed",
                format!("expected {expected:?}, but got {output:?}"),
            ),
            Err(why) => ("failed", why),
        };
        self.record(step, result, started.elapsed().as_millis(), note);
    }

    fn clean_up(&mut self, name: &str) {
        let (started, mut problems) = (Instant::now(), Vec::new());
        let (fork, purge) = (fork_of(name), &["--yes", "--purge"][..]);
        for (kind, name, options) in [
            ("vm", &*fork, purge),
            ("vm", name, purge),
            ("fn", name, &[]),
        ] {
            let exists = self
                .blixard(&[kind, "list", "--json"])
                .map_or(true, |it| it.contains(name));
            if exists && let Err(why) = self.blixard(&[&[kind, "delete", name], options].concat()) {
                problems.push(format!("{why}; run `blixard {kind} delete {name}`"));
            }
        }
        let result = if problems.is_empty() { "ok" } else { "failed" };
        self.record(
            "clean up",
            result,
            started.elapsed().as_millis(),
            problems.join(". "),
        );
    }

    /// Returns the standard output, or the last line of the standard error.
    #[expect(clippy::disallowed_methods, reason = "runs this program")]
    fn blixard(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(&self.program);
        self.context.node.pass_to(&mut command);
        command.envs(
            self.context
                .node
                .namespace
                .as_ref()
                .map(|it| ("BLIXARD_NAMESPACE", it.as_str())),
        );
        let output = command
            .args(arguments)
            .output()
            .map_err(|error| error.to_string())?;
        let errors = String::from_utf8_lossy(&output.stderr);
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(errors
                .lines()
                .next_back()
                .map_or_else(|| output.status.to_string(), str::to_owned)),
        }
    }

    fn record(&mut self, step: &'static str, result: &'static str, elapsed_ms: u128, note: String) {
        self.outcomes.push(Outcome {
            step,
            result,
            elapsed_ms,
            note,
            phases_ms: BTreeMap::new(),
        });
    }

    /// The newest trace comes first.
    fn add_phases(&mut self, traces: &[StartTrace]) {
        for (step, kind) in [
            ("boot a VM", "boot"),
            ("fork with memory", "fork"),
            ("resume", "resume"),
            ("invoke it", "function"),
        ] {
            let outcome = self
                .outcomes
                .iter_mut()
                .find(|it| it.step == step && it.result == "ok");
            if let Some((outcome, trace)) = outcome.zip(traces.iter().find(|it| it.kind == kind)) {
                let phases = PHASES
                    .iter()
                    .filter_map(|name| Some(format!("{name} {:.0}", trace.phases_ms.get(*name)?)));
                outcome.note = format!("{} ms", Vec::from_iter(phases).join(", "));
                outcome.phases_ms.clone_from(&trace.phases_ms);
            }
        }
    }

    fn has_failed(&self) -> bool {
        self.outcomes.iter().any(|it| it.result == "failed")
    }

    fn report(&self) -> Ended {
        let mut table = Table::new(&["STEP", "RESULT", "TIME", "NOTE"]);
        for it in &self.outcomes {
            let time = match it.result {
                "skipped" => "-".to_owned(),
                _ => format!("{} ms", it.elapsed_ms),
            };
            table.row([
                it.step.to_owned(),
                it.result.to_owned(),
                time,
                it.note.clone(),
            ]);
        }
        self.context.print_table(&self.outcomes, &table)?;
        match self.has_failed() {
            true => Err(Failure::refused(
                "the self-test failed; `blixard doctor` may show the cause",
            )),
            false => Ok(()),
        }
    }
}

fn fork_of(name: &str) -> String {
    format!("{name}-fork")
}
