//! Blixard with real machines: what its users do, by its own command line.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "clients are threads of their own, in real time"
)]

mod commands;
mod images;
mod outages;
mod placement;
mod scenarios;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use test_attributes::{requires, tier};
use test_harness::blocking_client::{Address, Client};
use test_harness::cluster::{self, Cluster};
use test_harness::errors::fails_with;
use test_harness::linear::History;
use test_harness::server::{self, wait_until};
use test_harness::{http, tool};

const SUM: &str = "sha256sum </data/file";
const PATIENCE: Duration = Duration::from_secs(150);
const CLIENT_PAUSE: Duration = Duration::from_millis(150);

/// Checks a script's exit code, and that its output contains `text`.
#[track_caller]
fn expect(cluster: &Cluster, script: &str, code: i32, text: &str) {
    let output = cluster
        .shell(0, &format!("exec 2>&1; {script}"))
        .expect("sh runs");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.code() == Some(code) && printed.contains(text),
        "{script}: {}\n{printed}",
        output.status
    );
}

/// Repeats a script until its output contains `text`.
#[track_caller]
fn eventually(cluster: &Cluster, script: &str, text: &str) {
    let mut printed = String::new();
    let is_found = wait_until(PATIENCE, || {
        std::thread::sleep(CLIENT_PAUSE);
        printed = String::from_utf8_lossy(&cluster.shell(0, script).expect("sh runs").stdout)
            .into_owned();
        printed.contains(text)
    });
    assert!(is_found, "{script}: no `{text}` in\n{printed}");
}

/// Creates a machine with a disk. Returns where it runs.
fn create(cluster: &Cluster, [kernel, initrd]: &[String; 2], more: &[&str]) -> Result<usize> {
    let words = ["vm", "create", "web", "--memory-mb", "192"];
    let boot = ["--disk", "web:0.25", "--kernel", kernel, "--initrd", initrd];
    let web = cluster.ask(0, &[&words[..], &boot, more].concat())?;
    ensure!(web["phase"] == "running", "{web}");
    node_of(&web["node"])
}

/// The same, and a file on the disk. Returns its sum too.
fn make(cluster: &Cluster, image: &[String; 2]) -> Result<(usize, String)> {
    let on = create(cluster, image, &[])?;
    cluster.wait_for_shell(on, "web", 1)?;
    Ok((on, write(cluster)?))
}

fn write(cluster: &Cluster) -> Result<String> {
    cluster.say(0, "web", "head -c 1000000 /dev/urandom >/data/file; sync")?;
    cluster.say(0, "web", SUM)
}

fn node_of(name: &serde_json::Value) -> Result<usize> {
    let number = name.as_str().and_then(|it| it.strip_prefix("node-"));
    Ok(number
        .with_context(|| format!("{name} is no node"))?
        .parse()?)
}

/// What a machine that has broken out hears when it asks for the disk of this one.
fn told_another(cluster: &Cluster) -> Result<String> {
    let uri = format!("nbd+unix:///web?socket={}", cluster.disks(0)?.display());
    let who = ["--reuid=1879099999", "--regid=1879048192", "--clear-groups"];
    let words = [&who[..], &["nbdinfo", "--size", &uri]].concat();
    let told = tool::output("setpriv", &words)?;
    Ok(String::from_utf8_lossy(&told.stderr).into_owned())
}

#[tier(full, faults)]
#[requires(root, guest, "nbdinfo")]
#[test]
fn a_machine_outlives_its_node_sleeps_and_wakes_with_its_disk() -> Result<()> {
    let image = cluster::image()?;
    let mut cluster = Cluster::alone()?;
    let (_, sum) = make(&cluster, &image)?;
    let before = cluster.ask(0, &["vm", "show", "web"])?;

    // Nothing of the machine is in the process that ends.
    cluster.kill(0);
    cluster.run(0)?;
    let again = cluster.ask(0, &["vm", "show", "web"])?;
    ensure!(again["generation"] == before["generation"], "{again}");
    ensure!(
        cluster.say(0, "web", SUM)? == sum,
        "it reads something else"
    );

    // Its server is started again, and it may connect to it, though it is nobody here.
    let glidefs = format!("glidefs run -c {}", cluster.data(0).display());
    tool::run("pkill", &["-KILL", "-f", &glidefs])?;
    let again = "echo 3 >/proc/sys/vm/drop_caches; sha256sum </data/file";
    ensure!(cluster.say(0, "web", again)? == sum, "its disk is another");
    let confined = cluster.confined(0, "web")?;
    ensure!(confined, "it has all rights, or no bounds");

    let asleep = cluster.ask(0, &["vm", "sleep", "web"])?;
    ensure!(
        asleep["phase"] == "asleep" && asleep["node"].is_null(),
        "{asleep}"
    );
    let left = std::fs::read_dir(cluster.data(0).join("vms"))?.count();
    ensure!(left == 0, "{left} machines are left");
    // Nobody uses its disk, and another machine may not either.
    let told = told_another(&cluster)?;
    ensure!(told.contains("policy"), "its disk is open: {told}");
    let awake = cluster.ask(0, &["vm", "wake", "web"])?;
    ensure!(awake["node"] == asleep["warm_on"], "{awake}");
    cluster.wait_for_shell(0, "web", 2)?;
    ensure!(
        cluster.say(0, "web", SUM)? == sum,
        "it woke with something else"
    );
    // Its guest was shut down, and not cut off.
    let events = cluster.ask(0, &["events", "--of", "web"])?;
    ensure!(!events.to_string().contains("failed"), "{events}");
    cluster.ask(0, &["vm", "delete", "web"])?;
    let left = cluster.ask(0, &["vm", "list"])?;
    ensure!(left == serde_json::json!([]), "{left}");
    Ok(())
}

/// All that a cluster knew is lost, and nobody made a copy. Its disks are in the store, and a new cluster goes on with them.
#[tier(full, faults)]
#[requires(guest)]
#[test]
fn a_new_cluster_goes_on_with_the_disks_of_a_lost_one() -> Result<()> {
    let image = cluster::image()?;
    let mut cluster = Cluster::of(1)?;
    let (_, sum) = make(&cluster, &image)?;
    // The disk knows the number of its newest placement, which is not the first.
    cluster.ask(0, &["vm", "sleep", "web"])?;
    cluster.ask(0, &["vm", "wake", "web"])?;
    cluster.lose(0)?;
    std::fs::remove_dir_all(cluster.data(0))?;

    cluster.run(0)?;
    let known = cluster.ask(0, &["vm", "list"])?;
    ensure!(known == serde_json::json!([]), "{known}");
    // The store belongs to the lost cluster until the operator removes its mark.
    let Err(refusal) = create(&cluster, &image, &[]) else {
        anyhow::bail!("the new cluster took a disk of another one");
    };
    let refusal = format!("{refusal:#}");
    let Some((id, _)) = refusal
        .split_once("this store has the disks of cluster ")
        .and_then(|it| it.1.split_once(';'))
    else {
        anyhow::bail!("{refusal}");
    };
    let mark = format!("cluster.{id}.owner");
    cluster.glidefs(
        0,
        &[
            "export",
            "promote",
            &mark,
            "--force",
            "--expected-epoch",
            "1",
        ],
    )?;
    cluster.glidefs(0, &["export", "delete", &mark, "--purge"])?;
    create(&cluster, &image, &[])?;
    cluster.wait_for_shell(0, "web", 1)?;
    ensure!(cluster.say(0, "web", SUM)? == sum, "its disk is another");
    Ok(())
}

/// Nobody uses it, so nothing of it is on any node; somebody comes by the port of another node, and it goes on where it was.
#[tier(standard)]
#[requires(guest)]
#[test]
fn a_machine_that_rests_goes_on_when_somebody_comes() -> Result<()> {
    let image = cluster::image()?;
    let cluster = Cluster::of(2)?;
    let port = server::free_address()?.port();
    let way = format!("{port}:80");
    let more = ["--port", &way, "--idle-after", "8"];
    let on = create(&cluster, &image, &more)?;
    let get = |path: &str| {
        let door = (Cluster::address(1 - on), port).into();
        http::ask(door, "GET", path, None)
    };
    // The other node has heard of it, and the guest boots still.
    cluster.ask(1 - on, &["vm", "show", "web"])?;
    let boots = get("/boots")?;
    ensure!(boots.status == 200, "{boots:?}");
    cluster.wait_for_shell(on, "web", 1)?;
    let sum = write(&cluster)?;
    cluster.say(0, "web", "echo $$ >/run/known")?;
    let known = cluster.say(0, "web", "cat /run/known")?;

    // For as long as somebody in it says so.
    let lock =
        "sleep 9999 3<>/dev/virtio-ports/blixard.awake >/dev/null 2>&1 & echo $! | tee /run/lock";
    let lock = cluster.say(0, "web", lock)?;
    std::thread::sleep(Duration::from_secs(13));
    let web = cluster.ask(0, &["vm", "show", "web"])?;
    ensure!(web["phase"] == "running", "it does not stay awake: {web}");
    cluster.say(0, "web", &format!("kill {lock}; echo 1"))?;

    for time in 0..2 {
        let mut web = serde_json::Value::Null;
        let rests = wait_until(PATIENCE, || {
            web = cluster.ask(0, &["vm", "show", "web"]).unwrap_or_default();
            web["phase"] == "suspended"
        });
        ensure!(rests, "time {time}: it does not rest: {web}");
        for node in 0..2 {
            let left = std::fs::read_dir(cluster.data(node).join("vms"))?.count();
            ensure!(left == 0, "time {time}: {left} machines are left");
        }
        ensure!(get("/boots")?.body == boots.body, "it booted");
        ensure!(
            cluster.say(0, "web", "cat /run/known")? == known,
            "it forgot"
        );
        let again = "echo 3 >/proc/sys/vm/drop_caches; sha256sum </data/file";
        ensure!(cluster.say(0, "web", again)? == sum, "its disk is another");
    }
    // One whose disk somebody has written to meanwhile boots: its memory would destroy the filesystem. A moment ago, and where it is warm.
    cluster.ask(0, &["vm", "suspend", "web"])?;
    let socket = Address::Unix(cluster.disks(on)?);
    let mut stranger = Client::connect(&socket, "web")?;
    stranger.write((256 << 20) - 4096, &[7; 4096])?;
    stranger.disconnect()?;
    cluster.ask(0, &["vm", "resume", "web"])?;
    let twice = get("/boots")?;
    ensure!(twice.body.lines().count() == 2, "{twice:?}");
    // And who stopped one means it.
    cluster.ask(0, &["vm", "stop", "web"])?;
    fails_with(get("/boots"), "Connection re")?;
    Ok(())
}

#[tier(standard)]
#[requires("qemu-system-x86_64", "pkill")]
#[test]
fn nodes_begin_join_leave_and_stop_by_the_command_line() -> Result<()> {
    let cluster = Cluster::empty()?;
    let names = |by: usize| -> Result<Vec<String>> {
        let nodes = cluster.ask(by, &["nodes"])?;
        let nodes = nodes.as_array().context("a list")?;
        let names = nodes.iter().filter_map(|it| it["name"].as_str());
        Ok(names.map(str::to_owned).collect())
    };
    cluster.begin(0, &["init"])?;
    let invitation = cluster.invite(0, 1)?;
    cluster.begin(1, &["join", invitation.to_str().context("a path")?])?;
    ensure!(names(0)?.len() == 2 && names(1)? == names(0)?);
    cluster.ask(1, &["cluster", "leave"])?;
    ensure!(names(0)? == ["node-0"], "{:?}", names(0));
    fails_with(names(1), "cannot reach")?;
    fails_with(
        cluster.glidefs(1, &["export", "list"]),
        "cannot reach the API",
    )?;
    let refused = format!(
        "{:#}",
        cluster.begin(1, &["init"]).expect_err("it has left")
    );
    ensure!(refused.contains("has left its cluster"), "{refused}");
    std::fs::remove_dir_all(cluster.data(1))?;
    let invitation = cluster.invite(0, 1)?;
    cluster.begin(1, &["join", invitation.to_str().context("a path")?])?;
    cluster.ask(1, &["cluster", "leave"])?;
    // And the one that led until now, of two.
    let invitation = cluster.invite(0, 2)?;
    cluster.begin(2, &["join", invitation.to_str().context("a path")?])?;
    cluster.ask(0, &["cluster", "leave"])?;
    ensure!(names(2)? == ["node-2"], "{:?}", names(2));
    let alone = cluster.ask(2, &["cluster", "leave"]).expect_err("the last");
    let alone = format!("{alone:#}");
    ensure!(alone.contains("only node in the cluster"), "{alone}");
    // It is the same one again behind a stop.
    let id = |by| Ok::<_, anyhow::Error>(cluster.ask(by, &["nodes"])?[0]["id"].clone());
    let known = id(2)?;
    cluster.ask(2, &["cluster", "stop"])?;
    fails_with(names(2), "cannot reach")?;
    cluster.begin(2, &["init"])?;
    ensure!(id(2)? == known, "it is another one");
    Ok(())
}

/// Its shell knows afterwards what it knew before, and no request of its disk failed.
#[tier(full, faults)]
#[requires(guest)]
#[test]
fn a_machine_moves_between_nodes_while_it_writes() -> Result<()> {
    let image = cluster::image()?;
    let cluster = Cluster::of(2)?;
    let (first, sum) = make(&cluster, &image)?;
    let load = "touch /run/written; (while true; do date +%s%N >>/data/load; sync; echo x >>/run/written; done) >/dev/null 2>&1 & echo $! >/run/load";
    cluster.say(0, "web", load)?;
    let written = || -> Result<u64> {
        let said = cluster.say(0, "web", "wc -l </run/written")?;
        Ok(said.parse()?)
    };
    let mut before = written()?;
    for on in [1 - first, first] {
        let web = cluster.ask(0, &["vm", "migrate", "web"])?;
        ensure!(node_of(&web["node"])? == on, "{web}");
        let after = written()?;
        ensure!(after > before, "it was {before}, and is {after}");
        before = after;
    }
    // What it knows of its files is forgotten first: they are read from the disk.
    let again =
        "kill $(cat /run/load); sync; echo 3 >/proc/sys/vm/drop_caches; sha256sum </data/file";
    ensure!(cluster.say(0, "web", again)? == sum, "its disk is another");
    let complaints = cluster.say(0, "web", "dmesg | grep -c -i error")?;
    ensure!(complaints == "0", "{complaints} errors");
    // To the others, a node that is stopped is lost.
    let stopped = cluster.ask(first, &["cluster", "stop"]);
    let stopped = format!("{:#}", stopped.expect_err("it has a machine"));
    ensure!(stopped.contains("cluster drain"), "{stopped}");
    grow(&cluster, &image)
}

/// A machine that runs is changed by a file if that may stop it, and its disk is larger then.
fn grow(cluster: &Cluster, [kernel, initrd]: &[String; 2]) -> Result<()> {
    let file = cluster.data(0).join("machines.toml");
    let disks = "disks = [{ name = \"web\", size_gb = 0.5 }]";
    let text = format!(
        "[[vm]]\nname = \"web\"\nmemory_mb = 192\nkernel = {kernel:?}\ninitrd = {initrd:?}\n{disks}\n"
    );
    std::fs::write(&file, text)?;
    let apply = ["apply", "-f", file.to_str().context("a path")?];
    let left = cluster.ask(0, &apply).expect_err("it runs");
    ensure!(format!("{left:#}").contains("1 of 1"), "{left:#}");
    cluster.ask(0, &[&apply[..], &["--restart"]].concat())?;
    let web = cluster.ask(0, &["vm", "show", "web"])?;
    cluster.wait_for_shell(node_of(&web["node"])?, "web", 2)?;
    let bytes = cluster.say(0, "web", "blockdev --getsize64 /dev/vda")?;
    ensure!(bytes == (1 << 29).to_string(), "{bytes} bytes");
    let again = cluster.ask(0, &apply)?;
    ensure!(again[0]["changes"] == serde_json::json!([]), "{again}");
    cluster.ask(0, &["vm", "restart", "web", "--now"])?;
    let events = cluster.ask(0, &["events", "--of", "web"])?.to_string();
    ensure!(!events.contains("failed"), "{events}");
    Ok(())
}

/// Clients that write to a value of the cluster and read it, each by another node.
fn use_api(cluster: &Cluster, nodes: usize) -> Result<Arc<Mutex<History>>> {
    let path = "/v1/vms/register";
    let spec = |value: u64| {
        let place = serde_json::json!({"on": {"is": "nowhere"}});
        let value = value.to_string();
        serde_json::json!({"name": "register", "kernel": "/k", "command_line": value, "place": place})
            .to_string()
    };
    let first = cluster.socket(0);
    http::ask_at(&first, "POST", "/v1/vms", Some(&spec(0)))?;
    let stopped = Some(r#"{"wanted": "stopped"}"#);
    let stopped = http::ask_at(&first, "POST", &format!("{path}/want"), stopped)?;
    ensure!(stopped.status == 200, "{stopped:?}");
    let history = Arc::new(Mutex::new(History::default()));
    for node in 0..nodes {
        let (history, socket) = (Arc::clone(&history), cluster.socket(node));
        // They end with this process: one may wait for an answer that does not come.
        std::thread::spawn(move || {
            for turn in node..usize::MAX {
                std::thread::sleep(CLIENT_PAUSE);
                let is_write = turn % 3 == 0;
                let (number, value) = history.lock().expect("no panic").ask(is_write);
                let answer = match is_write {
                    true => http::ask_at(&socket, "PUT", path, Some(&spec(value))),
                    false => http::ask_at(&socket, "GET", path, None),
                };
                let Ok(answer) = answer.and_then(|it| Ok((it.status, it.json()?))) else {
                    continue;
                };
                if answer.0 == 200 {
                    let read = answer.1["spec"]["command_line"].as_str();
                    let read = read.and_then(|it| it.parse().ok());
                    history.lock().expect("no panic").answer(number, read);
                }
            }
        });
    }
    Ok(history)
}

/// Three hosts before an S3 server. The one with the machine is cut off while it sleeps, and while it runs, and then loses its power.
#[tier(full, faults)]
#[requires(cluster)]
#[test]
fn a_machine_outlives_the_loss_of_its_node() -> Result<()> {
    let image = cluster::image()?;
    let mut cluster = Cluster::on_hosts(3)?;
    let first = create(&cluster, &image, &["--port", "8080:80"])?;
    let boots = |cluster: &Cluster, by: usize| -> Result<usize> {
        let door = (cluster.hosts()?.address(by), 8080).into();
        Ok(http::ask(door, "GET", "/boots", None)?.body.lines().count())
    };
    // It answers by its port before its shell hears anything.
    let mut lives = [0; 3];
    let mut wait_for_shell = |cluster: &Cluster, on: usize| {
        lives[on] += 1;
        cluster.wait_for_shell(on, "web", lives[on])
    };
    ensure!(boots(&cluster, first)? == 1, "it has booted before");
    wait_for_shell(&cluster, first)?;
    let sum = write(&cluster)?;
    let history = use_api(&cluster, 3)?;

    // Nobody hears the node where its disk is warm: it wakes on another one, because somebody comes by the third.
    cluster.ask(0, &["vm", "sleep", "web"])?;
    cluster.hosts()?.cut_off(first)?;
    let by = (first + 1) % 3;
    ensure!(boots(&cluster, by)? == 2, "it did not wake");
    let second = node_of(&cluster.ask(by, &["vm", "show", "web"])?["node"])?;
    ensure!(second != first, "nobody hears that node");
    wait_for_shell(&cluster, second)?;
    ensure!(cluster.say(by, "web", SUM)? == sum, "its disk is another");
    cluster.hosts()?.join_again(first)?;
    let is_back = |cluster: &Cluster, by: usize| {
        let nodes = cluster.ask(by, &["nodes"]).unwrap_or_default();
        let mut nodes = nodes.as_array().into_iter().flatten();
        nodes.all(|it| it["is_lost"] == false)
    };
    ensure!(wait_until(PATIENCE, || is_back(&cluster, by)), "it is lost");

    // It runs, and is held before it runs elsewhere.
    cluster.hosts()?.cut_off(second)?;
    let third = runs_elsewhere(&cluster, second)?;
    let held = cluster.status(second, "web")?;
    ensure!(held == "paused", "two run: {held}");
    // What it wrote of its last boot may not have been published.
    ensure!(boots(&cluster, third)? > 0, "it did not boot");
    wait_for_shell(&cluster, third)?;
    cluster.hosts()?.join_again(second)?;
    let left = || std::fs::read_dir(cluster.data(second).join("vms")).map_or(1, Iterator::count);
    ensure!(wait_until(PATIENCE, || left() == 0), "it is there still");

    cluster.lose(third)?;
    let fourth = runs_elsewhere(&cluster, third)?;
    ensure!(boots(&cluster, fourth)? > 0, "it did not boot");
    wait_for_shell(&cluster, fourth)?;
    ensure!(
        cluster.say(fourth, "web", SUM)? == sum,
        "its disk is another"
    );
    // The lost one comes back, and lets it be.
    cluster.run(third)?;
    ensure!(
        wait_until(PATIENCE, || is_back(&cluster, third)),
        "it is lost"
    );
    let web = cluster.ask(third, &["vm", "show", "web"])?;
    ensure!(node_of(&web["node"])? == fourth, "{web}");

    let history = history.lock().expect("no panic");
    ensure!(history.answers() > 100, "{} answers", history.answers());
    let wrong = history.contradiction();
    ensure!(wrong.is_none(), "{wrong:?}");
    Ok(())
}

fn runs_elsewhere(cluster: &Cluster, than: usize) -> Result<usize> {
    let by = (than + 1) % 3;
    let mut web = serde_json::Value::Null;
    let moved = wait_until(PATIENCE, || {
        web = cluster.ask(by, &["vm", "show", "web"]).unwrap_or_default();
        let on = node_of(&web["node"]);
        web["phase"] == "running" && on.is_ok_and(|on| on != than)
    });
    ensure!(moved, "nobody else has it: {web}");
    node_of(&web["node"])
}

/// A machine that writes is forked, and what it was is kept. None of the three notices the others.
#[tier(standard)]
#[requires(guest)]
#[test]
fn a_fork_begins_as_the_machine_is_or_was() -> Result<()> {
    let image = cluster::image()?;
    let cluster = Cluster::of(2)?;
    let (on, old) = make(&cluster, &image)?;
    cluster.ask(1, &["vm", "snapshot", "create", "web", "v1"])?;
    cluster.say(0, "web", "head -c 500000 /dev/urandom >/data/file; sync")?;
    let new = cluster.say(0, "web", SUM)?;
    for (words, sum) in [
        (&["vm", "fork", "web", "now"][..], &new),
        (&["vm", "fork", "web", "then", "--snapshot", "v1"], &old),
    ] {
        let fork = cluster.ask(1, words)?;
        // What it shares is in the cache there, and what was flushed a moment ago as well.
        ensure!(node_of(&fork["node"])? == on, "{fork}");
        let name = words[3];
        cluster.wait_for_shell(on, name, 1)?;
        let found = cluster.say(0, name, SUM)?;
        ensure!(found == *sum, "`{name}` has {found}, and not {sum}");
        cluster.say(0, name, "echo mine >/data/file; sync")?;
    }
    ensure!(cluster.say(0, "web", SUM)? == new, "a fork has changed it");
    let kept = cluster.ask(0, &["vm", "snapshot", "list", "web"])?;
    ensure!(kept[0]["name"] == "v1", "{kept}");
    cluster.ask(0, &["vm", "snapshot", "delete", "web", "v1"])?;
    let kept = cluster.ask(0, &["vm", "snapshot", "list", "web"])?;
    ensure!(kept == serde_json::json!([]), "{kept}");

    // What is there already is nobody's fork, and what is lost is not begun anew.
    cluster.glidefs(on, &["fork", "web", "stray"])?;
    let refused = cluster.ask(0, &["vm", "fork", "web", "stray"]);
    let refused = refused.expect_err("a volume that has its own content");
    ensure!(
        format!("{refused:#}").contains("already exists"),
        "{refused:#}"
    );
    cluster.ask(0, &["vm", "sleep", "now"])?;
    cluster.glidefs(on, &["export", "delete", "now", "--purge"])?;
    let refused = cluster.ask(0, &["vm", "wake", "now", "--timeout", "20"]);
    let refused = refused.expect_err("its disk is gone");
    ensure!(format!("{refused:#}").contains("disk `now`"), "{refused:#}");

    // A machine whose disk cannot begin does not start without it.
    let words = [
        &[
            "vm",
            "create",
            "no",
            "--disk",
            "no=nothing",
            "--timeout",
            "20",
        ][..],
        &["--kernel", &image[0], "--initrd", &image[1]],
    ];
    let refused = cluster.ask(0, &words.concat());
    let refused = refused.expect_err("there is nothing that it could begin as");
    ensure!(
        format!("{refused:#}").contains("no export `nothing`"),
        "{refused:#}"
    );
    Ok(())
}
