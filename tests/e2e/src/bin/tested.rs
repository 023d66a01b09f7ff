//! Plays what takes longer than the gate has, and writes target/tested.md: `scripts/test clients` runs it behind the tests that the
//! gate has with real clients.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use test_e2e::commits::{self, Database};
use test_e2e::crashpoints::Filesystem;
use test_e2e::filesystems;
use test_e2e::forks;
use test_e2e::pools;
use test_e2e::power::{self, PowerCuts};
use test_e2e::supervised;
use test_harness::guest::{self, Kernel};
use test_harness::load::now;
use test_harness::tool;

/// Programs whose versions are told.
const VERSIONS: [(&str, &str); 9] = [
    ("qemu-system-x86_64", "--version"),
    ("nbd-client", "--version"),
    ("nbdinfo", "--version"),
    ("nbdkit", "--version"),
    ("fio", "--version"),
    ("mkfs.ext4", "-V"),
    ("mkfs.xfs", "-V"),
    ("mkfs.btrfs", "--version"),
    ("psql", "--version"),
];

const FORKS: u32 = 10;
/// Times the image, for all of them: what they share comes once, and each has a little of its own.
const FETCHED_MAX: f64 = 1.25;

/// Real kernels, filesystems, databases and power cuts.
#[derive(Debug, Parser)]
struct Arguments {
    /// What nextest printed for the tests with real clients.
    #[arg(long)]
    gate: Option<PathBuf>,
    /// Writes the table there.
    #[arg(long)]
    report: Option<PathBuf>,
    /// Cuts of the power, of each kind.
    #[arg(long, default_value_t = 20)]
    cuts: u64,
    /// Cuts of the power of a server's host under load; as many as of the others if nothing is said.
    #[arg(long)]
    power_cuts: Option<u64>,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Only what has this in its name: ext4, xfs, btrfs, Sqlite, Postgres, host, group, service, zfs, forks, power.
    #[arg(long)]
    only: Option<String>,
    /// What an earlier run printed: its lines stand in the table where they are not played again.
    #[arg(long)]
    earlier: Option<PathBuf>,
}

/// One line of the table.
struct Row {
    what: String,
    how_often: String,
    seen: String,
    took: Duration,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    ensure!(
        tool::are_here(&[&guest::TOOLS[..], &power::TOOLS].concat()),
        "install what `scripts/test` installs"
    );
    let kernel = Kernel::fetched()?;
    let mut rows = Vec::new();
    let mut play = |name: &str, play: &dyn Fn() -> Result<Row>| -> Result<()> {
        let is_wanted = arguments.only.as_ref().is_none_or(|it| name.contains(it));
        if is_wanted {
            rows.push(played(play).with_context(|| name.to_owned())?);
        }
        Ok(())
    };
    for filesystem in Filesystem::ALL {
        play(&filesystem.to_string(), &|| {
            on(filesystem, &kernel, &arguments)
        })?;
    }
    for database in Database::ALL {
        if database.is_here()? {
            play(&format!("{database:?}"), &|| {
                committed(database, &arguments)
            })?;
        }
    }
    for database in Database::ALL {
        if database.is_here()? {
            play(&format!("host-{database:?}"), &|| {
                committed_on_a_host(database, &kernel, &arguments)
            })?;
        }
    }
    if Database::Postgres.is_here()? {
        play("group", &|| lost(&arguments))?;
    }
    if supervised::is_here()? {
        play("service", &served)?;
    }
    if let Some(kernel) = kernel.with_zfs() {
        play("zfs", &|| pool(&kernel))?;
    }
    play("forks", &|| forked(&kernel))?;
    play("power", &|| cut(&kernel, &arguments))?;
    let Some(report) = &arguments.report else {
        return Ok(());
    };
    let mut lines = earlier(&arguments)?;
    for row in &rows {
        let is_same = |it: &String| it.starts_with(&format!("| {} |", row.what));
        lines.retain(|it| !is_same(it));
        lines.push(line(row));
    }
    write(report, &page(&lines, &gate(&arguments)?, &kernel)?)
}

fn earlier(arguments: &Arguments) -> Result<Vec<String>> {
    let Some(path) = &arguments.earlier else {
        return Ok(Vec::new());
    };
    let said = read(path)?;
    let lines = said.lines().filter(|it| it.starts_with("| "));
    Ok(lines.map(str::to_owned).collect())
}

fn played(play: &dyn Fn() -> Result<Row>) -> Result<Row> {
    let began = now();
    let row = play()?;
    let row = Row {
        took: began.elapsed(),
        ..row
    };
    println!("{}", line(&row));
    Ok(row)
}

fn on(filesystem: Filesystem, kernel: &Kernel, arguments: &Arguments) -> Result<Row> {
    // Each boots a machine.
    let cuts = arguments.cuts.div_ceil(4);
    let told = filesystems::play(filesystem, kernel, cuts)?;
    Ok(Row {
        what: format!(
            "{filesystem} on 2 TiB in a guest: made with discard, a file against a model, fio verify, 400 files moved and linked, trimmed, server killed under load, its own check; then its power cut under load, the server killed in every other"
        ),
        how_often: format!("1, with 2 kills and {cuts} cuts"),
        seen: format!("all right; mkfs took {:.1} s", told.mkfs.as_secs_f64()),
        took: Duration::ZERO,
    })
}

fn called(database: Database) -> &'static str {
    match database {
        Database::Sqlite => "SQLite (WAL, synchronous = FULL)",
        Database::Postgres => "PostgreSQL",
    }
}

fn committed_on_a_host(database: Database, kernel: &Kernel, arguments: &Arguments) -> Result<Row> {
    // Each boots a machine.
    let often = (arguments.cuts.div_ceil(4), arguments.seed);
    let told = commits::play_on_a_host(database, kernel, often)?;
    Ok(Row {
        what: format!(
            "{} on ext4: power cut while it commits, of its machine and of the server's host, which is a guest",
            called(database)
        ),
        how_often: format!("{} cuts", told.cuts),
        seen: format!("each of {} commits is there", told.commits),
        took: Duration::ZERO,
    })
}

fn committed(database: Database, arguments: &Arguments) -> Result<Row> {
    let told = commits::play(database, arguments.cuts, arguments.seed)?;
    let name = called(database);
    Ok(Row {
        what: format!(
            "{name} on ext4: power cut while it commits, the server killed in every other"
        ),
        how_often: format!("{} cuts", told.cuts),
        seen: format!("each of {} commits is there", told.commits),
        took: Duration::ZERO,
    })
}

fn lost(arguments: &Arguments) -> Result<Row> {
    let told = commits::group::play(arguments.cuts, arguments.seed)?;
    Ok(Row {
        what: "PostgreSQL with data and log on two disks of one group: the node lost with its cache while it commits, the next one takes over".to_owned(),
        how_often: format!("{} losses", told.cuts),
        seen: format!(
            "the database was whole each time; of {} commits {} are gone, none of them published",
            told.commits, told.lost
        ),
        took: Duration::ZERO,
    })
}

fn served() -> Result<Row> {
    let told = supervised::play()?;
    Ok(Row {
        what: "the service of `packaging/` under systemd: ready, replaced by `glidefs upgrade` under a client, killed, hung and ended by the watchdog, stopped".to_owned(),
        how_often: format!("1, with {} upgrades", told.upgrades),
        seen: "all right: one process for systemd, and one connection for the client".to_owned(),
        took: Duration::ZERO,
    })
}

fn pool(kernel: &Kernel) -> Result<Row> {
    let told = pools::play(kernel)?;
    Ok(Row {
        what: "ZFS in a guest's kernel: pool made, snapshotted, cloned, sent, rolled back, trimmed, scrubbed, exported, and imported on another node".to_owned(),
        how_often: "1".to_owned(),
        seen: format!(
            "all right; each of {} snapshots took the server {:.1} ms and the guest, whose processor is emulated, {:.0} ms",
            told.snapshots, told.server_ms, told.guest_ms
        ),
        took: Duration::ZERO,
    })
}

fn forked(kernel: &Kernel) -> Result<Row> {
    let told = forks::play(kernel, FORKS)?;
    ensure!(
        told.fetched < FETCHED_MAX,
        "the image came {:.2} times from the store",
        told.fetched
    );
    let fork = told.fork.as_secs_f64() * 1e3;
    Ok(Row {
        what: "guests from forks of one image, on a node that has nothing of it".to_owned(),
        how_often: format!("{FORKS} guests"),
        seen: format!(
            "a fork took {fork:.0} ms at most; {:.2} times the image came from the store for all",
            told.fetched
        ),
        took: Duration::ZERO,
    })
}

fn cut(kernel: &Kernel, arguments: &Arguments) -> Result<Row> {
    let folder = tempfile::tempdir()?;
    let mut power = PowerCuts::new(folder.path(), kernel, arguments.seed)?;
    power.go(arguments.power_cuts.unwrap_or(arguments.cuts))?;
    let tally = power.tally;
    Ok(Row {
        what: "the server's host, a guest with a disk of its own and a cache that overflows: power cut under load, a third of them of long writes".to_owned(),
        how_often: format!("{} cuts", tally.cuts),
        seen: format!(
            "of {} answered writes all that {} flushes covered are there; {} others are gone, each time the newest; what the store had meanwhile was one state in every other look, of {} pages in all",
            tally.answered_writes, tally.flushes, tally.lost, tally.stored_checked
        ),
        took: Duration::ZERO,
    })
}

fn line(row: &Row) -> String {
    let seconds = row.took.as_secs_f64();
    format!(
        "| {} | {} | {} | {seconds:.0} |",
        row.what, row.how_often, row.seen
    )
}

/// Tests that passed, and how long they took: names are sentences.
fn gate(arguments: &Arguments) -> Result<Vec<(String, String)>> {
    let Some(path) = &arguments.gate else {
        return Ok(Vec::new());
    };
    let said = read(path)?;
    let mut passed = Vec::new();
    for line in said.lines() {
        ensure!(!line.trim_start().starts_with("FAIL"), "{line}");
        let Some(rest) = line.trim_start().strip_prefix("PASS [") else {
            continue;
        };
        let (took, name) = rest.split_once("s]").context("a time")?;
        let name = name
            .rsplit([':', ' '])
            .find(|it| !it.is_empty() && !it.starts_with("tier_"))
            .context("a name")?;
        passed.push((name.replace('_', " "), took.trim().to_owned()));
    }
    passed.sort();
    Ok(passed)
}

fn page(lines: &[String], gate: &[(String, String)], kernel: &Kernel) -> Result<String> {
    let mut page = String::from(
        "# Tested with\n\nWhat was run on real clients, kernels, filesystems and databases, how often, and what came of it. Made by `scripts/test clients`; what stands here passed. \
         The simulation, crash points, faults of the store and live migrations have pages of their own: docs/internals/testing.md.\n\n",
    );
    let versions = VERSIONS.iter().filter_map(|(tool, ask)| version(tool, ask));
    let versions: Vec<String> = versions.collect();
    writeln!(
        page,
        "Guests boot Linux {}. Programs: {}.\n",
        kernel.release()?,
        versions.join("; ")
    )?;
    page.push_str("## By the dozen\n\n| what | how often | seen | s |\n|---|---|---|---:|\n");
    lines.iter().try_for_each(|line| writeln!(page, "{line}"))?;
    if !gate.is_empty() {
        page.push_str("\n## In the gate, with each change\n\n| | s |\n|---|---:|\n");
        for (name, took) in gate {
            writeln!(page, "| {name} | {took} |")?;
        }
    }
    Ok(page)
}

/// The first line that says a number.
fn version(tool: &str, ask: &str) -> Option<String> {
    let output = tool::output(tool, &[ask]).ok()?;
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said).into_owned();
    let line = said
        .lines()
        .find(|line| line.contains(|it: char| it.is_ascii_digit()))?;
    Some(line.trim().to_owned())
}

#[expect(clippy::disallowed_methods, reason = "a report is a real file")]
fn write(path: &PathBuf, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("writing {}", path.display()))
}

fn read(path: &PathBuf) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))
}
