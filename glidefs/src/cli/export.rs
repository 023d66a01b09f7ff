//! `glidefs export …`: the API from a shell, with no logic of its own.

use std::process::ExitCode;
use std::time::Duration;

use glidefs_client::{Call, Export, IfJournalLost, Scope, server};

use super::cached::run as run_cached;
use super::client::{Client, Said, block_on, owner_text, request};
use super::{ExportCommand, Named, Remote, gc, operation};
use crate::control::{
    DeleteQuery, ExportDocument, LimitsDocument, PrepareDocument, PromoteDocument, PutDocument,
    WarmDocument, WarmState,
};
use crate::program::text::{bytes_text, duration_text, table};
use crate::program::{Failure, output};

/// Maximum pages to fetch for `list --all`.
const PAGES_MAX: u32 = 1000;

pub(super) fn run(command: ExportCommand) -> Result<ExitCode, Failure> {
    match command {
        ExportCommand::List { remote, all, json } => print_list(&listed(&remote, all)?, json),
        ExportCommand::Get(named) => get(&named)?,
        ExportCommand::Durability { named, mode } => super::durability::run(&named, mode)?,
        ExportCommand::Detach(named) => change(&named, Export::detach)?,
        ExportCommand::Cached(arguments) => run_cached(&arguments)?,
        ExportCommand::Forks { of, json } => return super::fork::tree(&of, json),
        ExportCommand::Drain(named) => change(&named, Export::drain)?,
        ExportCommand::Delete {
            named,
            accept_loss,
            purge,
            no_wait,
            request_id,
            volume,
        } => {
            let how = DeleteQuery {
                accept_loss,
                purge,
                wait: None,
                request_id,
                volume,
            };
            return delete(&named, &how, !no_wait);
        }
        ExportCommand::AcceptLoss {
            named,
            kept_seq,
            without_journal,
        } => change(&named, |it| {
            it.accept_loss(kept_seq, journal(without_journal))
        })?,
        ExportCommand::Prepare { named, warm_bytes } => prepare(&named, warm_bytes)?,
        ExportCommand::Promote {
            named,
            force,
            expected_epoch,
            generation,
            min_epoch,
            min_seq,
            without_journal,
        } => {
            let wanted = PromoteDocument {
                force,
                expected_epoch,
                generation,
                min_epoch,
                min_seq,
            };
            let journal = journal(without_journal);
            change(&named, |it| it.promote(&wanted, Scope::Group, journal))?;
        }
        ExportCommand::Grow { named, size_gb } => grow(&named, size_gb)?,
        ExportCommand::Create { named, size_gb } => create(&named, size_gb)?,
        ExportCommand::Limit {
            named,
            iops_max,
            bytes_per_s_max,
            burst_ms,
            none: _,
        } => {
            let limits = LimitsDocument {
                iops_max,
                bytes_per_s_max,
                burst_ms,
            };
            limit(&named, limits)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn journal(without_journal: bool) -> IfJournalLost {
    match without_journal {
        true => IfJournalLost::Continue,
        false => IfJournalLost::Refuse,
    }
}

fn print_list(exports: &[ExportDocument], json: bool) {
    if json {
        output::json(&exports);
    } else {
        output::line(list_text(exports));
    }
}

fn get(named: &Named) -> Result<(), Failure> {
    show(
        named,
        &request(&named.remote, Export::named(&named.name).get())?,
    );
    Ok(())
}

/// Lists the server's exports and, with `all`, the volumes that are only in the store.
fn listed(remote: &Remote, all: bool) -> Result<Vec<ExportDocument>, Failure> {
    let client = Client::new(remote)?;
    if all {
        return block_on(list_all(&client));
    }
    request(remote, server::exports())
}

/// Page by page, until one is empty.
async fn list_all(client: &Client<'_>) -> Result<Vec<ExportDocument>, Failure> {
    let mut exports: Vec<ExportDocument> = Vec::new();
    for _page in 0..PAGES_MAX {
        let after = exports.last().map(|export| export.name.as_str());
        let page = client
            .send(server::stored_exports(after))
            .await?
            .or_refused()?;
        if page.is_empty() {
            exports.retain(|export| export.role != "deleted");
            exports.sort_by(|a, b| a.name.cmp(&b.name));
            return Ok(exports);
        }
        exports.extend(page);
    }
    Err(Failure::refused(format!(
        "too many exports to list (more than {}); use the paginated API \
         (docs/reference/http-api.md)",
        exports.len()
    )))
}

fn prepare(named: &Named, warm_bytes: Option<u64>) -> Result<(), Failure> {
    let wanted = PrepareDocument { warm_bytes };
    change(named, |it| it.prepare(&wanted))
}

fn limit(named: &Named, limits: LimitsDocument) -> Result<(), Failure> {
    let wanted = PutDocument {
        size_gb: None,
        limits: Some(limits),
    };
    change(named, |it| it.put(&wanted))
}

fn grow(named: &Named, size_gb: f64) -> Result<(), Failure> {
    if find(named)?.is_none() {
        return Err(Failure::refused(format!(
            "no export `{}`; create it with `glidefs export create`",
            named.name
        )));
    }
    change(named, |it| it.set_size(size_gb))
}

fn create(named: &Named, size_gb: f64) -> Result<(), Failure> {
    // A purged volume's name can be reused.
    if let Some(found) = find(named)?.filter(|found| found.role != "deleted") {
        return Err(Failure::refused(format!(
            "export `{}` already exists with size {}; resize it with `glidefs export grow`",
            found.name,
            bytes_text(found.size_bytes)
        )));
    }
    change(named, |it| it.set_size(size_gb))
}

/// A size on the command line.
pub(super) fn gib(text: &str) -> Result<f64, String> {
    let size = text.parse::<f64>().ok();
    size.filter(|size| size.is_finite() && *size > 0.0)
        .ok_or_else(|| "expected a number of GiB above 0, such as 20 or 0.5".to_owned())
}

fn delete(named: &Named, how: &DeleteQuery, waits: bool) -> Result<ExitCode, Failure> {
    if how.purge {
        let client = Client::new(&named.remote)?;
        let purged = operation::run(&client, Export::named(&named.name).purge(how), waits);
        return gc::show(&block_on(purged)?, named.json);
    }
    change(named, |it| it.delete(how))?;
    Ok(ExitCode::SUCCESS)
}

fn change<'a>(
    named: &'a Named,
    call: impl FnOnce(Export<'a>) -> Call<ExportDocument>,
) -> Result<(), Failure> {
    let client = Client::new(&named.remote)?;
    let asked = client.send(call(Export::named(&named.name)));
    let said = block_on(operation::watched(&client, &named.name, asked))?;
    show(named, &said.or_refused()?);
    Ok(())
}

/// The export, if the server knows it.
fn find(named: &Named) -> Result<Option<ExportDocument>, Failure> {
    let client = Client::new(&named.remote)?;
    match block_on(client.send(Export::named(&named.name).get()))? {
        Said::Yes(export) => Ok(Some(export)),
        Said::No(refusal) if refusal.is_not_found => Ok(None),
        Said::No(refusal) => Err(refusal.into_failure()),
    }
}

fn show(named: &Named, export: &ExportDocument) {
    if named.json {
        output::json(export);
    } else {
        output::line(export_text(export));
    }
}

fn list_text(exports: &[ExportDocument]) -> String {
    let rows: Vec<_> = exports
        .iter()
        .map(|export| {
            [
                export.name.clone(),
                bytes_text(export.size_bytes),
                export.role.clone(),
                export.clients.to_string(),
                dirty_text(export),
                listed_group_text(export),
                owner_text(export).to_owned(),
            ]
        })
        .collect();
    let columns = ["NAME", "SIZE", "ROLE", "CLIENTS", "DIRTY", "GROUP", "OWNER"];
    table(columns, &rows)
}

/// A closed export's group is recorded only in the store, which a listing does not read.
fn listed_group_text(export: &ExportDocument) -> String {
    match export.role.as_str() {
        "closed" if export.group.is_none() => "unknown".to_owned(),
        _ => group_text(export),
    }
}

fn group_text(export: &ExportDocument) -> String {
    let group = export.group.as_ref();
    group.map_or_else(|| "none".to_owned(), |group| group.name.clone())
}

fn export_text(export: &ExportDocument) -> String {
    let mut rows = vec![
        ["size".into(), bytes_text(export.size_bytes)],
        ["role".into(), export.role.clone()],
        ["owner".into(), owner_text(export).to_owned()],
        ["epoch".into(), export.epoch.to_string()],
        [
            "fork of".into(),
            export.parent.clone().unwrap_or_else(|| "none".into()),
        ],
        ["group".into(), group_text(export)],
        ["clients".into(), export.clients.to_string()],
        ["dirty".into(), dirty_text(export)],
        [
            "in the store".into(),
            format!(
                "write {} of {}, published {}",
                export.published_seq,
                export.last_seq,
                if export.published_at.is_empty() {
                    "never"
                } else {
                    &export.published_at
                }
            ),
        ],
    ];
    if let Some(limits) = &export.limits {
        rows.push(["limits".into(), limits_text(limits)]);
    }
    if let Some(warm) = &export.warm {
        rows.push(["warm".into(), warm_text(warm)]);
    }
    if let Some(damage) = &export.damage {
        rows.push(["damage".into(), damage.what.clone()]);
        let left = format!("writes up to {}", damage.kept_seq);
        rows.push(["recovered".into(), left]);
    }
    table(["export", &export.name], &rows)
}

fn limits_text(limits: &LimitsDocument) -> String {
    let requests = limits.iops_max.map(|it| format!("{it} requests/s"));
    let bytes = limits.bytes_per_s_max;
    let bytes = bytes.map(|it| format!("{}/s", bytes_text(it)));
    let burst = limits.burst_ms.map(|it| format!("bursts of {it} ms"));
    let bounds = requests.into_iter().chain(bytes).chain(burst);
    bounds.collect::<Vec<String>>().join(", ")
}

fn warm_text(warm: &WarmDocument) -> String {
    let bytes = bytes_text(warm.bytes);
    let text = match warm.state {
        WarmState::Running => format!("{bytes} of {} so far", bytes_text(warm.bytes_max)),
        WarmState::Done => bytes,
        WarmState::Stopped => format!("{bytes} of {}", bytes_text(warm.bytes_max)),
    };
    match &warm.note {
        Some(note) => format!("{text}: {note}"),
        None => text,
    }
}

fn dirty_text(export: &ExportDocument) -> String {
    if export.dirty_bytes == 0 {
        return "none".into();
    }
    let age = duration_text(Duration::from_millis(export.dirty_age_ms));
    format!("{} for {age}", bytes_text(export.dirty_bytes))
}
