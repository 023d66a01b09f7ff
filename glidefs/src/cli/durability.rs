//! `glidefs export durability`.

use hyper::Method;

use super::Named;
use super::client::{Client, block_on, export_path};
use crate::control::{DurabilityDocument, DurabilityMode};
use crate::program::text::bytes_text;
use crate::program::{Failure, output};

pub(super) fn run(named: &Named, mode: Option<DurabilityMode>) -> Result<(), Failure> {
    let (client, path) = (
        Client::new(&named.remote)?,
        export_path(&named.name, "/durability"),
    );
    let response = match mode {
        Some(mode) => block_on(client.change(
            Method::PUT,
            &path,
            serde_json::json!({ "durability": mode }).to_string(),
        )),
        None => block_on(client.look(&path)),
    };
    let state: DurabilityDocument = response?.or_refused()?;
    match (state.durability, &state.error) {
        _ if named.json => output::json(&state),
        (DurabilityMode::Local, _) => {
            output::line("local: flushed writes survive a crash, but not the loss of this node");
        }
        (DurabilityMode::Ceph, Some(error)) => output::line(format!(
            "ceph: flushes wait for a publish, because the journal is unavailable: {error}"
        )),
        (DurabilityMode::Ceph, None) => output::line(format!(
            "ceph: flushed writes survive the loss of this node ({} in the journal)",
            bytes_text(state.journal_bytes)
        )),
    }
    Ok(())
}
