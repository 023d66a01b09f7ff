//! Power that is cut, of the server's host and of a database's machine, and all else that a volume meets in its life: a few
//! times what `scripts/test clients` and `cargo life` do by the dozen.

use anyhow::{Result, ensure};
use test_attributes::{requires, tier};
use test_e2e::commits::{self, Database};
use test_e2e::life::{Event, Life};
use test_e2e::power::PowerCuts;
use test_harness::guest::Kernel;

#[tier(full, glidefs)]
#[requires(guest)]
#[test]
fn what_was_flushed_survives_the_power_of_the_servers_host() -> Result<()> {
    let kernel = Kernel::fetched()?;
    let folder = tempfile::tempdir()?;
    let mut power = PowerCuts::new(folder.path(), &kernel, 1)?;
    power.go(2)?;
    ensure!(power.tally.flushes > 0, "{:?}", power.tally);
    Ok(())
}

#[test]
fn a_volume_outlives_all_that_it_meets() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut life = Life::begin(folder.path(), 1)?;
    for event in Event::ALL {
        life.meet(event)?;
    }
    let tally = life.end()?;
    ensure!(tally.frozen_checked == 2, "{tally:?}");
    Ok(())
}

#[tier(standard)]
#[requires(root, loop_device, "mkfs.ext4", "/usr/bin/python3")]
#[test]
fn what_sqlite_committed_survives_the_power_of_its_machine() -> Result<()> {
    commits::play(Database::Sqlite, 3, 1)?;
    Ok(())
}
