//! Each command either takes effect or fails with the cause.

use std::net::TcpListener;

use super::*;

#[tier(full, workloads)]
#[requires("qemu-system-x86_64", "pkill")]
#[test]
fn delete_purges_only_the_disks_that_the_vm_created() -> Result<()> {
    let cluster = Cluster::alone()?;
    let exists = |name| cluster.glidefs(0, &["snapshot", "take", name]).is_ok();
    cluster.glidefs(0, &["export", "create", "golden", "1"])?;
    expect(
        &cluster,
        "blixard vm create a --memory 64M --disk golden:1 --disk own:1",
        0,
        "`golden` already existed",
    );
    expect(&cluster, "blixard vm delete a --purge", 0, "deleted");
    expect(
        &cluster,
        "blixard vm create b --memory 64M --disk kept:1",
        0,
        "running",
    );
    expect(&cluster, "blixard vm delete b --keep-disks", 0, "deleted");
    expect(
        &cluster,
        "blixard vm create c --memory 64M --disk kept=golden",
        1,
        "not a fork of `golden`",
    );
    expect(&cluster, "blixard vm delete c", 0, "deleted");
    expect(
        &cluster,
        "blixard vm create d --memory 64M --disk later=typo",
        1,
        "typo",
    );
    cluster.ask(0, &["vm", "stop", "d"])?;
    cluster.glidefs(0, &["export", "create", "later", "1"])?;
    expect(&cluster, "blixard vm delete d", 0, "deleted");
    assert_eq!(
        ["golden", "kept", "later", "own"].map(exists),
        [true, true, true, false]
    );
    Ok(())
}

#[tier(standard)]
#[requires("qemu-system-x86_64", "pkill")]
#[test]
fn invalid_requests_name_their_cause() -> Result<()> {
    let cluster = Cluster::alone()?;
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let port = taken.local_addr()?.port().to_string();
    for (arguments, cause) in [
        ("", "kernel"),
        ("--disk a --memory-mb 2", "memory"),
        ("--disk a --cpus 0", "cpus"),
        ("--disk a --idle-after 3", "idle"),
        ("--disk a=./debian.qcow2", "debian.qcow2"),
        (&format!("--disk a --port {port}:80"), &port),
    ] {
        expect(
            &cluster,
            &format!("blixard vm create a {arguments}"),
            1,
            cause,
        );
    }
    let dry_run = "printf '[[vm]]\\nname=\"%s\"\\ndisks=[{name=\"shared\"}]\\n' a b | blixard apply --dry-run -f -";
    expect(&cluster, dry_run, 1, "disk `shared`");
    expect(&cluster, "blixard get vms -o json", 0, "[]");
    Ok(())
}

#[tier(standard)]
#[requires("qemu-system-x86_64", "pkill")]
#[test]
fn kubectl_and_incus_forms_are_accepted() -> Result<()> {
    let cluster = Cluster::alone()?;
    expect(
        &cluster,
        "blixard vm create a --dry-run --memory 1GiB --disk a:10G",
        0,
        "node-0",
    );
    let apply = "printf '[[vm]]\\nname=\"x\"\\nmemory_mb=64\\ndisks=[{name=\"x\"}]\\nlabels={\"app.kubernetes.io/version\"=\"1.2\"}' | blixard apply -f -";
    expect(&cluster, apply, 0, "x");
    expect(&cluster, "blixard vm ls -o json", 0, "\"1.2\"");
    expect(&cluster, "blixard describe vm/x", 0, "node-0");
    expect(&cluster, "blixard delete vm x", 0, "deleted");
    Ok(())
}

#[tier(standard)]
#[requires("qemu-system-x86_64", "pkill")]
#[test]
fn a_vm_with_nothing_to_boot_is_shown_as_failed() -> Result<()> {
    let cluster = Cluster::alone()?;
    cluster.ask(
        0,
        &["vm", "create", "a", "--memory", "64M", "--disk", "a:1"],
    )?;
    eventually(&cluster, "blixard vm list", "no bootable disk");
    assert_eq!(cluster.ask(0, &["vm", "show", "a"])?["phase"], "failed");
    expect(&cluster, "blixard vm stop a", 0, "stopped");
    Ok(())
}

#[tier(standard)]
#[requires("qemu-system-x86_64", "pkill")]
#[test]
fn a_long_data_directory_works_and_a_failed_init_leaves_no_process() -> Result<()> {
    let cluster = Cluster::empty()?;
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let config = format!(
        "data_dir = 'failed'\nlisten = '{}'\nglidefs.store = 'file://$PWD/store'",
        taken.local_addr()?
    );
    expect(
        &cluster,
        &format!("echo \"{config}\" >a.toml; blixard cluster init -c a.toml"),
        2,
        "in use",
    );
    eventually(
        &cluster,
        "pgrep -af \"$PWD/failed\" || echo none left",
        "none left",
    );
    // On a host whose service is still starting, `cluster init` would create a second cluster.
    expect(
        &cluster,
        "blixard --socket failed/blixard.sock vm list",
        2,
        "systemctl status blixardd",
    );

    let data = format!("$PWD/{}", "long".repeat(30));
    let create = format!(
        "blixard cluster init --data {data}; export BLIXARD_SOCKET={data}/blixard.sock; blixard vm create a --memory 64M --disk a:1; blixard vm delete a"
    );
    expect(&cluster, &create, 0, "a: running");
    Ok(())
}

#[tier(full, workloads)]
#[requires(guest)]
#[test]
fn a_change_reaches_a_suspended_vm_and_its_console_has_one_user() -> Result<()> {
    let [kernel, initrd] = cluster::image()?;
    let cluster = Cluster::alone()?;
    let apply = |release: u32| {
        let spec = format!(
            "[[vm]]\nname = 'web'\nmemory_mb = 192\nkernel = './vmlinuz'\ninitrd = 'initrd'\ncommand_line = 'console=ttyS0 quiet release={release}'"
        );
        format!("echo \"{spec}\" >web.toml; blixard apply -f web.toml")
    };
    expect(
        &cluster,
        &format!("cp '{kernel}' '{initrd}' .; {}", apply(1)),
        0,
        "web",
    );
    cluster.wait_for_shell(0, "web", 1)?;
    let second = "timeout 8 blixard vm console web >first 2>&1 & sleep 2; echo 'touch /late' | blixard vm console web || wait";
    expect(&cluster, second, 0, "in use");
    assert_eq!(cluster.say(0, "web", "test -e /late; echo $?")?, "1");

    cluster.ask(0, &["vm", "suspend", "web"])?;
    expect(&cluster, &apply(2), 1, "--restart");
    expect(&cluster, &format!("{} --restart", apply(2)), 0, "web");
    cluster.wait_for_shell(0, "web", 2)?;
    ensure!(
        cluster
            .say(0, "web", "cat /proc/cmdline")?
            .contains("release=2")
    );
    Ok(())
}
