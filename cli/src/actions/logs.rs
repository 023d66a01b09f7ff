//! `blixard vm logs` and `blixard deployment logs`.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::logs::{Log, LogLine, LogQuery};
use blixard_api::model::Name;
use blixard_api::requests::LogCursor;
use clap::Args;
use hyper::Method;

use crate::kind::{DEPLOYMENT, Kind, VM};
use crate::{Context, Ended, Failure, LOOK_EVERY, input, output};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Each poll asks for this much again, because the nodes' clocks differ.
const OVERLAP_MS: u64 = 30_000;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    name: Name,
    /// Keep printing new output, also after a reboot or migration
    #[arg(short, long)]
    follow: bool,
    /// Start with the last lines
    #[arg(long, value_name = "LINES")]
    tail: Option<usize>,
    /// Start this long ago, such as 10m, or at a time such as 2027-01-02T15:04:05Z
    #[arg(long, value_name = "WHEN", value_parser = input::since_ms)]
    since: Option<u64>,
    /// Print each line's time, in UTC
    #[arg(short, long)]
    timestamps: bool,
}

impl Arguments {
    /// Without options this prints the console's bytes as they are, also with `--json`.
    pub(crate) async fn of_vm(&self, context: &Context) -> Ended {
        if self.tail.is_some() || self.since.is_some() || self.timestamps {
            return self.of(VM, context).await;
        }
        if self.follow {
            return follow_console(context, &self.name).await;
        }
        match self.get(VM, context, LogQuery::default()).await {
            Ok(log) if !log.lines.is_empty() => {
                output::bytes(
                    String::from_iter(log.lines.into_iter().map(|it| it.text)).as_bytes(),
                );
            }
            Err(error) if !error.is_absent() => return Err(error.into()),
            // A sandbox has only its console, as has any VM on a node of an earlier release.
            _ => output::bytes(
                &context
                    .node
                    .bytes(&format!("/v1/vms/{}/log", self.name))
                    .await?,
            ),
        }
        Ok(())
    }

    /// With `--json`, prints one object for each line.
    pub(crate) async fn of(&self, kind: Kind, context: &Context) -> Ended {
        let mut query = LogQuery::default();
        (query.tail, query.since_ms) = (self.tail, self.since);
        // The time of the last line of each instance, and of the lines that `--tail` has left out.
        let (mut printed, mut floor_ms) = (BTreeMap::<(Name, u64), u64>::new(), 0);
        // The last line is needed as the starting point.
        query.tail = query.tail.map(|it| it.max(1));
        loop {
            let mut lines = match self.get(kind, context, query).await {
                Err(error) if query.live && error.is_unclear() => Vec::new(),
                log => log?.lines,
            };
            if query.tail.is_some() {
                floor_ms = lines.iter().map(|it| it.at_ms).min().unwrap_or(0);
            }
            let last = |it: &LogLine| printed.get(&(it.vm.clone(), it.generation)).copied();
            lines.retain(|it| !query.live || it.at_ms > last(it).unwrap_or(floor_ms));
            for line in lines
                .into_iter()
                .filter(|it| !self.follow || it.text.ends_with('\n'))
            {
                if query.live || self.tail != Some(0) {
                    self.print(kind, context, &line);
                }
                printed.insert((line.vm, line.generation), line.at_ms);
            }
            if !self.follow || !output::has_reader() {
                return Ok(());
            }
            let newest_ms = printed
                .values()
                .max()
                .map(|it| it.saturating_sub(OVERLAP_MS));
            (query.tail, query.since_ms, query.live) = (None, query.since_ms.max(newest_ms), true);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn get(
        &self,
        kind: Kind,
        context: &Context,
        query: LogQuery,
    ) -> Result<Log, ClientError> {
        let path = format!(
            "{}/{}/logs?{}",
            kind.path(),
            self.name,
            query.to_query_string()
        );
        let log: Log = context.node.ask(Method::GET, &path, None).await?;
        for warning in log.warnings.iter().filter(|_| !query.live) {
            output::notice(&format!("Warning: {warning}."));
        }
        Ok(log)
    }

    fn print(&self, kind: Kind, context: &Context, line: &LogLine) {
        if context.json {
            return output::line(&serde_json::json!(line).to_string());
        }
        let time = self
            .timestamps
            .then(|| format!("{}.{:03} ", output::time(line.at_ms), line.at_ms % 1000));
        let replica = (kind == DEPLOYMENT).then(|| format!("{} | ", line.vm));
        let text = line.text.trim_end_matches(['\r', '\n']);
        output::line(&format!(
            "{}{}{text}",
            time.unwrap_or_default(),
            replica.unwrap_or_default()
        ));
    }
}

/// Shows partial lines too, such as a prompt.
async fn follow_console(context: &Context, name: &Name) -> Ended {
    let mut cursor = LogCursor::default();
    while output::has_reader() {
        match context.node.bytes(&cursor.path(name)).await {
            Ok(response) => {
                let mut parts = response.splitn(2, |it| *it == b'\n');
                cursor = serde_json::from_slice(parts.next().unwrap_or_default())
                    .map_err(|error| Failure::refused(error.to_string()))?;
                output::bytes(parts.next().unwrap_or_default());
            }
            // The VM's node may be restarting or failing over.
            Err(error) if error.is_unclear() => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Ok(())
}
