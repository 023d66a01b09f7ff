//! Importing images, and VMs that boot from them.

use super::*;

/// Makes `disk.raw` and `disk.qcow2`: ext4 with the files `greeting` and `random`.
const MAKE_DISK: &str = "PATH=$PATH:/sbin; mkdir files; echo hello >files/greeting; head -c 1M /dev/urandom >files/random
    mkfs.ext4 -q -d files disk.raw 64M; qemu-img convert -O qcow2 disk.raw disk.qcow2";

fn with_disk(nodes: usize) -> Result<Cluster> {
    let cluster = Cluster::of(nodes)?;
    expect(&cluster, MAKE_DISK, 0, "");
    Ok(cluster)
}

#[tier(full, workloads)]
#[requires(guest, "qemu-img", "sfdisk")]
#[test]
fn an_image_boots_on_any_node_and_outlives_its_files() -> Result<()> {
    let ([kernel, initrd], cluster) = (cluster::image()?, with_disk(2)?);
    let import = format!(
        "cp '{kernel}' '{initrd}' .; blixard image import base disk.qcow2 --kernel vmlinuz --initrd initrd --command-line 'quiet from=image'; rm vmlinuz initrd"
    );
    expect(&cluster, &import, 0, "base:1: imported");
    cluster.ask(0, &["cluster", "drain", "node-0"])?;
    let port = server::free_address()?.port();
    let apply = format!(
        "printf '[[vm]]\\nname=\"web\"\\nimage=\"base\"\\nmemory_mb=192\\nports=[{{listen={port},to=80}}]' | blixard apply -f -"
    );
    expect(&cluster, &apply, 0, "web: new");
    cluster.wait_for_shell(1, "web", 1)?;
    // Only an emulated guest gets `no_timer_check`.
    let booted = cluster.say(0, "web", "cat /data/greeting /proc/cmdline | xargs")?;
    assert_eq!(
        booted.replace("no_timer_check ", ""),
        "hello quiet from=image console=ttyS0"
    );

    // The guest serves version 2 over HTTP. That version has no kernel, so the VM must stay on version 1.
    let url = format!("http://{}:{port}", Cluster::address(0));
    expect(
        &cluster,
        &format!("no_proxy='*' blixard image import base {url}/absent"),
        1,
        "404",
    );
    cluster.say(0, "web", "yes | head -c 4096 >/data/next; sync")?;
    expect(
        &cluster,
        &format!("no_proxy='*' blixard image import base {url}/next"),
        0,
        "base:2: imported",
    );
    expect(&cluster, &apply, 0, "unchanged");
    expect(
        &cluster,
        "blixard cluster drain node-0 --undo; blixard vm migrate web",
        0,
        "running on node-0",
    );
    let fork = node_of(&cluster.ask(0, &["vm", "fork", "web", "copy"])?["node"])?;
    cluster.wait_for_shell(fork, "copy", 1)?;

    expect(
        &cluster,
        "blixard vm delete web; blixard image delete base:1",
        1,
        "VM `copy` uses",
    );
    expect(&cluster, "blixard image delete base", 1, "several versions");
    expect(
        &cluster,
        "blixard vm delete copy; blixard image delete base:1",
        0,
        "base:1: deleted",
    );
    expect(
        &cluster,
        "blixard vm create web --image base:1",
        1,
        "not found",
    );
    Ok(())
}

#[tier(standard)]
#[requires("qemu-system-x86_64", "pkill", "qemu-img", "mkfs.ext4")]
#[test]
fn an_export_equals_the_import_and_is_sparse() -> Result<()> {
    let cluster = with_disk(1)?;
    for import in [
        "blixard image import a - --sha256 $(sha256sum disk.raw | cut -c-64) <disk.raw",
        "qemu-img convert -c -O qcow2 disk.raw 'a b,c'; blixard image import a 'a b,c'",
    ] {
        let script = format!(
            "{import}; rm -f out; blixard image export a out; cmp out disk.raw; test $(du -m out | cut -f1) -lt 20"
        );
        expect(&cluster, &script, 0, "exported");
    }
    expect(&cluster, "blixard image export a out", 1, "exists");
    let kernel = "blixard image import b --kernel files/greeting; blixard image export b k --part kernel; cmp k files/greeting";
    expect(&cluster, kernel, 0, "exported");
    Ok(())
}

#[tier(standard)]
#[requires("qemu-system-x86_64", "pkill", "qemu-img", "mkfs.ext4")]
#[test]
fn a_bad_image_is_refused_and_leaves_nothing_behind() -> Result<()> {
    let cluster = with_disk(1)?;
    let partitioned = |label| {
        format!(
            "truncate -s 8M bad; echo , | /sbin/sfdisk -q -X {label} bad; blixard image import ok bad; blixard image delete ok; truncate -s -512 bad"
        )
    };
    for (make, cause) in [
        ("touch bad", "empty"),
        ("echo '<html>' >bad", "not a disk image"),
        ("gzip <disk.qcow2 | head -c -9 >bad", "gzip"),
        (
            "qemu-img convert -O vmdk disk.raw bad",
            "only raw and qcow2",
        ),
        (
            "qemu-img create -f qcow2 -F raw -b disk.raw bad",
            "backing file",
        ),
        (
            "qemu-img create -f qcow2 -o data_file=data bad 1M",
            "data file",
        ),
        ("head -c 1M disk.qcow2 >bad", "truncated"),
        ("head -c -512 disk.qcow2 >bad", "truncated"),
        (
            "qemu-img convert -c -O qcow2 disk.raw bad; truncate -s -1024 bad",
            "conversion failed",
        ),
        ("head -c 32M disk.raw >bad", "truncated"),
        (&partitioned("gpt"), "truncated"),
        (&partitioned("dos"), "truncated"),
    ] {
        expect(&cluster, &format!("rm -f bad; {make}"), 0, "");
        expect(&cluster, "blixard image import a bad", 1, cause);
    }
    expect(
        &cluster,
        &format!(
            "blixard image import a disk.raw --sha256 {}",
            "0".repeat(64)
        ),
        1,
        "SHA-256",
    );
    expect(&cluster, "blixard image list --json", 0, "[]");
    expect(
        &cluster,
        "find store node-0/images -type f | grep -c -e /seg/ -e images/",
        1,
        "0",
    );
    Ok(())
}

#[tier(standard)]
#[requires("qemu-system-x86_64", "pkill", "qemu-img", "mkfs.ext4")]
#[test]
fn an_existing_disk_never_changes_its_image_version() -> Result<()> {
    let cluster = with_disk(1)?;
    let apply = |source| {
        format!("printf '[[vm]]\\nname=\"a\"\\nmemory_mb=64\\n{source}' | blixard apply -f -")
    };
    let (import, latest) = (
        "blixard image import base disk.raw",
        apply("image=\"base\""),
    );
    expect(
        &cluster,
        &format!("{import}; {latest}; blixard vm stop a --now; {import}"),
        0,
        "base:2",
    );
    expect(&cluster, &apply("image=\"base:2\""), 1, "cannot change");
    expect(
        &cluster,
        &format!("{}; {latest}", apply("disks=[{name=\"other\"}]")),
        0,
        "disks",
    );
    expect(&cluster, "blixard image delete base:1", 1, "VM `a` uses");
    expect(
        &cluster,
        &format!("blixard vm delete a --keep-disks; {latest}; blixard image delete base:1"),
        1,
        "VM `a` uses",
    );
    expect(
        &cluster,
        &format!(
            "blixard vm stop a --now; blixard vm delete a --keep-disks; {}",
            apply("image=\"base:2\"")
        ),
        1,
        "comes from image `base:1`",
    );

    expect(
        &cluster,
        "blixard vm delete a; blixard image delete base:1",
        0,
        "base:1: deleted",
    );
    let mut kept = Client::connect(&Address::Unix(cluster.disks(0)?), "a")?;
    let original = std::fs::read(cluster.data(0).with_file_name("disk.raw"))?;
    ensure!(
        original.starts_with(&kept.read(0, 32 << 20)?),
        "the kept disk lost its image's data"
    );
    Ok(())
}
