//! `glidefs gc …`: reclaims space in the store on demand. The server also does so automatically when it pays off.

use std::process::ExitCode;

use glidefs_client::{Export, server};

use super::client::{Client, block_on, request};
use super::{GcCommand, operation};
use crate::control::{
    CollectedDocument, GcDocument, OperationDocument, OperationState, SpaceDocument,
};
use crate::program::text::{bytes_text, table};
use crate::program::{Failure, output};

pub(super) fn run(command: GcCommand) -> Result<ExitCode, Failure> {
    match command {
        GcCommand::Run {
            export,
            remote,
            dry_run,
            flatten,
            no_wait,
            request_id,
            json,
        } => {
            let client = Client::new(&remote)?;
            let wanted = GcDocument {
                export,
                dry_run,
                flatten,
                request_id,
            };
            let operation = block_on(operation::run(
                &client,
                server::collect_garbage(&wanted),
                !no_wait,
            ))?;
            show(&operation, json)
        }
        GcCommand::Show { id, remote, json } => {
            show(&request(&remote, server::operation(&id))?, json)
        }
        GcCommand::Usage {
            export,
            remote,
            json,
        } => {
            let space = request(&remote, Export::named(&export).space())?;
            if json {
                output::json(&space);
            } else {
                output::line(usage_text(&space));
            }
            Ok(ExitCode::SUCCESS)
        }
        GcCommand::List { remote, json } => {
            let all = request(&remote, server::operations())?;
            if json {
                output::json(&all);
            } else {
                output::line(list_text(&all));
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

pub(super) fn show(operation: &OperationDocument, json: bool) -> Result<ExitCode, Failure> {
    if json {
        output::json(operation);
    } else {
        output::line(text(operation));
    }
    match &operation.error {
        Some(error) => Err(Failure::refused(error.clone())),
        None => Ok(ExitCode::SUCCESS),
    }
}

fn usage_text(space: &SpaceDocument) -> String {
    let row = |holder: &str, bytes| [holder.to_owned(), bytes_text(bytes), String::new()];
    let mut rows = vec![row("current contents", space.current_bytes)];
    rows.extend(
        space
            .snapshots
            .iter()
            .map(|it| row(&format!("snapshot {}", it.name), it.held_bytes)),
    );
    rows.extend(space.forks.iter().map(|it| {
        [
            format!("fork {}", it.name),
            bytes_text(it.held_bytes),
            bytes_text(it.own_bytes),
        ]
    }));
    rows.extend([
        row("several, or readers", space.shared_bytes),
        row("nothing", space.garbage_bytes),
        row("total", space.stored_bytes),
    ]);
    let ancestors = space.purged_ancestors.iter();
    rows.extend(ancestors.map(|it| row(&format!("also in purged {}", it.name), it.own_bytes)));
    table(["HELD BY", "SIZE", "FORK'S OWN DATA"], &rows)
}

fn list_text(all: &[OperationDocument]) -> String {
    let rows: Vec<_> = all
        .iter()
        .map(|it| {
            let state = state_text(it).to_owned();
            [it.id.clone(), it.kind.clone(), state, it.started_at.clone()]
        })
        .collect();
    table(["OPERATION", "KIND", "STATE", "STARTED"], &rows)
}

fn state_text(operation: &OperationDocument) -> &'static str {
    match operation.state {
        OperationState::Running => "running",
        OperationState::Done => "done",
        OperationState::Failed => "failed",
    }
}

fn text(operation: &OperationDocument) -> String {
    if operation.state == OperationState::Running {
        let done = match operation.total {
            0 => format!("{} objects deleted", operation.done),
            total => format!("{} of {total} exports", operation.done),
        };
        return format!(
            "running: {done}; check progress with `glidefs gc show {}`",
            operation.id
        );
    }
    if operation.exports.is_empty() && (operation.kind != "gc" || operation.error.is_some()) {
        return format!("{}: {}", operation.kind, state_text(operation));
    }
    if operation.exports.is_empty() {
        return "no export is open for writing on this server, and no detached volume has much garbage: name an export, or run this on the server that has it open"
            .to_owned();
    }
    let rows: Vec<_> = operation.exports.iter().map(row).collect();
    let deleted = if operation.dry_run {
        "DELETABLE"
    } else {
        "DELETED"
    };
    let mut text = table(
        [
            "EXPORT",
            "REPACKED",
            "FLATTENED",
            deleted,
            "HELD",
            "SWEPT",
            "STORED",
            "LIVE",
        ],
        &rows,
    );
    for it in &operation.exports {
        if let Some(note) = &it.note {
            text.push_str(&format!("\n{}: {note}", it.export));
        }
    }
    text
}

fn row(it: &CollectedDocument) -> [String; 8] {
    [
        it.export.clone(),
        bytes_text(it.repacked_bytes),
        bytes_text(it.flattened_bytes),
        bytes_text(it.deleted_bytes),
        bytes_text(it.held_bytes),
        bytes_text(it.swept_bytes),
        bytes_text(it.stored_bytes),
        bytes_text(it.live_bytes),
    ]
}
