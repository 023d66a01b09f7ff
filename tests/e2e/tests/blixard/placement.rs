//! Placement by cached bytes, with real guests and an S3 endpoint.

use test_harness::warm_wake::Guest;

use super::*;

fn fetched_bytes_max(mebibytes: u64) -> u64 {
    (mebibytes << 20) / 20
}

/// Writes a file of this size, and sleeps and wakes the VM.
fn wake_on_the_warm_node(mebibytes: u64) -> Result<Guest> {
    let image = cluster::image()?;
    let mut guest = Guest::start(&image)?;
    let warm = guest.node;
    guest.write(mebibytes)?;
    guest.sleep()?;
    let mut best = serde_json::Value::Null;
    let is_reported = wait_until(PATIENCE, || {
        best = guest.cluster.ask(1, &["plan", "web"]).unwrap_or_default()["nodes"][0].clone();
        best["cached_bytes"].as_u64() >= Some(mebibytes << 20)
    });
    ensure!(is_reported && node_of(&best["name"])? == warm, "{best}");
    ensure!(best["cached_percent"].as_u64() >= Some(95), "{best}");
    let wake = guest.wake(&[])?;
    ensure!(
        guest.node == warm && wake.fetched_bytes < fetched_bytes_max(mebibytes),
        "{wake:?}"
    );
    Ok(guest)
}

#[tier(standard)]
#[requires(guest)]
#[test]
fn a_vm_wakes_where_its_data_is_cached() -> Result<()> {
    wake_on_the_warm_node(64).map(drop)
}

#[tier(full, workloads)]
#[requires(guest)]
#[test]
fn a_node_stays_warm_while_its_vm_writes_on_another() -> Result<()> {
    const MEBIBYTES: u64 = 256;
    let mut guest = wake_on_the_warm_node(MEBIBYTES)?;
    let warm = guest.node;
    let copied = "export=web is_complete=true";
    let copies = || guest.cluster.log(warm).matches(copied).count();
    let copies_before = copies();
    let other = node_of(&guest.cluster.ask(0, &["vm", "migrate", "web"])?["node"])?;
    guest
        .cluster
        .say(0, "web", "echo changed >/data/note; sync")?;
    guest.sleep()?;
    // A wake cancels the background copy into the fill cache.
    ensure!(
        wait_until(PATIENCE, || copies() > copies_before),
        "{}",
        guest.cluster.log(warm)
    );
    let wake = guest.wake(&[other])?;
    ensure!(
        guest.node == warm && wake.fetched_bytes < fetched_bytes_max(MEBIBYTES),
        "{wake:?}"
    );
    assert_eq!(guest.cluster.say(0, "web", "cat /data/note")?, "changed");
    Ok(())
}
