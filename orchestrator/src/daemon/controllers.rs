//! Runs each of the node's controllers and listeners as a task of its own.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use orchestrator_node::agent::guard::lease;
use orchestrator_node::agent::{Agent, cache_report, conditions, idle};
use orchestrator_node::functions::triggers::cron;
use orchestrator_node::logs;
use orchestrator_node::volumes::Volumes;
use orchestrator_runtime::clock::now_ms;
use orchestrator_server::{ingress, lambda, ports, tailscale, udp};
use orchestrator_service::Node;
use orchestrator_service::controllers::autoscaler::Autoscaler;
use orchestrator_service::controllers::backups::Backups;
use orchestrator_service::controllers::gitops::GitOps;
use orchestrator_service::controllers::trash::Trash;
use orchestrator_service::controllers::{certificates, leader, scrub};
use orchestrator_vmm::drivers::Drivers;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::assembly::agent;

/// Spawns each future with its own clone of the node or the agent.
macro_rules! spawn {
    ($tasks:ident, $node:ident: $($work:expr),* $(,)?) => {$({
        let $node = Box::new($node.clone());
        $tasks.spawn(Box::pin(async move { $work.await; }));
    })*};
}

/// Returns when Raft stops. A panic in any task ends the daemon, which recovers from the log.
pub(super) async fn run(node: &Node, lambda: Option<TcpListener>) {
    let (mut tasks, cluster) = (JoinSet::new(), node.cluster.clone());
    let lead = tasks
        .spawn(async move { Box::pin(leader::lead(&cluster)).await })
        .id();
    // The loops must share one agent, because the agent holds the locks that they share.
    let agent = Arc::new(agent(node));
    spawn_cluster(&mut tasks, node);
    spawn_local(&mut tasks, node);
    spawn_agent(&mut tasks, node, &agent);
    spawn_functions(&mut tasks, node, lambda);
    let supervise = async {
        while let Some(ended) = tasks.join_next_with_id().await {
            match ended {
                Ok((id, ())) if id == lead => break,
                Ok(_) => {}
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            }
        }
    };
    let sandboxes = node.config.api.sandboxes.as_ref();
    let spares = sandboxes.map_or(blixard_api::sandbox::SPARES, |it| it.spares);
    // The agent's steps cannot move between threads.
    tokio::select! {
        () = Box::pin(agent.run()) => {}
        () = Box::pin(agent.keep_spares(spares.into())) => {}
        () = supervise => {}
    }
}

fn spawn_cluster(tasks: &mut JoinSet<()>, node: &Node) {
    let (cluster, disks) = (|| node.cluster.clone(), || node.disks.clone());
    let (operations, traffic) = (node.operations.clone(), node.traffic.clone());
    let backups = Backups {
        cluster: cluster(),
        operations,
        disks: disks(),
        backend: node.clone(),
    };
    let autoscaler = Autoscaler {
        cluster: cluster(),
        traffic,
        meter: node.clone(),
    };
    let gitops = GitOps {
        cluster: cluster(),
        backend: node.clone(),
    };
    let trash = Trash {
        cluster: cluster(),
        disks: disks(),
    };
    tasks.spawn(Box::pin(backups.run()));
    tasks.spawn(Box::pin(autoscaler.run()));
    tasks.spawn(Box::pin(gitops.run()));
    tasks.spawn(Box::pin(trash.run()));
    tasks.spawn(Box::pin(certificates::watch(cluster())));
    tasks.spawn(Box::pin(scrub::run(cluster(), (*node.disks).clone())));
    spawn! { tasks, node:
        lease::end_late_maintenance(&node.cluster),
        node.keep_advertising(),
        node.keep_state_backed_up(),
        node.answer_restores(),
        node.keep_pruning_closures(),
        node.keep_revoking_nix_keys(),
        ingress::acme::run(&node),
    }
}

fn spawn_agent(tasks: &mut JoinSet<()>, node: &Node, agent: &Arc<Agent<Drivers, Volumes>>) {
    let data = node.config.data_dir.clone();
    let is_managed = node.config.glidefs.api.is_none();
    let glidefs = is_managed.then(|| node.disks.clone());
    spawn! { tasks, agent:
        agent.keep_sweeping(&data, glidefs.as_deref()),
        agent.keep_salvaging(),
        agent.keep_disks_attached(),
    }
}

fn spawn_local(tasks: &mut JoinSet<()>, node: &Node) {
    let glidefs = &node.config.glidefs;
    let is_managed = glidefs.api.is_none();
    spawn! { tasks, node:
        cache_report::run(&node.cluster, &node.disks),
        conditions::run(&node.cluster, &node.disks, &node.config.data_dir),
        idle::watch_except(&node.cluster, &node.hypervisor, || node.guests.in_use()),
        node.overlay.run(&node.cluster, &node.config.network),
        node.guests
            .run(&node.cluster, &node.hypervisor, &node.overlay),
        node.logs.run(&node.cluster, &node.hypervisor),
        ports::serve(&node, node.ports_on),
        udp::serve(&node),
        tailscale::serve(&node, node.config.tailscale.as_ref()),
    }
    if let Err(error) = logs::otlp::start(&node.host.logs, node.cluster.node_name()) {
        tracing::error!(?error, "cannot send logs to `logs.otlp_endpoint`");
    }
    // A store inside the data directory would be lost with the journals.
    if glidefs.store.is_some() || !is_managed {
        spawn! { tasks, node: logs::mirror::run(&node.logs, &node.cluster, &node.disks) }
    }
}

fn spawn_functions(tasks: &mut JoinSet<()>, node: &Node, listener: Option<TcpListener>) {
    let logs = node.config.data_dir.join("functions/logs.jsonl");
    spawn! { tasks, node:
        node.functions.runner.keep_logs(&logs),
        node.functions.runner.autoscale(),
        node.functions.microvms.keep_spares(&node.cluster),
        node.functions.microvms.clean_up(&node.cluster),
        node.keep_rebuilding_functions(),
        cron::run(&node.functions.runner, now_ms),
        ingress::serve_networks(&node),
        OptionFuture::from(node.functions.jetstream.as_ref().map(|it| it.run())),
    }
    if let Some(listener) = listener {
        let key = node.config.functions.lambda_access_key.clone();
        tasks.spawn(Box::pin(lambda::serve(listener, node.clone(), key)));
    }
}
