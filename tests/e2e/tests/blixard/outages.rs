//! Real guests while daemons restart, the quorum is lost, or a node fails.

use std::thread::sleep;

use super::*;

/// Appends 1, 2, 3 and so on to a file, with a sync after each line.
const WRITER: &str = "(n=0; until [ -e /run/stop ]; do n=$((n+1)); echo $n >>/data/load; sync; echo $n >/run/synced; sleep 0.2; done) >/dev/null 2>&1 & echo started";

fn assert_no_reboot_and_no_lost_write(cluster: &Cluster) -> Result<()> {
    let synced = cluster.say(0, "web", "touch /run/stop; sleep 2; cat /run/synced")?;
    ensure!(synced.parse::<u64>()? > 10, "{synced} writes");
    let compare = format!(
        "echo 3 >/proc/sys/vm/drop_caches; seq {synced} | cmp - /data/load && wc -l </data/boots"
    );
    assert_eq!(cluster.say(0, "web", &compare)?, "1");
    Ok(())
}

#[tier(full, faults)]
#[requires(cluster)]
#[test]
fn a_rolling_restart_reboots_no_vm_and_loses_no_write() -> Result<()> {
    let image = cluster::image()?;
    let mut cluster = Cluster::on_hosts(3)?;
    let (on, _) = make(&cluster, &image)?;
    cluster.say(0, "web", WRITER)?;
    for node in 0..3 {
        cluster.stop(node)?;
        sleep(Duration::from_secs(30));
        assert_eq!(cluster.status(on, "web")?, "running");
        cluster.run(node)?;
    }
    assert_no_reboot_and_no_lost_write(&cluster)
}

#[tier(full, faults)]
#[requires(guest)]
#[test]
fn without_a_quorum_vms_run_and_reads_are_marked_stale() -> Result<()> {
    let image = cluster::image()?;
    let mut cluster = Cluster::of(3)?;
    let (on, _) = make(&cluster, &image)?;
    cluster.say(0, "web", WRITER)?;
    cluster.kill(1);
    cluster.kill(2);
    sleep(Duration::from_secs(8));
    expect(&cluster, "blixard vm list", 1, "node-2");
    expect(&cluster, "blixard vm show web --json", 1, "\"stale\": true");
    assert_eq!(cluster.status(on, "web")?, "running");
    // The first node to return restores the quorum, and the leader may then fail the other one's VMs over at once.
    for node in if on == 2 { [2, 1] } else { [1, 2] } {
        cluster.run(node)?;
    }
    assert_no_reboot_and_no_lost_write(&cluster)
}

#[tier(full, faults)]
#[requires(cluster)]
#[test]
fn salvage_is_saved_before_the_vm_migrates_back() -> Result<()> {
    const MARKER: &str = "never-published";
    let image = cluster::image()?;
    let mut cluster = Cluster::on_hosts(3)?;
    let (on, _) = make(&cluster, &image)?;
    let faults = Arc::clone(&cluster.store().context("no S3 server")?.faults);
    faults.set("outage=1")?;
    cluster.say(0, "web", &format!("echo {MARKER} >/data/note; sync"))?;
    cluster.lose(on)?;
    faults.set("outage=0")?;
    runs_elsewhere(&cluster, on)?;
    // The migration then arrives while the node saves the salvage in the background.
    faults.set("delay_ms=1000")?;
    cluster.run(on)?;
    let node = format!("node-{on}");
    eventually(
        &cluster,
        &format!("blixard vm migrate web --to {node}"),
        &format!("running on {node}"),
    );
    faults.set("delay_ms=0")?;
    let events = cluster.ask(0, &["events", "--of", "web"])?.to_string();
    ensure!(!events.contains("migration aborted"), "{events}");
    // The fork that receives the salvage is `web.NUMBER`.
    let log = std::fs::read_to_string(cluster.data(on).join("glidefs.log"))?;
    let copies = log.matches("a client connected export=\"web.").count();
    ensure!(copies == 1, "the salvage was copied {copies} times\n{log}");
    expect(
        &cluster,
        "blixard salvage restore web --boot",
        0,
        "restored",
    );
    let copy = cluster.ask(0, &["vm", "show", "web-salvage"])?;
    cluster.wait_for_shell(node_of(&copy["node"])?, "web-salvage", 1)?;
    assert_eq!(cluster.say(0, "web-salvage", "cat /data/note")?, MARKER);
    Ok(())
}
