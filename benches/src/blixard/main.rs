//! What Blixard costs and saves: `cargo run --release -p glidefs-benches --bin blixard-bench -- --help`.
//!
//! All but `placement` runs real nodes on this machine, and needs their binaries from the same build.

mod commits;
mod guests;
mod handovers;
mod losses;
mod placement;
mod wakes;

use anyhow::Result;
use clap::Parser;

#[derive(Debug, Parser)]
enum Arguments {
    /// Decisions of one processor, without Raft: what the leader does between two entries of the log
    Placement(placement::Arguments),
    /// How long a change takes on three nodes, and how many a second there may be
    Commits(commits::Arguments),
    /// Machines that move while they write, with nodes that die on the way if asked for
    Moves(guests::Moves),
    /// Machines that are suspended and go on, each time on the other node
    Rests(guests::Rests),
    /// How long a machine is away whose node is lost
    Losses(losses::Losses),
    /// What a node does for machines that nobody uses
    Idle(losses::Idle),
    /// What a machine reads from the store when it starts where its disk is in the cache, and where it is not
    Starts(guests::Starts),
    /// Bytes fetched and wake time with cache-aware placement, against random placement
    Wakes(wakes::Arguments),
    /// Time to pass a volume to another GlideFS server, against a drain alone
    Handovers(handovers::Arguments),
}

fn main() -> Result<()> {
    match Arguments::parse() {
        Arguments::Placement(it) => placement::run(&it),
        Arguments::Commits(it) => commits::run(&it),
        Arguments::Moves(it) => guests::moves(&it),
        Arguments::Rests(it) => guests::rests(&it),
        Arguments::Losses(it) => losses::losses(&it),
        Arguments::Idle(it) => losses::idle(&it),
        Arguments::Starts(it) => guests::starts(&it),
        Arguments::Wakes(it) => wakes::run(&it),
        Arguments::Handovers(it) => handovers::run(&it),
    }
}
