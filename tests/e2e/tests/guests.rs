//! A real Linux kernel as the client: its filesystem on our disk, while servers die and change below it.

use anyhow::{Context as _, Result, ensure};
use test_attributes::{requires, tier};
use test_e2e::crashpoints::Filesystem;
use test_e2e::filesystems;
use test_e2e::migration::{Kill, Migration};
use test_e2e::power::host::{self, Host};
use test_harness::guest::files::{
    self, FOUND, KILLS, MEANT, ensure_no_complaints, kill_under_load,
};
use test_harness::guest::talk;
use test_harness::guest::{Contents, Disk, Guest, Kernel, SERVER, SERVER_PORT};
use test_harness::server;
use test_harness::site::{Site, text};
use test_harness::tool::Background;

const PATIENCE: std::time::Duration = std::time::Duration::from_secs(30);
/// After so many seconds the kernel sends a request again that was on its way when the server died.
const REQUEST_SECONDS: u32 = 10;
/// The server's socket, as if it were in the guest.
const SOCKET: &str = "\
socat UNIX-LISTEN:/run/nbd.sock,fork TCP:192.0.2.100:10809 >/run/socat.log 2>&1 &
until [ -e /run/nbd.sock ]; do sleep 0.1; done";

#[tier(full, glidefs)]
#[requires(guest, "nbd-client")]
#[test]
fn a_kernels_filesystem_survives_kill_9_and_moves_to_another_node() -> Result<()> {
    let tools = ["nbd-client", "mkfs.ext4", "e2fsck"];
    let kernel = Kernel::fetched()?;
    let ours = [server::binary()?, "socat".into()];
    let contents = Contents {
        modules: vec!["nbd"],
        tools: tools.map(Into::into).into_iter().chain(ours).collect(),
    };
    let mut site = Site::new()?;
    let mut guest = Guest::boot(&site.path("guest-0"), &kernel, &contents, &[])?;
    guest.dial(&site.server.unix())?;
    guest.run(&format!(
        "{SOCKET}
        glidefs attach --nbd /run/nbd.sock --request-timeout {REQUEST_SECONDS} ext4 /dev/nbd0 >/run/keep.log 2>&1 &
        until grep /dev/nbd0 /run/keep.log; do sleep 0.1; done"
    ))?;
    guest.run("mkfs.ext4 -q -F /dev/nbd0 && mount -t ext4 /dev/nbd0 /mnt")?;
    kill_under_load(&mut guest, &mut site)?;
    let lost = guest
        .run("cat /run/keep.log")?
        .matches("reconnected")
        .count();
    ensure!(lost >= KILLS, "the connection was lost {lost} times");
    let meant = guest.run(MEANT)?;
    guest.run("umount /mnt && e2fsck -f -n /dev/nbd0 && mount -t ext4 /dev/nbd0 /mnt")?;
    let found = guest.run(FOUND)?;
    ensure!(found == meant, "the same node reads something else");
    let size = serde_json::json!({"size_gb": 3});
    site.server
        .ask_for_success("PUT", "/api/exports/ext4", Some(&size))?;
    guest.run(
        "until [ $(blockdev --getsize64 /dev/nbd0) = $((3 << 30)) ]; do sleep 0.1; done
        dd if=/dev/zero of=/dev/nbd0 bs=1M seek=3071 count=1 conv=fsync",
    )?;
    guest.run(
        "cd / && umount /mnt && kill -TERM $(pidof glidefs)
        until ! pidof glidefs; do sleep 0.1; done
        [ $(blockdev --getsize64 /dev/nbd0) = 0 ]",
    )?;
    ensure_no_complaints(&mut guest)?;
    drop(guest);

    // Another node and another machine: only the store knows the files.
    let status = site.server.terminate()?;
    ensure!(status.success(), "SIGTERM: {status}");
    site.move_on()?;
    let mut guest = Guest::boot(&site.path("guest-1"), &kernel, &contents, &[])?;
    guest.dial(&site.server.unix())?;
    connect(&mut guest)?;
    guest.run("e2fsck -f -n /dev/nbd0 && mount -t ext4 /dev/nbd0 /mnt")?;
    let found = guest.run(FOUND)?;
    ensure!(found == meant, "another node reads something else");
    ensure_no_complaints(&mut guest)
}

#[tier(full, glidefs)]
#[requires(guest)]
#[test]
fn a_disk_of_qemu_stalls_while_its_server_is_dead_and_loses_nothing() -> Result<()> {
    let tools = ["mkfs.ext4", "e2fsck"];
    let kernel = Kernel::fetched()?;
    let contents = Contents {
        modules: vec!["virtio_blk"],
        tools: tools.map(Into::into).to_vec(),
    };
    let mut site = Site::new()?;
    let disk = Disk::Export {
        socket: site.server.socket.clone(),
        export: "ext4".to_owned(),
    };
    let mut guest = Guest::boot(&site.path("guest-0"), &kernel, &contents, &[disk])?;
    guest.run("mkfs.ext4 -q -F /dev/vda && mount -t ext4 -o discard /dev/vda /mnt")?;
    kill_under_load(&mut guest, &mut site)?;
    let meant = guest.run(MEANT)?;
    guest.run("umount /mnt && e2fsck -f -n /dev/vda && mount -t ext4 /dev/vda /mnt")?;
    let found = guest.run(FOUND)?;
    ensure!(found == meant, "what was written is not what is read");
    ensure_no_complaints(&mut guest)
}

/// The kernel's own NBD client, and QEMU's: neither notices that the server became another process.
#[tier(full, glidefs)]
#[requires(guest, "nbd-client")]
#[test]
fn kernels_write_on_while_the_server_is_replaced_by_another_process() -> Result<()> {
    let tools = ["nbd-client", "mkfs.ext4", "e2fsck"];
    let kernel = Kernel::fetched()?;
    let contents = Contents {
        modules: vec!["nbd", "virtio_blk"],
        tools: tools.map(Into::into).to_vec(),
    };
    let mut site = Site::new()?;
    let disk = Disk::Export {
        socket: site.server.socket.clone(),
        export: "qemu".to_owned(),
    };
    let mut guest = Guest::boot(&site.path("guest-0"), &kernel, &contents, &[disk])?;
    guest.dial(&site.server.unix())?;
    connect(&mut guest)?;
    for device in ["/dev/nbd0", "/dev/vda"] {
        guest.run(&format!(
            "mkfs.ext4 -q -F {device} && mount -t ext4 {device} /mnt"
        ))?;
        files::under_load(&mut guest, &mut site, |_guest, site| {
            site.server.upgrade().map(drop)
        })?;
        let meant = guest.run(MEANT)?;
        guest.run(&format!(
            "umount /mnt && e2fsck -f -n {device} && mount -t ext4 {device} /mnt"
        ))?;
        let found = guest.run(FOUND)?;
        ensure!(
            found == meant,
            "{device}: what was written is not what is read"
        );
        guest.run("cd / && umount /mnt && rm /run/sums /run/stop /run/stopped")?;
    }
    ensure_no_complaints(&mut guest)
}

/// Several connections, both sizes of blocks, two exports at once, a snapshot, discard, and an export that grew.
#[tier(full, glidefs)]
#[requires(guest, "nbd-client")]
#[test]
fn a_kernel_meets_exports_of_every_kind() -> Result<()> {
    let kernel = Kernel::fetched()?;
    let contents = Contents {
        modules: vec!["nbd"],
        tools: vec!["nbd-client".into()],
    };
    let site = Site::new()?;
    let ask = |method: &str, path: &str, body: serde_json::Value| {
        let answer = site.server.ask(method, path, Some(&body))?;
        ensure!(answer.status < 300, "{path}: {}", answer.body);
        Ok(())
    };
    let mut guest = Guest::boot(&site.path("guest-0"), &kernel, &contents, &[])?;
    // Connections over a unix socket come from a process each here, and would be several clients.
    guest.dial(&site.server.tcp())?;
    let connect = format!("nbd-client {SERVER} {SERVER_PORT}");
    guest.run(&format!(
        "{connect} -N one -b 512 -C 4 /dev/nbd0
        {connect} -N two -b 4096 /dev/nbd1
        dd if=/dev/urandom of=/run/piece bs=64k count=64
        dd if=/run/piece of=/dev/nbd0 bs=64k seek=16 conv=fsync
        dd if=/dev/nbd0 of=/dev/nbd1 bs=1M count=8 conv=fsync
        echo 3 >/proc/sys/vm/drop_caches
        dd if=/dev/nbd1 bs=64k skip=16 count=64 | cmp - /run/piece"
    ))?;
    ask(
        "POST",
        "/api/exports/one/snapshots",
        serde_json::json!({"name": "before"}),
    )?;
    guest.run(&format!(
        "blkdiscard -o 1048576 -l 4194304 /dev/nbd0
        dd if=/dev/nbd0 bs=64k skip=16 count=64 | cmp -n 4194304 - /dev/zero
        {connect} -N one@before /dev/nbd2
        [ $(blockdev --getro /dev/nbd2) = 1 ]
        dd if=/dev/nbd2 bs=64k skip=16 count=64 | cmp - /run/piece
        (dd if=/run/piece of=/dev/nbd2 bs=64k count=1 conv=fsync 2>&1 || true) | grep -E 'not permitted|Read-only'
        nbd-client -d /dev/nbd2
        nbd-client -d /dev/nbd1"
    ))?;
    ask("PUT", "/api/exports/two", serde_json::json!({"size_gb": 3}))?;
    let size = guest.run(&format!(
        "{connect} -N two /dev/nbd1
        dd if=/dev/nbd1 bs=64k skip=16 count=64 | cmp - /run/piece
        blockdev --getsize64 /dev/nbd1"
    ))?;
    ensure!(size.ends_with(&(3_u64 << 30).to_string()), "{size}");
    Ok(())
}

/// Through `glidefs vhost-user`: its monitor knows nothing of NBD, and the guest nothing of any server.
#[tier(standard)]
#[requires(guest)]
#[test]
fn a_vhost_user_disk_stalls_while_its_server_is_dead_and_loses_nothing() -> Result<()> {
    let tools = ["mkfs.ext4", "e2fsck"];
    let kernel = Kernel::fetched()?;
    let contents = Contents {
        modules: vec!["virtio_blk"],
        tools: tools
            .map(Into::into)
            .into_iter()
            .chain([server::built("exercise")?])
            .collect(),
    };
    let mut site = Site::new()?;
    let (socket, glidefs) = (site.path("vm.sock"), server::binary()?);
    let nbd = site.server.socket.display().to_string();
    let arguments = ["vhost-user", "--nbd", &nbd, "ext4", text(&socket)];
    let door = Background::start(text(&glidefs), &arguments, &[])?;
    ensure!(
        server::wait_until(PATIENCE, || socket.exists()),
        "glidefs vhost-user does not listen"
    );
    let disk = Disk::VhostUser(socket);
    let mut guest = Guest::boot(&site.path("guest-0"), &kernel, &contents, &[disk])?;
    guest.run("mkfs.ext4 -q -F /dev/vda && mount -t ext4 -o discard /dev/vda /mnt")?;
    guest.run("exercise /mnt/exercised --changes 1000")?;
    kill_under_load(&mut guest, &mut site)?;
    site.server.upgrade()?;
    let meant = guest.run(MEANT)?;
    guest.run("umount /mnt && e2fsck -f -n /dev/vda && mount -t ext4 /dev/vda /mnt")?;
    let found = guest.run(FOUND)?;
    ensure!(found == meant, "what was written is not what is read");
    ensure_no_complaints(&mut guest)?;
    drop((guest, door));
    Ok(())
}

/// Through `glidefs ublk`, in the guest: a block device without an NBD client of the kernel's.
#[tier(full, glidefs)]
#[requires(guest, "target/guest-kernel-newest/vmlinuz")]
#[test]
fn a_ublk_device_stalls_while_its_server_is_dead_and_loses_nothing() -> Result<()> {
    let tools = ["mkfs.ext4", "e2fsck", "socat"];
    let kernel = Kernel::newest()?;
    let ours = [server::binary()?, server::built("exercise")?];
    let contents = Contents {
        modules: vec!["ublk_drv", "ext4"],
        tools: tools.map(Into::into).into_iter().chain(ours).collect(),
    };
    let mut site = Site::new()?;
    let mut guest = Guest::boot(&site.path("guest-0"), &kernel, &contents, &[])?;
    guest.dial(&site.server.unix())?;
    guest.run(&format!(
        "{SOCKET}
        glidefs ublk --nbd /run/nbd.sock ext4 >/run/ublk.log 2>&1 &
        until [ -s /run/ublk.log ]; do sleep 0.1; done
        cat /run/ublk.log; [ -b /dev/ublkb0 ]"
    ))?;
    guest.run("mkfs.ext4 -q -F /dev/ublkb0 && mount -t ext4 -o discard /dev/ublkb0 /mnt")?;
    guest.run("exercise /mnt/exercised --changes 1000")?;
    kill_under_load(&mut guest, &mut site)?;
    site.server.upgrade()?;
    let meant = guest.run(MEANT)?;
    guest.run("umount /mnt && e2fsck -f -n /dev/ublkb0 && mount -t ext4 /dev/ublkb0 /mnt")?;
    let found = guest.run(FOUND)?;
    ensure!(found == meant, "what was written is not what is read");
    guest.run(
        "cd / && umount /mnt && kill -TERM $(pidof glidefs)
        until ! pidof glidefs; do sleep 0.1; done
        cat /run/ublk.log; [ ! -e /dev/ublkb0 ] && [ ! -e /dev/ublkc0 ]",
    )?;
    ensure_no_complaints(&mut guest)
}

/// Every `nbd-client` line of the README, as it stands there.
#[tier(standard)]
#[requires(guest, "nbd-client")]
#[test]
fn the_readme_connects_a_kernel() -> Result<()> {
    let tools = ["nbd-client", "socat"];
    let kernel = Kernel::fetched()?;
    let contents = Contents {
        modules: vec!["nbd"],
        tools: tools.map(Into::into).to_vec(),
    };
    let commands = talk::commands_in(include_str!("../../../README.md"), "nbd-client");
    ensure!(!commands.is_empty(), "the README connects no kernel");
    let site = Site::new()?;
    let mut guest = Guest::boot(&site.path("guest-0"), &kernel, &contents, &[])?;
    guest.dial(&site.server.unix())?;
    // What the README takes for given: the server's socket on this machine, and sudo.
    guest.run(&format!(
        "mkdir -p /var/run
        printf '#!/bin/sh\\nexec \"$@\"\\n' >/tools/sudo && chmod +x /tools/sudo
        socat UNIX-LISTEN:/var/run/glidefs.sock,fork TCP:{SERVER}:{SERVER_PORT} >/run/socat.log 2>&1 &
        until [ -e /var/run/glidefs.sock ]; do sleep 0.1; done"
    ))?;
    for command in commands {
        guest.run(command)?;
        let size = guest.run("blockdev --getsize64 /dev/nbd0")?;
        ensure!(size == (1_u64 << 30).to_string(), "{command}: {size} bytes");
        guest.run(
            "dd if=/dev/urandom of=/run/piece bs=64k count=1
            dd if=/run/piece of=/dev/nbd0 bs=64k seek=3 conv=fsync
            echo 3 >/proc/sys/vm/drop_caches
            dd if=/dev/nbd0 of=/run/back bs=64k skip=3 count=1 && cmp /run/piece /run/back",
        )?;
        guest.run("nbd-client -d /dev/nbd0")?;
    }
    ensure_no_complaints(&mut guest)
}

/// The server and the kernel that uses it are one machine, connected as the README says.
#[tier(full, glidefs)]
#[requires(guest, "nbd-client")]
#[test]
fn a_kernel_uses_the_server_on_its_own_machine() -> Result<()> {
    let kernel = Kernel::fetched()?;
    let more = Contents {
        modules: vec!["nbd"],
        tools: vec!["nbd-client".into(), "e2fsck".into()],
    };
    let folder = tempfile::tempdir()?;
    let mut host = Host::new(folder.path(), &kernel, more)?;
    let host::Running {
        mut guest, client, ..
    } = host.boot("vm-alice")?;
    client.disconnect()?;
    let commands = talk::commands_in(include_str!("../../../README.md"), "nbd-client");
    let mut commands = commands.into_iter().filter(|it| it.contains("-unix"));
    let command = commands.next().context("the README has no such command")?;
    guest.run("printf '#!/bin/sh\\nexec \"$@\"\\n' >/tools/sudo && chmod +x /tools/sudo")?;
    // By itself, and with several connections.
    for (connect, then) in [
        (
            command.to_owned(),
            "mkfs.ext4 -q -F /dev/nbd0 && mount -t ext4 /dev/nbd0 /data",
        ),
        (
            format!("{command} -C 4"),
            "mount -t ext4 /dev/nbd0 /data && [ \"$(sha256sum </data/file)\" = \"$(cat /data/sum)\" ]",
        ),
    ] {
        guest.run(&connect)?;
        guest.run(&format!("mkdir -p /data && {then}"))?;
        guest.run(
            "dd if=/dev/urandom of=/data/file bs=1M count=8 && sha256sum </data/file >/data/sum
            umount /data && e2fsck -f -n /dev/nbd0 && nbd-client -d /dev/nbd0",
        )?;
    }
    ensure_no_complaints(&mut guest)
}

#[tier(full, glidefs)]
#[requires(guest, "nbd-client", "mkfs.xfs")]
#[test]
fn xfs_on_two_tebibytes_is_made_exercised_trimmed_and_whole_after_kill_9() -> Result<()> {
    let kernel = Kernel::fetched()?;
    filesystems::play(Filesystem::Xfs, &kernel, 1)?;
    Ok(())
}

/// There and back, and once more with the new owner killed at the moment that it is one.
#[tier(full, glidefs)]
#[requires(guest)]
#[test]
fn a_guest_moves_between_two_nodes_while_it_writes() -> Result<()> {
    let kernel = Kernel::fetched()?;
    let folder = tempfile::tempdir()?;
    let mut migration = Migration::begin(folder.path(), &kernel)?;
    migration.go()?;
    migration.go()?;
    migration.go_despite(Some(Kill::TargetPromoted))?;
    migration.judge()?;
    Ok(())
}

fn connect(guest: &mut Guest) -> Result<()> {
    let options = format!("-N ext4 -b 4096 -t {REQUEST_SECONDS}");
    guest.run(&format!(
        "nbd-client {options} {SERVER} {SERVER_PORT} /dev/nbd0"
    ))?;
    Ok(())
}
