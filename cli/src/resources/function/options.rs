//! The command-line options that change a function's spec.

use std::collections::BTreeMap;

use blixard_api::function::{CronTrigger, FunctionSpec, Runtime, StreamTrigger};
use blixard_api::model::Name;
use clap::Args;
use serde_json::json;

use crate::{Ended, Failure, input};

// The settings that belong to a version.
#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct Build {
    /// nix, python, nodejs, provided (an executable named `bootstrap`), image, or one of Lambda's, such as python3.12 [default: detected from the source]
    #[arg(long, value_parser = blixard_api::lambda::runtime)]
    runtime: Option<(Runtime, Option<String>)>,
    /// MODULE.FUNCTION, or the file for Nix
    #[arg(long)]
    handler: Option<String>,
    /// Merge a directory or a .zip into /opt. Like the source, give it at each deploy. Repeatable
    #[arg(long = "layer", value_name = "PATH")]
    layers: Vec<String>,
    /// Put the instances on this network; `none` takes them off it
    #[arg(long)]
    network: Option<Name>,
    /// Clone instances after-init, which is faster, or before-init [default: auto, which is after-init where that is known to be safe]
    #[arg(long, value_name = "WHEN", value_parser = ["auto", "after-init", "before-init"])]
    snapshot: Option<String>,
    /// Memory of each instance [default: 256M]
    #[arg(long, value_name = "SIZE", value_parser = input::memory_mb)]
    memory: Option<u64>,
    /// vCPUs of each instance [default: 1]
    #[arg(long, value_name = "COUNT")]
    cpus: Option<u32>,
    /// Time limit of each invocation [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    timeout: Option<u32>,
    /// Set an environment variable; KEY alone takes its value from this shell. Repeatable
    #[arg(short, long, value_name = "KEY[=VALUE]", value_parser = input::variable)]
    env: Vec<(String, String)>,
    /// Set an environment variable from `blixard secret`. Repeatable
    #[arg(long = "secret", value_name = "KEY=SECRET", value_parser = input::label)]
    secrets: Vec<(String, String)>,
}

// The settings that apply to all versions.
#[derive(Clone, Debug, Args)]
pub(crate) struct Policy {
    /// Instances to keep while the function is idle [default: 0]
    #[arg(long, alias = "min", value_name = "COUNT")]
    min_instances: Option<u32>,
    /// Concurrent invocations in the whole cluster [default: 10]
    #[arg(long, alias = "max", value_name = "COUNT")]
    max_instances: Option<u32>,
    /// Pause an instance after this idle time [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    pause_after: Option<u32>,
    /// Stop an instance after this idle time [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    stop_after: Option<u32>,
    /// Invocations that may wait on each node; further ones get HTTP 429 [default: 100]
    #[arg(long, value_name = "COUNT")]
    queue_max: Option<u32>,
    /// Retries after the handler fails on an asynchronous event [default: 2]
    #[arg(long, value_name = "COUNT")]
    retries: Option<u32>,
    /// Run only on nodes with this label. Repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = input::label)]
    on: Vec<(String, String)>,
    /// Give each instance these devices of its node, such as gpu or gpu=2; a count of 0 removes them. Repeatable
    #[arg(long = "device", value_name = "NAME[=COUNT]", value_parser = input::device)]
    devices: Vec<(Name, u32)>,
    /// Route these HTTP requests to the function
    #[arg(long, value_name = "[HOST][:PORT][/PATH]")]
    http: Option<String>,
    /// HTTP requests must send this secret as a bearer token; `none` admits all again
    #[arg(long, value_name = "SECRET")]
    http_token: Option<Name>,
    #[command(flatten)]
    egress: crate::resources::egress::Rules,
    /// Remove the egress policy
    #[arg(long, conflicts_with = "deny")]
    clear_egress: bool,
    /// Invoke on this schedule, such as '*/5 * * * *'. Repeatable
    #[arg(long, value_name = "SCHEDULE")]
    cron: Vec<String>,
    /// The time zone of the schedules [default: the function's current one, or UTC]
    #[arg(long, alias = "timezone", value_name = "ZONE", requires = "cron")]
    time_zone: Option<String>,
    /// Invoke for each message in a NATS JetStream stream. Repeatable
    #[arg(long, value_name = "STREAM[:SUBJECT]")]
    jetstream: Vec<String>,
    /// The subject for messages that keep failing [default: blixard.dead.NAME]
    #[arg(long, value_name = "SUBJECT", requires = "jetstream")]
    dead_letter: Option<String>,
    /// Remove the existing HTTP, cron and JetStream triggers
    #[arg(long)]
    clear_triggers: bool,
}

impl Build {
    pub(super) fn apply(self, spec: &mut FunctionSpec) -> Ended {
        (spec.runtime, spec.runtime_name) =
            self.runtime.map_or((None, None), |it| (Some(it.0), it.1));
        spec.layers = self.layers;
        set_or_clear(&mut spec.network, self.network);
        if let Some(mode) = self.snapshot {
            spec.snapshot = serde_json::from_value(mode.into()).ok();
        }
        spec.handler = self.handler;
        spec.memory_mb = self.memory.unwrap_or(spec.memory_mb);
        spec.cpus = self.cpus.unwrap_or(spec.cpus);
        spec.timeout_s = self.timeout.unwrap_or(spec.timeout_s);
        spec.env.extend(self.env);
        spec.secrets.append(
            &mut serde_json::from_value(json!(BTreeMap::from_iter(self.secrets)))
                .map_err(invalid)?,
        );
        Ok(())
    }
}

impl Policy {
    pub(super) fn apply(self, spec: &mut FunctionSpec) -> Ended {
        spec.min_instances = self.min_instances.unwrap_or(spec.min_instances);
        spec.max_instances = self.max_instances.unwrap_or(spec.max_instances);
        spec.pause_after_s = self.pause_after.unwrap_or(spec.pause_after_s);
        spec.stop_after_s = self.stop_after.unwrap_or(spec.stop_after_s);
        spec.queue_max = self.queue_max.unwrap_or(spec.queue_max);
        spec.retries = self.retries.unwrap_or(spec.retries);
        set_or_clear(&mut spec.http_token, self.http_token);
        spec.devices.extend(self.devices);
        spec.devices.retain(|_, count| *count > 0);
        spec.egress = self
            .egress
            .policy()
            .or(spec.egress.take().filter(|_| !self.clear_egress));
        if !self.on.is_empty() {
            spec.on =
                blixard_api::model::labels(json!(BTreeMap::from_iter(self.on))).map_err(invalid)?;
        }
        if self.clear_triggers || self.http.is_some() {
            spec.http = self.http;
        }
        // New triggers keep these options of the old ones.
        let is_kept = !self.clear_triggers;
        let time_zone = self
            .time_zone
            .or_else(|| spec.cron.first().filter(|_| is_kept)?.time_zone.clone());
        let dead_letter = self.dead_letter.or_else(|| {
            spec.jetstream
                .first()
                .filter(|_| is_kept)?
                .dead_letter
                .clone()
        });
        if self.clear_triggers || !self.cron.is_empty() {
            spec.cron = self
                .cron
                .into_iter()
                .map(|schedule| CronTrigger {
                    schedule,
                    time_zone: time_zone.clone(),
                })
                .collect();
        }
        if self.clear_triggers || !self.jetstream.is_empty() {
            let trigger = |text: &String| {
                let mut parts = text.splitn(2, ':').map(str::to_owned);
                StreamTrigger {
                    stream: parts.next().unwrap_or_default(),
                    subject: parts.next(),
                    dead_letter: dead_letter.clone(),
                }
            };
            spec.jetstream = self.jetstream.iter().map(trigger).collect();
        }
        Ok(())
    }
}

fn set_or_clear(field: &mut Option<Name>, option: Option<Name>) {
    if let Some(name) = option {
        *field = Some(name).filter(|it| it.as_str() != "none");
    }
}

fn seconds(text: &str) -> Result<u32, String> {
    Ok(input::seconds(text)?.try_into().unwrap_or(u32::MAX))
}

fn invalid(error: serde_json::Error) -> Failure {
    Failure::unusable(error.to_string())
}
