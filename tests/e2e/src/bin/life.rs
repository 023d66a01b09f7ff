//! The life of a volume on real processes, for as long as one likes: `cargo life --minutes 120`.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use test_e2e::life::Life;
use test_harness::load::now;

/// Writes, kills, upgrades, bad weather, snapshots, forks, migrations and lost nodes, one after the other.
#[derive(Debug, Parser)]
struct Arguments {
    #[arg(long, default_value_t = 120)]
    minutes: u64,
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let folder = tempfile::tempdir()?;
    let mut life = Life::begin(folder.path(), arguments.seed)?;
    let (began, mut told) = (now(), 0);
    while began.elapsed() < Duration::from_secs(60 * arguments.minutes) {
        let met = life.go_on();
        met.with_context(|| format!("seed {}", arguments.seed))?;
        let minute = began.elapsed().as_secs() / 60;
        if minute > told {
            told = minute;
            println!("{minute} min: {:?}", life.tally);
        }
    }
    println!("{:?}", life.end()?);
    Ok(())
}
