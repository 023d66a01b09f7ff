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
fn a_function_runs_locally() -> Result<()> {
    run_with("functions", &["short"], &["nix"])
}

#[test]
fn long_functions_deploy_scale_and_fail_alone() -> Result<()> {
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

#[test]
fn a_ceph_journal_keeps_flushed_writes_through_a_takeover() -> Result<()> {
    run("journal", &["ceph-osd"])
}

#[test]
fn a_vm_runs_on_ceph_storage() -> Result<()> {
    run_with("storage", &["short"], &["ceph-osd"])
}

#[test]
fn long_every_storage_class_works_on_ceph() -> Result<()> {
    run("storage", &["ceph-mds", "ceph-fuse", "radosgw", "aws"])
}

#[test]
fn long_a_volume_is_mirrored_to_a_second_site() -> Result<()> {
    run("mirror", &["rbd-mirror"])
}

#[test]
fn long_postgres_loses_no_commit_with_its_node() -> Result<()> {
    run("postgres-failover", &["ceph-osd", "pg_ctlcluster"])
}

#[test]
fn every_route_checks_the_role_and_the_namespace() -> Result<()> {
    run("access", &[])
}

#[test]
fn long_grpcurl_and_schemathesis_accept_the_apis() -> Result<()> {
    run("api-clients", &["grpcurl"])
}

#[test]
fn long_the_dashboard_works_in_chromium() -> Result<()> {
    run("dashboard", &["chromium"])
}

#[test]
fn long_prometheus_scrapes_the_nodes_and_alerts() -> Result<()> {
    run("monitoring", &["prometheus", "promtool"])
}

#[test]
fn long_a_git_push_rolls_a_deployment_without_a_failed_request() -> Result<()> {
    run("gitops", &["git", "nginx", "umoci", "skopeo", "nix"])
}

#[test]
fn long_a_cluster_is_restored_from_a_second_store() -> Result<()> {
    run("recovery", &[])
}

#[test]
fn long_vms_keep_running_through_a_rolling_upgrade() -> Result<()> {
    run("upgrade", &[])
}

#[test]
fn long_a_gitops_source_is_confined_to_its_namespace() -> Result<()> {
    run("gitops-namespace", &["git", "nix"])
}

#[test]
fn credentials_follow_the_conventions_of_the_aws_cli() -> Result<()> {
    run("credentials", &["openssl"])
}

#[test]
fn nbd_and_the_api_work_over_tls() -> Result<()> {
    run("tls", &["openssl", "nbdinfo"])
}

#[test]
fn images_are_imported_dumped_and_verified() -> Result<()> {
    run("images", &["qemu-img"])
}

#[test]
fn earlier_configs_and_host_limits_are_handled() -> Result<()> {
    run("hosts", &["nbdinfo"])
}

#[test]
fn long_real_stores_pass_the_contract_and_the_kill_test() -> Result<()> {
    run("stores", &["radosgw", "micromamba"])
}

#[test]
fn long_the_linux_nbd_driver_survives_a_store_outage() -> Result<()> {
    run("nbd-outage", &["nbd-client"])
}

#[test]
fn long_the_debian_packages_work_outside_the_checkout() -> Result<()> {
    run_with("install", &["deb"], &["dpkg-shlibdeps", "nix"])
}
