//! `blixard cluster settings`.

use blixard_api::failover::ClusterSettings;
use blixard_api::resources::Done;
use clap::Args;
use hyper::Method;
use serde_json::json;

use crate::output::{self, Table};
use crate::{Context, Ended, input};

const PATH: &str = "/v1/settings";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// A node that is silent for this long is lost, and its VMs fail over (6s to 1h; initially 6s)
    #[arg(long, value_name = "DURATION", value_parser = input::seconds)]
    node_timeout: Option<u64>,
    /// After a cold start or a long loss of quorum, VMs that could lose writes wait this long for their nodes (initially 5m)
    #[arg(long, value_name = "DURATION", value_parser = input::seconds)]
    cold_start_wait: Option<u64>,
    /// Deleted disks can be restored for this long; 0 turns the trash off and empties it (initially 24h)
    #[arg(long, value_name = "DURATION", value_parser = input::seconds)]
    trash: Option<u64>,
    /// A QEMU CPU model for VMs that boot from now on, so that they can move between different CPUs (initially `host`)
    #[arg(long, value_name = "MODEL")]
    cpu_model: Option<String>,
    /// Ranges in which teams may choose subnets, besides 10.208.0.0/12; without a value, no others
    #[arg(long, value_name = "CIDR", value_delimiter = ',', num_args = 0..)]
    team_subnets: Option<Vec<ipnet::Ipv4Net>>,
    /// Nodes offer this much more memory than they have, and end idle timeouts early when they run short (initially 0)
    #[arg(long, value_name = "PERCENT")]
    memory_overcommit: Option<u32>,
    /// Nodes offer this many vCPUs for each of their CPUs (initially 4)
    #[arg(long, value_name = "COUNT")]
    vcpus_per_cpu: Option<u32>,
    /// Read and check all stored data this often; 0 turns the scrub off (initially 30d)
    #[arg(long, value_name = "DURATION", value_parser = input::seconds)]
    scrub: Option<u64>,
}

impl Arguments {
    pub(super) async fn run(self, context: &Context) -> Ended {
        context
            .read_modify_write(async |context, _| self.attempt(context).await)
            .await
    }

    async fn attempt(&self, context: &Context) -> Ended {
        let before: ClusterSettings = context.ask(Method::GET, PATH, None).await?;
        let (mut settings, mut table) = (before.clone(), Table::new(&["SETTING", "VALUE"]));
        for (name, wanted, value) in [
            (
                "node-timeout",
                self.node_timeout,
                &mut settings.node_timeout_s,
            ),
            (
                "cold-start-wait",
                self.cold_start_wait,
                &mut settings.cold_start_wait_s,
            ),
            ("trash", self.trash, &mut settings.trash_s),
        ] {
            // The cluster refuses a value that is too large, and names the limit.
            *value = wanted.map_or(*value, |it| it.try_into().unwrap_or(u32::MAX));
            table.row([name.to_owned(), output::duration((*value).into())]);
        }
        if let Some(model) = self.cpu_model.clone() {
            settings.cpu_model = Some(model).filter(|it| it != "host");
        }
        table
            .row(["cpu-model", settings.cpu_model.as_deref().unwrap_or("host")].map(str::to_owned));
        settings.team_subnets = self.team_subnets.clone().unwrap_or(settings.team_subnets);
        table.row([
            "team-subnets".to_owned(),
            Vec::from_iter(settings.team_subnets.iter().map(ToString::to_string)).join(","),
        ]);
        settings.memory_overcommit_percent = self
            .memory_overcommit
            .unwrap_or(settings.memory_overcommit_percent);
        table.row([
            "memory-overcommit".to_owned(),
            format!("{}%", settings.memory_overcommit_percent),
        ]);
        settings.vcpus_per_cpu = self.vcpus_per_cpu.or(settings.vcpus_per_cpu);
        table.row([
            "vcpus-per-cpu".to_owned(),
            settings.vcpus_per_cpu.unwrap_or(4).to_string(),
        ]);
        settings.scrub_s = self
            .scrub
            .map(|it| it.try_into().unwrap_or(u32::MAX))
            .or(settings.scrub_s);
        table.row([
            "scrub".to_owned(),
            output::duration(settings.scrub_interval_s().into()),
        ]);
        if settings != before {
            context
                .change::<Done>(Method::PUT, PATH, json!(settings))
                .await?;
        }
        context.print_table(&settings, &table)
    }
}
