//! Runs the scripts in `tests/scenarios`, each on its own cluster in its own namespaces.

use super::*;

fn run(name: &str, tools: &[&str]) -> Result<()> {
    run_with(name, &[], tools)
}

fn run_with(name: &str, arguments: &[&str], tools: &[&str]) -> Result<()> {
    if guest_image()?.is_none() || !tool::are_here(&[&["jq", "socat", "curl"], tools].concat()) {
        return Ok(());
    }
    if !rustix::process::geteuid().is_root() {
        ensure!(std::env::var_os("CI").is_none(), "the scenarios need root");
        return Ok(());
    }
    let programs = format!(
        "BIN={}",
        server::built("blixard")?.with_file_name("").display()
    );
    let script = format!("{}/scenarios/{name}.sh", env!("CARGO_MANIFEST_DIR"));
    tool::run(
        "env",
        &[
            &[&programs, "setpriv", "--pdeathsig", "KILL", "bash", &script],
            arguments,
        ]
        .concat(),
    )
    .map(drop)
}

#[test]
fn vms_on_a_network_stay_connected_and_isolated() -> Result<()> {
    run("network", &[])
}

#[test]
fn the_guest_agent_and_volumes_work_across_nodes() -> Result<()> {
    run("guest", &["script"])
}

#[test]
fn the_ingress_routes_balances_and_wakes_declared_vms() -> Result<()> {
    run("ingress", &["umoci", "skopeo", "nginx", "dnsmasq"])
}

#[test]
fn nodes_find_each_other_through_a_mock_of_tailscale() -> Result<()> {
    run("tailscale", &[])
}

#[test]
fn functions_deploy_scale_and_fail_alone() -> Result<()> {
    run("functions", &["nix"])
}

#[test]
fn long_a_web_tier_and_its_database_migrate_under_load() -> Result<()> {
    run("web-tier", &["wrk", "docker-registry", "psql", "ssh"])
}

#[test]
fn long_no_event_is_lost_in_a_node_failure_and_a_deploy() -> Result<()> {
    run("events", &["nats-server"])
}

#[test]
fn long_lambda_handlers_and_clients_work_unchanged() -> Result<()> {
    run("lambda", &["aws", "umoci", "skopeo"])
}

#[test]
fn the_hypervisors_of_this_host_pass_the_conformance_suite() -> Result<()> {
    run("hypervisors", &[])
}

#[test]
fn a_runner_built_by_nix_wakes_on_another_node() -> Result<()> {
    run("nix", &["nix", "slirp4netns"])
}

#[test]
fn guests_mount_shared_directories() -> Result<()> {
    run("shares", &[])
}

#[test]
fn long_alioth_passes_the_conformance_suite_under_nested_kvm() -> Result<()> {
    run_with("nested", &["alioth"], &["alioth"])
}
