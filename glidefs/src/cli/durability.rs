//! `glidefs export durability`.

use glidefs_client::Export;

use super::Named;
use super::client::request;
use crate::control::DurabilityLevel;
use crate::program::text::bytes_text;
use crate::program::{Failure, output};

pub(super) fn run(named: &Named, mode: Option<DurabilityLevel>) -> Result<(), Failure> {
    let export = Export::named(&named.name);
    let state = request(
        &named.remote,
        mode.map_or_else(|| export.durability(), |it| export.set_durability(it)),
    )?;
    match (state.durability, &state.error) {
        _ if named.json => output::json(&state),
        (DurabilityLevel::Local, _) => {
            output::line("local: flushed writes survive a crash, but not the loss of this node");
        }
        (DurabilityLevel::Ceph, Some(error)) => output::line(format!(
            "ceph: flushes wait for a publish, because the journal is unavailable: {error}"
        )),
        (DurabilityLevel::Ceph, None) => output::line(format!(
            "ceph: flushed writes survive the loss of this node ({} in the journal)",
            bytes_text(state.journal_bytes)
        )),
        (_, Some(error)) => output::line(format!(
            "store: flushes wait for a publish, because the journal is unavailable: {error}"
        )),
        _ => output::line(
            "store: flushed writes survive the loss of this node, and each flush waits for the store",
        ),
    }
    Ok(())
}
