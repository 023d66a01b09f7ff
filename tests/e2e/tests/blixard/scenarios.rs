//! Runs the scripts in `tests/e2e/scenarios`, each on its own cluster in its own namespaces.

use super::*;

fn run(name: &str, arguments: &[&str]) -> Result<()> {
    run_with(&[], name, arguments)
}

/// Runs a scenario in the Debian sid root, with images that are built from that root's programs.
fn run_on_current_versions(name: &str, arguments: &[&str]) -> Result<()> {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/current-root");
    run_with(
        &[root, "run", "env", "--unset=BLIXARD_IMAGES"],
        name,
        arguments,
    )
}

fn run_with(wrapper: &[&str], name: &str, arguments: &[&str]) -> Result<()> {
    let programs = format!(
        "BIN={}",
        server::built("blixard")?.with_file_name("").display()
    );
    let script = format!("{}/scenarios/{name}.sh", env!("CARGO_MANIFEST_DIR"));
    let command = [
        &[&programs, "setpriv", "--pdeathsig", "KILL"],
        wrapper,
        &["bash", &script],
        arguments,
    ];
    // The scenario inherits the output, so that a runner that ends it for a timeout can still show its last step.
    let status = std::process::Command::new("env")
        .args(command.concat())
        .status()?;
    ensure!(status.success(), "{name}.sh {arguments:?}: {status}");
    Ok(())
}

#[tier(standard)]
#[requires(cluster)]
#[test]
fn a_scenario_fails_visibly() -> Result<()> {
    run("harness", &[])
}

#[tier(standard)]
#[requires(cluster, "cc")]
#[test]
fn a_node_runs_many_small_vms() -> Result<()> {
    run("density", &["24"])
}

#[tier(full, memory)]
#[requires(cluster, "cc")]
#[test]
fn a_node_runs_two_hundred_small_vms() -> Result<()> {
    run("density", &["200"])
}

#[tier(full, faults)]
#[requires(cluster)]
#[test]
fn a_node_with_five_hundred_vms_survives_a_lost_quorum_and_fails_over() -> Result<()> {
    run("dense-node", &["500"])
}

#[tier(standard)]
#[requires(cluster, "qemu-io")]
#[test]
fn the_memory_and_sandboxes_of_release_0_3_0_open() -> Result<()> {
    run("released-memory", &[])
}

#[tier(standard)]
#[requires(cluster, "protoc", "qemu-img", "qemu-io")]
#[test]
fn the_data_of_release_0_4_0_opens() -> Result<()> {
    run("released-inline", &[])
}

#[tier(standard)]
#[requires(cluster, "pebble", "openssl")]
#[test]
fn a_route_gets_a_certificate_by_acme_and_keeps_it() -> Result<()> {
    run("acme", &[])
}

#[tier(standard)]
#[requires(cluster, "gcc")]
#[test]
fn a_deployment_scales_with_its_requests_and_wakes_from_zero() -> Result<()> {
    run("autoscaling", &[])
}

#[tier(standard)]
#[requires(cluster, "skopeo", "umoci")]
#[test]
fn a_new_image_version_stores_only_its_changes() -> Result<()> {
    run("versions", &[])
}

#[tier(full, workloads)]
#[requires(cluster, "skopeo", "umoci")]
#[test]
fn twenty_versions_and_those_of_templates_and_functions_share_their_data() -> Result<()> {
    run("versions", &["long"])
}

#[tier(full, faults)]
#[requires(cluster, "cc", "nft", "nsenter")]
#[test]
fn acknowledged_changes_hold_through_random_commands_and_faults() -> Result<()> {
    run("churn", &["90", "240", "1", "2", "3"])
}

#[tier(full, recovery)]
#[requires(cluster, "qemu-io")]
#[test]
fn a_backup_makes_room_in_a_full_group() -> Result<()> {
    run("full-group", &[])
}

#[tier(standard)]
#[requires(cluster)]
#[test]
fn vms_on_a_network_stay_connected_and_isolated() -> Result<()> {
    run("network", &[])
}

#[tier(standard)]
#[requires(
    cluster,
    "script",
    "umoci",
    "skopeo",
    "nginx",
    "dnsmasq",
    "aws",
    "target/wheels"
)]
#[test]
fn the_ingress_containers_exec_and_lambda_work_on_one_cluster() -> Result<()> {
    run(
        "shared",
        &[
            "ingress",
            "containers short",
            "guest short",
            "devices",
            "lambda short",
        ],
    )
}

#[tier(full, workloads)]
#[requires(cluster, "script", "umoci", "skopeo", "nginx")]
#[test]
fn containers_are_replaced_and_volumes_move_between_vms() -> Result<()> {
    run("shared", &["containers", "guest"])
}

#[tier(full, workloads)]
#[requires(
    cluster,
    "umoci",
    "skopeo",
    "nginx",
    "pg_ctlcluster",
    "redis-server",
    "podman",
    "runc"
)]
#[test]
fn debian_services_and_podman_run_as_containers() -> Result<()> {
    run("stock-images", &[])
}

#[tier(full, workloads)]
#[requires(cluster, "umoci", "openssl")]
#[test]
fn an_application_is_updated_scaled_and_debugged() -> Result<()> {
    run("applications", &[])
}

#[tier(full, workloads)]
#[requires(
    cluster,
    "umoci",
    "skopeo",
    "docker-registry",
    "pg_ctlcluster",
    "pebble"
)]
#[test]
fn the_web_application_guide_reaches_https() -> Result<()> {
    run("web-application", &[])
}

#[tier(standard)]
#[requires(cluster)]
#[test]
fn nodes_find_each_other_through_a_mock_of_tailscale() -> Result<()> {
    run("tailscale", &[])
}

#[tier(standard)]
#[requires(cluster, "nix")]
#[test]
fn a_function_runs_locally() -> Result<()> {
    run("functions", &["short"])
}

#[tier(full, functions)]
#[requires(cluster, "nix")]
#[test]
fn functions_deploy_scale_and_fail_alone() -> Result<()> {
    run("functions", &[])
}

#[tier(full, workloads)]
#[requires(
    cluster,
    "wrk",
    "docker-registry",
    "psql",
    "ssh",
    "target/debian-image"
)]
#[test]
fn a_web_tier_and_its_database_migrate_under_load() -> Result<()> {
    run("web-tier", &[])
}

#[tier(full, workloads)]
#[requires(cluster, "target/debian-image")]
#[test]
fn a_cloud_image_keeps_its_network_when_its_mac_changes() -> Result<()> {
    run("cloud-init", &[])
}

#[tier(full, functions)]
#[requires(cluster, "nats-server")]
#[test]
fn no_event_is_lost_in_a_node_failure_and_a_deploy() -> Result<()> {
    run("events", &[])
}

#[tier(full, functions)]
#[requires(cluster, "aws", "target/wheels", "node", "socat")]
#[test]
fn python_and_nodejs_functions_reach_a_private_database() -> Result<()> {
    run("function-apps", &[])
}

#[tier(full, functions)]
#[requires(cluster, "target/frameworks", "pg_ctlcluster", "docker-registry")]
#[test]
fn frameworks_and_versioned_runtimes_work_unchanged() -> Result<()> {
    run("frameworks", &[])
}

#[tier(full, functions)]
#[requires(cluster, "aws", "target/wheels", "umoci", "skopeo")]
#[test]
fn lambda_handlers_and_clients_work_unchanged() -> Result<()> {
    run("lambda", &[])
}

#[tier(standard)]
#[requires(cluster)]
#[test]
fn the_hypervisors_of_this_host_pass_the_conformance_suite() -> Result<()> {
    run("hypervisors", &[])
}

#[tier(standard)]
#[requires(cluster, "nix", "slirp4netns")]
#[test]
fn a_runner_built_by_nix_wakes_on_another_node() -> Result<()> {
    run("nix", &[])
}

#[tier(full, hosts)]
#[requires(cluster, "nix", "slirp4netns")]
#[test]
fn a_runner_stays_frozen_and_its_closure_is_pruned() -> Result<()> {
    run("nix", &["long"])
}

#[tier(standard)]
#[requires(cluster, "nix", "mkfs.erofs", "udevadm")]
#[test]
fn a_flake_vm_moves_forks_and_updates_on_nodes_without_nix() -> Result<()> {
    run("flake-image", &[])
}

#[tier(full, hosts)]
#[requires(cluster, "nix", "mkfs.erofs", "udevadm", "git", "skopeo", "umoci")]
#[test]
fn flakes_become_deployments_functions_and_templates() -> Result<()> {
    run("flake-image", &["long"])
}

#[tier(full, hosts)]
#[requires(cluster, "nix", "patchelf", "umoci", "skopeo")]
#[test]
fn vms_and_functions_run_on_a_host_laid_out_like_nixos() -> Result<()> {
    run("nixos-like", &[])
}

#[tier(full, hosts)]
#[requires(cluster, "nix", "patchelf", "slirp4netns", "target/wheels")]
#[test]
fn python_and_flake_vms_run_on_hosts_laid_out_like_nixos() -> Result<()> {
    run("nixos-like", &["long"])
}

#[tier(full, hosts)]
#[requires(cluster)]
#[test]
fn the_self_test_passes_and_leaves_nothing() -> Result<()> {
    run("self-test", &[])
}

#[tier(full, functions)]
#[requires(cluster)]
#[test]
fn functions_are_rebuilt_after_a_hypervisor_change() -> Result<()> {
    run("self-test", &["rebuild"])
}

#[tier(standard)]
#[requires(cluster)]
#[test]
fn guests_mount_shared_directories() -> Result<()> {
    run("shares", &[])
}

#[tier(full, hosts)]
#[requires(cluster, "alioth")]
#[test]
fn alioth_passes_the_conformance_suite_under_nested_kvm() -> Result<()> {
    run("nested", &["alioth"])
}

#[tier(full, hosts)]
#[requires(cluster)]
#[test]
fn forks_keep_their_memory_under_ksm() -> Result<()> {
    run("nested", &["ksm"])
}

#[tier(full, hosts)]
#[requires(cluster)]
#[test]
fn vms_and_functions_get_pci_devices_behind_an_emulated_iommu() -> Result<()> {
    run("nested", &["vfio"])
}

#[tier(full, faults)]
#[requires(cluster)]
#[test]
fn operations_survive_outages_leader_changes_and_each_other() -> Result<()> {
    run("operations-under-faults", &[])
}

#[tier(standard)]
#[requires(cluster, "ceph-osd")]
#[test]
fn a_ceph_journal_keeps_flushed_writes_through_a_takeover() -> Result<()> {
    run("journal", &[])
}

#[tier(standard)]
#[requires(cluster, "nbdinfo")]
#[test]
fn flushed_writes_survive_a_destroyed_cache_without_ceph() -> Result<()> {
    run("store-durability", &["kills", "second_bucket"])
}

#[tier(full, recovery)]
#[requires(cluster)]
#[test]
fn store_durability_holds_through_faults_and_other_features() -> Result<()> {
    run("store-durability", &["outage"])?;
    run("store-durability-faults", &["journal"])?;
    run("store-durability-faults", &["inline"])
}

#[tier(standard)]
#[requires(cluster, "cc")]
#[test]
fn a_durable_vm_fails_over_without_losing_a_write() -> Result<()> {
    run("durable", &[])
}

#[tier(standard)]
#[requires(cluster, "cc")]
#[test]
fn concurrent_commands_hold_and_neighbours_stay_apart() -> Result<()> {
    run("neighbours", &[])
}

#[tier(standard)]
#[requires(cluster, "cc", "openssl", "nats-server")]
#[test]
fn every_credential_is_replaced_under_load() -> Result<()> {
    run("rotation", &[])
}

#[tier(standard)]
#[requires(cluster, "cc")]
#[test]
fn hot_data_follows_a_migration_and_a_vm_is_cached_whole() -> Result<()> {
    run("warm-disks", &[])
}

#[tier(standard)]
#[requires(cluster, "ceph-osd", "ceph-mds", "ceph-fuse", "radosgw")]
#[test]
fn a_vm_runs_on_ceph_storage() -> Result<()> {
    run("storage", &["short"])
}

#[tier(full, ceph)]
#[requires(cluster, "ceph-mds", "ceph-fuse", "radosgw", "aws")]
#[test]
fn every_storage_class_works_on_ceph() -> Result<()> {
    run("storage", &[])
}

#[tier(full, ceph)]
#[requires(cluster, "rbd-mirror")]
#[test]
fn a_volume_is_mirrored_to_a_second_site() -> Result<()> {
    run("mirror", &[])
}

#[tier(full, ceph)]
#[requires(cluster, "ceph-osd", "pg_ctlcluster")]
#[test]
fn postgres_loses_no_commit_with_its_node() -> Result<()> {
    run("postgres-failover", &[])
}

#[tier(full, recovery)]
#[requires(cluster, "pg_ctlcluster", "umoci", "skopeo")]
#[test]
fn postgres_with_a_wal_disk_survives_ten_node_losses() -> Result<()> {
    run("postgres-failover", &["wal"])
}

#[tier(full, recovery)]
#[requires(cluster, "pg_ctlcluster", "umoci", "skopeo")]
#[test]
fn postgres_under_pgbench_is_restored_from_the_copy_after_its_store_is_lost() -> Result<()> {
    run("postgres-failover", &["backup"])
}

#[tier(standard)]
#[requires(cluster)]
#[test]
fn every_route_checks_the_role_and_the_namespace() -> Result<()> {
    run("access", &[])
}

#[tier(full, workloads)]
#[requires(cluster, "grpcurl", "target/schemathesis")]
#[test]
fn grpcurl_and_schemathesis_accept_the_apis() -> Result<()> {
    run("api-clients", &[])
}

#[tier(full, workloads)]
#[requires(cluster, "chromium", "target/playwright", "nix")]
#[test]
fn the_dashboard_works_in_chromium() -> Result<()> {
    run("dashboard", &[])
}

#[tier(standard)]
#[requires(
    cluster,
    "cc",
    "prometheus",
    "promtool",
    "ceph-osd",
    "git",
    "nix",
    "openssl"
)]
#[test]
fn prometheus_scrapes_the_nodes_and_alerts() -> Result<()> {
    run("monitoring", &[])
}

#[tier(standard)]
#[requires(cluster, "git", "nginx", "umoci", "skopeo", "nix")]
#[test]
fn a_git_push_updates_a_deployment() -> Result<()> {
    run("gitops", &["short"])
}

#[tier(full, workloads)]
#[requires(cluster, "git", "nginx", "umoci", "skopeo", "nix")]
#[test]
fn a_git_push_rolls_a_deployment_without_a_failed_request() -> Result<()> {
    run("gitops", &[])
}

#[tier(standard)]
#[requires(cluster, "cc")]
#[test]
fn a_backup_restores_a_vm_on_a_new_cluster() -> Result<()> {
    run("backup", &[])
}

#[tier(full, faults)]
#[requires(cluster, "target/wheels")]
#[test]
fn a_cluster_is_restored_from_a_second_store() -> Result<()> {
    run("recovery", &[])
}

#[tier(standard)]
#[requires(cluster, "cc")]
#[test]
fn a_failover_follows_the_policy_and_keeps_the_writes_it_leaves() -> Result<()> {
    run("failover", &["lossless"])
}

#[tier(standard)]
#[requires(cluster, "cc")]
#[test]
fn by_default_a_vm_fails_over_by_itself_and_never_runs_twice() -> Result<()> {
    run("failover", &["auto"])
}

#[tier(standard)]
#[requires(cluster, "cc")]
#[test]
fn without_a_quorum_a_vm_runs_while_the_store_confirms_it() -> Result<()> {
    run("quorum", &[])
}

#[tier(full, faults)]
#[requires(cluster, "cc")]
#[test]
fn vms_keep_their_writes_through_power_cuts_and_store_outages() -> Result<()> {
    run("failover", &[])
}

#[tier(full, faults)]
#[requires(cluster, loop_device, "xfs_io", "faketime")]
#[test]
fn nodes_recover_from_full_disks_and_wrong_clocks() -> Result<()> {
    run("broken-nodes", &[])
}

#[tier(full, faults)]
#[requires(cluster)]
#[test]
fn vms_start_although_network_commands_time_out() -> Result<()> {
    run("busy-host", &[])
}

#[tier(standard)]
#[requires(cluster, "cc")]
#[test]
fn deleted_vms_return_from_the_trash_and_from_backups() -> Result<()> {
    run("undo", &[])
}

#[tier(full, recovery)]
#[requires(cluster, "mkfs.btrfs")]
#[test]
fn a_failed_mount_is_reported_and_no_data_is_formatted() -> Result<()> {
    run("mounts", &[])
}

#[tier(full, recovery)]
#[requires(cluster)]
#[test]
fn all_disks_of_a_vm_come_from_one_instant() -> Result<()> {
    run("disk-groups", &[])
}

#[tier(full, recovery)]
#[requires(cluster)]
#[test]
fn checkpoints_work_after_a_power_cut_during_one() -> Result<()> {
    run("interrupted-checkpoint", &[])
}

#[tier(full, recovery)]
#[requires(cluster)]
#[test]
fn disks_move_between_stopped_vms() -> Result<()> {
    run("moved-disks", &[])
}

#[tier(full, recovery)]
#[requires(cluster)]
#[test]
fn recovery_points_outlive_disks_images_and_networks() -> Result<()> {
    run("recovery-points", &[])
}

#[tier(full, recovery)]
#[requires(cluster)]
#[test]
fn every_recovery_point_restores_after_random_changes() -> Result<()> {
    run("random-recovery", &["28", "1", "2", "3"])
}

#[tier(full, faults)]
#[requires(cluster, loop_device)]
#[test]
fn no_record_is_lost_in_twenty_minutes_of_faults() -> Result<()> {
    run("soak", &[])
}

#[tier(standard)]
#[requires(cluster, "target/newer-qemu")]
#[test]
fn vms_keep_running_through_a_rolling_upgrade() -> Result<()> {
    run("upgrade", &[])
}

#[tier(full, workloads)]
#[requires(cluster, "git", "nix")]
#[test]
fn a_gitops_source_is_confined_to_its_namespace() -> Result<()> {
    run("gitops-namespace", &[])
}

#[tier(full, workloads)]
#[requires(cluster)]
#[test]
fn two_teams_use_the_same_names() -> Result<()> {
    run("teams", &[])
}

#[tier(full, functions)]
#[requires(cluster)]
#[test]
fn earlier_function_versions_respect_the_memory_quota() -> Result<()> {
    run("function-quota", &[])
}

#[tier(standard)]
#[requires(cluster, "socat")]
#[test]
fn memory_is_saved_by_pages_and_forks_share_it() -> Result<()> {
    run("memory", &["short"])
}

#[tier(full, memory)]
#[requires(cluster, "socat")]
#[test]
fn memory_survives_fifty_suspends_and_a_hundred_forks() -> Result<()> {
    run("memory", &["long"])
}

#[tier(full, memory)]
#[requires(cluster, "socat")]
#[test]
fn memory_survives_stalls_and_failed_resumes() -> Result<()> {
    run("memory", &["faults"])
}

#[tier(standard)]
#[requires(cluster, "target/e2b", "socat", "dnsmasq", "node")]
#[test]
fn the_e2b_sdks_run_sandboxes() -> Result<()> {
    run("sandboxes", &[])
}

#[tier(full, memory)]
#[requires(
    cluster,
    "target/e2b/cli",
    "socat",
    "dnsmasq",
    "node",
    "docker-registry",
    "skopeo",
    "umoci"
)]
#[test]
fn sandboxes_build_templates_and_survive_faults() -> Result<()> {
    run("sandboxes", &["long"])
}

#[tier(full, memory)]
#[requires(cluster, "target/e2b", "skopeo")]
#[test]
fn a_start_waits_for_few_store_requests() -> Result<()> {
    run("start-path", &[])
}

#[tier(full, memory)]
#[requires(cluster, "target/e2b/cli", "skopeo", "node")]
#[test]
fn sandboxes_avoid_the_reported_bugs_of_other_tools() -> Result<()> {
    run("sandbox-reports", &[])
}

#[tier(full, workloads)]
#[requires(
    cluster,
    "target/e2b",
    "target/sandbox-image",
    "target/sandbox-mirror",
    "skopeo",
    "umoci"
)]
#[test]
fn the_debian_templates_install_packages_and_run_a_notebook() -> Result<()> {
    run("sandbox-tools", &[])
}

#[tier(full, faults)]
#[requires(cluster, "git")]
#[test]
fn namespaces_and_gitops_survive_a_rolling_upgrade() -> Result<()> {
    run("upgrade-teams", &[])
}

#[tier(standard)]
#[requires(cluster, "openssl")]
#[test]
fn credentials_follow_the_conventions_of_the_aws_cli() -> Result<()> {
    run("credentials", &[])
}

#[tier(standard)]
#[requires(cluster, "openssl", "nbdinfo")]
#[test]
fn nbd_and_the_api_work_over_tls() -> Result<()> {
    run("tls", &[])
}

#[tier(standard)]
#[requires(cluster, "qemu-img")]
#[test]
fn images_are_imported_dumped_and_verified() -> Result<()> {
    run("images", &[])
}

#[tier(standard)]
#[requires(cluster, "nbdinfo")]
#[test]
fn earlier_configs_and_host_limits_are_handled() -> Result<()> {
    run("hosts", &[])
}

#[tier(standard)]
#[requires(cluster, "nbdinfo")]
#[test]
fn a_new_server_is_protected_serves_bursts_and_repairs_volumes() -> Result<()> {
    run("busy-server", &[])
}

#[tier(standard)]
#[requires(cluster, "nbdinfo", "qemu-img")]
#[test]
fn a_busy_store_is_backed_up_restored_scrubbed_and_healed() -> Result<()> {
    run("backup-store", &[])
}

#[tier(full, glidefs)]
#[requires(cluster, "radosgw", "target/stores")]
#[test]
fn real_stores_pass_the_contract_and_the_kill_test() -> Result<()> {
    run("stores", &[])
}

#[tier(full, glidefs)]
#[requires(cluster, "nbd-client")]
#[test]
fn the_linux_nbd_driver_survives_a_store_outage() -> Result<()> {
    run("nbd-outage", &[])
}

#[tier(standard)]
#[requires(cluster, "dpkg-shlibdeps", "nix")]
#[test]
fn the_debian_packages_work_outside_the_checkout() -> Result<()> {
    run("install", &["deb"])
}

#[tier(full, hosts)]
#[requires(cluster, "systemd-nspawn", "dpkg-shlibdeps", "nix", "/dev/fuse")]
#[test]
fn vms_survive_restarts_upgrades_and_shutdowns_under_systemd() -> Result<()> {
    run("systemd", &[])
}

#[tier(standard)]
#[requires(cluster, "qemu-io")]
#[test]
fn the_data_of_release_0_2_0_opens() -> Result<()> {
    run("released-data", &[])
}

#[tier(standard)]
#[requires(cluster, "qemu-io", "ceph-osd")]
#[test]
fn the_ceph_journal_of_release_0_2_0_is_replayed() -> Result<()> {
    run("released-data", &["ceph"])
}

#[tier(standard)]
#[requires(cluster, "cc", "qemu-img")]
#[test]
fn the_quick_start_boots_stops_and_resumes_a_vm() -> Result<()> {
    run("try-blixard", &[])
}

#[tier(full, hosts)]
#[requires(cluster, "target/current-root")]
#[test]
fn vms_run_and_migrate_on_current_versions() -> Result<()> {
    run_on_current_versions("hypervisors", &[])
}

#[tier(full, hosts)]
#[requires(cluster, "target/current-root")]
#[test]
fn memory_is_saved_by_pages_on_current_versions() -> Result<()> {
    run_on_current_versions("memory", &[])
}

#[tier(full, hosts)]
#[requires(cluster, "target/current-root")]
#[test]
fn functions_answer_on_current_versions() -> Result<()> {
    run_on_current_versions("functions", &["short"])
}

#[tier(full, hosts)]
#[requires(cluster, "target/current-root", "target/current-wheels")]
#[test]
fn images_and_runtimes_work_on_current_versions() -> Result<()> {
    run_on_current_versions("runtimes", &["current-wheels"])
}

#[tier(full, hosts)]
#[requires(cluster, "target/current-root")]
#[test]
fn ceph_storage_works_on_current_versions() -> Result<()> {
    run_on_current_versions("storage", &["short"])
}

#[tier(full, hosts)]
#[requires(cluster, "target/current-root")]
#[test]
fn a_flake_vm_wakes_through_s3_on_current_versions() -> Result<()> {
    run_on_current_versions("nix", &[])
}

#[tier(full, hosts)]
#[requires(cluster, "target/current-root")]
#[test]
fn the_self_test_passes_on_current_versions() -> Result<()> {
    run_on_current_versions("self-test", &[])
}

#[tier(standard)]
#[requires(
    cluster,
    "protoc",
    "mkfs.xfs",
    "nbd-client",
    "qemu-io",
    "target/guest-kernel-newest/vmlinuz"
)]
#[test]
fn the_csi_driver_mounts_a_volume_and_devices_outlive_their_processes() -> Result<()> {
    run("csi", &["short"])
}

#[tier(full, csi)]
#[requires(
    cluster,
    "protoc",
    "mkfs.xfs",
    "nbd-client",
    "target/guest-kernel-newest/vmlinuz"
)]
#[test]
fn csi_volumes_survive_interrupted_calls_and_lost_nodes() -> Result<()> {
    run("csi", &[])
}

#[tier(full, csi)]
#[requires(cluster, "protoc", "target/csi-nodes/root.img")]
#[test]
fn nomad_runs_the_csi_driver() -> Result<()> {
    run("csi-nomad", &[])
}

#[tier(full, csi)]
#[requires(cluster, "protoc", "mkfs.xfs", "nbdcopy", "target/csi-nodes/root.img")]
#[test]
fn a_kubelet_runs_the_helm_chart() -> Result<()> {
    run("csi-kubernetes", &[])
}

#[tier(standard)]
#[requires(cluster, "nbdinfo", "qemu-img")]
#[test]
fn a_diff_lists_the_changed_ranges() -> Result<()> {
    run("diff", &["short"])
}

#[tier(full, glidefs)]
#[requires(cluster, "nbdinfo", "nbdcopy", "qemu-img")]
#[test]
fn a_diff_gives_an_incremental_backup() -> Result<()> {
    run("diff", &[])
}
