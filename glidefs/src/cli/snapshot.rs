//! `glidefs snapshot …`: a thin wrapper around the API.

use std::process::ExitCode;

use serde::Serialize;

use glidefs_client::{Export, Scope};

use super::client::{Client, block_on, request};
use super::{SnapshotCommand, operation};
use crate::control::{
    ExportDocument, PruneQuery, RestoreDocument, SnapshotDocument, TakeSnapshotDocument,
};
use crate::program::text::{bytes_text, table};
use crate::program::{Failure, output};

pub(super) fn run(command: SnapshotCommand) -> Result<ExitCode, Failure> {
    match command {
        SnapshotCommand::List { of, json } => {
            let snapshots = request(&of.remote, Export::named(&of.export).snapshots())?;
            tell(json, &snapshots, |it| list_text(it));
        }
        SnapshotCommand::Take {
            of,
            name,
            request_id,
            json,
        } => {
            let wanted = TakeSnapshotDocument { name, request_id };
            let taken = request(
                &of.remote,
                Export::named(&of.export).take_snapshot(&wanted, Scope::Group),
            )?;
            tell(json, &taken, snapshot_text);
        }
        SnapshotCommand::Get { of, name, json } => {
            let found = request(&of.remote, Export::named(&of.export).snapshot(&name))?;
            tell(json, &found, snapshot_text);
        }
        SnapshotCommand::Restore {
            of,
            name,
            before,
            request_id,
            json,
        } => {
            let snapshot = name.clone();
            let wanted = RestoreDocument {
                snapshot,
                before,
                request_id,
            };

            let client = Client::new(&of.remote)?;
            let asked = client.send(Export::named(&of.export).restore(&wanted));
            let restored = block_on(operation::watched(&client, &of.export, asked))?;
            let restored = restored.or_refused()?;
            tell(json, &restored, |it: &ExportDocument| {
                format!("Restored {0} to {0}@{name}", it.name)
            });
        }
        SnapshotCommand::Prune {
            of,
            keep,
            older_than_s,
            named,
            json,
        } => {
            let how = PruneQuery {
                named,
                keep,
                older_than_s,
            };
            let gone = request(&of.remote, Export::named(&of.export).prune_snapshots(how))?;
            tell(json, &gone, |it| gone_text(it));
        }
        SnapshotCommand::Delete { of, name, json } => {
            let gone = request(
                &of.remote,
                Export::named(&of.export).delete_snapshot(&name, Scope::Group),
            )?;
            tell(json, &gone, |it: &SnapshotDocument| {
                format!("Deleted {}@{}", it.export, it.name)
            });
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints JSON or human-readable text.
fn tell<T: Serialize>(json: bool, document: &T, text: impl FnOnce(&T) -> String) {
    if json {
        output::json(document);
    } else {
        output::line(text(document));
    }
}

fn gone_text(gone: &[SnapshotDocument]) -> String {
    match gone {
        [] => "nothing to delete".to_owned(),
        gone => format!("{}\n{} deleted", list_text(gone), gone.len()),
    }
}

fn list_text(snapshots: &[SnapshotDocument]) -> String {
    let rows: Vec<_> = snapshots
        .iter()
        .map(|it| {
            [
                it.name.clone(),
                bytes_text(it.size_bytes),
                it.taken_at.clone(),
                it.cut_seq.to_string(),
            ]
        })
        .collect();
    table(["NAME", "SIZE", "TAKEN", "WRITE"], &rows)
}

fn snapshot_text(snapshot: &SnapshotDocument) -> String {
    let name = format!("{}@{}", snapshot.export, snapshot.name);
    let rows = [
        ["size".into(), bytes_text(snapshot.size_bytes)],
        ["taken".into(), snapshot.taken_at.clone()],
        [
            "contains".into(),
            format!("writes up to {}", snapshot.cut_seq),
        ],
        ["connect to".into(), name.clone()],
    ];
    table(["snapshot", &name], &rows)
}
