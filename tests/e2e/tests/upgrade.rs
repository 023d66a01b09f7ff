//! A server that is replaced by the program that is installed now: its clients notice a pause.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use test_harness::blocking_client::Client;
use test_harness::history::History;
use test_harness::load::{self, Run, Shape};
use test_harness::pages::Filler;
use test_harness::server::{binary, wait_until};
use test_harness::site::{Site, text};
use test_harness::tool;

const ROUNDS: u64 = 5;
/// Answers between two upgrades.
const ANSWERS: u64 = 2000;
const WAIT_MAX: Duration = Duration::from_secs(60);
const PAGES: u64 = 4096;

/// What the clients and who replaces their server know of each other.
#[derive(Default)]
struct Shared {
    answers: AtomicU64,
    is_over: AtomicBool,
}

/// Writes until it is over, then reads everything back through the same connection. Returns the longest pause.
fn load(client: Client, (volume, row): (u64, u64), shared: &Shared) -> Result<Duration> {
    let shape = Shape {
        volume,
        pages: PAGES,
        depth: 16,
        flush_one_in: 20,
    };
    let mut run = match row {
        1 => Run::new(client, shape),
        row => Run::of_rows(client, shape, row),
    };
    let (mut history, mut filler) = (History::default(), Filler::new(volume));
    let (mut longest, mut last) = (Duration::ZERO, load::now());
    loop {
        if !shared.is_over.load(Ordering::Relaxed) {
            run.fill(&mut history, &mut filler)?;
        } else if run.is_idle() {
            break;
        }
        let answer = run.take(&mut history)?;
        answer.context("the server closed the connection")?;
        shared.answers.fetch_add(1, Ordering::Relaxed);
        longest = longest.max(last.elapsed());
        last = load::now();
    }
    let content = load::read_content(&mut run.client, shape, &history)?;
    history.check_nothing_lost(&content)?;
    run.client.disconnect()?;
    Ok(longest)
}

fn clients_stay(shards: usize) -> Result<()> {
    let site = Site::with(|settings| settings.shards = shards)?;
    let server = &site.server;
    let shared = Shared::default();
    let (unix, tcp) = (server.unix(), server.tcp());
    let clients = [(&unix, 1, 1), (&unix, 2, 1), (&unix, 3, 256), (&tcp, 4, 1)];
    let pauses = std::thread::scope(|scope| {
        let shared = &shared;
        let running = clients.map(|(address, volume, row)| {
            scope.spawn(move || {
                let client = Client::connect(address, &format!("vm-{volume}"))?;
                load(client, (volume, row), shared)
            })
        });
        let replaced = (1..=ROUNDS).try_for_each(|round| {
            let until = shared.answers.load(Ordering::Relaxed) + ANSWERS;
            let goes_on = || shared.answers.load(Ordering::Relaxed) >= until;
            ensure!(wait_until(WAIT_MAX, goes_on), "no answers in round {round}");
            let said = server.upgrade()?;
            ensure!(said["upgrades"] == round, "{said}");
            Ok(())
        });
        shared.is_over.store(true, Ordering::Relaxed);
        let pauses = running
            .into_iter()
            .map(|client| client.join().expect("no panic"));
        let pauses = pauses.collect::<Result<Vec<_>>>();
        replaced.and(pauses)
    });
    let pauses = pauses.with_context(|| server.log_tail())?;
    println!("longest pauses with {shards} shards: {pauses:?}");
    // Who comes now finds the door open, and what was written.
    let mut late = server.connect("vm-1")?;
    late.read(0, 4096)?;
    Ok(())
}

#[test]
fn clients_stay_connected() {
    clients_stay(1).expect("five upgrades");
}

#[test_attributes::tier(full, glidefs)]
#[test]
fn clients_of_several_shards_stay_connected() {
    clients_stay(2).expect("five upgrades");
}

#[test]
#[expect(clippy::disallowed_methods, reason = "what an operator edits")]
fn a_program_that_would_not_start_replaces_nothing() {
    let site = Site::new().expect("a server");
    let mut client = site.server.connect("vm").expect("connects");
    client.write(0, &[7; 4096]).expect("written");
    let config = site.path("node-0/glidefs.toml");
    std::fs::write(&config, "[cache]\ndri = \"x\"\n").expect("written");
    let error = site
        .server
        .upgrade()
        .expect_err("its configuration is wrong");
    assert!(format!("{error:#}").contains("dri`"), "{error:#}");
    client.flush().expect("the same server");
    assert_eq!(client.read(0, 4096).expect("read"), [7; 4096]);
}

/// What runs has the key in memory, and is the only one that can still read.
#[test]
fn a_program_that_could_not_read_the_store_replaces_nothing() {
    let site = Site::on_files().expect("a server");
    let mut client = site.server.connect("vm").expect("connects");
    client.write(0, &[7; 4096]).expect("written");
    let binary = binary().expect("built");
    let config = site.path("node-0/glidefs.toml");
    let words = ["check", "--json", "-c", text(&config)];
    let checked = || tool::output(text(&binary), &words).expect("it runs");
    let said = checked();
    let said = (
        said.status.code(),
        String::from_utf8_lossy(&said.stdout).into_owned(),
    );
    assert!(
        said.0 == Some(0) && said.1.contains("in use by the server running"),
        "{said:?}"
    );
    let (keyring, kept) = (site.path("store/keyring"), site.path("kept"));
    std::fs::rename(&keyring, &kept).expect("there is one");
    let error = site.server.upgrade().expect_err("its keyring is gone");
    assert!(
        format!("{error:#}").contains("keyring-lost.md"),
        "{error:#}"
    );
    assert_eq!(checked().status.code(), Some(1));
    client.flush().expect("the same server");
    std::fs::rename(&kept, &keyring).expect("restored");
    site.server.upgrade().expect("all is well");
    assert_eq!(client.read(0, 4096).expect("read"), [7; 4096]);
}
