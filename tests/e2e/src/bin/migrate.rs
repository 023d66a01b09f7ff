//! Moves a running guest between two nodes, again and again: `cargo migrate --rounds 50`.
//!
//! Behind them come moves during which a server is killed, at each step and on either side.

use anyhow::{Result, ensure};
use clap::Parser;
use test_e2e::migration::{Kill, Migration, Moved, TOOLS};
use test_harness::guest::{self, Kernel};
use test_harness::tool;

/// Live migrations of a real guest under load.
#[derive(Debug, Parser)]
struct Arguments {
    /// Moves in which nothing happens.
    #[arg(long, default_value_t = 50)]
    rounds: usize,
    /// Moves for each step and side at which a server is killed.
    #[arg(long, default_value_t = 1)]
    kills: usize,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    ensure!(
        tool::are_here(&[&guest::TOOLS[..], &TOOLS].concat()),
        "install what `scripts/test` installs"
    );
    let kernel = Kernel::fetched()?;
    let folder = tempfile::tempdir()?;
    let mut migration = Migration::begin(folder.path(), &kernel)?;
    let mut moves = Vec::new();
    for round in 1..=arguments.rounds {
        let moved = migration.go()?;
        println!("{round}: {moved:?}");
        moves.push(moved);
    }
    for kill in Kill::ALL {
        for _ in 0..arguments.kills {
            println!("{kill:?}: {:?}", migration.go_despite(Some(kill))?);
        }
    }
    let files = migration.judge()?;
    if moves.is_empty() {
        return Ok(());
    }
    println!(
        "{files} files were written and synced meanwhile; all that are left are what they were meant to be\n"
    );
    println!(
        "| of {} moves | median | 9 of 10 | longest |\n|---|---:|---:|---:|",
        moves.len()
    );
    for (name, part) in [
        (
            "guest paused, ms",
            (|it: &Moved| it.pause) as fn(&Moved) -> f64,
        ),
        ("of it last drain and promotion, ms", |it| it.storage),
        ("whole move, ms", |it| it.total),
    ] {
        let mut all: Vec<f64> = moves.iter().map(part).collect();
        all.sort_by(f64::total_cmp);
        let at = |share: usize| all.get((all.len() * share / 10).min(all.len() - 1));
        let [median, most, longest] = [5, 9, 10].map(|share| at(share).map_or(0.0, |it| it * 1e3));
        println!("| {name} | {median:.0} | {most:.0} | {longest:.0} |");
    }
    Ok(())
}
